//! Repairs a closed log that lacks only entries which the state on disk has applied.
//!
//! Invariant: a repair keeps the vote and every entry after the applied one, so the member may go on voting.

use super::{LOG, META, PURGED, open_database, open_marker, read_meta};
use crate::{
    storage::frozen,
    types::{Entry, LogId},
};
use std::{io, path::Path};

/// Purges the log past its holes, if the state has applied the missing entries. Returns whether it did. A purge of
/// 1.0.0 could delete the entry after the purged ones.
pub(crate) fn close_hole(path: &Path, applied: Option<LogId>) -> io::Result<bool> {
    let Some(applied) = applied else { return Ok(false) };
    let engine = open_database(path)?;
    let first = read_meta::<LogId>(&engine, PURGED)?.map_or(0, |id| id.index + 1);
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
