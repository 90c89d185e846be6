//! Repairs a closed log whose missing or damaged entries the state on disk has applied.
//!
//! Invariants:
//! - [`mend`] keeps the vote and every entry after the applied one, or fails. So the member may go on voting.
//! - A log that may have lost its end is not mended, because the mark can lag behind what was acknowledged.
//! - The damaged log is set aside only when its successor, `log.new`, is complete.

use super::{
    COMMITTED, FAMILIES, LOG, META, PURGED, VOTE, index_of, last, open_database, open_marker, read_meta,
};
use crate::{
    identity::{remove_folder, set_aside},
    storage::{
        durable_mark::Mark,
        engine::{
            Engine, is_damage,
            salvage::{self, Run},
        },
        frozen,
    },
    types::{Entry, LogId, Vote},
};
use std::{fs, io, path::Path};

/// The extensions of the folders with the repaired log, and with batches of the damaged one.
const NEW: &str = "new";
const SALVAGED: &str = "salvaged";

/// Repairs the log without loss. `InvalidData` if that is not possible.
pub(crate) fn mend(path: &Path, applied: Option<LogId>) -> io::Result<()> {
    if unless_damaged(close_hole(path, applied))? == Some(true) {
        return Ok(());
    }
    let mark = open_marker(path)?.mark;
    if mark == Mark::default() {
        return Err(lost("the log has no mark file, so its end cannot be verified"));
    }
    replace(path, || match unless_damaged(copy_tables(path, applied, &mark))? {
        Some(copy) => Ok(copy),
        None => copy_last_run(path, applied, &mark),
    })?;
    let purged = applied.map(|id| id.index);
    tracing::warn!(purged, "repaired the log: it was damaged only in entries that the state has applied");
    Ok(())
}

/// For `--force-new-cluster`: keeps the entries after the applied one as far as they are readable. The new log has
/// no vote, so the member does not start on it before the membership is forced.
pub(crate) fn keep_readable(path: &Path, applied: Option<LogId>) -> io::Result<()> {
    replace(path, || {
        let mut copy = NewLog::begin(path, applied)?;
        match unless_damaged(open_database(path))? {
            Some(old) => drop(unless_damaged(copy.add_entries(&old))?),
            None => {
                for run in salvage::runs(path)?.iter().rev() {
                    unless_damaged(replay(path, run).and_then(|old| copy.add_entries(&old)))?;
                }
            }
        }
        let last = copy.last.ok_or_else(|| lost("neither the log nor the state has an entry"))?;
        tracing::warn!(last = last.index, "the log is damaged or missing: any later entries are lost");
        Ok(copy)
    })?;
    fs::remove_file(path.with_extension("mark")).or_else(|error| match error.kind() {
        io::ErrorKind::NotFound => Ok(()),
        _ => Err(error),
    })
}

/// Completes a replacement that a crash interrupted between its two renames.
pub(crate) fn resume(path: &Path) -> io::Result<()> {
    let new = path.with_extension(NEW);
    if path.exists() || !new.exists() {
        return Ok(());
    }
    fs::rename(new, path)?;
    serve::file::sync(path.parent().unwrap_or(path))
}

/// Purges the log past its holes, if the state has applied the missing entries. Returns whether it did. A stored log
/// may lack the entry after the purged ones.
fn close_hole(path: &Path, applied: Option<LogId>) -> io::Result<bool> {
    let Some(applied) = applied else { return Ok(false) };
    let engine = open_database(path)?;
    let first = next_index(read_meta(&engine, PURGED)?);
    let mut next = first;
    let mut after_hole = None;
    engine.scan(LOG, &first.to_be_bytes(), &mut |_, bytes| {
        let id = frozen::decode::<Entry>(bytes)?.log_id;
        if id.index != next {
            after_hole = Some(id);
        }
        next = id.index + 1;
        Ok(true)
    })?;
    let lacks_only_entry = first > 0 && next == first && open_marker(path)?.mark.last == Some(first);
    // openraft needs the ID of the last purged entry, which for a missing entry only the state may know.
    let purged = match after_hole {
        Some(id) if id.index <= applied.index => id,
        Some(id) if id.index == applied.index + 1 => applied,
        None if lacks_only_entry && first <= applied.index => applied,
        _ => return Ok(false),
    };
    let mut batch = engine.batch();
    batch.put(META, PURGED, &frozen::encode(&purged))?;
    batch.write()?;
    engine.sync()?;
    tracing::warn!(purged = purged.index, "repaired the log: it lacked entries that the state has applied");
    Ok(true)
}

