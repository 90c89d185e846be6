//! Bounds the memory of the requests in flight: the bodies of writes, the objects that are parsed from them, and the
//! copies of objects that reads hold.
//!
//! Invariants:
//! - No user can take a whole budget. Small requests, and those of leaders and nodes, need none.
//! - A body counts only as it arrives, and a write waits only before it has parsed anything.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use api::meta::status::Status;
use bytes::Bytes;
use parking_lot::Mutex;
use platform::hash::HashMap;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::{heartbeat, user::UserInfo};

const MIB: usize = 1 << 20;
/// The budgets for bodies, for parsed objects, and for the copies of reads.
const BODY_BYTES: usize = 128 * MIB;
const PARSED_BYTES: usize = 256 * MIB;
const COPIED_BYTES: usize = 64 * MIB;
/// The largest body and the largest cost that are not counted. The seats of priority levels bound these writes.
const SMALL_BODY_BYTES: usize = 64 << 10;
const SMALL_COST_BYTES: usize = MIB / 2;
/// The memory that a write takes for each byte of JSON, and for each member and item, with all its copies.
const COST_OF_A_BYTE: usize = 6;
const COST_OF_A_VALUE: usize = 480;
/// The same for a byte of protobuf or YAML, whose values cannot be counted before they are parsed.
const COST_OF_AN_OPAQUE_BYTE: usize = 32;

/// The number of objects with these sizes that one request or task may delete at once.
pub(crate) fn concurrency(sizes: impl Iterator<Item = usize>) -> usize {
    (2 * MIB / sizes.fold(1, usize::max)).clamp(1, 16)
}

/// The budgets of a server.
pub(crate) struct Budget {
    bodies: Pool,
    parsed: Pool,
    copied: Pool,
}

impl Default for Budget {
    fn default() -> Self {
        Self {
            bodies: Pool::new(BODY_BYTES),
            parsed: Pool::new(PARSED_BYTES),
            copied: Pool::new(COPIED_BYTES),
        }
    }
}

/// A number of bytes, of which each user may have three quarters.
struct Pool {
    all: Arc<Semaphore>,
    share_bytes: usize,
    /// By user name, while a request holds or awaits a part of it.
    shares: Mutex<HashMap<String, Weak<Semaphore>>>,
}

impl Pool {
    fn new(bytes: usize) -> Self {
        Self { all: Arc::new(Semaphore::new(bytes)), share_bytes: bytes / 4 * 3, shares: Mutex::default() }
    }

    /// The user's share and the whole, in the order in which they are taken.
    fn limits(&self, user: &str) -> [Arc<Semaphore>; 2] {
        let mut shares = self.shares.lock();
        let share = shares.get(user).and_then(Weak::upgrade).unwrap_or_else(|| {
            shares.retain(|_, share| share.strong_count() > 0);
            let share = Arc::new(Semaphore::new(self.share_bytes));
            shares.insert(user.to_owned(), Arc::downgrade(&share));
            share
        });
        [share, self.all.clone()]
    }

    /// Waits for these bytes, or for the user's whole share if that is less.
    async fn take(
        &self,
        user: &str,
        bytes: usize,
        patience: Duration,
    ) -> api::Result<Vec<OwnedSemaphorePermit>> {
        let take = async {
            let mut permits = Vec::new();
            for limit in self.limits(user) {
                permits.extend(limit.acquire_many_owned(bytes.min(self.share_bytes) as u32).await);
            }
            permits
        };
        tokio::time::timeout(patience, take).await.or(Err(refusal()))
    }
}

/// The bytes that one write holds, until it is dropped.
#[derive(Default)]
pub(crate) struct Held {
    body_bytes: usize,
    body: [Option<OwnedSemaphorePermit>; 2],
    parsed: Vec<OwnedSemaphorePermit>,
}

/// Counts the values that one list has read from the store, each for as long as it is in memory.
pub(crate) struct Copies {
    /// The list's own limit is a whole share. One that has reached it runs as its user's only one.
    own: Arc<Semaphore>,
    share_bytes: usize,
    limits: Vec<Arc<Semaphore>>,
}

