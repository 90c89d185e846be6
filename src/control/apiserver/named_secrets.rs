//! An Ingress controller's view of the Secrets: only those that Ingresses, Gateways and Traefik's own kinds name.
//!
//! RBAC cannot express that, and the controller faces the Internet. An annotation of its ServiceAccount selects the view.
//! Lists and watches leave the other Secrets out, and a `get` of one is forbidden.

use std::{collections::BTreeSet, sync::Arc};

use api::{Object, catalog::Resource};
use parking_lot::Mutex;
use serde_json::Value;

use crate::{
    server::Server,
    user::{UserInfo, split_account},
};

/// The annotation of a ServiceAccount that has this view.
pub(crate) const ANNOTATION: &str = "trireme.io/only-named-secrets";

const GATEWAY_API: &str = "gateway.networking.k8s.io";
/// The beginning of a reference in the settings of a Traefik plug-in.
const SECRET_URN: &str = "urn:k8s:secret:";

/// Secrets as `NAMESPACE/NAME`, which is their key in the cache.
pub(crate) type Keys = Arc<BTreeSet<String>>;

/// The last result, with the version of each resource that it follows from.
#[derive(Default)]
struct Cached(Mutex<(Vec<u64>, Keys)>);

/// The objects of `resource` that a user may see; `None` for all.
pub(crate) fn visible(server: &Server, user: &UserInfo, resource: &Resource) -> Option<Keys> {
    if resource.plural != "secrets" || !resource.group.is_empty() {
        return None;
    }
    let (namespace, name) = split_account(&user.name)?;
    let account = server.cached_get(&server.resource("", "serviceaccounts"), namespace, name)?;
    (account.annotation(ANNOTATION) == Some("true")).then(|| named(server))
}

/// The Secrets that are named now. The result is the same `Arc` until a naming object changes.
pub(crate) fn named(server: &Server) -> Keys {
    let sources = sources(server);
    let versions: Vec<u64> = sources.iter().map(|one| server.cached_version(one)).collect();
    let mut cached = server.extension::<Cached>().0.lock();
    if cached.0 != versions {
        let (grants, objects) = grants_and_others(server, Vec::new());
        *cached = (versions, Arc::new(keys(&objects, &grants)));
    }
    cached.1.clone()
}

/// The Secrets that an object would name, or that others would name through it if it is a ReferenceGrant.
pub(crate) fn named_through(server: &Server, object: &Arc<Object>) -> BTreeSet<String> {
    let (grants, objects) = grants_and_others(server, Vec::new());
    let alone = std::slice::from_ref(object);
    if is_grant(object) { keys(&objects, alone) } else { keys(alone, &grants) }
}

/// Whether a Secret may have ceased to be named after a revision.
pub(crate) fn has_shrunk(server: &Server, revision: u64) -> bool {
    let now = named(server);
    let mut former = Vec::new();
    for shard in sources(server).iter().filter_map(|one| server.cache_of(one).shard(one)) {
        let Ok(events) = shard.since(revision).and_then(|mut cursor| cursor.read(usize::MAX)) else {
            return true;
        };
        former.extend(events.iter().filter_map(|event| Some(event.old.as_ref()?.object())));
    }
    if former.is_empty() {
        return false;
    }
    let (grants, objects) = grants_and_others(server, former);
    !keys(&objects, &grants).is_subset(&now)
}

fn sources(server: &Server) -> Vec<Arc<Resource>> {
    server.catalog().iter().filter(|one| one.is_stored() && is_source(one)).cloned().collect()
}

/// The objects of all sources, together with `more`.
fn grants_and_others(server: &Server, more: Vec<Arc<Object>>) -> (Vec<Arc<Object>>, Vec<Arc<Object>>) {
    let present = sources(server).into_iter().flat_map(|one| server.cached_list(&one, None));
    present.chain(more).partition(|one| is_grant(one))
}

fn is_grant(object: &Object) -> bool {
    object.kind() == "ReferenceGrant"
}

