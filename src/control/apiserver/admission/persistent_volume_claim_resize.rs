//! PersistentVolumeClaimResize: only a bound claim may be expanded, and only if its StorageClass sets
//! `allowVolumeExpansion`.

use api::{Object, meta::quantity::Quantity};
use serde_json::Value;

use super::review::{Operation, Plugin, Review};

pub(crate) struct PersistentVolumeClaimResize;

impl Plugin for PersistentVolumeClaimResize {
    async fn validate(&self, review: &Review<'_>) -> api::Result<()> {
        let applies = review.operation == Operation::Update && review.is("", "persistentvolumeclaims");
        let (true, Some(new), Some(old)) = (applies, review.object.as_deref(), review.old) else {
            return Ok(());
        };
        if size(new) <= size(old) {
            return Ok(());
        }
        if old.str_at("status.phase") != "Bound" {
            return Err(review.forbidden("Only bound persistent volume claims can be expanded"));
        }
        let classes = review.scope.server.resource("storage.k8s.io", "storageclasses");
        let class = review.scope.server.cached_get(&classes, "", class_of(new));
        if class_of(new) == class_of(old) && class.is_some_and(|class| class.bool_at("allowVolumeExpansion"))
        {
            return Ok(());
        }
        Err(review.forbidden(
            "only dynamically provisioned pvc can be resized and the storageclass that provisions the pvc must support resize",
        ))
    }
}

fn class_of(claim: &Object) -> &str {
    claim.annotation(api::rules::storage::CLASS).unwrap_or(claim.str_at("spec.storageClassName"))
}

fn size(claim: &Object) -> Quantity {
    let size = claim.get("spec.resources.requests.storage").and_then(Value::as_str);
    size.and_then(|text| text.parse().ok()).unwrap_or_default()
}
