//! Faults of a store member's disk.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::statvfs::statvfs;
use rand::RngExt;
use rand::seq::IndexedRandom;
use rocksdb::{DB, IteratorMode};
use sandbox::disk::{self, Disk};
use sandbox::power;

use super::{Injection, Undo, operations, processes};
use crate::script::counted;
use crate::workloads::keys;
use crate::{Error, Result};

/// The extensions of the data files of RocksDB and etcd. etcd's database is named `db`.
const DATA_FILES: [&str; 4] = ["log", "sst", "wal", "db"];

fn disk(it: &Injection<'_>) -> Result<Disk> {
    it.victim().disk().ok_or_else(|| Error::NoEffect(format!("{} has no disk of its own", it.victim().name)))
}

/// Fills the disk once. Any space that the member frees afterwards remains available to it.
pub(super) fn fill(it: &Injection<'_>) -> Result<String> {
    let disk = disk(it)?;
    disk.require_mounted()?;
    let path = disk.mount_point.join("filler");
    let _remove = Undo(|| power::remove(&path));
    let filler = File::create(&path).map_err(Error::file("create", &path))?;
    // The call fails with ENOSPC after it has allocated all that there is.
    let _ = fallocate(&filler, FallocateFlags::empty(), 0, 1 << 31);
    let space = statvfs(&disk.mount_point).map_err(Error::system("read the disk's free space"))?;
    let free = space.blocks_available() * space.fragment_size();
    drop(filler);
    it.hold();
    let taken = fs::metadata(&path).map_or(0, |meta| meta.len());
    if taken > free {
        Ok(format!("{} MiB were taken, {} KiB stayed free", taken >> 20, free >> 10))
    } else {
        Err(Error::NoEffect(format!("{} MiB stayed free", free >> 20)))
    }
}

pub(super) fn stall(it: &mut Injection<'_>) -> Result<String> {
    let disk = disk(it)?;
    let pulses = it.pulses(Duration::from_secs(2), |length| {
        let _thaw = Undo(|| disk.freeze(false));
        disk.freeze(true)?;
        std::thread::sleep(length);
        Ok(())
    })?;
    Ok(format!("the file system was frozen {pulses} times"))
}

pub(super) fn damage(it: &mut Injection<'_>) -> Result<String> {
    lose_data(it, |it, data| {
        let is_data = |path: &Path| {
            let last = path.extension().or(path.file_name());
            DATA_FILES.iter().any(|name| last.is_some_and(|last| last == *name))
        };
        let files: Vec<_> =
            disk::files(data)?.into_iter().filter(|(path, size)| is_data(path) && *size > 0).collect();
        let (path, size) =
            files.choose(&mut it.random).ok_or(Error::NoEffect("there is no data file".into()))?;
        let (offset, mut byte) = (it.random.random_range(0..*size), [0]);
        let file = File::options().read(true).write(true).open(path).map_err(Error::file("open", path))?;
        file.read_exact_at(&mut byte, offset)
            .and_then(|()| file.write_all_at(&[!byte[0]], offset))
            .map_err(Error::file("change", path))?;
        Ok(format!("byte {offset} of {} was inverted", path.strip_prefix(data).unwrap_or(path).display()))
    })
}

pub(super) fn wipe(it: &mut Injection<'_>) -> Result<String> {
    lose_data(it, |_, data| power::remove(data).map(|()| "the data directory was deleted".into()))
}

pub(super) fn falsify(it: &Injection<'_>) -> Result<String> {
    if it.testbed.is_upstream() {
        return Err(Error::NoEffect("this harness cannot write etcd's files".into()));
    }
    it.testbed.block_on(it.testbed.script.require_votes(it.testbed))?;
    let down = it.testbed.supervisor.keep_down(it.victims, &["store"]);
    // After a kill, the member could apply the right value again from its log.
    processes::shut_down(it, it.victim(), &["store"])?;
    let changed = falsify_state(&it.victim().store_data().join("member/state"));
    it.hold();
    drop(down);
    it.testbed.wait_for_store()?;
    counted(changed.map_err(Error::api("change a value of the store"))?, "value was changed")
}

fn falsify_state(path: &Path) -> std::result::Result<u64, rocksdb::Error> {
    let options = rocksdb::Options::default();
    let state = DB::open_cf(&options, path, DB::list_cf(&options, path)?)?;
    let Some(records) = state.cf_handle("kv") else { return Ok(0) };
    for entry in state.iterator_cf(&records, IteratorMode::Start) {
        let (key, record) = entry?;
        if let Some(wrong) = keys::falsified(&record) {
            return state.put_cf(&records, key, wrong).map(|()| 1);
        }
    }
    Ok(0)
}

/// Kills the member, damages its data, restarts it, and waits until all members of the store are healthy. A
/// Trireme member repairs itself. An etcd member is replaced, as an administrator would have to do.
fn lose_data(
    it: &mut Injection<'_>,
    harm: impl FnOnce(&mut Injection<'_>, &Path) -> Result<String>,
) -> Result<String> {
    let (testbed, host) = (it.testbed, it.victim());
    operations::require_redundancy(it)?;
    let down = testbed.supervisor.keep_down(it.victims, &["store"]);
    testbed.sandbox.kill(&host.name, "store")?;
    let mut proof = harm(it, &host.store_data())?;
    it.hold();
    if testbed.is_upstream() {
        operations::re_add_member(it)?;
        proof += ", and the member was replaced with etcdctl";
    }
    drop(down);
    testbed.wait_for_store()?;
    Ok(proof)
}
