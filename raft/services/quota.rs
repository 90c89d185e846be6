//! Refuses writes that would make a full store grow. `maintenance/quota.rs` keeps the history small.
//!
//! Invariants:
//! - The member that serves the client decides, before it proposes. The log holds no alarm for the quota, because
//!   that would stop all puts: `NOSPACE` is reported exactly while the data in use reach the quota.
//! - A write that adds nothing is never refused.
//! - Each member lets the data exceed the quota by at most one write and the reserve.

use super::{errors, member::Member};
use crate::{
    consensus::node::NodeError,
    flags::Retention,
    mvcc::{
        command::{Alarm, AlarmKind, Command},
        growth,
    },
};
use std::collections::BTreeSet;
use tokio::sync::Notify;
use tonic::Status;

/// A transaction that compares one of these keys may use the reserve, divided by the key's number. Such a comparison
/// means nothing to etcd or to a member of 1.0.0, so a client can send it to any store.
const SHARES: [(&[u8], u64); 3] =
    [(b"trireme-reserve-all", 1), (b"trireme-reserve-half", 2), (b"trireme-reserve-quarter", 4)];
/// The reserve is the quota divided by this, and at least [`MIN_RESERVE_BYTES`].
const RESERVE_DIVISOR: u64 = 10;
const MIN_RESERVE_BYTES: u64 = 1 << 20;
/// A lease with at most this TTL, in seconds, may use half of the reserve. API servers announce themselves with one.
const MAX_RESERVE_TTL: i64 = 5;
/// A member's writes in flight get the free space divided by this, because the other members admit writes too.
const MAX_MEMBERS: u64 = 8;

/// This member's account of the writes that it has admitted.
#[derive(Default)]
pub(super) struct Admission {
    account: parking_lot::Mutex<Account>,
    /// Signalled when a write in flight ends.
    settled: Notify,
    /// Orders the writes that wait for `settled`.
    queue: tokio::sync::Mutex<()>,
}

#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
struct Account {
    /// Bytes that the writes in flight may add.
    in_flight: u64,
    /// Bytes granted from the reserve since the store became full.
    spent: u64,
}

/// A write that adds data, and the space around it. All in bytes.
#[derive(Clone, Copy, Debug)]
struct Demand {
    growth: u64,
    /// The part of the reserve that it may use.
    reserve: u64,
    used: u64,
    quota: u64,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Verdict {
    Admit,
    /// The writes in flight may fill the store.
    Wait,
    Refuse,
}

impl Account {
    /// Decides on a write, and books it if it is admitted.
    fn book(&mut self, Demand { growth, reserve, used, quota }: Demand) -> Verdict {
        if used < quota {
            self.spent = 0;
            if reserve < growth && self.in_flight.saturating_mul(MAX_MEMBERS) >= quota - used {
                return Verdict::Wait;
            }
        } else {
            // The second condition gives a reserve to a store that is far above its quota, as after a restore.
            let excess = used - quota + self.in_flight;
            if excess + growth > reserve && self.spent + growth > reserve {
                return Verdict::Refuse;
            }
            self.spent += growth;
        }
        self.in_flight += growth;
        Verdict::Admit
    }
}

/// The bytes of the reserve that a command may use.
fn reserve_for(command: &Command, quota: u64) -> u64 {
    let whole = (quota / RESERVE_DIVISOR).max(MIN_RESERVE_BYTES);
    match command {
        Command::Txn(txn) => {
            let share = SHARES.iter().find(|(key, _)| txn.compare.iter().any(|compare| compare.key == key));
            share.map_or(0, |(_, divisor)| whole / divisor)
        }
        Command::Grant { ttl, .. } if *ttl <= MAX_RESERVE_TTL => whole / 2,
        _ => 0,
    }
}

/// An admitted write. It counts as in flight until this is dropped.
pub(super) struct Admitted<'a> {
    admission: &'a Admission,
    growth: u64,
}

impl Drop for Admitted<'_> {
    fn drop(&mut self) {
        self.admission.account.lock().in_flight -= self.growth;
        self.admission.settled.notify_waiters();
    }
}

impl Member {
    /// The bytes that count against the quota.
    fn used(&self) -> u64 {
        self.node.local.machine.space().used(self.config.retention)
    }

    pub(super) fn is_over_quota(&self) -> bool {
        self.used() >= self.config.quota
    }

