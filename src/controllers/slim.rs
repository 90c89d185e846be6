//! What the controller manager keeps of a pod. A controller that needs another field adds it here; the stores of tests
//! are cut down in the same way. Quotas are counted from whole pods of the live API.
//!
//! Keeps true: metadata and conditions stay whole, because merge patches write finalizers, owner references and
//! conditions back as lists. Nothing else of a stored pod may be written back.

use k8s_openapi::api::core::v1::{
    Affinity, Container, ContainerStatus, Pod, PodSpec, PodStatus, ResourceRequirements, Volume,
};

/// Drops what no controller reads.
pub(crate) fn pod(pod: &mut Pod) {
    let is_terminating = pod.metadata.deletion_timestamp.is_some();
    pod.spec = pod.spec.take().map(spec);
    pod.status = pod.status.take().map(|whole| status(whole, is_terminating));
}

fn spec(whole: PodSpec) -> PodSpec {
    let is_claim = |v: &Volume| v.persistent_volume_claim.is_some() || v.ephemeral.is_some();
    // Until it is bound, the pod of a DaemonSet names its node by affinity.
    let is_unbound = whole.node_name.as_deref().is_none_or(str::is_empty);
    let affinity = whole.affinity.filter(|_| is_unbound);
    PodSpec {
        affinity: affinity.map(|all| Affinity { node_affinity: all.node_affinity, ..Default::default() }),
        containers: containers(whole.containers),
        hostname: whole.hostname,
        init_containers: whole.init_containers.map(containers),
        node_name: whole.node_name,
        resources: whole.resources.map(requests),
        subdomain: whole.subdomain,
        tolerations: whole.tolerations,
        volumes: whole.volumes.map(|all| all.into_iter().filter(is_claim).collect()),
        ..Default::default()
    }
}

fn containers(all: Vec<Container>) -> Vec<Container> {
    let slim = |whole: Container| Container {
        // Tests of rollouts tell revisions apart by it.
        image: whole.image,
        name: whole.name,
        ports: whole.ports,
        resources: whole.resources.map(requests),
        restart_policy: whole.restart_policy,
        ..Default::default()
    };
    all.into_iter().map(slim).collect()
}

fn requests(whole: ResourceRequirements) -> ResourceRequirements {
    ResourceRequirements { requests: whole.requests, ..Default::default() }
}

fn status(whole: PodStatus, is_terminating: bool) -> PodStatus {
    PodStatus {
        conditions: whole.conditions,
        container_statuses: whole.container_statuses.map(|all| statuses(all, is_terminating)),
        init_container_statuses: whole.init_container_statuses.map(|all| statuses(all, is_terminating)),
        phase: whole.phase,
        pod_ip: whole.pod_ip,
        pod_ips: whole.pod_ips,
        reason: whole.reason,
        start_time: whole.start_time,
        ..Default::default()
    }
}

/// Controllers read restarts, how containers ended, and whether those of a terminating pod still run. A container in
/// its first run has none of these and is left out.
fn statuses(all: Vec<ContainerStatus>, is_terminating: bool) -> Vec<ContainerStatus> {
    let is_read = |one: &ContainerStatus| {
        is_terminating || one.restart_count > 0 || one.state.as_ref().is_some_and(|s| s.terminated.is_some())
    };
    let slim = |whole: ContainerStatus| ContainerStatus {
        name: whole.name,
        restart_count: whole.restart_count,
        state: whole.state,
        ..Default::default()
    };
    all.into_iter().filter(is_read).map(slim).collect()
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::{Value, json};

    use crate::{
        store::Stores,
        testing::{NOON, load},
    };

    fn check(whole: Value, expect: Value) {
        let stores = Stores::default();
        load::<Pod>(&stores, whole);
        assert_eq!(*stores.pods.all()[0], serde_json::from_value::<Pod>(expect).unwrap());
    }

    #[test]
    fn what_is_written_back_stays_whole() {
        let owner = json!({"apiVersion": "v1", "kind": "Node", "name": "n", "uid": "u"});
        let condition = json!({"type": "example.com/gate", "status": "False", "reason": "r", "message": "m",
            "lastProbeTime": NOON, "lastTransitionTime": NOON, "observedGeneration": 2});
        let pod = json!({"metadata": {"finalizers": ["a"], "ownerReferences": [owner]},
            "status": {"conditions": [condition]}});
        check(pod.clone(), pod);
    }

    #[test]
    fn specs() {
        let claim = json!({"name": "data", "persistentVolumeClaim": {"claimName": "c"}});
        let whole = json!({"name": "c", "env": [{"name": "A"}], "livenessProbe": {},
            "resources": {"requests": {"cpu": "1"}, "limits": {"cpu": "2"}}});
        let slim = json!({"name": "c", "resources": {"requests": {"cpu": "1"}}});
        let affinity = json!({"nodeAffinity": {}, "podAffinity": {}});
        for (whole, expect) in [
            (json!({"containers": [whole], "dnsPolicy": "None"}), json!({"containers": [slim]})),
            (json!({"volumes": [{"name": "token", "projected": {}}, claim]}), json!({"volumes": [claim]})),
            (json!({"affinity": affinity}), json!({"affinity": {"nodeAffinity": {}}})),
            (json!({"affinity": affinity, "nodeName": "n"}), json!({"nodeName": "n"})),
        ] {
            check(json!({"spec": whole}), json!({"spec": expect}));
        }
    }

    #[test]
    fn container_statuses() {
        let pod = |meta: &Value, all: Value| json!({"metadata": meta, "status": {"containerStatuses": all}});
        let running = json!({"name": "a", "state": {"running": {}}});
        let ended = json!({"name": "b", "state": {"terminated": {"exitCode": 3}}});
        let (usual, terminating) = (json!({}), json!({"deletionTimestamp": NOON}));
        for (meta, whole, expect) in [
            (&usual, json!([running, ended]), json!([ended])),
            (&usual, json!([{"restartCount": 1, "imageID": "i"}]), json!([{"restartCount": 1}])),
            (&terminating, json!([running]), json!([running])),
        ] {
            check(pod(meta, whole), pod(meta, expect));
        }
    }
}
