//! StorageObjectInUseProtection: adds the protection finalizer to new PersistentVolumes, claims and
//! VolumeAttributesClasses, so that they are not removed while in use.

use serde_json::Value;

use super::review::{Operation, Plugin, Review};

pub(crate) struct StorageObjectInUseProtection;

impl Plugin for StorageObjectInUseProtection {
    async fn admit(&self, review: &mut Review<'_>) -> api::Result<()> {
        let finalizer = if review.is("", "persistentvolumes") {
            "kubernetes.io/pv-protection"
        } else if review.is("", "persistentvolumeclaims") {
            "kubernetes.io/pvc-protection"
        } else if review.is("storage.k8s.io", "volumeattributesclasses") {
            "kubernetes.io/vac-protection"
        } else {
            return Ok(());
        };
        let created = review.operation == Operation::Create;
        if let Some(object) = review.object.as_deref_mut().filter(|_| created)
            && !object.finalizers().any(|own| own == finalizer)
        {
            let all: Vec<Value> = object.finalizers().chain([finalizer]).map(Value::from).collect();
            object.set_meta("finalizers", all);
        }
        Ok(())
    }
}
