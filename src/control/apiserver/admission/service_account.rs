//! ServiceAccount: defaults a pod's service account, checks that it exists, and mounts a token for it.
//!
//! This plugin adds only the projected volume. The kubelet requests the token itself with a TokenRequest.

mod secrets;

use std::sync::Arc;
use std::time::Duration;

use api::Object;
use api::meta::status::Reason;
use serde_json::{Value, json};

use super::review::{Operation, Plugin, Review};
use crate::{
    references::{self, ReferenceKind},
    registry::Reads,
};

pub(crate) struct ServiceAccount;

const TOKEN_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const VOLUME_PREFIX: &str = "kube-api-access-";
const MIRROR: &str = "kubernetes.io/config.mirror";
/// Lifetime of the projected token, in seconds. The extra 7 s distinguish it from tokens that users request.
const TOKEN_SECONDS: i64 = 3607;
/// Number of lookups of the default account. The pause between them is random, from `LOOKUP_BACKOFF` to twice that.
const MAX_LOOKUPS: u32 = 10;
const LOOKUP_BACKOFF: Duration = Duration::from_millis(100);

impl Plugin for ServiceAccount {
    async fn admit(&self, review: &mut Review<'_>) -> api::Result<()> {
        if !review.is("", "pods") || review.operation != Operation::Create {
            return Ok(());
        }
        let Some(pod) = review.object.as_deref_mut() else { return Ok(()) };
        if pod.annotation(MIRROR).is_some() {
            return check_mirror(pod).map_err(|reason| review.forbidden(reason));
        }
        if pod.str_at("spec.serviceAccountName").is_empty() {
            pod.set("spec.serviceAccountName", "default");
        }
        let name = pod.str_at("spec.serviceAccountName").to_owned();
        // Keep the deprecated alias of the field in sync.
        pod.set("spec.serviceAccount", name.as_str());
        let account = find(review, &name).await?;
        if let Some(pod) = review.object.as_deref_mut() {
            add_token_and_pull_secrets(pod, &account, &api::meta::name::generate(VOLUME_PREFIX));
        }
        Ok(())
    }

    async fn validate(&self, review: &Review<'_>) -> api::Result<()> {
        let check = match (review.operation, review.scope.subresource) {
            (Operation::Create, "") => secrets::check_pod,
            (Operation::Update, "ephemeralcontainers") => secrets::check_ephemeral,
            _ => return Ok(()),
        };
        let Some(pod) = review.object.as_deref().filter(|_| review.is_any("", "pods")) else { return Ok(()) };
        match pod.str_at("spec.serviceAccountName") {
            // A mirror pod has none.
            "" => Ok(()),
            name => check(pod, &*find(review, name).await?).map_err(|reason| review.forbidden(reason)),
        }
    }
}

/// Gets the account from the cache, or from the store on a cache miss. Retries for the default account, which
/// a controller creates shortly after the namespace.
async fn find(review: &Review<'_>, name: &str) -> api::Result<Arc<Object>> {
    let accounts = review.scope.server.resource("", "serviceaccounts");
    let attempts = if name == "default" { MAX_LOOKUPS } else { 1 };
    let pause = LOOKUP_BACKOFF.mul_f64(1.0 + rand::random::<f64>());
    let mut attempt = 1;
    loop {
        if let Some(account) = review.scope.server.cached_get(&accounts, review.scope.namespace, name) {
            return Ok(account);
        }
        match review.scope.server.get(&accounts, review.scope.namespace, name).await {
            Ok(account) => return Ok(Arc::new(account)),
            Err(status) if attempt < attempts && status.reason() == Reason::NotFound => {}
            Err(status) => {
                // Kubernetes names the resource in the singular here.
                let why = match status.reason() {
                    Reason::NotFound => format!("serviceaccount {name:?} not found"),
                    _ => status.message().to_string(),
                };
                let place = format!("{}/{name}", review.scope.namespace);
                return Err(review.forbidden(format!("error looking up service account {place}: {why}")));
            }
        }
        attempt += 1;
        tokio::time::sleep(pause).await;
    }
}

/// Rejects a mirror pod that refers to tokens, service accounts or Secrets: the node alone controls its
/// content.
fn check_mirror(pod: &Object) -> Result<(), String> {
    let mut kinds = Vec::new();
    references::visit(pod, &mut |kind, _| kinds.push(kind));
    let mut projected = pod.list_at("spec.volumes").iter().flat_map(sources);
    if kinds.contains(&ReferenceKind::ServiceAccount) {
        Err("a mirror pod may not reference service accounts".into())
    } else if kinds.contains(&ReferenceKind::Secret) {
        Err("a mirror pod may not reference secrets".into())
    } else if projected.any(|source| source.get("serviceAccountToken").is_some()) {
        Err("a mirror pod may not use ServiceAccountToken volume projections".into())
    } else {
        Ok(())
    }
}

fn sources(volume: &Value) -> Vec<&Value> {
    let list =
        volume.get("projected").and_then(|projected| projected.get("sources")).and_then(Value::as_array);
    list.into_iter().flatten().collect()
}

/// Adds the account's token volume and image pull secrets to a pod.
fn add_token_and_pull_secrets(pod: &mut Object, account: &Object, volume_name: &str) {
    if wants_token(pod, account) {
        mount_token(pod, volume_name);
    }
    if pod.list_at("spec.imagePullSecrets").is_empty() && !account.list_at("imagePullSecrets").is_empty() {
        pod.set("spec.imagePullSecrets", account.list_at("imagePullSecrets").to_vec());
    }
}

