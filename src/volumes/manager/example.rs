//! An example for the tests of this crate and of its users.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::PersistentVolume;
use meta::rules::{
    local_volume::{affinity, path},
    storage::{LOCAL_PROVISIONER, PROVISIONED_BY},
};
use serde_json::{Value, json};

/// The volume `v` of the claim `shop/db`, in `w1/v.image`.
pub fn volume(mut annotations: Value) -> PersistentVolume {
    annotations[PROVISIONED_BY] = LOCAL_PROVISIONER.into();
    annotations.as_object_mut().expect("an object").retain(|_, value| !value.is_null());
    let metadata =
        json!({"name": "v", "creationTimestamp": Timestamp::UNIX_EPOCH, "annotations": annotations});
    let spec = json!({"capacity": {"storage": "1Gi"}, "claimRef": {"namespace": "shop", "name": "db", "uid": "u"},
            "local": {"path": path("v.image")}, "nodeAffinity": affinity(&["w1"])});
    serde_json::from_value(json!({"metadata": metadata, "spec": spec, "status": {"phase": "Bound"}}))
        .expect("a volume")
}
