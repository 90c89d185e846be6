//! The Node authorizer: a node may read the objects that its pods need, and write its own Node, Lease and
//! CSINode.
//!
//! The graph node → pod → object is walked per request, over the node's own pods: a request names one object, and only
//! pods in that object's namespace can refer to it. [`NODE`] lists a node's overall permissions.
//! `admission/node_restriction.rs` restricts the content of its writes.

use std::sync::Arc;

use api::Object;

use super::verdict::Verdict;
use crate::{
    attributes::Attributes,
    references::{self, ReferenceKind, References},
    roles::{cluster_roles::NODE, policy::RuleRow},
    server::Server,
    user::UserInfo,
};

/// The objects that the authorizer reads: the watch cache, or a test fixture.
pub(crate) trait View {
    /// An object of a built-in resource.
    fn get(&self, group: &str, plural: &str, namespace: &str, name: &str) -> Option<Arc<Object>>;
    /// Whether a pod is bound to a node.
    fn is_bound(&self, node: &str, namespace: &str, name: &str) -> bool;
    /// The references of the pods of a node in a namespace, or in all namespaces if it is empty.
    fn pods(&self, node: &str, namespace: &str) -> Box<dyn Iterator<Item = Arc<References>>>;
}

/// The watch cache as it is now.
pub(crate) struct Cached<'a>(pub(crate) &'a Server);

impl View for Cached<'_> {
    fn get(&self, group: &str, plural: &str, namespace: &str, name: &str) -> Option<Arc<Object>> {
        self.0.cached_get(self.0.catalog().stored(group, plural)?, namespace, name)
    }

    /// Avoids parsing the pod, because this check runs often: every kubelet requests each of its pods.
    fn is_bound(&self, node: &str, namespace: &str, name: &str) -> bool {
        let pod = self.0.cache().get(&self.0.resource("", "pods"), namespace, name);
        pod.is_some_and(|pod| pod.field("spec.nodeName") == node)
    }

    fn pods(&self, node: &str, namespace: &str) -> Box<dyn Iterator<Item = Arc<References>>> {
        let (pods, _) = self.0.cache().list_on_node(&self.0.resource("", "pods"), namespace, Some(node));
        Box::new(pods.into_iter().map(|pod| pod.references()))
    }
}

fn allow() -> Verdict {
    Verdict::allow("")
}

fn no_opinion(reason: impl Into<String>) -> Verdict {
    Verdict::no_opinion(reason)
}

/// Authorizes nodes. Has no opinion about other users.
pub(crate) fn authorize(view: &dyn View, user: &UserInfo, attrs: &Attributes<'_>) -> Verdict {
    let Some(node) = user.node() else { return no_opinion("") };
    if node.is_empty() {
        return no_opinion(format!("unknown node for user {:?}", user.name));
    }
    if !attrs.is_resource {
        return by_rules(attrs);
    }
    match (attrs.group, attrs.resource) {
        ("", "secrets" | "configmaps") => read_object(view, node, attrs, &["get", "list", "watch"]),
        ("", "persistentvolumeclaims") if attrs.subresource == "status" => claim_status(view, node, attrs),
        ("", "persistentvolumeclaims" | "persistentvolumes") => read_object(view, node, attrs, &["get"]),
        ("storage.k8s.io", "volumeattachments") => read_object(view, node, attrs, &["get"]),
        ("resource.k8s.io", "resourceclaims") => read_object(view, node, attrs, &["get"]),
        ("resource.k8s.io", "resourceslices") => resource_slice(view, node, attrs),
        ("certificates.k8s.io", "podcertificaterequests") => certificate_request(view, node, attrs),
        ("", "serviceaccounts") => account(view, node, attrs),
        ("coordination.k8s.io", "leases") => lease(node, attrs),
        ("storage.k8s.io", "csinodes") => csi_node(node, attrs),
        ("", "nodes") => own_node(node, attrs),
        ("", "pods") => pod(view, node, attrs),
        _ => by_rules(attrs),
    }
}

fn by_rules(attrs: &Attributes<'_>) -> Verdict {
    let allows = |row: &RuleRow| {
        let has = |list: &[&str], wanted: &str| list.contains(&wanted);
        let resource = match attrs.subresource {
            "" => attrs.resource.to_owned(),
            subresource => format!("{}/{subresource}", attrs.resource),
        };
        attrs.is_resource
            && has(row.verbs, attrs.verb)
            && has(row.groups, attrs.group)
            && has(row.resources, &resource)
    };
    if NODE.iter().any(allows) { allow() } else { no_opinion("") }
}