/// Whether the objects of a resource can name Secrets, or allow that.
pub(crate) fn is_source(resource: &Resource) -> bool {
    match resource.group.as_str() {
        "networking.k8s.io" => resource.plural == "ingresses",
        GATEWAY_API => ["backendtlspolicies", "gateways", "listenersets", "referencegrants"]
            .contains(&resource.plural.as_str()),
        group => group == "traefik.io",
    }
}

/// A reference to another namespace needs a ReferenceGrant there, or a tenant could name any Secret.
fn keys(objects: &[Arc<Object>], grants: &[Arc<Object>]) -> BTreeSet<String> {
    let mut keys = BTreeSet::new();
    for object in objects {
        let own = object.namespace();
        visit("spec", object.get("spec").unwrap_or(&Value::Null), &mut |namespace, name| {
            let namespace = namespace.unwrap_or(own);
            if namespace == own
                || grants.iter().any(|one| one.namespace() == namespace && allows(one, own, name))
            {
                keys.insert(format!("{namespace}/{name}"));
            }
        });
    }
    keys
}

/// Calls `found` with the namespace and the name of each Secret that the value of `field` names.
fn visit(field: &str, value: &Value, found: &mut impl FnMut(Option<&str>, &str)) {
    match value {
        Value::Array(items) => items.iter().for_each(|item| visit(field, item, found)),
        Value::Object(_) if field.trim_end_matches('s').ends_with("ertificateRef") => {
            if let Some(name) = value["name"].as_str()
                && value["kind"].as_str().is_none_or(|kind| kind == "Secret")
            {
                found(value["namespace"].as_str(), name);
            }
        }
        Value::Object(fields) => fields.iter().for_each(|(field, value)| visit(field, value, found)),
        Value::String(text) if let Some(rest) = text.strip_prefix(SECRET_URN) => {
            found(None, rest.split(':').next().unwrap_or_default());
        }
        Value::String(name) if field.contains("secret") || field.contains("Secret") => found(None, name),
        _ => {}
    }
}

fn allows(grant: &Object, from: &str, name: &str) -> bool {
    let is_target =
        |to: &Value| to["kind"] == "Secret" && to["name"].as_str().is_none_or(|only| only == name);
    grant.list_at("spec.from").iter().any(|one| one["namespace"] == from)
        && grant.list_at("spec.to").iter().any(is_target)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn object(namespace: &str, spec: Value) -> Arc<Object> {
        let mut object = Object::new("v1", "Any");
        object.set("metadata.namespace", namespace);
        object.set("spec", spec);
        Arc::new(object)
    }

    #[test]
    fn references_of_all_kinds_count_and_those_to_other_namespaces_need_a_grant() {
        let of = |namespace: &str, name: &str| json!({"namespace": namespace, "name": name});
        let references =
            json!([{"name": "own"}, of("b", "granted"), of("b", "other"), of("kube-system", "token")]);
        let objects = [
            json!({"tls": [{"hosts": ["shop"], "secretName": "ingress"}]}),
            json!({"listeners": [{"name": "https", "tls": {"certificateRefs": references}}]}),
            json!({"validation": {"caCertificateRefs": [{"kind": "ConfigMap", "name": "ca"}]}}),
            json!({"basicAuth": {"secret": "users"}, "plugin": {"p": {"key": "urn:k8s:secret:plugin:key"}}}),
        ];
        let grant = |from: &str, to: Value| json!({"from": [{"namespace": from}], "to": [to]});
        let grants = [
            object("b", grant("a", json!({"kind": "Secret", "name": "granted"}))),
            object("b", grant("c", json!({"kind": "Secret"}))),
            object("a", grant("a", json!({"kind": "Secret"}))),
        ];
        let found = keys(&objects.map(|spec| object("a", spec)), &grants);
        assert_eq!(Vec::from_iter(found), ["a/ingress", "a/own", "a/plugin", "a/users", "b/granted"]);
    }
}
