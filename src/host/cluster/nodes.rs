//! The Node objects of hosts.

use std::net::IpAddr;

use host_base::{Error, Result};
use host_config::{runtime::NVIDIA_LABEL, settings::NetworkPlugin, setup::Setup};
use k8s_openapi::api::{
    core::v1::{Node, Pod},
    node::v1::RuntimeClass,
};
use kube::{
    Api, Client, ResourceExt,
    api::{DeleteParams, ListParams, Patch, PatchParams, PostParams, Preconditions},
};
use machine::runtime::devices::NVIDIA;
use meta::rules::hosts::MASTER_LABEL;
use serde_json::{Value, json};

use crate::{
    api::connect,
    conflicts::{conditions, is_ready, machine_ids},
};

/// The reason in the condition Ready of a worker that has left the cluster.
pub(crate) const HAS_LEFT: &str = "KubeletStopped";

pub async fn list(client: &Client) -> Result<Vec<Node>> {
    let listed = Api::<Node>::all(client.clone()).list(&ListParams::default()).await;
    Ok(listed.map_err(Error::api("list nodes"))?.items)
}

/// Whether a kubelet with this version is not Trireme's, as after a takeover.
pub fn is_foreign(version: &str) -> bool {
    !version.is_empty() && !version.contains("+trireme")
}

/// Returns this host's Node once it is Ready, or else the reason to wait. If the operator installs the
/// network plug-in, a registered Node is enough.
pub async fn ready_node(setup: &Setup) -> std::result::Result<Node, String> {
    let kubeconfig = setup.host.paths.kubelet_conf();
    if !kubeconfig.exists() {
        return Err("the kubelet waits for its certificate".into());
    }
    let client = connect(&kubeconfig).await.map_err(|error| error.to_string())?;
    match Api::<Node>::all(client).get_opt(&setup.host.name).await.map_err(|error| error.to_string())? {
        Some(node) if is_ready(&node) || setup.cluster.settings.network_plugin == NetworkPlugin::None => {
            Ok(node)
        }
        Some(node) => {
            let ready = node.status.into_iter().flat_map(|status| status.conditions).flatten();
            let why = ready.filter(|one| one.type_ == "Ready").find_map(|one| one.message);
            Err(format!(
                "the Node has registered, and is not Ready yet{}",
                why.map(|why| format!(": {why}")).unwrap_or_default()
            ))
        }
        None => Err("the Node has not registered yet".into()),
    }
}

/// The message of a pressure condition that prevents scheduling to a Node.
pub fn pressure(node: &Node) -> Option<String> {
    let one = conditions(node).find(|condition| condition.type_.ends_with("Pressure"))?;
    Some(one.message.clone().unwrap_or_else(|| one.type_.clone()))
}

/// Whether a pod without tolerations can be scheduled to a Node.
pub fn is_schedulable(node: &Node) -> bool {
    let spec = node.spec.clone().unwrap_or_default();
    let is_tainted = spec.taints.iter().flatten().any(|taint| taint.effect != "PreferNoSchedule");
    is_ready(node) && !is_tainted && spec.unschedulable != Some(true)
}

/// Adds the control-plane label to a master's Node, if the Node exists. A kubelet is not permitted to set
/// that label.
pub async fn label_master(client: &Client, name: &str) -> Result<()> {
    let (nodes, action) = (Api::<Node>::all(client.clone()), format!("label the Node {name}"));
    let node = nodes.get_opt(name).await.map_err(Error::api(action.clone()))?;
    if node.is_none_or(|node| node.labels().contains_key(MASTER_LABEL)) {
        return Ok(());
    }
    let label = Patch::Merge(json!({"metadata": {"labels": {MASTER_LABEL: ""}}}));
    nodes.patch(name, &PatchParams::default(), &label).await.map(drop).map_err(Error::api(action))
}

