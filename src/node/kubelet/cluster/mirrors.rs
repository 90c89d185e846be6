//! Mirror pods, which represent this node's static pods in the API.
//!
//! Invariants:
//! - A mirror pod that does not match the running static pod is recreated, and so is one that has ended before it.
//! - A regular pod of the same name is never replaced by a mirror pod.

use k8s_openapi::{
    api::core::v1::{Node, Pod},
    apimachinery::pkg::apis::meta::v1::OwnerReference,
};
use kube::{
    Client,
    api::{Api, Patch, PatchParams, PostParams},
};
use serde_json::Value;

use super::{delete, has_status_code};
use crate::{
    Error,
    error::Result,
    podspec::{name, namespace, uid},
};

/// The annotation of a mirror pod that holds the hash of its static pod.
const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";

/// Whether a pod comes from a local manifest. Only pods from the API server have a resourceVersion.
#[must_use]
pub(crate) fn is_static(pod: &Pod) -> bool {
    pod.metadata.resource_version.is_none()
}

/// The hash of the static pod that this pod mirrors, if it is a mirror pod.
#[must_use]
pub(crate) fn mirrored_hash(pod: &Pod) -> Option<&String> {
    pod.metadata.annotations.as_ref()?.get(MIRROR_ANNOTATION)
}

/// Whether the mirror pod matches this static pod and is not being deleted.
#[must_use]
pub(crate) fn is_mirror_of(mirror: &Pod, pod: &Pod) -> bool {
    mirror.metadata.deletion_timestamp.is_none() && mirrored_hash(mirror) == pod.metadata.uid.as_ref()
}

/// Whether a pod's phase is terminal.
#[must_use]
pub(crate) fn has_ended(pod: &Pod) -> bool {
    is_terminal(pod.status.as_ref().and_then(|status| status.phase.as_deref()))
}

fn is_terminal(phase: Option<&str>) -> bool {
    matches!(phase, Some("Succeeded" | "Failed"))
}

/// Whether the mirror can show the pod with this patch. One that has ended cannot show a pod that goes on.
fn can_be_patched(mirror: &Pod, pod: &Pod, patch: &Value) -> bool {
    let ends = has_ended(pod) || is_terminal(patch["status"]["phase"].as_str());
    is_mirror_of(mirror, pod) && (ends || !has_ended(mirror))
}

/// Patches the status of a static pod's mirror, and returns the static pod with the mirror's status. A newly created
/// mirror has an empty status, so the next patch sends all fields.
pub(super) async fn patch_status(kube: &Client, pod: &Pod, patch: &Value) -> Result<Pod> {
    let api: Api<Pod> = Api::namespaced(kube.clone(), namespace(pod));
    let found = match api.get(name(pod)).await {
        Ok(found) => Some(found),
        // The node authorizer responds 403 for a pod that does not exist.
        Err(error) if has_status_code(&error, 404) || has_status_code(&error, 403) => None,
        Err(error) => return Err(Error::api(format!("get mirror pod {}", name(pod)))(error)),
    };
    let mirror = match found {
        Some(mirror) if can_be_patched(&mirror, pod, patch) => {
            let mut patch = patch.clone();
            patch["metadata"]["uid"] = uid(&mirror).into();
            let sent = api.patch_status(name(pod), &PatchParams::default(), &Patch::Strategic(&patch)).await;
            sent.map_err(Error::api(format!("patch the status of mirror pod {}", name(pod))))?
        }
        Some(other) if mirrored_hash(&other).is_none() => {
            let why = "a pod of this name exists and is not a mirror pod";
            return Err(Error::Config(format!(
                "cannot create the mirror of static pod {}: {why}",
                name(pod)
            )));
        }
        found => {
            if let Some(old) = found {
                delete(&api, &old).await?;
            }
            create(kube, &api, pod).await?
        }
    };
    Ok(Pod { status: mirror.status, ..pod.clone() })
}

async fn create(kube: &Client, api: &Api<Pod>, pod: &Pod) -> Result<Pod> {
    let nodes: Api<Node> = Api::all(kube.clone());
    let node = pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()).unwrap_or_default();
    let node = nodes.get(node).await.map_err(Error::api("get this node"))?;
    let made = api.create(&PostParams::default(), &mirror(pod, &node)).await;
    made.map_err(Error::api(format!("create mirror pod {}", name(pod))))
}

fn mirror(pod: &Pod, node: &Node) -> Pod {
    let mut mirror = pod.clone();
    let hash = mirror.metadata.uid.take().unwrap_or_default();
    mirror.metadata.annotations.get_or_insert_default().insert(MIRROR_ANNOTATION.into(), hash);
    mirror.metadata.owner_references = Some(vec![OwnerReference {
        api_version: "v1".into(),
        kind: "Node".into(),
        name: node.metadata.name.clone().unwrap_or_default(),
        uid: node.metadata.uid.clone().unwrap_or_default(),
        controller: Some(true),
        block_owner_deletion: None,
    }]);
    mirror.status = None;
    mirror
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_mirror_is_replaced_unless_it_can_show_its_pod() {
        let object = |value: Value| serde_json::from_value::<Pod>(value).unwrap();
        let pod = object(json!({"metadata": {"name": "a", "uid": "hash"}}));
        let node: Node = serde_json::from_value(json!({"metadata": {"name": "n", "uid": "u"}})).unwrap();
        let fresh = json!(mirror(&pod, &node));
        let owner = json!({"apiVersion": "v1", "kind": "Node", "name": "n", "uid": "u", "controller": true});
        assert_eq!(fresh["metadata"]["ownerReferences"], json!([owner]));
        for (key, value, shown, next, expect) in [
            ("labels", json!({"added": "by a user"}), "Running", "Running", true),
            ("annotations", json!({MIRROR_ANNOTATION: "older"}), "Running", "Running", false),
            ("deletionTimestamp", json!("2026-01-01T00:00:00Z"), "Running", "Running", false),
            ("labels", json!({}), "Failed", "Running", false),
            ("labels", json!({}), "Succeeded", "Succeeded", true),
        ] {
            let mut mirror = fresh.clone();
            (mirror["metadata"][key], mirror["status"]) = (value, json!({"phase": shown}));
            let patch = json!({"status": {"phase": next}});
            assert_eq!(can_be_patched(&object(mirror), &pod, &patch), expect, "{key} {shown} {next}");
        }
    }
}
