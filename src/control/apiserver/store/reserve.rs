//! How a transaction asks for the reserve that a full store keeps above its quota. It asks only after the store has
//! refused it. `verbs/full_store.rs` decides which writes of objects may.

use super::{Compare, Done, Kv, KvError, KvResult, Txn};
use api::meta::status::Status;

/// How much of the reserve a write may use.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Share {
    /// For all that a namespace's users and applications do. They must not take what the cluster needs.
    Quarter,
    /// For the reports and bookkeeping of a running cluster. They must not take what deletions need.
    Half,
    /// For Leases, deletions and scaling down.
    All,
}

impl Share {
    /// The comparison by which a transaction asks for this share. It always holds, so any store accepts it.
    pub(crate) fn compare(self) -> Compare {
        let key = match self {
            Self::Quarter => "trireme-reserve-quarter",
            Self::Half => "trireme-reserve-half",
            Self::All => "trireme-reserve-all",
        };
        Compare::ModRevision { key: key.into(), revision: 0 }
    }
}

/// Whether a write has failed because the store is full.
pub(crate) fn is_refusal(status: &Status) -> bool {
    *status == Status::from(KvError::NoSpace)
}

/// Runs a transaction of the server itself that may use the whole reserve.
pub(crate) async fn txn(kv: &dyn Kv, mut txn: Txn) -> KvResult<Done> {
    match kv.txn(txn.clone()).await {
        Err(KvError::NoSpace) => {
            txn.compare.push(Share::All.compare());
            kv.txn(txn).await
        }
        other => other,
    }
}
