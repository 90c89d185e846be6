//! Registers the Node and keeps its status up to date, with upstream's conditions and messages.
//!
//! The status is sent when it changes or the report period has passed, as a patch of the kubelet's own fields.

use std::{collections::BTreeMap, time::Duration};

use jiff::Timestamp;
use k8s_openapi::{
    api::core::v1::{
        ContainerImage, DaemonEndpoint, Node, NodeAddress, NodeCondition, NodeDaemonEndpoints, NodeSpec,
        NodeStatus,
    },
    apimachinery::pkg::apis::meta::v1::Time,
};
use kube::{
    Api,
    api::{ObjectMeta, Patch, PatchParams, PostParams},
};
use serde_json::{Value, json};

use super::{cni, deletion, machine, resources};
use crate::{
    Error, cluster::has_status_code, config::thresholds::Pressure, context::Context, error::Result, runtime,
};

/// Interval of runtime checks while the runtime is not ready.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Interval of runtime checks while it is ready.
const SLOW_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for listing images; after it, the previous list is kept.
const IMAGE_LIST_TIMEOUT: Duration = Duration::from_secs(5);
/// The Ready message of a node that has just registered.
const STARTING_MESSAGE: &str = "container runtime status check may not have completed yet";
/// Maximum number of images in the status; the largest are listed.
const MAX_IMAGES: usize = 50;

/// The configured labels and the well-known ones.
fn labels(context: &Context) -> BTreeMap<String, String> {
    let mut labels = context.config.labels.clone();
    for (key, value) in [
        ("kubernetes.io/hostname", context.config.node.as_str()),
        ("kubernetes.io/os", "linux"),
        ("kubernetes.io/arch", serve::version::architecture()),
        ("beta.kubernetes.io/os", "linux"),
        ("beta.kubernetes.io/arch", serve::version::architecture()),
    ] {
        labels.insert(key.to_owned(), value.to_owned());
    }
    labels
}

fn addresses(context: &Context) -> Vec<NodeAddress> {
    let ips =
        context.host.ips.iter().map(|ip| NodeAddress { type_: "InternalIP".into(), address: ip.clone() });
    let host = NodeAddress { type_: "Hostname".into(), address: context.config.node.clone() };
    ips.chain([host]).collect()
}

/// Creates the Node, or updates the labels of an existing one. `deleted` is the Node that it replaces, if known.
///
/// # Errors
/// When the API server is unreachable or rejects the request.
pub(crate) async fn register(context: &Context, kube: &kube::Client, deleted: Option<&Node>) -> Result<Node> {
    let api: Api<Node> = Api::all(kube.clone());
    let name = &context.config.node;
    let mut node = Node {
        metadata: ObjectMeta {
            name: Some(name.clone()),
            labels: Some(labels(context)),
            annotations: Some(
                [("volumes.kubernetes.io/controller-managed-attach-detach".to_owned(), "true".to_owned())]
                    .into(),
            ),
            ..ObjectMeta::default()
        },
        spec: Some(NodeSpec {
            taints: (!context.config.taints.is_empty()).then(|| context.config.taints.clone()),
            provider_id: context.config.provider_id.clone(),
            ..NodeSpec::default()
        }),
        status: Some(status(context, Some(STARTING_MESSAGE.to_owned()), None, Vec::new(), Timestamp::now())),
    };
    if let Some(deleted) = deleted {
        deletion::inherit(&mut node, deleted);
    }
    match api.create(&PostParams::default(), &node).await {
        Ok(node) => {
            tracing::info!(node = name, "registered");
            Ok(node)
        }
        Err(error) if has_status_code(&error, 409) => relabel(context, &api).await,
        // Admission may reject a label before the API server checks whether the Node exists.
        Err(error) if has_status_code(&error, 403) && api.get(name).await.is_ok() => {
            relabel(context, &api).await
        }
        Err(error) => Err(Error::api(format!("register node {name}"))(error)),
    }
}

