//! Registers the Node and keeps its status up to date, with upstream's conditions and messages.
//!
//! The status is sent when it changes or the report period has passed, as a patch of the kubelet's own fields.

use std::{collections::BTreeMap, path::Path, sync::Arc, time::Duration};

use jiff::Timestamp;
use k8s_openapi::{
    api::core::v1::{
        ContainerImage, DaemonEndpoint, Node, NodeAddress, NodeCondition, NodeDaemonEndpoints, NodeFeatures,
        NodeRuntimeHandler, NodeRuntimeHandlerFeatures, NodeSpec, NodeStatus, Taint,
    },
    apimachinery::pkg::apis::meta::v1::Time,
};
use kube::{
    Api, ResourceExt,
    api::{ObjectMeta, Patch, PatchParams, PostParams},
};
use serde_json::{Value, json};

use super::{cni, deletion, events, machine, resources};
use crate::{
    Error,
    cluster::has_status_code,
    config::thresholds::Pressure,
    context::Context,
    error::Result,
    runtime::{self, cri},
};

/// Interval of runtime checks while the runtime is not ready.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Interval of runtime checks while it is ready.
const SLOW_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for the runtime's inventory; after it, the previous one is kept.
const INVENTORY_TIMEOUT: Duration = Duration::from_secs(5);
/// The Ready message of a node that has just registered.
const STARTING_MESSAGE: &str = "container runtime status check may not have completed yet";
const NO_PROXY_MESSAGE: &str = "kube-proxy has not set up Services and routes yet: see its log on this node";

/// The annotation without which the controller manager attaches no volumes to the node.
const ATTACHES: &str = "volumes.kubernetes.io/controller-managed-attach-detach";
/// The annotation and the taint of a Node that a cloud's controller initializes.
const PROVIDED_ADDRESSES: &str = "alpha.kubernetes.io/provided-node-ip";
const UNINITIALIZED: &str = "node.cloudprovider.kubernetes.io/uninitialized";

/// The parts of the status that come from the container runtime.
#[derive(Clone, Default)]
struct Inventory {
    images: Vec<ContainerImage>,
    features: Option<NodeFeatures>,
    handlers: Vec<NodeRuntimeHandler>,
}