fn read_object(view: &dyn View, node: &str, attrs: &Attributes<'_>, verbs: &[&str]) -> Verdict {
    if !verbs.contains(&attrs.verb) {
        return no_opinion(match verbs {
            ["get"] => "can only get individual resources of this type",
            _ => "can only read resources of this type",
        });
    }
    if !attrs.subresource.is_empty() {
        return no_opinion("cannot read subresource");
    }
    if attrs.name.is_empty() {
        return no_opinion("No Object name found");
    }
    if is_related(view, node, attrs) { allow() } else { no_relationship(node) }
}

fn no_relationship(node: &str) -> Verdict {
    no_opinion(format!("no relationship found between node '{node}' and this object"))
}

fn is_related(view: &dyn View, node: &str, attrs: &Attributes<'_>) -> bool {
    match attrs.resource {
        "secrets" => {
            pod_refers(view, node, attrs.namespace, ReferenceKind::Secret, attrs.name)
                || volume_refers(view, node, attrs.namespace, attrs.name)
        }
        "configmaps" => pod_refers(view, node, attrs.namespace, ReferenceKind::ConfigMap, attrs.name),
        "persistentvolumeclaims" => pod_refers(view, node, attrs.namespace, ReferenceKind::Claim, attrs.name),
        "persistentvolumes" => is_volume_related(view, node, attrs.name),
        "resourceclaims" => pod_refers(view, node, attrs.namespace, ReferenceKind::ResourceClaim, attrs.name),
        "volumeattachments" | "resourceslices" | "podcertificaterequests" => view
            .get(attrs.group, attrs.resource, attrs.namespace, attrs.name)
            .is_some_and(|object| object.str_at("spec.nodeName") == node),
        _ => false,
    }
}

fn pod_refers(view: &dyn View, node: &str, namespace: &str, kind: ReferenceKind, name: &str) -> bool {
    !namespace.is_empty() && view.pods(node, namespace).any(|pod| pod.names(kind).any(|one| one == name))
}

fn is_volume_related(view: &dyn View, node: &str, volume: &str) -> bool {
    let Some(volume) = view.get("", "persistentvolumes", "", volume) else { return false };
    let (namespace, claim) = (volume.str_at("spec.claimRef.namespace"), volume.str_at("spec.claimRef.name"));
    !claim.is_empty() && pod_refers(view, node, namespace, ReferenceKind::Claim, claim)
}

/// Whether a PersistentVolume used by the node's pods needs the Secret. A claim can name any volume, so only
/// the volume's `claimRef` proves the binding.
fn volume_refers(view: &dyn View, node: &str, namespace: &str, secret: &str) -> bool {
    let volume_of = |pod: &References, name: &str| {
        let claim = view.get("", "persistentvolumeclaims", &pod.namespace, name)?;
        let volume = view.get("", "persistentvolumes", "", claim.str_at("spec.volumeName"))?;
        let owner = (volume.str_at("spec.claimRef.namespace"), volume.str_at("spec.claimRef.name"));
        (owner == (&*pod.namespace, name)).then_some(volume)
    };
    view.pods(node, "").any(|pod| {
        let mut volumes = pod.names(ReferenceKind::Claim).filter_map(|claim| volume_of(&pod, claim));
        volumes.any(|volume| references::volume_needs(&volume, namespace, secret))
    })
}

fn claim_status(view: &dyn View, node: &str, attrs: &Attributes<'_>) -> Verdict {
    match attrs.verb {
        "update" | "patch" if pod_refers(view, node, attrs.namespace, ReferenceKind::Claim, attrs.name) => {
            allow()
        }
        "update" | "patch" => no_relationship(node),
        _ => no_opinion("can only get/update/patch this type"),
    }
}

fn account(view: &dyn View, node: &str, attrs: &Attributes<'_>) -> Verdict {
    let wanted = (attrs.verb, attrs.subresource);
    if wanted != ("create", "token") && wanted != ("get", "") {
        return no_opinion("can only create tokens for individual service accounts");
    }
    if attrs.name.is_empty() {
        return no_opinion("No Object name found");
    }
    if pod_refers(view, node, attrs.namespace, ReferenceKind::ServiceAccount, attrs.name) {
        allow()
    } else {
        no_relationship(node)
    }
}

