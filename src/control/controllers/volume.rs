//! Persistent volume controllers: binding, attaching, in-use protection, and the lifecycle of local volumes.
//!
//! Invariants:
//! - A volume is bound to at most one claim.
//! - Data is deleted only if the reclaim policy is Delete and a live read confirms that the claim no longer exists.

pub(crate) mod attach;
pub(crate) mod binder;
mod claim;
pub(crate) mod ephemeral;
mod expand;
pub(crate) mod flags;
pub(crate) mod protection;
mod provision;
mod reclaim;
#[cfg(test)]
mod tests;

use k8s_openapi::api::core::v1::PersistentVolume;

use crate::framework::controller::{Action, Plan, update};

/// The finalizer that keeps a volume until its backing storage is deleted.
const DELETION_FINALIZER: &str = "kubernetes.io/pv-controller";

fn phase(volume: &PersistentVolume) -> &str {
    volume.status.as_ref().and_then(|s| s.phase.as_deref()).unwrap_or_default()
}

/// A status update that sets a volume's phase; `None` if it is already in that phase.
fn set_phase(volume: &PersistentVolume, wanted: &str, message: Option<&str>) -> Option<Action> {
    if phase(volume) == wanted {
        return None;
    }
    let mut volume = volume.clone();
    let status = volume.status.get_or_insert_default();
    status.phase = Some(wanted.into());
    status.message = message.map(Into::into);
    Some(update(&volume, "status"))
}

/// A plan with the action, if any.
fn plan_of(action: Option<Action>) -> Plan {
    Plan::of(action.into_iter().collect())
}