/// Updates the labels of the existing Node. A rejected label must not take a working node out of service.
async fn relabel(context: &Context, api: &Api<Node>) -> Result<Node> {
    let (name, patch) = (&context.config.node, json!({"metadata": {"labels": labels(context)}}));
    let failed = Error::api(format!("update the labels of node {name}"));
    match api.patch(name, &PatchParams::default(), &Patch::Strategic(&patch)).await {
        Err(error) if has_status_code(&error, 403) || has_status_code(&error, 422) => {
            tracing::error!(
                error = failed(error).chain(),
                "the node's labels were rejected: correct --node-labels"
            );
            api.get(name).await.map_err(Error::api("get this node"))
        }
        patched => patched.map_err(failed),
    }
}

/// Type, status, reason and message of a condition.
type ConditionState = (&'static str, bool, &'static str, String);

/// The node's current conditions.
fn current_conditions(context: &Context, trouble: Option<String>) -> Vec<ConditionState> {
    let pressures = context.health.pressures();
    let pressure = |kind: Pressure, yes: (&'static str, &str), no: (&'static str, &str)| -> ConditionState {
        let is_there = pressures.contains(&kind);
        let (reason, text) = if is_there { yes } else { no };
        (kind.name(), is_there, reason, text.to_owned())
    };
    let (ready, reason, text) = match trouble {
        None => (true, "KubeletReady", "kubelet is posting ready status".to_owned()),
        Some(text) => (false, "KubeletNotReady", text),
    };
    vec![
        pressure(
            Pressure::Memory,
            ("KubeletHasInsufficientMemory", "kubelet has insufficient memory available"),
            ("KubeletHasSufficientMemory", "kubelet has sufficient memory available"),
        ),
        pressure(
            Pressure::Disk,
            ("KubeletHasDiskPressure", "kubelet has disk pressure"),
            ("KubeletHasNoDiskPressure", "kubelet has no disk pressure"),
        ),
        pressure(
            Pressure::Pids,
            ("KubeletHasInsufficientPID", "kubelet has insufficient PID available"),
            ("KubeletHasSufficientPID", "kubelet has sufficient PID available"),
        ),
        ("Ready", ready, reason, text),
    ]
}

fn status(
    context: &Context,
    trouble: Option<String>,
    old: Option<&NodeStatus>,
    images: Vec<ContainerImage>,
    now: Timestamp,
) -> NodeStatus {
    let now = Time(Timestamp::from_second(now.as_second()).unwrap_or(now));
    let conditions =
        current_conditions(context, trouble).into_iter().map(|(kind, holds, reason, message)| {
            let status = if holds { "True" } else { "False" };
            let known = old.and_then(|old| old.conditions.as_ref());
            let known =
                known.and_then(|list| list.iter().find(|one| one.type_ == kind && one.status == status));
            NodeCondition {
                type_: kind.to_owned(),
                status: status.to_owned(),
                reason: Some(reason.to_owned()),
                message: Some(message),
                last_heartbeat_time: Some(now.clone()),
                last_transition_time: known
                    .and_then(|one| one.last_transition_time.clone())
                    .or(Some(now.clone())),
            }
        });
    NodeStatus {
        addresses: Some(addresses(context)),
        allocatable: Some(resources::allocatable(&context.allocatable, old)),
        capacity: Some(context.capacity.clone()),
        conditions: Some(conditions.collect()),
        daemon_endpoints: Some(NodeDaemonEndpoints {
            kubelet_endpoint: Some(DaemonEndpoint { port: i32::from(context.config.port) }),
        }),
        images: Some(images),
        node_info: Some(machine::info(&context.config, &context.runtime_version)),
        volumes_in_use: Some(context.csi.volumes_in_use()),
        ..NodeStatus::default()
    }
}

