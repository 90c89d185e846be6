//! The thread that writes the log, and acknowledges each write after its fsync.

use super::{COMMITTED, LOG, META, PURGED, Shared, VOTE};
use crate::{
    storage::{
        durable_mark::{Mark, Marker},
        frozen,
    },
    types::{LogId, TypeConfig},
    work::mutant,
};
use openraft::storage::IOFlushed;
use std::{io, sync::Arc, time::Instant};
use tokio::sync::{mpsc, oneshot};

/// Maximum number of writes per fsync.
const MAX_GROUP_WRITES: usize = 4096;

/// A request to the writer thread.
pub(super) enum Write {
    Append { entries: Vec<(u64, Vec<u8>)>, committed: Option<LogId>, done: IOFlushed<TypeConfig> },
    Vote { vote: Vec<u8>, done: Done },
    Barrier(Done),
    Truncate { from: u64, done: Done },
    Purge { upto: LogId, done: Done },
}

pub(super) type Done = oneshot::Sender<io::Result<()>>;

/// The writer thread. It ends at the first error, or with the last handle.
pub(super) async fn write_queued(
    shared: Arc<Shared>,
    mut marker: Marker,
    mut queue: mpsc::UnboundedReceiver<Write>,
) {
    let mut group = Vec::new();
    while queue.recv_many(&mut group, MAX_GROUP_WRITES).await > 0 {
        shared.disk_latency.begin();
        let mut mark = marker.mark.clone();
        let result = write_group(&shared, &group, &mut marker, &mut mark).await;
        shared.disk_latency.end();
        let failed = |error: &io::Error| shared.failure.set("the log", error);
        let _ = result.as_ref().inspect_err(|error| failed(error));
        group.drain(..).for_each(|write| acknowledge(&shared, write, &result));
        // The mark may lag behind the log, so it is written after the acknowledgements.
        if result.is_err() || marker.set(mark).inspect_err(failed).is_err() {
            return;
        }
    }
}

/// Writes and syncs a group, and advances `mark` accordingly.
async fn write_group(
    shared: &Shared,
    group: &[Write],
    marker: &mut Marker,
    mark: &mut Mark,
) -> io::Result<()> {
    // Barriers alone need no sync, because every record is synced before the next is written. For the same
    // reason a power loss can tear only the last record.
    if group.iter().all(|write| matches!(write, Write::Barrier(_))) {
        return Ok(());
    }
    let mut batch = shared.engine.batch();
    for write in group {
        advance(mark, write)?;
        match write {
            Write::Append { entries, committed, .. } => {
                for (index, bytes) in entries {
                    batch.put(LOG, &index.to_be_bytes(), bytes)?;
                }
                if let Some(committed) = committed {
                    batch.put(META, COMMITTED, &frozen::encode(&Some(*committed)))?;
                }
            }
            Write::Vote { vote, .. } => batch.put(META, VOTE, vote)?,
            Write::Barrier(_) => {}
            Write::Truncate { from, .. } => {
                marker.lower(*from)?;
                batch.delete_range(LOG, &from.to_be_bytes(), &u64::MAX.to_be_bytes())?;
            }
            Write::Purge { upto, .. } => {
                batch.put(META, PURGED, &frozen::encode(upto))?;
            }
        }
    }
    batch.write()?;
    let start = Instant::now();
    shared.engine.ready().await;
    let synced = if mutant!(AcknowledgesEarly) { Ok(()) } else { shared.engine.sync() };
    if !mutant!(IgnoresSyncErrors) {
        synced?;
    }
    (shared.fsync)(start.elapsed());
    for write in group {
        if let Write::Purge { upto, .. } = write {
            // Purged entries in a file that also has newer ones are never read. A later purge deletes them.
            shared.engine.delete_files_before(LOG, &(upto.index + 1).to_be_bytes())?;
        }
    }
    Ok(())
}

/// Updates the mark for one write.
fn advance(mark: &mut Mark, write: &Write) -> io::Result<()> {
    match write {
        Write::Append { entries, .. } => mark.last = entries.last().map(|(index, _)| *index).or(mark.last),
        Write::Vote { vote, .. } => mark.vote = Some(frozen::decode(vote)?),
        Write::Truncate { from, .. } => mark.last = mark.last.min(from.checked_sub(1)),
        Write::Purge { upto, .. } => mark.last = mark.last.max(Some(upto.index)),
        Write::Barrier(_) => {}
    }
    Ok(())
}

fn acknowledge(shared: &Shared, write: Write, result: &io::Result<()>) {
    let result = || match result {
        Ok(()) => Ok(()),
        Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
    };
    match write {
        Write::Append { entries, done, .. } => {
            if let Some((last, _)) = entries.last() {
                shared.tail().written(*last);
                shared.disk_latency.set_durable(*last);
            }
            done.io_completed(result());
        }
        Write::Barrier(done)
        | Write::Vote { done, .. }
        | Write::Truncate { done, .. }
        | Write::Purge { done, .. } => {
            // The caller may have given up.
            let _ = done.send(result());
        }
    }
}
