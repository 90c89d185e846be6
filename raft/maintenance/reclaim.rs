//! Gives the disk space of compacted history back.
//!
//! RocksDB drops deleted records when it merges files, which only new writes make it do. So a member whose writes
//! have slowed down rewrites its files. Under many writes that is not needed, and could stall them.

use crate::{
    consensus::{node::Node, state_machine::Space},
    flags::Config,
};
use platform::threads;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// With more bytes written between two checks, RocksDB soon merges files by itself.
const MAX_WRITTEN_BYTES: u64 = 2 << 20;
/// Files are rewritten for at least this gain, and for at least the stored bytes divided by [`GAIN_DIVISOR`].
const MIN_GAIN_BYTES: u64 = 4 << 20;
const GAIN_DIVISOR: u64 = 4;
/// Files may stay large after a rewrite, for example while a snapshot is sent. For this long, that causes no other.
const RETRY_INTERVAL: Duration = Duration::from_secs(600);

/// The bytes that were written between two checks.
fn written(before: Space, now: Space) -> u64 {
    (now.stored() + now.discarded).saturating_sub(before.stored() + before.discarded)
}

/// Whether a rewrite pays. `discarded` are the bytes since the last one. The size of the files also shows what was
/// discarded before the process started, unless compression hides it.
fn pays(stored: u64, discarded: u64, files: u64) -> bool {
    discarded.max(files.saturating_sub(stored)) >= (stored / GAIN_DIVISOR).max(MIN_GAIN_BYTES)
}

/// Reclaims space whenever that pays. Never returns.
pub(super) async fn watch(config: &Config, node: &Node) {
    let machine = &node.local.machine;
    let mut space = machine.space();
    let mut reclaimed = 0;
    let mut retry_at = Instant::now();
    loop {
        sleep_until(node.local.next_tick(CHECK_INTERVAL)).await;
        let before = std::mem::replace(&mut space, machine.space());
        if written(before, space) > MAX_WRITTEN_BYTES {
            continue;
        }
        let files = machine.file_bytes();
        let evidence = if Instant::now() < retry_at { 0 } else { files };
        // The new files exist beside the old ones for a while.
        if !pays(space.stored(), before.discarded - reclaimed, evidence)
            || available(config).await / 2 < space.stored().min(files)
        {
            continue;
        }
        match machine.reclaim().await {
            Ok(()) => tracing::info!(before = files, after = machine.file_bytes(), "reclaimed disk space"),
            Err(error) => tracing::warn!(%error, "cannot reclaim the disk space of compacted history"),
        }
        reclaimed = space.discarded;
        retry_at = Instant::now() + RETRY_INTERVAL;
    }
}

/// The free bytes on the data directory's disk; 0 if unknown, which `disk_space.rs` logs.
async fn available(config: &Config) -> u64 {
    let folder = config.flags.data_dir.clone();
    let found = threads::blocking(move || platform::current().disk_space(&folder)).await;
    found.flatten().map_or(0, |space| space.available)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_rewritten_for_a_gain_of_a_quarter() {
        let check = |stored: u64, discarded: u64, files: u64, expect: bool| {
            assert_eq!(
                pays(stored << 20, discarded << 20, files << 20),
                expect,
                "{stored} {discarded} {files}"
            );
        };
        check(0, 3, 3, false);
        check(0, 4, 1, true);
        check(400, 99, 499, false);
        check(400, 100, 40, true);
        check(400, 0, 500, true);
    }
}
