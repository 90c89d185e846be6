//! NodeRestriction: limits the content of the writes that the Node authorizer allows. A node may write its
//! own Node (except taints and restricted labels), Lease and CSINode, the status of its own pods, mirror pods
//! without references to other objects, and requests for the tokens and certificates of its own pods. A bootstrap
//! token may not request the certificate of a running node.

mod join;
mod pod_certificates;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use api::Object;
use api::meta::status::Status;
use api::rules::hosts::RESTRICTED_LABEL_DOMAIN;
use serde_json::{Map, Value};

use super::{
    certificates,
    review::{Operation, Plugin, Review},
};
use crate::{
    attributes::Attributes,
    references::{self, ReferenceKind},
    registry::Reads,
    user::BOOTSTRAPPERS,
};

pub(crate) struct NodeRestriction;

/// Labels outside `KUBELET_NAMESPACES` that a kubelet may set on its Node.
const KUBELET_LABELS: [&str; 10] = [
    "beta.kubernetes.io/arch",
    "beta.kubernetes.io/instance-type",
    "beta.kubernetes.io/os",
    "failure-domain.beta.kubernetes.io/region",
    "failure-domain.beta.kubernetes.io/zone",
    "kubernetes.io/arch",
    "kubernetes.io/hostname",
    "kubernetes.io/os",
    "node.kubernetes.io/instance-type",
    "topology.kubernetes.io/region",
];
const KUBELET_ZONE: &str = "topology.kubernetes.io/zone";
/// Label namespaces that belong to the kubelet.
const KUBELET_NAMESPACES: [&str; 2] = ["kubelet.kubernetes.io", "node.kubernetes.io"];
const MIRROR: &str = "kubernetes.io/config.mirror";
/// Volume sources that make the kubelet read an object which the pod does not name as such.
const IMPLICIT_REFERENCES: [(&str, &str); 3] = [
    ("csi", "csidrivers (via CSI volumes)"),
    ("ephemeral", "persistentvolumeclaims (via ephemeral volumes)"),
    ("glusterfs", "endpoints (via glusterFS volumes)"),
];
/// The fields that a write to the status of a claim could change, and that are no part of a volume's expansion.
const CLAIM_FIELDS: [&str; 8] = [
    "metadata.annotations",
    "metadata.finalizers",
    "metadata.labels",
    "metadata.ownerReferences",
    "status.accessModes",
    "status.currentVolumeAttributesClassName",
    "status.modifyVolumeStatus",
    "status.phase",
];
/// The verb that allows a node to request tokens for an audience, which is the resource of the rule.
const REQUEST_AUDIENCE: &str = "request-serviceaccounts-token-audience";

impl Plugin for NodeRestriction {
    async fn admit(&self, review: &mut Review<'_>) -> api::Result<()> {
        if review.user.in_group(BOOTSTRAPPERS) {
            Box::pin(join::check(review)).await?;
        }
        let Some(node) = review.user.node() else { return Ok(()) };
        if node.is_empty() {
            return Err(
                review.forbidden(format!("could not determine node from user {:?}", review.user.name))
            );
        }
        check(review, node).await
    }
}