/// A value with its part of the budget.
struct Counted {
    value: Bytes,
    _permits: Vec<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.value
    }
}

impl Copies {
    /// The bytes that are in memory, up to a share.
    pub(crate) fn bytes(&self) -> usize {
        self.share_bytes - self.own.available_permits()
    }

    /// Returns the same value, which counts until its last clone is dropped.
    ///
    /// # Errors
    /// 429 if it does not fit. It cannot wait, because all half-read lists might then wait for each other.
    pub(crate) fn count(&self, value: Bytes) -> api::Result<Bytes> {
        let bytes = value.len().min(self.own.available_permits());
        let shared = if self.bytes() + bytes > SMALL_BODY_BYTES { &self.limits[..] } else { &[] };
        let take = |limit: &Arc<Semaphore>| limit.clone().try_acquire_many_owned(bytes as u32);
        let permits = shared.iter().chain([&self.own]).map(take).collect::<Result<_, _>>();
        Ok(Bytes::from_owner(Counted { value, _permits: permits.map_err(|_| refusal())? }))
    }
}

impl Budget {
    /// Begins to count the copies of a list.
    pub(crate) fn copies(&self, user: &UserInfo) -> Copies {
        let share_bytes = self.copied.share_bytes;
        let limits = if is_exempt(user) { Vec::new() } else { self.copied.limits(&user.name).into() };
        Copies { own: Arc::new(Semaphore::new(share_bytes)), share_bytes, limits }
    }

    /// Counts a body that has grown to `size`.
    ///
    /// # Errors
    /// 429 if it does not fit. It cannot wait, because all half-read bodies might then wait for each other.
    pub(crate) fn receive(&self, held: &mut Held, user: &UserInfo, size: usize) -> api::Result<()> {
        if size <= SMALL_BODY_BYTES {
            return Ok(());
        }
        let added = size - std::mem::replace(&mut held.body_bytes, size);
        for (limit, permit) in self.bodies.limits(&user.name).into_iter().zip(&mut held.body) {
            let Ok(new) = limit.try_acquire_many_owned(added as u32) else { return Err(refusal()) };
            match permit {
                Some(permit) => permit.merge(new),
                None => *permit = Some(new),
            }
        }
        Ok(())
    }

    /// Waits until a write of this [`cost`] may parse its objects. One that exceeds a share runs as its user's only one.
    ///
    /// # Errors
    /// 429 after `patience`.
    pub(crate) async fn enter(
        &self,
        held: &mut Held,
        user: &UserInfo,
        cost: usize,
        patience: Duration,
    ) -> api::Result<()> {
        held.parsed.extend(self.parsed.take(&user.name, cost, patience).await?);
        Ok(())
    }

    /// Waits until a read may hold a copy of this size, which it may until it drops the result.
    ///
    /// # Errors
    /// 429 after `patience`.
    pub(crate) async fn copy(
        &self,
        user: &UserInfo,
        bytes: usize,
        patience: Duration,
    ) -> api::Result<Vec<OwnedSemaphorePermit>> {
        if is_exempt(user) { Ok(Vec::new()) } else { self.copied.take(&user.name, bytes, patience).await }
    }
}

/// The estimated memory of a write, from its body and the JSON of the object that it changes. `None` if it is small.
pub(crate) fn cost(body: &[u8], stored: &[u8]) -> Option<usize> {
    // The stored object is parsed, changed in a copy, and compared with that.
    let cost = weight(body) + weight(stored) * 5 / 2;
    (cost > SMALL_COST_BYTES).then_some(cost)
}

fn weight(text: &[u8]) -> usize {
    match text.trim_ascii_start().first() {
        Some(b'{' | b'[') => {
            text.len() * COST_OF_A_BYTE
                + memchr::memchr3_iter(b'{', b'[', b',', text).count() * COST_OF_A_VALUE
        }
        _ => text.len() * COST_OF_AN_OPAQUE_BYTE,
    }
}

