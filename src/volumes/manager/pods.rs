//! The pods of local volumes, and the nodes on which they could run if their volumes were there.
//!
//! A volume is copied before its pods stop, so its node must be chosen before the scheduler sees their replacements. The
//! scheduler's filters are therefore run here, with their default settings.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use kube::ResourceExt;
use meta::rules::{fencing::is_stateful, placement::matches_selector, storage::claims_of_pod};
use scheduler::{PendingPod, PodInfo, Profile, Snapshot};

use super::{notes, placement, survey::Survey};

/// The nodes on which a pod cannot run, each with the reason.
type Obstacles = BTreeMap<String, String>;

/// Whether a pod runs or will. One that only a finalizer keeps does not.
pub(super) fn is_active(pod: &Pod) -> bool {
    let phase = pod.status.as_ref().and_then(|status| status.phase.as_deref());
    !matches!(phase, Some("Succeeded" | "Failed")) && pod.metadata.deletion_grace_period_seconds != Some(0)
}

fn claim_names(pod: &Pod) -> Vec<String> {
    let namespace = pod.namespace().unwrap_or_default();
    claims_of_pod(pod).iter().map(|claim| format!("{namespace}/{}", claim.name)).collect()
}

/// The pods that have local volumes.
pub(super) fn users(survey: &Survey) -> Vec<volume_model::Pod> {
    let by_claim: BTreeMap<_, _> =
        survey.world.volumes.values().map(|volume| (volume.claim_name(), &volume.name)).collect();
    let describe = |pod: &Pod| volume_model::Pod {
        uid: pod.uid().unwrap_or_default(),
        name: pod.name_any(),
        volumes: claim_names(pod)
            .iter()
            .filter_map(|claim| by_claim.get(&**claim).copied().cloned())
            .collect(),
        host: pod.spec.as_ref().and_then(|spec| spec.node_name.clone()),
        is_terminating: pod.metadata.deletion_timestamp.is_some(),
        is_stateful: is_stateful(&pod.metadata),
        obstacles: Obstacles::new(),
        excluded: BTreeSet::new(),
    };
    let is_lasting =
        |name: &String| survey.world.volumes[name].claim.as_ref().is_some_and(|claim| !claim.is_ephemeral);
    let user = |pod: &Pod| {
        let mut user = describe(pod);
        // A pod's replacement gets new ephemeral volumes.
        user.volumes.retain(is_lasting);
        (!user.volumes.is_empty())
            .then(|| volume_model::Pod { excluded: placement::excluded_by(pod, &survey.nodes), ..user })
    };
    survey.pods.iter().filter_map(user).collect()
}

/// The obstacles of the pods with these UIDs. All of them are replaced, and may have an affinity for each other.
pub(super) fn obstacles(survey: &Survey, uids: &[&String]) -> BTreeMap<String, Obstacles> {
    let is_leaving = |pod: &&Pod| pod.metadata.uid.as_ref().is_some_and(|uid| uids.contains(&uid));
    let (leaving, others): (Vec<&Pod>, Vec<&Pod>) = survey.pods.iter().partition(is_leaving);
    if leaving.is_empty() {
        return BTreeMap::new();
    }
    let others = others.into_iter().map(|other| Arc::new(PodInfo::new(Arc::new(other.clone()))));
    let others: Vec<_> = others.filter(|other| other.node_name().is_some()).collect();
    let mut snapshot = Snapshot::default();
    survey.nodes.iter().for_each(|node| snapshot.set_node(Arc::new(node.clone())));
    others.iter().for_each(|other| snapshot.set_pod(other.clone()));
    let of = |pod: &Pod| (pod.uid().unwrap_or_default(), obstacles_of(survey, pod, &mut snapshot, &others));
    leaving.into_iter().map(of).collect()
}