async fn check(review: &Review<'_>, node: &str) -> api::Result<()> {
    let decided = match (
        review.scope.resource.group.as_str(),
        review.scope.resource.plural.as_str(),
        review.scope.subresource,
    ) {
        ("", "pods", "") => pod(review, node),
        ("", "pods", "status") => check_pod_status(review, node),
        ("", "pods", "eviction") => return check_eviction(review, node).await,
        ("", "pods", other) => {
            Err(format!("unexpected pod subresource {other:?}, only 'status' and 'eviction' are allowed"))
        }
        ("", "nodes", _) => check_own_node(review, node),
        ("", "persistentvolumeclaims", "status") => {
            review.object.as_deref().zip(review.old).map_or(Ok(()), |(new, old)| check_claim(new, old, node))
        }
        ("", "persistentvolumeclaims", _) => Err("may only update PVC status".into()),
        ("", "serviceaccounts", "token") => return token(review, node).await,
        ("coordination.k8s.io", "leases", _) if review.scope.namespace != "kube-node-lease" => {
            Err("can only access leases in the \"kube-node-lease\" system namespace".into())
        }
        ("coordination.k8s.io", "leases", _) => check_own_name(review, node, "node lease"),
        ("storage.k8s.io", "csinodes", _) => check_own_name(review, node, "CSINode"),
        ("resource.k8s.io", "resourceslices", _) => check_resource_slice(review, node),
        ("certificates.k8s.io", "certificatesigningrequests", "") => check_signing_request(review, node),
        ("certificates.k8s.io", "podcertificaterequests", _) => {
            return pod_certificates::check(review, node).await;
        }
        _ => Ok(()),
    };
    decided.map_err(|reason| review.forbidden(reason))
}

type CheckResult = Result<(), String>;

fn require(holds: bool, reason: impl FnOnce() -> String) -> CheckResult {
    if holds { Ok(()) } else { Err(reason()) }
}

fn runs_on(pod: &Object, node: &str) -> bool {
    pod.str_at("spec.nodeName") == node
}

fn pod(review: &Review<'_>, node: &str) -> CheckResult {
    match (review.operation, review.object.as_deref()) {
        (Operation::Create, Some(pod)) => check_mirror_pod(pod, node, &node_uid(review, node)),
        (Operation::Delete, _) => {
            let cached =
                review.scope.server.cached_get(review.scope.resource, review.scope.namespace, review.name);
            let own = review.old.or(cached.as_deref()).is_none_or(|pod| runs_on(pod, node));
            require(own, || format!("node {node:?} can only delete pods with spec.nodeName set to itself"))
        }
        (operation, _) => Err(format!(
            "unexpected operation {:?}, node {node:?} can only create and delete mirror pods",
            operation.name()
        )),
    }
}

fn node_uid(review: &Review<'_>, node: &str) -> String {
    let nodes = review.scope.server.resource("", "nodes");
    review.scope.server.cached_get(&nodes, "", node).map(|node| node.uid().to_owned()).unwrap_or_default()
}

/// Checks a new mirror pod. The node defines its content, so it must not give the node access to other
/// objects.
fn check_mirror_pod(pod: &Object, node: &str, node_uid: &str) -> CheckResult {
    require(pod.annotation(MIRROR).is_some(), || {
        format!("pod does not have {MIRROR:?} annotation, node {node:?} can only create mirror pods")
    })?;
    require(runs_on(pod, node), || {
        format!("node {node:?} can only create pods with spec.nodeName set to itself")
    })?;
    let owners: Vec<_> = pod.owner_references().collect();
    require(owners.len() <= 1, || {
        format!("node {node:?} can only create pods with a single owner reference set to itself")
    })?;
    let text = |field: &str| owners.first().and_then(|owner| owner.get(field)?.as_str()).unwrap_or_default();
    let own = [text("apiVersion"), text("kind"), text("name")] == ["v1", "Node", node];
    require(own, || format!("node {node:?} can only create pods with an owner reference set to itself"))?;
    require(owners.iter().all(|owner| owner.get("controller") == Some(&Value::Bool(true))), || {
        format!("node {node:?} can only create pods with a controller owner reference set to itself")
    })?;
    require(text("uid") == node_uid, || {
        format!("node {node} UID mismatch: expected {} got {node_uid}", text("uid"))
    })?;
    let blocks = owners.iter().any(|owner| owner.get("blockOwnerDeletion") == Some(&Value::Bool(true)));
    require(!blocks, || format!("node {node:?} must not set blockOwnerDeletion on an owner reference"))?;
    match referenced(pod) {
        None => Ok(()),
        Some(what) => Err(format!("node {node:?} can not create pods that reference {what}")),
    }
}