/// Updates the node status until dropped. `changed` triggers an update, for example when the Node gets its CIDR.
pub(crate) async fn run(context: &Context, kube: &kube::Client, changed: &tokio::sync::Notify) {
    let api: Api<Node> = Api::all(kube.clone());
    let mut reported: Option<tokio::time::Instant> = None;
    let mut images = Vec::new();
    let mut images_at: Option<tokio::time::Instant> = None;
    loop {
        let due = images_at.is_none_or(|at| at.elapsed() >= context.config.status_update);
        if due {
            cni::load_module(&context.config).await;
        }
        context.health.set_network(cni::enable_forwarding(&context.config));
        let answer = context.runtime.status().await;
        let trouble = context.health.record_runtime_status(&answer);
        if answer.is_ok()
            && due
            && let Ok(Ok(list)) = tokio::time::timeout(IMAGE_LIST_TIMEOUT, image_list(context)).await
        {
            images = list;
            images_at = Some(tokio::time::Instant::now());
        }
        let node = context.node();
        let old = node.as_ref().and_then(|node| node.status.as_ref());
        let new = status(context, trouble, old, images.clone(), Timestamp::now());
        let due = reported.is_none_or(|at| at.elapsed() >= context.config.status_report);
        if node.is_some() && (due || differs(old, &new)) {
            match send(&api, &context.config.node, old, &new).await {
                Ok(node) => {
                    context.set_node(node.into());
                    reported = Some(tokio::time::Instant::now());
                }
                Err(error) => tracing::warn!(error = error.chain(), "cannot send the node's status"),
            }
        }
        let calm = SLOW_POLL_INTERVAL.min(context.config.status_update);
        let pause = if context.health.has_failed_check() { FAST_POLL_INTERVAL } else { calm };
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = changed.notified() => {}
            () = context.csi.in_use.changed.notified() => {}
        }
    }
}

async fn send(api: &Api<Node>, name: &str, old: Option<&NodeStatus>, new: &NodeStatus) -> Result<Node> {
    let mut value = serde_json::to_value(new).unwrap_or(Value::Null);
    if let Some(old) = old {
        resources::remove(&mut value, old, new);
    }
    // Addresses merge by type, so the list is replaced to allow several of one type and to remove old ones.
    if let Some(addresses) = value.get_mut("addresses").and_then(Value::as_array_mut) {
        addresses.insert(0, json!({"$patch": "replace"}));
    }
    let patch = json!({"status": value});
    let sent = api.patch_status(name, &PatchParams::default(), &Patch::Strategic(&patch)).await;
    sent.map_err(Error::api(format!("patch the status of node {name}")))
}

/// Whether anything but heartbeats changed.
fn differs(old: Option<&NodeStatus>, new: &NodeStatus) -> bool {
    let Some(old) = old else { return true };
    let conditions = new.conditions.iter().flatten().any(|one| {
        let known = old.conditions.iter().flatten().find(|known| known.type_ == one.type_);
        known.is_none_or(|known| {
            known.status != one.status || known.reason != one.reason || known.message != one.message
        })
    });
    conditions
        || old.addresses != new.addresses
        || resources::differ(old, new)
        || old.node_info.as_ref().map(|info| &info.boot_id)
            != new.node_info.as_ref().map(|info| &info.boot_id)
        || old.images.as_ref().map_or(0, Vec::len) != new.images.as_ref().map_or(0, Vec::len)
        || old.daemon_endpoints != new.daemon_endpoints
        || old.volumes_in_use.as_deref().unwrap_or_default()
            != new.volumes_in_use.as_deref().unwrap_or_default()
}

async fn image_list(context: &Context) -> runtime::Result<Vec<ContainerImage>> {
    let mut images = context.runtime.list_images().await?;
    images.sort_by_key(|image| std::cmp::Reverse(image.size));
    let listed = images.into_iter().take(MAX_IMAGES).map(|image| ContainerImage {
        names: Some(image.repo_digests.into_iter().chain(image.repo_tags).take(5).collect()),
        size_bytes: i64::try_from(image.size).ok(),
    });
    Ok(listed.collect())
}