/// The configured labels and the well-known ones.
pub(crate) fn labels(context: &Context) -> BTreeMap<String, String> {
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

fn annotations(context: &Context) -> BTreeMap<String, String> {
    let attach = (ATTACHES, "true".to_owned());
    let provided =
        context.config.has_cloud_provider.then(|| (PROVIDED_ADDRESSES, context.host.ips.join(",")));
    [attach].into_iter().chain(provided).map(|(key, value)| (key.to_owned(), value)).collect()
}

fn taints(context: &Context) -> Vec<Taint> {
    let uninitialized = || Taint {
        key: UNINITIALIZED.into(),
        value: Some("true".into()),
        effect: "NoSchedule".into(),
        time_added: None,
    };
    context
        .config
        .taints
        .iter()
        .cloned()
        .chain(context.config.has_cloud_provider.then(uninitialized))
        .collect()
}

/// The node's addresses. With a cloud provider, they are only a start: any that the Node has stay.
fn addresses(context: &Context, old: Option<&NodeStatus>) -> Vec<NodeAddress> {
    let known = old.and_then(|old| old.addresses.as_ref()).filter(|known| !known.is_empty());
    if let Some(known) = known.filter(|_| context.config.has_cloud_provider) {
        return known.clone();
    }
    let internal = context.host.ips.iter().map(|ip| ("InternalIP", ip.clone()));
    let external = context.config.external_ips.iter().map(|ip| ("ExternalIP", ip.to_string()));
    let all = internal.chain(external).chain([("Hostname", context.config.node.clone())]);
    all.map(|(kind, address)| NodeAddress { type_: kind.into(), address }).collect()
}

/// Creates the Node, or updates the labels of an existing one. `deleted` is the Node that it replaces, if known.
///
/// # Errors
/// When the API server is unreachable or rejects the request.
pub(crate) async fn register(context: &Context, kube: &kube::Client, deleted: Option<&Node>) -> Result<Node> {
    let mut node = Node {
        metadata: ObjectMeta {
            name: Some(context.config.node.clone()),
            labels: Some(labels(context)),
            ..ObjectMeta::default()
        },
        spec: Some(NodeSpec {
            taints: Some(taints(context)).filter(|taints| !taints.is_empty()),
            provider_id: context.config.provider_id.clone(),
            ..NodeSpec::default()
        }),
        status: Some(status(
            context,
            Some(STARTING_MESSAGE.to_owned()),
            None,
            Inventory::default(),
            Timestamp::now(),
        )),
    };
    if let Some(deleted) = deleted {
        deletion::inherit(&mut node, deleted);
    }
    create_or_relabel(&Api::all(kube.clone()), node, &labels(context), &annotations(context)).await
}

async fn create_or_relabel(
    api: &Api<Node>,
    mut node: Node,
    labels: &BTreeMap<String, String>,
    annotations: &BTreeMap<String, String>,
) -> Result<Node> {
    node.annotations_mut().extend(annotations.clone());
    let name = &node.name_any();
    match api.create(&PostParams::default(), &node).await {
        Ok(node) => {
            tracing::info!(node = name, "registered");
            Ok(node)
        }
        Err(error) if has_status_code(&error, 409) => relabel(api, name, labels, annotations).await,
        // Admission may reject a label before the API server checks whether the Node exists.
        Err(error) if has_status_code(&error, 403) && api.get(name).await.is_ok() => {
            relabel(api, name, labels, annotations).await
        }
        Err(error) => Err(Error::api(format!("register node {name}"))(error)),
    }
}

/// Updates the labels and annotations of the existing Node. A rejected label must not take a working node out of
/// service.
async fn relabel(
    api: &Api<Node>,
    name: &str,
    labels: &BTreeMap<String, String>,
    annotations: &BTreeMap<String, String>,
) -> Result<Node> {
    let params = PatchParams::default();
    let patch = json!({"metadata": {"labels": labels, "annotations": annotations}});
    let failed = Error::api(format!("update the labels of node {name}"));
    match api.patch(name, &params, &Patch::Strategic(&patch)).await {
        Err(error) if has_status_code(&error, 403) || has_status_code(&error, 422) => {
            tracing::error!(
                error = failed(error).chain(),
                "the node's labels were rejected: correct --node-labels"
            );
            let patch = Patch::Strategic(json!({"metadata": {"annotations": annotations}}));
            match api.patch(name, &params, &patch).await {
                Ok(node) => Ok(node),
                Err(_) => api.get(name).await.map_err(Error::api("get this node")),
            }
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
    inventory: Inventory,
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
    let devices = context.devices.plugins.counts();
    let allocatable = resources::with_devices(&context.allocatable, &devices, |count| count.allocatable);
    NodeStatus {
        addresses: Some(addresses(context, old)),
        allocatable: Some(resources::allocatable(&allocatable, old)),
        capacity: Some(resources::with_devices(&context.capacity, &devices, |count| count.capacity)),
        conditions: Some(conditions.collect()),
        daemon_endpoints: Some(NodeDaemonEndpoints {
            kubelet_endpoint: Some(DaemonEndpoint { port: i32::from(context.config.server.port) }),
        }),
        images: Some(inventory.images),
        features: inventory.features,
        runtime_handlers: Some(inventory.handlers),
        node_info: Some(machine::info(&context.config, &context.runtime_version)),
        volumes_in_use: Some(context.csi.volumes_in_use()),
        ..NodeStatus::default()
    }
}

/// Updates the node status until dropped. `changed` triggers an update, for example when the Node gets its CIDR.
pub(crate) async fn run(context: &Context, kube: &kube::Client, changed: &tokio::sync::Notify) {
    let api: Api<Node> = Api::all(kube.clone());
    let mut reported: Option<tokio::time::Instant> = None;
    let mut announced = context.node().unwrap_or_default();
    let mut known = Inventory::of(announced.status.clone().unwrap_or_default());
    let mut devices = context.devices.plugins.changed.subscribe();
    let mut images_at: Option<tokio::time::Instant> = None;
    loop {
        let due = images_at.is_none_or(|at| at.elapsed() >= context.config.status_update);
        if due {
            cni::load_module(&context.config).await;
        }
        context.health.set_network(cni::enable_forwarding(&context.config));
        let answer = context.runtime.status().await;
        let for_proxy = awaited_proxy(context.config.policy_gate.as_deref(), context.node().as_deref());
        let trouble = context.health.record_runtime_status(&answer).or(for_proxy.map(String::from));
        if answer.is_ok()
            && due
            && let Ok(Ok(found)) = tokio::time::timeout(INVENTORY_TIMEOUT, inventory(context)).await
        {
            known = found;
            images_at = Some(tokio::time::Instant::now());
        }
        announce(context, &mut announced, false);
        let node = context.node();
        let old = node.as_ref().and_then(|node| node.status.as_ref());
        let new = status(context, trouble, old, known.clone(), Timestamp::now());
        let due = reported.is_none_or(|at| at.elapsed() >= context.config.status_report);
        if node.is_some() && (due || differs(old, &new)) {
            match send(&api, &context.config.node, old, &new).await {
                Ok(node) => {
                    context.set_node(node.into());
                    announce(context, &mut announced, reported.is_none());
                    reported = Some(tokio::time::Instant::now());
                }
                Err(error) => tracing::warn!(error = error.chain(), "cannot send the node's status"),
            }
        }
        let calm = SLOW_POLL_INTERVAL.min(context.config.status_update);
        let pause =
            if context.health.has_failed_check() || for_proxy.is_some() { FAST_POLL_INTERVAL } else { calm };
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = changed.notified() => {}
            _ = devices.changed() => {}
            () = context.csi.in_use.changed.notified() => {}
        }
    }
}

/// The reason why a node that is not Ready must still wait for kube-proxy. One that is Ready stays so, because its
/// pods would leave their Services.
fn awaited_proxy(gate: Option<&Path>, node: Option<&Node>) -> Option<&'static str> {
    let mut conditions =
        node.and_then(|node| node.status.as_ref()?.conditions.as_ref()).into_iter().flatten();
    let is_ready = conditions.any(|one| one.type_ == "Ready" && one.status == "True");
    (!is_ready && !gate?.exists()).then_some(NO_PROXY_MESSAGE)
}

/// Records the Events for the changes of the Node since `announced`.
fn announce(context: &Context, announced: &mut Arc<Node>, is_first: bool) {
    let Some(node) = context.node() else { return };
    for (kind, reason, message) in events::of_change(announced, &node, is_first) {
        context.node_event(kind, reason, message);
    }
    *announced = node;
}

async fn send(api: &Api<Node>, name: &str, old: Option<&NodeStatus>, new: &NodeStatus) -> Result<Node> {
    let mut value = serde_json::to_value(new).unwrap_or(Value::Null);
    if let Some(old) = old {
        resources::remove(&mut value, old, new);
    }
    // A cloud's controller may have changed the addresses since `old`.
    if let Some(fields) =
        value.as_object_mut().filter(|_| old.is_some_and(|old| old.addresses == new.addresses))
    {
        fields.remove("addresses");
    }
    // Addresses merge by type, so the list is replaced to allow several of one type and to remove old ones.
    if let Some(addresses) = value.get_mut("addresses").and_then(Value::as_array_mut) {
        addresses.insert(0, json!({"$patch": "replace"}));
    }
    value["features"] = json!(new.features);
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
        || !image_names(old).eq(image_names(new))
        || old.features != new.features
        || !handler_features(old).eq(handler_features(new))
        || old.daemon_endpoints != new.daemon_endpoints
        || old.volumes_in_use.as_deref().unwrap_or_default()
            != new.volumes_in_use.as_deref().unwrap_or_default()
}

fn image_names(status: &NodeStatus) -> impl Iterator<Item = &String> {
    status.images.iter().flatten().flat_map(|image| image.names.iter().flatten())
}

fn handler_features(status: &NodeStatus) -> impl Iterator<Item = &Option<NodeRuntimeHandlerFeatures>> {
    status.runtime_handlers.iter().flatten().map(|handler| &handler.features)
}

/// Asks the runtime for its images and its features.
async fn inventory(context: &Context) -> runtime::Result<Inventory> {
    let (images, features) = tokio::try_join!(context.runtime.list_images(), context.runtime.features())?;
    Ok(Inventory::new(images, context.config.status_max_images, &features))
}

impl Inventory {
    /// Lists the `max_images` largest images. A runtime that names no handlers is too old to report features.
    fn new(mut images: Vec<cri::Image>, max_images: usize, features: &runtime::Features) -> Self {
        images.sort_by(|a, b| (b.size, &a.id).cmp(&(a.size, &b.id)));
        let images = images.into_iter().take(max_images).map(|mut image| {
            image.repo_digests.sort();
            image.repo_tags.sort();
            let names: Vec<String> = image.repo_digests.into_iter().chain(image.repo_tags).take(5).collect();
            ContainerImage { names: Some(names), size_bytes: i64::try_from(image.size).ok() }
        });
        let handler = |one: &cri::RuntimeHandler| {
            let own = one.features.unwrap_or_default();
            let features = NodeRuntimeHandlerFeatures {
                recursive_read_only_mounts: Some(own.recursive_read_only_mounts),
                user_namespaces: Some(own.user_namespaces),
            };
            NodeRuntimeHandler { name: Some(one.name.clone()), features: Some(features) }
        };
        let mut handlers: Vec<_> = features.handlers.iter().map(handler).collect();
        handlers.sort_by(|a, b| a.name.cmp(&b.name));
        let is_reported = features.supplemental_groups_policy || !handlers.is_empty();
        let own = NodeFeatures { supplemental_groups_policy: Some(features.supplemental_groups_policy) };
        Self { images: images.collect(), features: is_reported.then_some(own), handlers }
    }

    /// The inventory in a status, to be kept until the runtime responds.
    fn of(status: NodeStatus) -> Self {
        let handlers = status.runtime_handlers.unwrap_or_default();
        Self { images: status.images.unwrap_or_default(), features: status.features, handlers }
    }
}

#[cfg(test)]
mod tests {
    use axum::{
        Json, Router,
        http::StatusCode,
        routing::{get, post},
    };

    use super::*;

    /// Registers a node with an API server that answers its creation with `code`, and a patch of labels with
    /// `relabel_code`. Returns the metadata of the request that it has accepted.
    async fn accepted(code: u16, relabel_code: u16) -> ObjectMeta {
        let answer = |code: u16, body: Value| {
            let refusal = json!({"status": "Failure", "message": "no", "reason": "No", "code": code});
            let body = if code < 300 { body } else { refusal };
            std::future::ready((StatusCode::from_u16(code).unwrap(), Json(body)))
        };
        let patch = move |Json(patch): Json<Value>| {
            answer(if patch["metadata"]["labels"].is_null() { 200 } else { relabel_code }, patch)
        };
        let routes = Router::new()
            .route("/api/v1/nodes", post(move |Json(node): Json<Value>| answer(code, node)))
            .route("/api/v1/nodes/n", get(move || answer(200, json!({"metadata": {}}))).patch(patch));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut config =
            kube::Config::new(format!("http://{}", listener.local_addr().unwrap()).parse().unwrap());
        config.root_cert = Some(Vec::new());
        let mut server = tokio::task::JoinSet::new();
        server.spawn(async move { axum::serve(listener, routes).await });
        let api = Api::all(client::Client::new(config, "kubelet").unwrap().kube());
        let node = serde_json::from_value(json!({"metadata": {"name": "n", "labels": {"a": "b"}}})).unwrap();
        let labels = [("a".into(), "b".into())].into();
        create_or_relabel(&api, node, &labels, &[(ATTACHES.into(), "true".into())].into())
            .await
            .unwrap()
            .metadata
    }

    #[tokio::test]
    async fn new_and_existing_nodes_ask_the_controller_manager_to_attach_volumes() {
        for (code, relabel_code, has_labels) in
            [(201, 200, true), (409, 200, true), (409, 422, false), (403, 403, false)]
        {
            let metadata = accepted(code, relabel_code).await;
            let expect = json!({"volumes.kubernetes.io/controller-managed-attach-detach": "true"});
            let got = (json!(metadata.annotations), metadata.labels.is_some());
            assert_eq!(got, (expect, has_labels), "{code} {relabel_code}");
        }
    }

    #[test]
    fn the_runtimes_features_and_largest_images_are_listed() {
        let image =
            |size: u64| cri::Image { size, repo_tags: vec![format!("i:{size}")], ..Default::default() };
        let old = Inventory::new([1, 3, 2].map(image).into(), 2, &runtime::Features::default());
        assert_eq!(
            json!(old.images),
            json!([{"names": ["i:3"], "sizeBytes": 3}, {"names": ["i:2"], "sizeBytes": 2}])
        );
        assert_eq!((old.features, old.handlers), (None, Vec::new()));
        let features =
            Some(cri::RuntimeHandlerFeatures { recursive_read_only_mounts: true, user_namespaces: false });
        let handlers = vec![cri::RuntimeHandler { name: "runc".into(), features }];
        let new =
            Inventory::new(Vec::new(), 2, &runtime::Features { supplemental_groups_policy: true, handlers });
        assert_eq!(json!(new.features), json!({"supplementalGroupsPolicy": true}));
        let features = json!({"recursiveReadOnlyMounts": true, "userNamespaces": false});
        assert_eq!(json!(new.handlers), json!([{"name": "runc", "features": features}]));
    }
}