/// The first kind of object that a pod refers to, as errors name it.
fn referenced(pod: &Object) -> Option<&'static str> {
    let has = |source: &str| pod.list_at("spec.volumes").iter().any(|volume| volume[source].is_object());
    let by_volume = IMPLICIT_REFERENCES.iter().find(|(source, _)| has(source)).map(|(_, what)| *what);
    let has_claims = !pod.list_at("spec.resourceClaims").is_empty();
    let by_volume =
        by_volume.or_else(|| projections(pod, "clusterTrustBundle").next().map(|_| "clustertrustbundles"));
    let by_volume =
        by_volume.or_else(|| projections(pod, "podCertificate").next().map(|_| "podcertificates"));
    by_volume
        .or(references::refers_to_something(pod).map(singular_name))
        .or(has_claims.then_some("resourceclaims"))
}

fn singular_name(kind: ReferenceKind) -> &'static str {
    match kind {
        ReferenceKind::Secret => "secrets",
        ReferenceKind::ConfigMap => "configmaps",
        ReferenceKind::Claim => "persistentvolumeclaims",
        ReferenceKind::ServiceAccount => "a service account",
        ReferenceKind::ResourceClaim => "resourceclaims",
    }
}

fn check_pod_status(review: &Review<'_>, node: &str) -> CheckResult {
    let (Operation::Update, Some(new), Some(old)) = (review.operation, review.object.as_deref(), review.old)
    else {
        return Err(format!("unexpected operation {:?}", review.operation.name()));
    };
    require(runs_on(old, node), || {
        format!("node {node:?} can only update pod status for pods with spec.nodeName set to itself")
    })?;
    require(old.labels() == new.labels(), || {
        format!("node {node:?} cannot update labels through pod status")
    })?;
    let claims = "status.resourceClaimStatuses";
    require(old.get(claims) == new.get(claims), || {
        format!("node {node:?} cannot update resource claim statuses")
    })
}

async fn check_eviction(review: &Review<'_>, node: &str) -> api::Result<()> {
    let name = review.object_name();
    if name.is_empty() {
        return Err(Status::bad_request("could not determine pod from request data"));
    }
    let pod = find(review, "pods", review.scope.namespace, name).await?;
    if runs_on(&pod, node) {
        Ok(())
    } else {
        Err(review.forbidden(format!("node {node} can only evict pods with spec.nodeName set to itself")))
    }
}

/// Gets an object from the cache, or from the store on a cache miss.
async fn find(review: &Review<'_>, plural: &str, namespace: &str, name: &str) -> api::Result<Object> {
    let resource = review.scope.server.resource("", plural);
    match review.scope.server.cached_get(&resource, namespace, name) {
        Some(object) => Ok((*object).clone()),
        None => review.scope.server.get(&resource, namespace, name).await,
    }
}

fn check_own_name(review: &Review<'_>, node: &str, what: &str) -> CheckResult {
    require(review.object_name() == node, || {
        format!("can only access {what} with the same name as the requesting node")
    })
}

fn check_own_node(review: &Review<'_>, node: &str) -> CheckResult {
    let requested = review.object_name();
    require(requested == node, || format!("node {node:?} is not allowed to modify node {requested:?}"))?;
    match (review.object.as_deref(), review.old) {
        (Some(new), None) => check_node_create(new, node),
        (Some(new), Some(old)) => check_node_update(new, old, node),
        (None, _) => Ok(()),
    }
}

fn check_node_create(new: &Object, node: &str) -> CheckResult {
    require(new.get("spec.configSource").is_none_or(Value::is_null), || {
        "is not allowed to create pods with a non-nil configSource".into()
    })?;
    let forbidden = forbidden_labels(&changed_labels(new.labels(), None));
    require(forbidden.is_empty(), || {
        format!("node {node:?} is not allowed to set the following labels: {}", forbidden.join(", "))
    })
}

/// Whether a field is unchanged. An empty list counts as absent.
fn is_same(new: &Object, old: &Object, path: &str) -> bool {
    let is_set = |value: &&Value| !value.is_null() && value.as_array().is_none_or(|list| !list.is_empty());
    old.get(path).filter(is_set) == new.get(path).filter(is_set)
}

