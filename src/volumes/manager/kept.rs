//! The Released volume of a folder that no claim uses. It refers to a claim that never exists, so nothing binds it.

use k8s_openapi::api::core::v1::PersistentVolume;
use kube::ResourceExt;
use meta::{
    quantity::Quantity,
    rules::{
        local_volume::{self, Location, PROVISIONED_FOR},
        storage::{self, LOCAL_PROVISIONER, PROVISIONED_BY, capacity, class_of_volume, digest},
    },
};
use serde_json::{Value, json};
use volume_model::disk::Folder;

use super::notes;

/// The ending of that claim's name.
const ENDING: &str = "-former";

/// The volume for a folder. `of` is the volume that the folder is a copy of.
pub(super) fn volume(at: &Location, folder: &Folder, of: Option<&PersistentVolume>) -> Value {
    let (stem, word) = match of {
        Some(volume) => (volume.name_any(), "former"),
        None => (at.folder.trim_end_matches(".image").to_owned(), "found"),
    };
    let name = format!("{stem}-{word}-{:.8}", digest(at.to_string()));
    let label = folder.label.as_ref();
    let claim = of.and_then(notes::claim_name).or_else(|| label?.claim.clone()).unwrap_or_default();
    let (namespace, claim) = claim.split_once('/').unwrap_or(("kube-system", "unknown"));
    let bytes = |bytes: u64| Quantity::from_bytes(bytes.cast_signed().max(1));
    let size =
        label.map(|label| bytes(label.capacity)).or(of.map(capacity)).unwrap_or_else(|| bytes(folder.bytes));
    let modes = of.and_then(|volume| volume.spec.as_ref()?.access_modes.clone());
    json!({
        "metadata": {"name": name, "annotations": {PROVISIONED_BY: LOCAL_PROVISIONER, PROVISIONED_FOR: ""}},
        "spec": {
            "capacity": {"storage": size.to_string()},
            "accessModes": modes.unwrap_or_else(|| vec!["ReadWriteOnce".into()]),
            "storageClassName": of.map_or("local", class_of_volume),
            "persistentVolumeReclaimPolicy": "Retain",
            "claimRef": {"namespace": namespace, "name": format!("{claim}{ENDING}"), "uid": name},
            "local": {"path": local_volume::path(&at.folder)},
            "nodeAffinity": local_volume::affinity(&[&at.host]),
        },
    })
}

/// `NAMESPACE/NAME` of the claim whose data such a volume has; `None` for another volume, or if it is to be deleted.
pub fn claim_of(volume: &PersistentVolume) -> Option<String> {
    let is_ours = storage::claim_of(volume)?.uid == volume.metadata.name;
    let is_retained = volume.spec.as_ref()?.persistent_volume_reclaim_policy.as_deref() == Some("Retain");
    let claim = notes::claim_name(volume)?.strip_suffix(ENDING)?.to_owned();
    (is_ours && is_retained && volume.metadata.deletion_timestamp.is_none()).then_some(claim)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kept_folder_is_retained_and_names_its_claim() {
        let at = Location::parse("w2/x.image").unwrap();
        let own = crate::example::volume(json!({}));
        let check = |of, name: &str, claim: &str| {
            let mut kept: PersistentVolume =
                serde_json::from_value(volume(&at, &Folder::default(), of)).unwrap();
            assert!(kept.name_any().starts_with(name) && Location::of(&kept).unwrap() == at, "{kept:?}");
            assert_eq!(claim_of(&kept).unwrap(), claim);
            kept.spec.as_mut().unwrap().persistent_volume_reclaim_policy = Some("Delete".into());
            assert_eq!(claim_of(&kept), None);
        };
        check(Some(&own), "v-former-", "shop/db");
        check(None, "x-found-", "kube-system/unknown");
        assert_eq!(claim_of(&own), None);
    }
}