/// Whether a user's requests need no budget.
pub(crate) fn is_exempt(user: &UserInfo) -> bool {
    user.node().is_some() || heartbeat::LEADERS.contains(&user.name.as_str())
}

fn refusal() -> Status {
    Status::too_many_requests("too many large requests are in progress, please try again later", 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(name: &str) -> UserInfo {
        UserInfo::authenticated(name, Vec::new())
    }

    async fn enter(budget: &Budget, name: &str, cost: usize) -> Option<Held> {
        let mut held = Held::default();
        budget.enter(&mut held, &user(name), cost, Duration::from_secs(15)).await.ok().map(|()| held)
    }

    #[test]
    fn the_cost_follows_the_values_and_not_only_the_bytes() {
        let secret = format!(r#"{{"data":{{"release":"{}"}}}}"#, "x".repeat(MIB));
        let entries = format!("[{}0]", r#"{"a":1},"#.repeat(MIB / 8));
        let megabytes = |body: &str, stored: &str| Some(cost(body.as_bytes(), stored.as_bytes())? / MIB);
        assert_eq!(megabytes(&secret, ""), Some(6));
        assert_eq!(megabytes(&entries, ""), Some(126));
        assert_eq!(megabytes("{}", &entries), Some(315));
        assert_eq!(megabytes(&secret[..8192], &secret[..8192]), None);
    }

    #[test]
    fn only_leaders_and_nodes_are_exempt() {
        assert!(!is_exempt(&user("jane")));
        let node = UserInfo::authenticated("system:node:w1", vec!["system:nodes".into()]);
        for exempt in [node, user("system:kube-scheduler"), user("system:kube-controller-manager")] {
            assert!(is_exempt(&exempt), "{}", exempt.name);
        }
    }

    #[test]
    fn the_copies_of_lists_count_until_they_are_dropped() {
        let budget = Budget::default();
        let value = Bytes::from(vec![0; MIB]);
        let list = |name: &str, count: usize| {
            let copies = budget.copies(&user(name));
            (0..count).map(|_| copies.count(value.clone())).collect::<api::Result<Vec<_>>>().ok()
        };
        let unread = list("jane", 1000).expect("a list of any size runs alone");
        assert!(list("jane", 1).is_none());
        assert!(budget.copies(&user("jane")).count(value.slice(..1000)).is_ok());
        assert!(list("joe", 16).is_some() && list("joe", 17).is_none());
        assert!(list("system:kube-scheduler", 17).is_some());
        drop(unread);
        assert_eq!(budget.copied.all.available_permits(), COPIED_BYTES);
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_get_waits_for_the_unread_ones_of_its_user() {
        let budget = Budget::default();
        let get =
            async |name: &str, bytes| budget.copy(&user(name), bytes, Duration::from_secs(15)).await.ok();
        let unread = get("jane", 48 * MIB).await.unwrap();
        assert!(get("jane", MIB).await.is_none() && get("joe", MIB).await.is_some());
        let read = async {
            tokio::time::sleep(Duration::from_secs(5)).await;
            drop(unread);
        };
        assert!(tokio::join!(get("jane", MIB), read).0.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_user_whose_writes_hang_leaves_a_part_to_the_others() {
        let budget = Budget::default();
        let hanging = enter(&budget, "jane", 1000 * MIB).await.unwrap();
        let (more, other) = tokio::join!(enter(&budget, "jane", MIB), enter(&budget, "joe", 64 * MIB));
        assert!(more.is_none() && other.is_some());
        assert!(enter(&budget, "ada", MIB).await.is_none());
        let end = async {
            tokio::time::sleep(Duration::from_secs(5)).await;
            drop(hanging);
        };
        assert!(tokio::join!(enter(&budget, "jane", 192 * MIB), end).0.is_some());
        drop(other);
        assert_eq!(budget.parsed.all.available_permits(), PARSED_BYTES);
    }
}