fn check_claim(new: &Object, old: &Object, node: &str) -> CheckResult {
    let Some(path) = CLAIM_FIELDS.iter().find(|path| !is_same(new, old, path)) else { return Ok(()) };
    Err(format!(
        "node {node:?} is not allowed to update fields other than status.quantity and status.conditions: {path}"
    ))
}

fn check_node_update(new: &Object, old: &Object, node: &str) -> CheckResult {
    let same = |path: &str| is_same(new, old, path);
    require(same("spec.configSource"), || {
        format!("node {node:?} cannot update configSource to a new non-nil configSource")
    })?;
    require(same("spec.taints"), || format!("node {node:?} is not allowed to modify taints"))?;
    require(same("metadata.ownerReferences"), || {
        format!("node {node:?} is not allowed to modify ownerReferences")
    })?;
    let forbidden = forbidden_labels(&changed_labels(new.labels(), old.labels()));
    require(forbidden.is_empty(), || format!("is not allowed to modify labels: {}", forbidden.join(", ")))
}

fn changed_labels(new: Option<&Map<String, Value>>, old: Option<&Map<String, Value>>) -> BTreeSet<String> {
    let get =
        |labels: Option<&Map<String, Value>>, key: &str| labels.and_then(|labels| labels.get(key)).cloned();
    let keys = new.into_iter().chain(old).flat_map(Map::keys);
    keys.filter(|key| get(new, key) != get(old, key)).cloned().collect()
}

/// Labels that a kubelet must not change: they decide where pods run.
fn forbidden_labels(labels: &BTreeSet<String>) -> Vec<String> {
    let within = |namespace: &str, parent: &str| {
        namespace == parent || namespace.strip_suffix(parent).is_some_and(|rest| rest.ends_with('.'))
    };
    let forbidden = |label: &&String| {
        let namespace = label.split_once('/').map_or("", |(namespace, _)| namespace);
        if within(namespace, RESTRICTED_LABEL_DOMAIN) {
            return true;
        }
        let kubernetes = within(namespace, "kubernetes.io") || within(namespace, "k8s.io");
        let own = KUBELET_LABELS.contains(&label.as_str())
            || label.as_str() == KUBELET_ZONE
            || KUBELET_NAMESPACES.iter().any(|own| within(namespace, own));
        kubernetes && !own
    };
    labels.iter().filter(forbidden).cloned().collect()
}

async fn token(review: &Review<'_>, node: &str) -> api::Result<()> {
    let Some(request) = review.object.as_deref() else { return Ok(()) };
    let bound = |field: &str| request.str_at(&format!("spec.boundObjectRef.{field}")).to_owned();
    let to_pod = bound("kind") == "Pod" && bound("apiVersion") == "v1" && !bound("name").is_empty();
    require(to_pod, || "node requested token not bound to a pod".into()).map_err(|r| review.forbidden(r))?;
    require(!bound("uid").is_empty(), || "node requested token with a pod binding without a uid".into())
        .map_err(|r| review.forbidden(r))?;
    let pod = find(review, "pods", review.scope.namespace, &bound("name")).await?;
    let audience =
        check_token_for(&pod, request, node, &bound("uid")).map_err(|why| review.forbidden(why))?;
    let Some(audience) = audience else { return Ok(()) };
    let (namespace, name) = (review.scope.namespace, review.name);
    let permission = Attributes { namespace, name, ..Attributes::resource(REQUEST_AUDIENCE, "", audience) };
    if requests_audience(&drivers(review, &pod).await, audience) || review.allows(&permission).await {
        return Ok(());
    }
    Err(review.forbidden(format!(
        "audience {audience:?} not found in pod spec volume, system:node:{node} is not authorized to request tokens for this audience"
    )))
}