/// `snapshot` has the nodes and the `others`, before and after.
fn obstacles_of(survey: &Survey, pod: &Pod, snapshot: &mut Snapshot, others: &[Arc<PodInfo>]) -> Obstacles {
    if placement::is_pinned(pod) {
        let own = pod.spec.as_ref().and_then(|spec| spec.node_name.as_ref());
        let others = survey.nodes.iter().map(ResourceExt::name_any).filter(|node| Some(node) != own);
        return others.map(|node| (node, "its template has a nodeName".into())).collect();
    }
    let mut successor = pod.clone();
    successor.status = None;
    let spec = successor.spec.get_or_insert_default();
    spec.node_name = None;
    spec.volumes = None;
    spec.resource_claims = None;
    let successor = PendingPod::new(Arc::new(successor));

    let mut found = scheduler::obstacles(snapshot, &successor, &Profile::default());
    if pod.spec.as_ref().is_some_and(|spec| spec.preemption_policy.as_deref() != Some("Never")) {
        let victims = others.iter().filter(|other| other.priority() < successor.info().priority());
        for victim in victims.clone() {
            snapshot.remove_pod(victim.uid());
        }
        let lasting = scheduler::obstacles(snapshot, &successor, &Profile::default());
        victims.for_each(|victim| snapshot.set_pod(victim.clone()));
        found.retain(|node, _| lasting.contains_key(node));
    }
    found.extend(of_other_volumes(survey, pod));
    found
}

/// The nodes that cannot reach a pod's volumes of other provisioners.
fn of_other_volumes(survey: &Survey, pod: &Pod) -> Obstacles {
    let claims = claim_names(pod);
    let is_used = |volume: &PersistentVolume| {
        notes::is_bound(volume) && notes::claim_name(volume).is_some_and(|claim| claims.contains(&claim))
    };
    let mut found = Obstacles::new();
    for (name, volume) in &survey.objects {
        let required = volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref()?.required.as_ref());
        if let Some(required) =
            required.filter(|_| is_used(volume) && !survey.world.volumes.contains_key(name))
        {
            let apart = survey
                .nodes
                .iter()
                .filter(|node| !matches_selector(required, &node.name_any(), node.labels()));
            found
                .extend(apart.map(|node| (node.name_any(), format!("its volume {name} is on another node"))));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use meta::rules::storage::HOSTNAME;
    use serde_json::{Value, from_value, json};

    use super::*;

    #[test]
    fn a_pod_is_placed_as_its_replacement_would_be() {
        let node = |name: &str, spec: Value| {
            let metadata = json!({"name": name, "labels": {HOSTNAME: name}});
            from_value(json!({"metadata": metadata, "spec": spec, "status": {"allocatable": {"cpu": "1", "pods": "9"}}})).unwrap()
        };
        let pod = |node: &str, priority: i32| {
            let spec = json!({"nodeName": node, "priority": priority,
                "containers": [{"name": "c", "resources": {"requests": {"cpu": "1"}}}],
                "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "db"}}]});
            from_value(json!({"metadata": {"namespace": "shop", "name": node, "uid": node}, "spec": spec}))
                .unwrap()
        };
        let mut nodes = Vec::from(["w1", "free", "full", "preemptible"].map(|name| node(name, json!({}))));
        nodes.push(node("tainted", json!({"taints": [{"key": "gpu", "effect": "NoSchedule"}]})));
        let pods = vec![pod("w1", 5), pod("full", 5), pod("preemptible", 0)];
        let mut survey =
            Survey { world: volume_model::World::default(), objects: BTreeMap::new(), pods, nodes };
        let check = |survey: &Survey| {
            Vec::from_iter(obstacles(survey, &[&"w1".into()]).remove("w1").unwrap().into_keys())
        };
        assert_eq!(check(&survey), ["full", "tainted"]);
        survey.objects.insert("v".into(), crate::example::volume(json!({})));
        assert_eq!(check(&survey), ["free", "full", "preemptible", "tainted"]);
        survey.objects.clear();
        let owned = json!([{"fieldsV1": {"f:spec": {"f:nodeName": {}}}}]);
        survey.pods[0].metadata =
            from_value(json!({"uid": "w1", "managedFields": owned, "ownerReferences": [{}]})).unwrap();
        assert_eq!(check(&survey), ["free", "full", "preemptible", "tainted"]);
    }
}
