//! Monitors free space on the data directory's disk.
//!
//! A member raises an alarm while it can still write, and clears it when space is freed. A ballast file
//! reserves space and is deleted when the disk fills up, so that writes in flight and deletions can finish.
//! If a write fails anyway, `run.rs` restarts the member once [`wait_for_space`] allows it. `mvcc/state.rs`
//! decides when alarms block writes.

use crate::{
    consensus::node::Node,
    flags::Config,
    mvcc::command::{Alarm, AlarmKind, Command},
};
use etcd::InProcess;
use nix::fcntl::{FallocateFlags, fallocate};
use platform::threads;
use std::{
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    time::Duration,
};
use tokio::{sync::watch, time::sleep};

/// Space for the write-ahead logs of both databases, which are rewritten when a database is opened.
const RESERVE_BYTES: u64 = 64 << 20;
/// On a small disk the reserve is its size divided by this.
const RESERVE_DIVISOR: u64 = 10;
/// The shortest and the longest time between two checks of free space.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The assumed write rate. The next check is due before the disk can fill at this rate.
const MAX_BYTES_PER_SECOND: f64 = 2e9;
/// Minimum wait before a member restarts after a full disk.
const RESTART_DELAY: Duration = Duration::from_secs(2);
/// Timeout for proposing an alarm.
const ALARM_TIMEOUT: Duration = Duration::from_secs(2);

/// Disk usage, in bytes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
struct Space {
    /// Size of the file system.
    total: u64,
    /// Available to this process.
    available: u64,
    /// Size of the ballast file.
    ballast: u64,
}

/// The desired state.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
struct Plan {
    /// The alarm should be raised.
    low: bool,
    /// The ballast file should exist.
    ballast: bool,
}

impl Space {
    fn reserve(&self) -> u64 {
        RESERVE_BYTES.min(self.total / RESERVE_DIVISOR)
    }

    /// Decides on the alarm and the ballast; `low` says whether space was low at the last check. Space
    /// becomes low when free space plus ballast falls below 2 times the reserve, and stays low until it
    /// reaches 2.5 times. The ballast is deleted when less than half the reserve is free, and recreated when
    /// space is no longer low.
    fn plan(&self, low: bool) -> Plan {
        let (reserve, all) = (self.reserve(), self.available + self.ballast);
        let low = all < if low { reserve * 5 / 2 } else { reserve * 2 };
        let held = self.ballast > 0;
        Plan { low, ballast: if held { self.available >= reserve / 2 } else { !low } }
    }

    /// The time until the next check.
    fn pause(&self) -> Duration {
        Duration::from_secs_f64(self.available as f64 / MAX_BYTES_PER_SECOND)
            .clamp(POLL_INTERVAL, MAX_POLL_INTERVAL)
    }

    /// Whether there is space to open a database, which rewrites its write-ahead log.
    fn can_open(&self) -> bool {
        self.available >= self.reserve() / 2
    }
}

/// The data directory's disk.
#[derive(Clone)]
struct Disk {
    folder: PathBuf,
}

impl Disk {
    fn ballast(&self) -> PathBuf {
        self.folder.join("ballast")
    }

    fn space(&self) -> io::Result<Space> {
        // The folder may not exist yet.
        let there = self.folder.ancestors().find(|folder| folder.exists());
        let found = platform::current().disk_space(there.unwrap_or(Path::new(".")))?;
        let ballast = fs::metadata(self.ballast()).map_or(0, |file| file.blocks() * 512);
        Ok(Space { total: found.total, available: found.available, ballast })
    }

    fn create_ballast(&self, bytes: u64) -> io::Result<()> {
        let length = i64::try_from(bytes).map_err(io::Error::other)?;
        let file = File::create(self.ballast())?;
        fallocate(file, FallocateFlags::empty(), 0, length).map_err(|error| {
            let _ = fs::remove_file(self.ballast());
            error.into()
        })
    }

    fn delete_ballast(&self) -> io::Result<()> {
        match fs::remove_file(self.ballast()) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Creates or deletes the ballast as planned. Returns whether space is low, and the time until the next check.
    fn update_ballast(&self, low: bool) -> io::Result<(bool, Duration)> {
        let space = self.space()?;
        let plan = space.plan(low);
        if plan.ballast && space.ballast == 0 {
            self.create_ballast(space.reserve())
                .unwrap_or_else(|error| tracing::debug!(%error, "cannot create the ballast file"));
        } else if !plan.ballast && space.ballast > 0 {
            tracing::warn!(available = space.available, "the disk is full: deleting the ballast file");
            self.delete_ballast()?;
        }
        Ok((plan.low, space.pause()))
    }

    /// Deletes the ballast and returns whether a database can be opened.
    fn can_open(&self) -> io::Result<bool> {
        self.delete_ballast()?;
        Ok(self.space()?.can_open())
    }

    async fn blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let disk = self.clone();
        threads::blocking(move || work(&disk)).await?
    }
}

