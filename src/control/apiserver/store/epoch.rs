//! The epochs of election Leases, which `fence` checks. A new holder's epoch is written in the Lease's own
//! transaction.

use super::{Compare, Extra, Kv, Op, fence};
use crate::flags::Config;
use api::Object;
use api::meta::epoch::EPOCH_ANNOTATION;

const HOLDER: &str = "spec.holderIdentity";
/// The number of changes of holder, as counted by the clients.
const TRANSITIONS: &str = "spec.leaseTransitions";

/// Starts a new epoch when a Lease gets a new holder. The same transaction writes the epoch to the store key
/// that fenced writes check. Once a Lease has had an epoch, every later holder starts a new one, even if the
/// Lease was deleted in between, so that the previous leader cannot write any more. Leases that never used
/// epochs are stored unchanged.
pub(crate) async fn advance(
    kv: &dyn Kv,
    config: &Config,
    new: &mut Object,
    old: Option<&Object>,
) -> api::Result<Extra> {
    let current = old.and_then(|old| old.annotation(EPOCH_ANNOTATION)).map(str::to_owned);
    let (holder, count) = (new.str_at(HOLDER), new.i64_at(TRANSITIONS));
    let is_renewal =
        |old: &Object| old.str_at(HOLDER) == holder && (count.is_none() || count == old.i64_at(TRANSITIONS));
    if holder.is_empty() || old.is_some_and(is_renewal) {
        annotate(new, current.as_deref());
        return Ok(Extra::default());
    }
    let requested = current.is_some() || new.annotation(EPOCH_ANNOTATION).is_some();
    let lease = format!("{}/{}", new.namespace(), new.name());
    let uncounted = count.is_none() && requested;
    let key = fence::epoch_key(config, &lease);
    let (stored, _) = super::get(kv, &key).await?;
    if stored.is_none() && !requested {
        return Ok(Extra::default());
    }
    let last = stored.as_ref().and_then(|kv| std::str::from_utf8(&kv.value).ok()?.parse::<i64>().ok());
    let next = last.map_or(0, |last| last + 1);
    if uncounted {
        new.set(TRANSITIONS, next);
    }
    annotate(new, requested.then(|| next.to_string()).as_deref());
    let revision = stored.map_or(0, |kv| kv.mod_revision);
    Ok(Extra {
        compare: vec![Compare::ModRevision { key: key.clone(), revision }],
        then: vec![Op::Put { key, value: next.to_string().into(), lease: 0 }],
    })
}

/// Sets the epoch annotation, or removes a value that a client wrote there.
fn annotate(lease: &mut Object, epoch: Option<&str>) {
    match epoch {
        Some(epoch) => lease.set_annotation(EPOCH_ANNOTATION, epoch),
        None if lease.annotation(EPOCH_ANNOTATION).is_some() => {
            let mut annotations = lease.annotations().cloned().unwrap_or_default();
            annotations.remove(EPOCH_ANNOTATION);
            if annotations.is_empty() {
                drop(lease.metadata_mut().remove("annotations"))
            } else {
                lease.set_meta("annotations", annotations)
            }
        }
        None => {}
    }
}