/// The CSIDrivers of a pod's volumes, which may request service account tokens with their own audiences.
async fn drivers(review: &Review<'_>, pod: &Object) -> Vec<Object> {
    let inline = pod.list_at("spec.volumes").iter().filter_map(|volume| volume["csi"]["driver"].as_str());
    let mut names: BTreeSet<String> = inline.map(str::to_owned).collect();
    for claim in references::claims(pod) {
        if let Ok(claim) = find(review, "persistentvolumeclaims", pod.namespace(), &claim).await
            && let Ok(volume) = find(review, "persistentvolumes", "", claim.str_at("spec.volumeName")).await
        {
            names.insert(volume.str_at("spec.csi.driver").to_owned());
        }
    }
    let resource = review.scope.server.resource("storage.k8s.io", "csidrivers");
    let mut drivers = Vec::new();
    for name in names.iter().filter(|name| !name.is_empty()) {
        drivers.extend(review.scope.server.get(&resource, "", name).await.ok());
    }
    drivers
}

/// Checks the pod of a token. Returns the requested audience, unless the pod's projected volumes have it.
fn check_token_for<'a>(
    pod: &Object,
    request: &'a Object,
    node: &str,
    uid: &str,
) -> Result<Option<&'a str>, String> {
    require(pod.uid() == uid, || {
        format!(
            "the UID in the bound object reference ({uid}) does not match the UID in record. The object might have been deleted and then recreated"
        )
    })?;
    require(runs_on(pod, node), || {
        "node requested token bound to a pod scheduled on a different node".into()
    })?;
    let audiences = request.list_at("spec.audiences");
    require(audiences.len() <= 1, || "node may only request 0 or 1 audiences".into())?;
    let audience = audiences.first().and_then(Value::as_str);
    Ok(audience.filter(|audience| !audience.is_empty() && !has_audience(pod, audience)))
}

fn has_audience(pod: &Object, audience: &str) -> bool {
    projections(pod, "serviceAccountToken").any(|token| token["audience"] == audience)
}

/// The sources of one type in a pod's projected volumes.
fn projections<'a>(pod: &'a Object, kind: &'a str) -> impl Iterator<Item = &'a Value> {
    let volumes = pod.list_at("spec.volumes").iter();
    let sources = volumes.filter_map(|volume| volume["projected"]["sources"].as_array()).flatten();
    sources.map(move |source| &source[kind]).filter(|source| source.is_object())
}

/// Whether one of the drivers lists this audience in `spec.tokenRequests`.
fn requests_audience(drivers: &[Object], audience: &str) -> bool {
    let mut requests = drivers.iter().flat_map(|driver| driver.list_at("spec.tokenRequests"));
    requests.any(|request| request["audience"].as_str() == Some(audience))
}

fn check_resource_slice(review: &Review<'_>, node: &str) -> CheckResult {
    let own = |slice: &Object| slice.str_at("spec.nodeName") == node;
    match (review.operation, review.object.as_deref(), review.old) {
        (Operation::Create, Some(new), _) => require(own(new), || {
            "can only create ResourceSlice with the same NodeName as the requesting node".into()
        }),
        (Operation::Delete, _, Some(old)) => require(own(old), || {
            "can only delete ResourceSlice with the same NodeName as the requesting node".into()
        }),
        _ => Ok(()),
    }
}

/// A node may request kubelet certificates only for its own name.
fn check_signing_request(review: &Review<'_>, node: &str) -> CheckResult {
    let Some(request) = review.object.as_deref().filter(|_| review.operation == Operation::Create) else {
        return Ok(());
    };
    let signer = request.str_at("spec.signerName");
    if !matches!(signer, "kubernetes.io/kubelet-serving" | "kubernetes.io/kube-apiserver-client-kubelet") {
        return Ok(());
    }
    let Some((name, _)) = certificates::subject(request) else {
        return Err("unable to parse csr".into());
    };
    require(name == format!("system:node:{node}"), || {
        format!("can only create a node CSR with CN=system:node:{node}")
    })
}