/// Creates the RuntimeClass of NVIDIA's runtime if a Node has that runtime. An existing class is left as it is.
pub async fn offer_nvidia_runtime(client: &Client) -> Result<()> {
    let (nodes, classes) = (Api::<Node>::all(client.clone()), Api::<RuntimeClass>::all(client.clone()));
    let offer = async {
        let labelled = nodes.list_metadata(&ListParams::default().labels(NVIDIA_LABEL).match_any()).await?;
        if !labelled.items.is_empty() && classes.get_opt(NVIDIA).await?.is_none() {
            let mut class = RuntimeClass { handler: NVIDIA.into(), ..RuntimeClass::default() };
            class.metadata.name = Some(NVIDIA.into());
            classes.create(&PostParams::default(), &class).await?;
        }
        Ok(())
    };
    match offer.await {
        Err(kube::Error::Api(status)) if status.is_already_exists() => Ok(()),
        offered => offered.map_err(Error::api(format!("create the RuntimeClass {NVIDIA}"))),
    }
}

/// The known state of a deleted Node's containers.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Containers {
    Stopped,
    /// The host may only be cut off.
    MayRun,
}

/// Deletes a Node, if it exists, and its pods, which would otherwise stay in their Services for another minute.
/// The Node is deleted last, so that an interrupted command finds it again.
pub async fn delete(client: &Client, name: &str, containers: Containers) -> Result<()> {
    if !cordon(client, name).await? {
        return Ok(());
    }
    for pod in pods(client, name).await? {
        let api = Api::<Pod>::namespaced(client.clone(), &pod.namespace().unwrap_or_default());
        match api.delete(&pod.name_any(), &deletion(&pod, containers)).await {
            Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => {}
            done => done.map(drop).map_err(Error::api(format!("delete the pods of {name}")))?,
        }
    }
    match Api::<Node>::all(client.clone()).delete(name, &DeleteParams::default()).await {
        Err(kube::Error::Api(status)) if status.is_not_found() => Ok(()),
        done => done.map(drop).map_err(Error::api(format!("delete the Node {name}"))),
    }
}

/// A pod is deleted at once, unless it may still run and must not run twice. The pod garbage collector then
/// finishes the deletion.
fn deletion(pod: &Pod, containers: Containers) -> DeleteParams {
    let mut volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    let is_stateful = pod.owner_references().iter().any(|owner| owner.kind == "StatefulSet")
        || volumes.any(|volume| volume.persistent_volume_claim.is_some());
    DeleteParams {
        grace_period_seconds: (containers == Containers::Stopped || !is_stateful).then_some(0),
        preconditions: Some(Preconditions { uid: pod.uid(), resource_version: None }),
        ..DeleteParams::default()
    }
}

/// Marks this machine's Node as not Ready, so that a token can take its name at once.
pub async fn report_stopped(client: &Client, name: &str) -> Result<()> {
    let nodes = Api::<Node>::all(client.clone());
    let failed = || Error::api(format!("update the status of {name}"));
    let info = nodes.get(name).await.map_err(failed())?.status.and_then(|status| status.node_info);
    // A copy of a worker's disk has the same credentials.
    if info.is_none_or(|info| info.boot_id != machine_ids().boot_id) {
        return Ok(());
    }
    let message = "the host has left the cluster";
    let stopped = json!({"type": "Ready", "status": "False", "reason": HAS_LEFT, "message": message});
    let patch = Patch::Strategic(json!({"status": {"conditions": [stopped]}}));
    nodes.patch_status(name, &PatchParams::default(), &patch).await.map(drop).map_err(failed())
}

/// Removes the finalizers of a Node, if it exists. A node can set them itself, and would then keep its tunnel.
pub async fn remove_finalizers(client: &Client, name: &str) -> Result<()> {
    patch(client, name, json!({"metadata": {"finalizers": null}}), "remove the finalizers of the Node")
        .await
        .map(drop)
}