fn lease(node: &str, attrs: &Attributes<'_>) -> Verdict {
    match attrs.verb {
        "get" | "create" | "update" | "patch" | "delete" => {}
        _ => return no_opinion("can only get, create, update, patch, or delete a node lease"),
    }
    if attrs.namespace != "kube-node-lease" {
        return no_opinion("can only access leases in the \"kube-node-lease\" system namespace");
    }
    // The name of a new Lease is in the request body; NodeRestriction checks it.
    if attrs.verb != "create" && attrs.name != node {
        return no_opinion("can only access node lease with the same name as the requesting node");
    }
    allow()
}

fn csi_node(node: &str, attrs: &Attributes<'_>) -> Verdict {
    match attrs.verb {
        "get" | "create" | "update" | "patch" | "delete" => {}
        _ => return no_opinion("can only get, create, update, patch, or delete a CSINode"),
    }
    if !attrs.subresource.is_empty() {
        return no_opinion("cannot authorize CSINode subresources");
    }
    if attrs.verb != "create" && attrs.name != node {
        return no_opinion("can only access CSINode with the same name as the requesting node");
    }
    allow()
}

fn resource_slice(view: &dyn View, node: &str, attrs: &Attributes<'_>) -> Verdict {
    if !attrs.subresource.is_empty() {
        return no_opinion("cannot authorize ResourceSlice subresources");
    }
    match attrs.verb {
        // The node of a new slice is in the request body; NodeRestriction checks it.
        "create" => allow(),
        "get" | "update" | "patch" | "delete" if is_related(view, node, attrs) => allow(),
        "get" | "update" | "patch" | "delete" => no_relationship(node),
        "list" | "watch" | "deletecollection" if attrs.selects("spec.nodeName") == Some(node) => allow(),
        "list" | "watch" | "deletecollection" => no_opinion(
            "can only list/watch/deletecollection resourceslices with spec.nodeName field selector",
        ),
        _ => no_opinion(
            "only the following verbs are allowed for a ResourceSlice: [get watch list create update patch delete deletecollection]",
        ),
    }
}

fn certificate_request(view: &dyn View, node: &str, attrs: &Attributes<'_>) -> Verdict {
    match (attrs.verb, attrs.subresource) {
        // NodeRestriction checks the content.
        ("create", "") => allow(),
        ("get", "") if is_related(view, node, attrs) => allow(),
        ("get", "") => no_relationship(node),
        ("list" | "watch", "") if attrs.selects("spec.nodeName") == Some(node) => allow(),
        _ => no_opinion(
            "can only create and get podcertificaterequests, or list/watch with spec.nodeName field selector",
        ),
    }
}

fn own_node(node: &str, attrs: &Attributes<'_>) -> Verdict {
    match (attrs.verb, attrs.subresource) {
        ("create", "") => allow(),
        ("get" | "list" | "watch", "") if attrs.name == node => allow(),
        ("get" | "list" | "watch", "") if attrs.name.is_empty() => {
            no_opinion(format!("node '{node}' cannot read all nodes, only its own Node object"))
        }
        ("get" | "list" | "watch", "") => {
            no_opinion(format!("node '{node}' cannot read '{}', only its own Node object", attrs.name))
        }
        ("update" | "patch", "" | "status") if attrs.name == node => allow(),
        ("update" | "patch", "" | "status") => no_opinion(format!(
            "node '{node}' cannot {} '{}', only its own Node object",
            attrs.verb, attrs.name
        )),
        _ => no_opinion(""),
    }
}

fn pod(view: &dyn View, node: &str, attrs: &Attributes<'_>) -> Verdict {
    if attrs.subresource == "status" || attrs.subresource == "eviction" {
        // NodeRestriction limits these to pods bound to the node.
        return by_rules(attrs);
    }
    if !attrs.subresource.is_empty() {
        return no_opinion("");
    }
    match attrs.verb {
        "get" if view.is_bound(node, attrs.namespace, attrs.name) => allow(),
        "get" => no_relationship(node),
        "list" | "watch" => {
            let own = attrs.selects("spec.nodeName") == Some(node);
            let named = !attrs.name.is_empty() && view.is_bound(node, attrs.namespace, attrs.name);
            if own || named {
                allow()
            } else {
                no_opinion("can only list/watch pods with spec.nodeName field selector")
            }
        }
        _ => by_rules(attrs),
    }
}

#[cfg(test)]
mod tests;