    /// etcd's size of the database, and the part of it in use. Its tools expect the first to include the second,
    /// which compressed files alone would not.
    pub(super) fn sizes(&self) -> (u64, u64) {
        let used = self.used();
        (self.node.local.machine.file_bytes().max(used), used)
    }

    /// The alarms of the state, and this member's alarm for the quota.
    pub(super) fn raised_alarms(&self) -> BTreeSet<Alarm> {
        let own = self.is_over_quota().then_some(Alarm { kind: AlarmKind::NoSpace, member: self.config.id });
        self.node.local.machine.alarms().into_iter().chain(own).collect()
    }

    /// Admits a command that may add data, or fails with etcd's error for a full store.
    pub(super) async fn admit(&self, command: &Command) -> Result<Admitted<'_>, Status> {
        // Far from the quota, the state's lock is not needed.
        if let Ok(admitted) = self.book(growth::at_most(command), 0) {
            return Ok(admitted);
        }
        let decided = async {
            if let Some(admitted) = self.admit_exactly(command).await? {
                return Ok(admitted);
            }
            // Another member may have acknowledged a deletion that is not applied here yet.
            self.node.catch_up().await?;
            self.admit_exactly(command).await?.ok_or_else(|| Status::from(errors::NO_SPACE))
        };
        // Boxed because the future is large, and rarely needed.
        Box::pin(self.node.within(self.config.request_timeout(), decided))
            .await
            .map_err(|_| NodeError::Timeout)?
    }

    /// Decides by what the command would add to this member's state. `None` is a refusal.
    async fn admit_exactly(&self, command: &Command) -> Result<Option<Admitted<'_>>, NodeError> {
        let growth = self.growth(command).await?;
        if growth == 0 {
            return Ok(Some(Admitted { admission: &self.admission, growth }));
        }
        let reserve = reserve_for(command, self.config.quota);
        let _first = if reserve < growth { Some(self.admission.queue.lock().await) } else { None };
        loop {
            let settled = self.admission.settled.notified();
            match self.book(growth, reserve) {
                Ok(admitted) => return Ok(Some(admitted)),
                Err(Verdict::Wait) => settled.await,
                Err(_) => return Ok(None),
            }
        }
    }

    async fn growth(&self, command: &Command) -> Result<u64, NodeError> {
        if self.config.retention == Retention::Off {
            return Ok(growth::at_most(command));
        }
        let command = command.clone();
        let machine = &self.node.local.machine;
        Ok(machine.with_state(move |state| growth::of_live_data(&state.index, &command)).await?)
    }

    fn book(&self, growth: u64, reserve: u64) -> Result<Admitted<'_>, Verdict> {
        // Lock first: a write that ends meanwhile then counts as in flight, or as used, or as both.
        let mut account = self.admission.account.lock();
        match account.book(Demand { growth, reserve, used: self.used(), quota: self.config.quota }) {
            Verdict::Admit => Ok(Admitted { admission: &self.admission, growth }),
            other => Err(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Verdict::*, *};

    #[test]
    fn a_write_is_refused_only_when_the_store_is_full_and_its_reserve_is_spent() {
        let check = |used, in_flight, spent, reserve, expect: Verdict| {
            let mut account = Account { in_flight, spent };
            let demand = Demand { growth: 10, reserve, used, quota: 1000 };
            assert_eq!(account.book(demand), expect, "{demand:?} with {in_flight} in flight, {spent} spent");
            assert_eq!(account.in_flight, if expect == Admit { in_flight + 10 } else { in_flight });
        };
        check(0, 100, 0, 0, Admit);
        check(999, 0, 0, 0, Admit);
        check(900, 100, 0, 0, Wait);
        check(900, 100, 0, 50, Admit);
        check(1000, 0, 0, 0, Refuse);
        check(1040, 0, 500, 50, Admit);
        check(1040, 1, 500, 50, Refuse);
        check(5000, 0, 40, 50, Admit);
        check(5000, 0, 41, 50, Refuse);
        check(5000, 0, 41, 100, Admit);
    }

    #[test]
    fn the_reserve_is_renewed_once_the_data_fit() {
        let mut account = Account::default();
        let mut admitted = |used| {
            let demand = Demand { growth: 10, reserve: 50, used, quota: 1000 };
            (0..9).filter(|_| account.book(demand) == Admit).count()
        };
        assert_eq!([5000, 5000, 0, 5000].map(&mut admitted), [5, 0, 9, 5]);
    }
}