/// Marks a Node as unschedulable. Returns whether it exists.
pub async fn cordon(client: &Client, name: &str) -> Result<bool> {
    patch(client, name, json!({"spec": {"unschedulable": true}}), "cordon").await
}

/// Merges `change` into a Node. Returns whether it exists. In an error, `action` comes before the Node's name.
pub async fn patch(client: &Client, name: &str, change: Value, action: &str) -> Result<bool> {
    match Api::<Node>::all(client.clone()).patch(name, &PatchParams::default(), &Patch::Merge(change)).await {
        Err(kube::Error::Api(status)) if status.is_not_found() => Ok(false),
        patched => patched.map(|_| true).map_err(Error::api(format!("{action} {name}"))),
    }
}

/// The pods that are bound to a Node.
pub async fn pods(client: &Client, name: &str) -> Result<Vec<Pod>> {
    let here = ListParams::default().fields(&format!("spec.nodeName={name}"));
    let listed = Api::<Pod>::all(client.clone()).list(&here).await;
    Ok(listed.map_err(Error::api("list the node's pods"))?.items)
}

/// Deletes the Node of a host whose pods have stopped, unless another host has taken its name.
pub async fn delete_at(client: &Client, name: &str, address: IpAddr) -> Result<()> {
    let node = Api::<Node>::all(client.clone()).get_opt(name).await;
    match node.map_err(Error::api(format!("read the Node {name}")))? {
        Some(node) if has_address(&node, |one| one == address) => {
            delete(client, name, Containers::Stopped).await
        }
        _ => Ok(()),
    }
}

/// Whether a Node has an address that `is_own` accepts, or none at all.
pub fn has_address(node: &Node, is_own: impl Fn(IpAddr) -> bool) -> bool {
    let all = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    let all: Vec<IpAddr> = all.filter_map(|one| one.address.parse().ok()).collect();
    all.is_empty() || all.into_iter().any(is_own)
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn node(spec: &Value, conditions: &Value) -> Node {
        serde_json::from_value(json!({"metadata": {}, "spec": spec, "status": {"conditions": conditions}}))
            .unwrap()
    }

    #[test]
    fn a_stateful_pod_that_may_still_run_is_not_deleted_at_once() {
        let is_forced = |kind: &str, volumes: Value, containers| {
            let owner = json!({"apiVersion": "apps/v1", "kind": kind, "name": "a", "uid": "1"});
            let pod = json!({"metadata": {"ownerReferences": [owner]}, "spec": {"containers": [], "volumes": volumes}});
            deletion(&serde_json::from_value(pod).unwrap(), containers).grace_period_seconds == Some(0)
        };
        let claim = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]);
        assert!(is_forced("ReplicaSet", json!([]), Containers::MayRun));
        assert!(is_forced("StatefulSet", claim.clone(), Containers::Stopped));
        assert!(!is_forced("StatefulSet", json!([]), Containers::MayRun));
        assert!(!is_forced("ReplicaSet", claim, Containers::MayRun));
    }

    #[test]
    fn pressure_is_reported() {
        let with = |status: &str| {
            node(
                &json!({}),
                &json!([{"type": "DiskPressure", "status": status, "message": "kubelet has disk pressure"}]),
            )
        };
        assert_eq!(pressure(&with("True")).as_deref(), Some("kubelet has disk pressure"));
        assert_eq!(pressure(&with("False")), None);
    }

    #[test]
    fn only_ready_untainted_nodes_take_pods() {
        let takes = |spec: Value, ready: &str| {
            is_schedulable(&node(&spec, &json!([{"type": "Ready", "status": ready}])))
        };
        let tainted = |effect: &str| json!({"taints": [{"key": MASTER_LABEL, "effect": effect}]});
        assert!(takes(json!({}), "True") && takes(tainted("PreferNoSchedule"), "True"));
        assert!(!takes(json!({}), "Unknown") && !takes(tainted("NoSchedule"), "True"));
        assert!(!takes(json!({"unschedulable": true}), "True"));
    }
}