/// Copies from a database that opens, but may have damaged blocks.
fn copy_tables(path: &Path, applied: Option<LogId>, mark: &Mark) -> io::Result<NewLog> {
    let old = open_database(path)?;
    copy_whole(path, &old, applied, mark, read_meta(&old, VOTE)?)
}

/// Copies from the batches after the last damage in the write-ahead log.
fn copy_last_run(path: &Path, applied: Option<LogId>, mark: &Mark) -> io::Result<NewLog> {
    let old = replay(path, &salvage::runs(path)?.pop().unwrap_or_default())?;
    let mut first = None;
    old.scan(LOG, &[], &mut |key, _| {
        first = Some(index_of(key)?);
        Ok(false)
    })?;
    if first.is_none_or(|first| first > next_index(applied)) {
        return Err(lost("the state has not applied all entries that may be damaged"));
    }
    // The damaged batch may be a vote. A mark that has reached an entry of this run was written after that vote.
    if mark.last < first {
        return Err(lost("the mark is older than the damage, so a vote may be lost"));
    }
    let vote: Option<Vote> = read_meta(&old, VOTE)?;
    copy_whole(path, &old, applied, mark, if vote > mark.vote { vote } else { mark.vote })
}

/// Copies the vote and all entries after the applied one. Fails unless they reach the mark.
fn copy_whole(
    path: &Path,
    old: &Engine,
    applied: Option<LogId>,
    mark: &Mark,
    vote: Option<Vote>,
) -> io::Result<NewLog> {
    let mut copy = NewLog::begin(path, applied)?;
    copy.add_entries(old)?;
    let end = unless_damaged(last(old))?.unwrap_or(copy.last);
    if let Some(lacks) = mark.lacks(end.map(|id| id.index), vote.as_ref()) {
        return Err(lost(&lacks));
    }
    // A stored mark can have an older vote than the log had.
    if vote.zip(copy.last).is_some_and(|(vote, last)| vote.leader_id < last.leader_id) {
        return Err(lost("the vote is older than the last entry"));
    }
    let mut batch = copy.engine.batch();
    batch.put(META, VOTE, &frozen::encode(&vote.ok_or_else(|| lost("the log has no vote"))?))?;
    let committed = read_meta::<Option<LogId>>(old, COMMITTED)?.flatten();
    batch.put(META, COMMITTED, &frozen::encode(&committed))?;
    batch.write()?;
    Ok(copy)
}

/// A log that is being written beside the damaged one.
struct NewLog {
    engine: Engine,
    last: Option<LogId>,
}

impl NewLog {
    fn begin(path: &Path, applied: Option<LogId>) -> io::Result<Self> {
        remove_folder(&path.with_extension(NEW))?;
        let engine = open_database(&path.with_extension(NEW))?;
        let mut batch = engine.batch();
        applied.iter().try_for_each(|id| batch.put(META, PURGED, &frozen::encode(id)))?;
        batch.write()?;
        Ok(Self { engine, last: applied })
    }

    /// Appends the entries of `old` that follow the last one. Fails at the first that is missing or damaged.
    fn add_entries(&mut self, old: &Engine) -> io::Result<()> {
        if read_meta(old, PURGED)? > self.last {
            return Err(lost("the state ends before the log begins"));
        }
        old.scan(LOG, &next_index(self.last).to_be_bytes(), &mut |key, bytes| {
            let id = frozen::decode::<Entry>(bytes)?.log_id;
            if id.index != next_index(self.last) || Some(id) < self.last {
                return Err(lost(&format!("the log has a hole before entry {}", id.index)));
            }
            let mut batch = self.engine.batch();
            batch.put(LOG, key, bytes)?;
            batch.write()?;
            self.last = Some(id);
            Ok(true)
        })
    }
}

/// Puts the log that `build` writes in the place of the damaged one.
fn replace(path: &Path, build: impl FnOnce() -> io::Result<NewLog>) -> io::Result<()> {
    let built = build().and_then(|copy| copy.engine.sync());
    remove_folder(&path.with_extension(SALVAGED))?;
    if built.is_err() {
        return remove_folder(&path.with_extension(NEW)).and(built);
    }
    set_aside(path)?;
    resume(path)
}

fn replay(path: &Path, run: &Run) -> io::Result<Engine> {
    remove_folder(&path.with_extension(SALVAGED))?;
    run.replay(&path.with_extension(SALVAGED), FAMILIES)
}

fn next_index(last: Option<LogId>) -> u64 {
    last.map_or(0, |id| id.index + 1)
}

/// `None` for damage, after which another way may succeed.
fn unless_damaged<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if is_damage(&error) => Ok(None),
        result => result.map(Some),
    }
}

fn lost(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}
