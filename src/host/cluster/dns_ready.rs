//! Waits for cluster DNS on a new cluster's first node. A ready DNS pod proves that pods start, that the kubelet
//! reaches them, and that they reach the API, which a host's firewall may prevent.

use std::path::Path;

use host_base::{Error, Result, StepProgress, waiting::wait};
use host_config::{
    runtime::Runtime,
    settings::{NetworkPlugin, Part},
    setup::Setup,
};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::{Api, Client, ResourceExt, api::ListParams};
use machine::firewall;

use crate::api::connect;

/// The taint that a Node loses shortly after it has become Ready.
const NOT_READY_TAINT: &str = "node.kubernetes.io/not-ready";

/// Whether DNS can run without any further action of the operator.
pub fn is_expected(Setup { cluster, host }: &Setup) -> bool {
    let is_our_network =
        cluster.settings.network_plugin == NetworkPlugin::Trireme && cluster.settings.service_proxy;
    host.is_node()
        && is_our_network
        && host.runtime != Runtime::Other
        && !cluster.settings.disable.contains(&Part::Dns)
}

/// Waits until a DNS pod is ready, unless this host's Node does not take the pods.
pub async fn wait_for_pod(setup: &Setup, admin: &Path, progress: &mut StepProgress) -> Result<()> {
    let (client, pods) = (connect(admin).await?, setup.cluster.settings.pod_network);
    let hint = format!(
        "kubectl -n kube-system describe pods -l k8s-app=kube-dns has details. The host's firewall must accept \
         packets from the pod network {pods}, both forwarded and to this host. All other steps are done: run the same \
         command again to finish"
    );
    let check = async || {
        let (node, found) = read(&client, &setup.host.name).await.map_err(|error| error.with_cause())?;
        verdict(&node, &found)
    };
    wait("a ready pod of cluster DNS", &hint, progress, check).await.map_err(|error| {
        Error::Refused([vec![error.with_cause()], firewall::warnings(setup)].concat().join("\n"))
    })
}

async fn read(client: &Client, name: &str) -> Result<(Node, Vec<Pod>)> {
    let node =
        Api::<Node>::all(client.clone()).get(name).await.map_err(Error::api("read this host's Node"))?;
    let pods: Api<Pod> = Api::namespaced(client.clone(), "kube-system");
    let pods = pods.list(&ListParams::default().labels("k8s-app=kube-dns")).await;
    Ok((node, pods.map_err(Error::api("list the pods of cluster DNS"))?.items))
}

/// Success, or the reason to keep waiting.
fn verdict(node: &Node, pods: &[Pod]) -> std::result::Result<(), String> {
    let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    if taints.any(|taint| taint.effect != "PreferNoSchedule" && taint.key != NOT_READY_TAINT) {
        return Ok(());
    }
    let reasons: Option<Vec<String>> = pods.iter().map(why_not_ready).collect();
    reasons.map_or(Ok(()), |all| Err(all.into_iter().next().unwrap_or_else(|| "DNS has no pod yet".into())))
}

fn why_not_ready(pod: &Pod) -> Option<String> {
    let status = pod.status.clone().unwrap_or_default();
    let conditions = status.conditions.unwrap_or_default();
    let condition =
        |kind: &str, status: &str| conditions.iter().find(|one| one.type_ == kind && one.status == status);
    if condition("Ready", "True").is_some() {
        return None;
    }
    let state = status.container_statuses.into_iter().flatten().find_map(|one| one.state).unwrap_or_default();
    let why = match (condition("PodScheduled", "False"), state.waiting, state.running) {
        (Some(unscheduled), ..) => {
            format!("is not scheduled: {}", unscheduled.message.as_deref().unwrap_or(""))
        }
        (_, Some(waiting), _) => format!("waits: {}", waiting.message.or(waiting.reason).unwrap_or_default()),
        (_, _, Some(_)) => "runs, but does not reach the API, or the kubelet does not reach it".into(),
        _ => "has not started yet".into(),
    };
    Some(format!("the pod {} {why}", pod.name_any()))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[track_caller]
    fn check(taint: &str, statuses: &[&Value], expect: Option<&str>) {
        let spec = json!({"taints": [{"key": taint, "effect": "NoSchedule"}]});
        let node: Node = serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
        let pod =
            |status| serde_json::from_value(json!({"metadata": {"name": "dns"}, "status": status})).unwrap();
        let pods: Vec<Pod> = statuses.iter().map(pod).collect();
        assert_eq!(verdict(&node, &pods).err().as_deref(), expect);
    }

    #[test]
    fn the_reason_for_waiting_is_named() {
        let container = |state: Value| {
            json!({"containerStatuses": [{"name": "dns", "image": "", "imageID": "", "ready": false, "restartCount": 0,
                "state": state}]})
        };
        let running = container(json!({"running": {}}));
        let waiting = container(json!({"waiting": {"reason": "ErrImageNeverPull"}}));
        let full =
            json!({"conditions": [{"type": "PodScheduled", "status": "False", "message": "no memory"}]});
        let ready = json!({"conditions": [{"type": "Ready", "status": "True"}]});
        let blocked = "the pod dns runs, but does not reach the API, or the kubelet does not reach it";
        check(NOT_READY_TAINT, &[], Some("DNS has no pod yet"));
        check(NOT_READY_TAINT, &[&full], Some("the pod dns is not scheduled: no memory"));
        check(NOT_READY_TAINT, &[&waiting], Some("the pod dns waits: ErrImageNeverPull"));
        check(NOT_READY_TAINT, &[&running], Some(blocked));
        check(NOT_READY_TAINT, &[&running, &ready], None);
        check("node-role.kubernetes.io/control-plane", &[&full], None);
    }
}
