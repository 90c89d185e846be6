//! The PodCertificateRequests of nodes. Signers trust the identities in a request, so they must be those of a live pod
//! of that node.

use api::Object;

use super::{CheckResult, projections, require, runs_on};
use crate::{
    admission::review::{Operation, Review},
    registry::Reads,
};

pub(super) async fn check(review: &Review<'_>, node: &str) -> api::Result<()> {
    let Some(request) = review.object.as_deref().filter(|_| review.operation == Operation::Create) else {
        return Err(review.forbidden(format!("node {node:?} can only create PodCertificateRequests")));
    };
    let (server, namespace) = (review.scope.server, review.scope.namespace);
    let get = async |plural: &str, namespace: &str, name: &str| {
        server.get(&server.resource("", plural), namespace, name).await
    };
    let pod = get("pods", namespace, request.str_at("spec.podName")).await?;
    let account = get("serviceaccounts", namespace, pod.str_at("spec.serviceAccountName")).await?;
    check_identities(request, &pod, &account, &get("nodes", "", node).await?)
        .map_err(|why| review.forbidden(why))
}

fn check_identities(request: &Object, pod: &Object, account: &Object, node: &Object) -> CheckResult {
    require(runs_on(pod, node.name()), || format!("the pod is not bound to node {:?}", node.name()))?;
    require(pod.annotation(super::MIRROR).is_none(), || "the pod is a mirror pod".into())?;
    require(!matches!(pod.str_at("status.phase"), "Succeeded" | "Failed"), || "the pod has ended".into())?;
    let signer = request.str_at("spec.signerName");
    require(projections(pod, "podCertificate").any(|source| source["signerName"] == signer), || {
        format!("the pod has no podCertificate source for the signer {signer:?}")
    })?;
    let fields = [
        ("spec.podUID", pod.uid()),
        ("spec.serviceAccountName", account.name()),
        ("spec.serviceAccountUID", account.uid()),
        ("spec.nodeName", node.name()),
        ("spec.nodeUID", node.uid()),
    ];
    fields.into_iter().try_for_each(|(field, own)| {
        require(request.str_at(field) == own, || format!("{field} must be {own:?}"))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_request_names_a_live_pod_of_its_node() {
        let named = |name: &str| {
            Object::try_from(json!({"metadata": {"name": name, "uid": format!("{name}-uid")}})).unwrap()
        };
        let check = |field: &str, value: &str| {
            let spec = json!({"signerName": "a.io/b", "podUID": "p-uid", "serviceAccountName": "s",
                "serviceAccountUID": "s-uid", "nodeName": "n", "nodeUID": "n-uid"});
            let (mut request, mut pod) = (Object::try_from(json!({"spec": spec})).unwrap(), named("p"));
            pod.set("spec", json!({"nodeName": "n", "volumes": [{"projected": {"sources": [{"podCertificate": {"signerName": "a.io/b"}}]}}]}));
            match field.strip_prefix("pod.") {
                Some(field) => pod.set(field, value),
                None => request.set(field, value),
            }
            check_identities(&request, &pod, &named("s"), &named("n")).err().unwrap_or_default()
        };
        assert_eq!(check("pod.status.phase", "Running"), "");
        assert_eq!(check("pod.status.phase", "Failed"), "the pod has ended");
        assert_eq!(check("pod.spec.nodeName", "m"), "the pod is not bound to node \"n\"");
        assert!(check("spec.signerName", "a.io/c").starts_with("the pod has no podCertificate source"));
        for field in ["podUID", "serviceAccountName", "serviceAccountUID", "nodeName", "nodeUID"] {
            assert!(check(&format!("spec.{field}"), "other").starts_with(&format!("spec.{field} must be")));
        }
    }
}