/// Size of the file system that holds the folder, or its nearest existing parent.
pub(crate) fn total(folder: &Path) -> io::Result<u64> {
    Disk { folder: folder.into() }.space().map(|space| space.total)
}

/// Monitors free space. Never returns.
pub(crate) async fn watch(config: &Config, node: &Node) {
    let disk = Disk { folder: config.flags.data_dir.clone() };
    let low = watch::Sender::new(false);
    let seen = low.subscribe();
    let looking = async {
        loop {
            let before = *low.borrow();
            let checked = disk.blocking(move |disk| disk.update_ballast(before)).await;
            let checked = checked.inspect_err(|error| tracing::warn!(%error, "cannot check free disk space"));
            let (now, pause) = checked.unwrap_or((before, POLL_INTERVAL));
            low.send_replace(now);
            sleep(pause).await;
        }
    };
    tokio::join!(looking, update_alarm(config.id, node, seen));
}

/// Raises or clears this member's alarm to match the state of its disk, and transfers leadership while the
/// disk is full.
async fn update_alarm(id: u64, node: &Node, mut seen: watch::Receiver<bool>) {
    let alarm = Alarm { kind: AlarmKind::DiskFull, member: id };
    loop {
        let low = *seen.borrow_and_update();
        let raised = node.local.machine.with_state(move |state| state.alarms.contains(&alarm)).await;
        if raised.is_ok_and(|raised| raised != low) {
            let proposed =
                node.within(ALARM_TIMEOUT, node.propose(Command::Alarm { alarm, raise: low })).await;
            match (proposed, low) {
                (Ok(Ok(_)), true) => tracing::error!("the disk is full: raised the alarm NOSPACE"),
                (Ok(Ok(_)), false) => {
                    tracing::info!("the disk has free space again: cleared the alarm NOSPACE")
                }
                (Ok(Err(error)), _) => tracing::warn!(%error, low, "could not update the alarm NOSPACE"),
                (Err(_), _) => tracing::warn!(low, "timed out updating the alarm NOSPACE"),
            }
        }
        if low && node.leader() == Some(id) {
            yield_leadership(node).await;
        }
        // Cannot fail: `watch` owns the sender, which reports every check.
        let _ = seen.changed().await;
    }
}

/// Transfers leadership to a member with free space, if there is one.
async fn yield_leadership(node: &Node) {
    let full = |alarm: &Alarm| (alarm.kind == AlarmKind::DiskFull).then_some(alarm.member);
    let look =
        node.local.machine.with_state(move |state| state.alarms.iter().filter_map(full).collect::<Vec<_>>());
    let Ok(full) = look.await else { return };
    node.yield_leadership("the disk is full", |id| !full.contains(&id)).await;
}

/// Waits until there is enough free space to restart the member. Meanwhile its clients in this process can see why
/// it does not serve.
pub(crate) async fn wait_for_space(folder: &Path, in_process: &InProcess) {
    let disk = Disk { folder: folder.into() };
    in_process.set_disk_full(true);
    loop {
        sleep(RESTART_DELAY).await;
        match disk.blocking(Disk::can_open).await {
            Ok(true) => return in_process.set_disk_full(false),
            Ok(false) => {}
            Err(error) => tracing::warn!(%error, "cannot check free disk space"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn space(available: u64, ballast: u64) -> Space {
        Space { total: 100_000 * MIB, available: available * MIB, ballast: ballast * MIB }
    }

    #[test]
    fn the_ballast_is_deleted_only_after_the_alarm_is_raised() {
        let check = |available, ballast, was_low, low, holds| {
            let expect = Plan { low, ballast: holds };
            assert_eq!(space(available, ballast).plan(was_low), expect, "{available} {ballast} {was_low}");
        };
        check(5000, 0, false, false, true);
        check(5000, 64, false, false, true);
        check(70, 64, false, false, true);
        // Apart from the ballast, less than the reserve is free.
        check(60, 64, false, true, true);
        check(20, 64, true, true, false);
        check(84, 0, true, true, false);
        // Hysteresis: a little free space does not clear the alarm.
        check(150, 0, true, true, false);
        check(161, 0, true, false, true);
        check(97, 64, false, false, true);
    }

    #[test]
    fn a_small_disk_has_a_small_reserve() {
        let small = Space { total: 100 * MIB, available: 30 * MIB, ballast: 0 };
        assert_eq!(small.reserve(), 10 * MIB);
        assert_eq!(small.plan(false), Plan { low: false, ballast: true });
        assert!(small.can_open() && !Space { available: 4 * MIB, ..small }.can_open());
    }

    #[test]
    fn the_ballast_reserves_and_releases_disk_space() {
        let folder = tempfile::tempdir().unwrap();
        let disk = Disk { folder: folder.path().into() };
        disk.create_ballast(MIB).unwrap();
        assert!(disk.space().unwrap().ballast >= MIB);
        assert!(disk.can_open().unwrap());
        assert_eq!(disk.space().unwrap().ballast, 0);
        disk.delete_ballast().unwrap();
    }
}
