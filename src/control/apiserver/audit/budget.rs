//! Each user's share of the audit log, so that none can push earlier events out of it with a flood.
//!
//! Invariants:
//! - Within the minimum retention, a user adds no more bytes than the rotated files hold.
//! - A request beyond the share is refused, so no change goes unrecorded.

use crate::user::{UserInfo, split_account};
use parking_lot::Mutex;
use std::{collections::HashMap, sync::Arc, time::Duration};
use tokio::time::Instant;

/// The part of the log that a user may write at once.
const BURST: f64 = 0.25;
/// The number of accounts above which the idle ones are removed.
const MAX_IDLE_ACCOUNTS: usize = 1024;

pub(super) struct Budgets {
    burst_bytes: f64,
    bytes_per_second: f64,
    accounts: Mutex<HashMap<String, Account>>,
}

struct Account {
    /// The written bytes that time has not yet paid for, as of `updated`.
    debt: f64,
    updated: Instant,
    /// The bytes that open requests may still write.
    reserved: usize,
}

/// The space for the events of one open request.
pub(super) struct Reservation {
    budgets: Arc<Budgets>,
    owner: String,
    bytes: usize,
}

impl Budgets {
    /// `capacity` is the size of all rotated files, in bytes. `None` if either limit is 0.
    pub(super) fn new(capacity: u64, retention: Duration) -> Option<Arc<Self>> {
        if capacity == 0 || retention.is_zero() {
            return None;
        }
        let capacity = capacity as f64;
        Some(Arc::new(Self {
            burst_bytes: capacity * BURST,
            bytes_per_second: capacity * (1.0 - BURST) / retention.as_secs_f64(),
            accounts: Mutex::default(),
        }))
    }

    /// `None` if the user's share has no space for `bytes`. A namespace's service accounts have one share together,
    /// because its editor can create any number of them.
    pub(super) fn reserve(self: &Arc<Self>, user: Option<&UserInfo>, bytes: usize) -> Option<Reservation> {
        let name = user.map_or("", |user| &user.name);
        let owner = match split_account(name) {
            Some((namespace, _)) => format!("namespace {namespace}"),
            None => format!("user {name}"),
        };
        let mut accounts = self.accounts.lock();
        if accounts.len() > MAX_IDLE_ACCOUNTS && !accounts.contains_key(&owner) {
            accounts.retain(|_, account| self.used(account) > 0.0);
        }
        let new = || Account { debt: 0.0, updated: Instant::now(), reserved: 0 };
        let account = accounts.entry(owner.clone()).or_insert_with(new);
        if self.used(account) + bytes as f64 > self.burst_bytes {
            return None;
        }
        account.reserved += bytes;
        Some(Reservation { budgets: self.clone(), owner, bytes })
    }

    fn debt(&self, account: &Account) -> f64 {
        (account.debt - account.updated.elapsed().as_secs_f64() * self.bytes_per_second).max(0.0)
    }

    fn used(&self, account: &Account) -> f64 {
        self.debt(account) + account.reserved as f64
    }
}

impl Reservation {
    /// Counts a written event.
    pub(super) fn charge(&self, bytes: usize) {
        if let Some(account) = self.budgets.accounts.lock().get_mut(&self.owner) {
            account.debt = self.budgets.debt(account) + bytes as f64;
            account.updated = Instant::now();
        }
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if let Some(account) = self.budgets.accounts.lock().get_mut(&self.owner) {
            account.reserved = account.reserved.saturating_sub(self.bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RETENTION: Duration = Duration::from_secs(100);

    /// Writes events of 10 bytes until one is refused, and returns their sum.
    fn flood(budgets: &Arc<Budgets>, name: &str) -> usize {
        let user = UserInfo::authenticated(name, Vec::new());
        let write = || budgets.reserve(Some(&user), 10).map(|one| one.charge(10));
        std::iter::from_fn(write).count() * 10
    }

    #[tokio::test(start_paused = true)]
    async fn a_user_needs_the_whole_retention_to_fill_the_log() {
        let budgets = Budgets::new(4000, RETENTION).unwrap();
        let mut written = flood(&budgets, "jane");
        assert_eq!(written, 1000);
        for _ in 0..10 {
            tokio::time::advance(RETENTION / 10).await;
            written += flood(&budgets, "jane");
        }
        assert_eq!(written, 4000);
        tokio::time::advance(RETENTION * 10).await;
        assert_eq!(flood(&budgets, "jane"), 1000, "idle time is not saved up");
    }

    #[tokio::test(start_paused = true)]
    async fn users_and_namespaces_have_their_own_shares() {
        let budgets = Budgets::new(4000, RETENTION).unwrap();
        let account = |rest: &str| flood(&budgets, &format!("system:serviceaccount:{rest}"));
        assert_eq!(["a:one", "a:two", "b:one"].map(account), [1000, 0, 1000]);
        assert_eq!(flood(&budgets, "a"), 1000);
    }

    #[tokio::test(start_paused = true)]
    async fn open_requests_count_however_long_they_last() {
        let budgets = Budgets::new(4000, RETENTION).unwrap();
        let open = budgets.reserve(Some(&UserInfo::authenticated("jane", Vec::new())), 600);
        tokio::time::advance(RETENTION).await;
        assert_eq!(flood(&budgets, "jane"), 400);
        drop(open);
        assert_eq!(flood(&budgets, "jane"), 600);
    }
}
