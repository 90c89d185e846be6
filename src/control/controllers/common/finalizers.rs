//! Finalizers that protect objects in use.

use crate::framework::{
    controller::{Action, update},
    store::Watched,
};

pub(crate) fn has_finalizer<K: Watched>(object: &K, name: &str) -> bool {
    object.metadata().finalizers.iter().flatten().any(|f| f == name)
}

/// Sets or removes a finalizer.
pub(crate) fn set_finalizer<K: Watched>(object: &K, name: &str, wanted: bool) -> Action {
    let mut object = object.clone();
    let list = object.metadata_mut().finalizers.get_or_insert_default();
    list.retain(|f| f != name);
    if wanted {
        list.push(name.into());
    }
    update(&object, "")
}

/// The update that adds the finalizer, or removes it from a terminating object that is no longer in use.
pub(crate) fn sync_finalizer<K: Watched>(
    object: &K,
    finalizer: &str,
    is_free: impl FnOnce() -> bool,
) -> Option<Action> {
    let has = has_finalizer(object, finalizer);
    let leaves = object.metadata().deletion_timestamp.is_some();
    let changes = if leaves { has && is_free() } else { !has };
    changes.then(|| set_finalizer(object, finalizer, !leaves))
}
