//! The side effects of a write in the store: the addresses and ports of a Service, and the epoch of an
//! election Lease. The operations join the object's own transaction.

use crate::{
    admission::scope::Scope,
    alloc,
    store::{Extra, epoch},
};
use api::{Object, Resource};

/// A side effect that only one resource has.
#[derive(Clone, Copy)]
enum SideEffect {
    Allocation,
    Epoch,
}

/// API group, resource, and its side effect.
const TABLE: [(&str, &str, SideEffect); 2] =
    [("", "services", SideEffect::Allocation), ("coordination.k8s.io", "leases", SideEffect::Epoch)];

/// The namespace whose Leases are heartbeats of nodes, not elections.
const NODE_LEASES: &str = "kube-node-lease";

fn of(r: &Resource) -> Option<SideEffect> {
    TABLE.iter().find(|(group, plural, _)| r.plural == *plural && r.group == *group).map(|row| row.2)
}

/// Whether [`of_write`] may fill in fields of the object.
pub(crate) fn may_fill_fields(r: &Resource) -> bool {
    of(r).is_some()
}

/// The extra operations in the transaction of a create or update. May fill allocated values into `new`.
pub(crate) async fn of_write(
    scope: &Scope<'_>,
    new: &mut Object,
    old: Option<&Object>,
) -> api::Result<Extra> {
    let server = scope.server;
    match of(scope.resource) {
        Some(SideEffect::Allocation) if scope.subresource.is_empty() => {
            alloc::prepare(server, new, old, scope.dry_run).await
        }
        Some(SideEffect::Epoch) if scope.namespace != NODE_LEASES => {
            epoch::advance(server.kv(), server.config(), new, old).await
        }
        _ => Ok(Extra::default()),
    }
}

/// The extra operations in the transaction of a delete.
pub(crate) async fn of_delete(scope: &Scope<'_>, old: &Object) -> api::Result<Extra> {
    match of(scope.resource) {
        Some(SideEffect::Allocation) => alloc::release(scope.server, old).await,
        // The epoch outlives its Lease.
        Some(SideEffect::Epoch) | None => Ok(Extra::default()),
    }
}