fn wants_token(pod: &Object, account: &Object) -> bool {
    let says = |object: &Object, path: &str| object.get(path).and_then(Value::as_bool);
    says(pod, "spec.automountServiceAccountToken")
        .or_else(|| says(account, "automountServiceAccountToken"))
        .unwrap_or(true)
}

fn mount_token(pod: &mut Object, fresh_name: &str) {
    let is_token = |volume: &&Value| text(volume, "name").starts_with(VOLUME_PREFIX);
    let existing =
        pod.list_at("spec.volumes").iter().find(is_token).map(|volume| text(volume, "name").to_owned());
    let name = existing.clone().unwrap_or_else(|| fresh_name.to_owned());
    let mut mounted = false;
    for path in ["spec.initContainers", "spec.containers"] {
        let containers = pod.get_mut(path).and_then(Value::as_array_mut);
        for container in containers.into_iter().flatten() {
            mounted |= mount(container, &name);
        }
    }
    if mounted && existing.is_none() {
        pod.push("spec.volumes", token_volume(&name));
    }
}

/// Mounts the token unless its path already has a mount. Returns whether a mount was added.
fn mount(container: &mut Value, volume: &str) -> bool {
    let Some(container) = container.as_object_mut() else { return false };
    let mounts = container.entry("volumeMounts").or_insert_with(|| json!([]));
    if mounts.is_null() {
        *mounts = json!([]);
    }
    let Some(mounts) = mounts.as_array_mut() else { return false };
    if mounts.iter().any(|mount| text(mount, "mountPath") == TOKEN_PATH) {
        return false;
    }
    mounts.push(json!({"name": volume, "readOnly": true, "mountPath": TOKEN_PATH}));
    true
}

fn token_volume(name: &str) -> Value {
    let field = json!({"apiVersion": "v1", "fieldPath": "metadata.namespace"});
    json!({
        "name": name,
        "projected": {
            "defaultMode": 420,
            "sources": [
                {"serviceAccountToken": {"expirationSeconds": TOKEN_SECONDS, "path": "token"}},
                {"configMap": {"name": "kube-root-ca.crt", "items": [{"key": "ca.crt", "path": "ca.crt"}]}},
                {"downwardAPI": {"items": [{"path": "namespace", "fieldRef": field}]}},
            ],
        },
    })
}

fn text<'a>(value: &'a Value, field: &str) -> &'a str {
    value.get(field).and_then(Value::as_str).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(value: Value) -> Object {
        Object(value.as_object().unwrap().clone())
    }

    #[test]
    fn pods_get_a_token_volume_and_image_pull_secrets() {
        let check = |pod: Value, account: Value, expect: Value| {
            let mut pod = object(json!({"spec": pod}));
            add_token_and_pull_secrets(&mut pod, &object(account), "kube-api-access-abcde");
            let mounts: Vec<Value> = pod
                .list_at("spec.containers")
                .iter()
                .map(|c| {
                    c["volumeMounts"]
                        .as_array()
                        .map_or(json!([]), |m| m.iter().map(|m| m["name"].clone()).collect())
                })
                .collect();
            let volumes: Vec<Value> = pod.list_at("spec.volumes").iter().map(|v| v["name"].clone()).collect();
            let secrets: Vec<Value> =
                pod.list_at("spec.imagePullSecrets").iter().map(|s| s["name"].clone()).collect();
            assert_eq!(json!([mounts, volumes, secrets]), expect);
        };
        let token = "kube-api-access-abcde";
        check(json!({"containers": [{}, {}]}), json!({}), json!([[[token], [token]], [token], []]));
        check(
            json!({"containers": [{}], "automountServiceAccountToken": false}),
            json!({}),
            json!([[[]], [], []]),
        );
        check(
            json!({"containers": [{}]}),
            json!({"automountServiceAccountToken": false}),
            json!([[[]], [], []]),
        );
        check(
            json!({"containers": [{}], "automountServiceAccountToken": true}),
            json!({"automountServiceAccountToken": false}),
            json!([[[token]], [token], []]),
        );
        check(
            json!({"containers": [{"volumeMounts": [{"name": "own", "mountPath": TOKEN_PATH}]}]}),
            json!({}),
            json!([[["own"]], [], []]),
        );
        check(
            json!({"containers": [{"volumeMounts": null}], "volumes": [{"name": "kube-api-access-old"}]}),
            json!({}),
            json!([[["kube-api-access-old"]], ["kube-api-access-old"], []]),
        );
        check(
            json!({"containers": []}),
            json!({"imagePullSecrets": [{"name": "pull"}]}),
            json!([[], [], ["pull"]]),
        );
        check(
            json!({"containers": [], "imagePullSecrets": [{"name": "own"}]}),
            json!({"imagePullSecrets": [{"name": "pull"}]}),
            json!([[], [], ["own"]]),
        );
    }

    #[test]
    fn mirror_pods() {
        let check = |spec: Value, expect: Result<(), &str>| {
            let found = check_mirror(&object(json!({"spec": spec})));
            assert_eq!(found, expect.map_err(str::to_owned));
        };
        check(json!({}), Ok(()));
        check(json!({"serviceAccountName": "x"}), Err("a mirror pod may not reference service accounts"));
        check(
            json!({"volumes": [{"configMap": {"name": "x"}}, {"secret": {"secretName": "x"}}]}),
            Err("a mirror pod may not reference secrets"),
        );
        check(
            json!({"volumes": [{"projected": {"sources": [{"serviceAccountToken": {}}]}}]}),
            Err("a mirror pod may not use ServiceAccountToken volume projections"),
        );
    }
}
