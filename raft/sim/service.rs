//! The rules of service, and the clients that check them: a connected majority serves, a connected member catches
//! up, and no log or memory grows without bound. `ordeals.rs` has the faults under which they must hold.

use super::{drive, hosts::Hosts, require, world::World};
use crate::{
    flags::Config,
    maintenance::purge,
    mvcc::command::{Command, Put},
    services::member::Member,
    storage::log::Log,
};
use simulation::{elapsed, heap_bytes, network::unsent_bytes};
use std::time::Duration;
use tokio::time::sleep;

/// The pause between two calls of a client.
const PAUSE: Duration = Duration::from_millis(50);
/// The time between two looks at the members.
const STEP: Duration = Duration::from_millis(20);
/// A log may exceed its limit by what is written between two checks.
const MAX_LOG_EXCESS: u64 = 3;

/// The values that test the bound on memory. Together they fill each member's caches.
const BULK: [usize; 400] = [24 << 10; 400];
/// The memory is the lowest of this many samples.
const SAMPLES: usize = 8;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);

/// When the last successful write and linearizable read through a member began.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Served {
    write: Duration,
    read: Duration,
}

/// Writes and reads through a member. Never returns.
pub(super) async fn run_clients(world: &World, host: usize, server: &Member) {
    let write = async {
        loop {
            sleep(PAUSE).await;
            let begun = elapsed();
            let bytes = world.next_values.borrow_mut().pop();
            let value = vec![b'v'; bytes.unwrap_or(world.conditions.get().value_bytes)];
            let put = Put { key: host.to_string().into(), value: value.into(), ..Put::default() };
            let Ok(outcome) = server.node.propose(Command::Put(put)).await else { continue };
            world.served.borrow_mut()[host].write = begun;
            if outcome.revision > server.node.local.machine.revision() {
                world.fail(format!("member {host} lacks its own write at revision {}", outcome.revision));
            }
        }
    };
    let read = async {
        loop {
            sleep(4 * PAUSE).await;
            let begun = elapsed();
            if server.node.linearize().await.is_ok() {
                world.served.borrow_mut()[host].read = begun;
            }
        }
    };
    tokio::join!(write, read);
}

/// Returns the size of a log that has grown far beyond its limit.
pub(super) async fn watch_log(config: &Config, log: &Log) -> u64 {
    let limit = MAX_LOG_EXCESS * purge::max_bytes(config);
    while log.size() <= limit {
        sleep(10 * PAUSE).await;
    }
    log.size()
}

impl Hosts {
    /// Runs until `is_done`, or fails after a time.
    pub(super) async fn run_until(
        &self,
        limit: Duration,
        what: &str,
        is_done: impl Fn(&World) -> bool,
    ) -> Result<(), String> {
        let end = elapsed() + limit;
        while !is_done(&self.world) {
            if elapsed() > end {
                return Err(format!("{what} within {limit:?}: {}", drive::describe(&self.world)));
            }
            self.advance_by(STEP).await?;
        }
        Ok(())
    }

    pub(super) async fn run_for(&self, length: Duration) -> Result<(), String> {
        let end = elapsed() + length;
        self.run_until(2 * length, "time passes", |_| elapsed() >= end).await
    }

    /// The members' memory: the heap without the simulated disks and network, and the observer's record.
    fn memory(&self) -> u64 {
        let stored: u64 = self.machines.iter().map(|machine| machine.disk().bytes()).sum();
        let recorded = self.world.observer.borrow().written_bytes();
        heap_bytes().saturating_sub(stored + unsent_bytes() + recorded)
    }

    /// Writes much data twice. The first time fills the caches, and the second must not make the members' memory grow.
    pub(super) async fn expect_bounded_memory(&self, limit: Duration) -> Result<(), String> {
        let mut sizes = [u64::MAX; 2];
        for size in &mut sizes {
            self.world.next_values.replace(BULK.to_vec());
            self.run_until(limit / 2, "the writes do not succeed", |world| {
                world.next_values.borrow().is_empty()
            })
            .await?;
            // The requests for a stuck follower fill and empty a queue every few seconds.
            for _ in 0..SAMPLES {
                self.advance_by(SAMPLE_INTERVAL).await?;
                *size = self.memory().min(*size);
            }
        }
        let (growth, written) = (sizes[1].saturating_sub(sizes[0]), BULK.iter().sum::<usize>() as u64);
        require(growth < written / 2, || {
            format!("the memory has grown by {growth} bytes, with {written} written")
        })
    }

    /// Runs until each of these members has served a new write and a new read. That may take `base` under fast conditions.
    pub(super) async fn expect_service(&self, hosts: &[usize], base: Duration) -> Result<Duration, String> {
        let begun = elapsed();
        let serves = |served: Served| served.write.min(served.read) > begun;
        let all_serve = |world: &World| hosts.iter().all(|host| serves(world.served.borrow()[*host]));
        let limit = self.world.conditions.get().allow(base);
        self.run_until(limit, &format!("the members {hosts:?} do not all serve"), all_serve).await?;
        Ok(elapsed() - begun)
    }
}
