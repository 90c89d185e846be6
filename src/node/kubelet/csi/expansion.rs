//! Volume expansion: external-resizer grows the volume, then the node grows its file system. Pure.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use meta::rules::storage::capacity;
use serde_json::{Value, json};

/// The claim conditions that are removed once the file system has grown.
const PENDING_CONDITIONS: [&str; 2] = ["FileSystemResizePending", "Resizing"];

/// The size in bytes that the file system must grow to; `None` if no expansion is pending.
pub(crate) fn pending_size(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Option<i64> {
    let known = claim.status.as_ref()?.capacity.as_ref()?.get("storage")?.0.parse().ok()?;
    let wanted = capacity(volume);
    if wanted <= known {
        return None;
    }
    Some(wanted.value())
}

/// The merge patch for the claim's status after the expansion.
pub(crate) fn status_patch(claim: &PersistentVolumeClaim, volume: &PersistentVolume) -> Value {
    let size = volume.spec.as_ref().and_then(|spec| spec.capacity.as_ref()?.get("storage"));
    let conditions = claim.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let left: Vec<_> = conditions.filter(|one| !PENDING_CONDITIONS.contains(&one.type_.as_str())).collect();
    json!({
        "metadata": {"uid": claim.metadata.uid},
        "status": {
            "capacity": {"storage": size},
            "conditions": left,
            "allocatedResourceStatuses": {"storage": null},
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_claim_grows_with_its_volume() {
        let check = |claim: &str, volume: &str, expect: Option<i64>| {
            let conditions = json!([{"type": "FileSystemResizePending", "status": "True"}, {"type": "Other", "status": "True"}]);
            let status = json!({"capacity": {"storage": claim}, "conditions": conditions});
            let claim = serde_json::from_value(json!({"metadata": {"uid": "c1"}, "status": status})).unwrap();
            let volume =
                serde_json::from_value(json!({"metadata": {}, "spec": {"capacity": {"storage": volume}}}))
                    .unwrap();
            assert_eq!(pending_size(&claim, &volume), expect);
            status_patch(&claim, &volume)
        };
        check("1Gi", "1Gi", None);
        check("2Gi", "1Gi", None);
        let patch = check("1Gi", "1025Mi", Some(1025 << 20));
        assert_eq!(patch["status"]["capacity"]["storage"], "1025Mi");
        assert_eq!(patch["status"]["conditions"].as_array().unwrap().len(), 1);
        assert_eq!(patch["status"]["conditions"][0]["type"], "Other");
    }
}
