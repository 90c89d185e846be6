//! The removal of compacted records from the disk, beside the state machine.

use crate::{
    mvcc::revision::Revision,
    storage::{engine::Engine, schema},
};
use std::ops::ControlFlow;

use parking_lot::RwLock;
use tokio::sync::oneshot;

/// Records removed in one batch after a compaction, at most.
const SCRUB: usize = 1000;

/// Records to remove, and who waits until all asked for before are removed.
pub(crate) struct Scrub {
    pub(crate) removed: Vec<Revision>,
    pub(crate) done: Option<oneshot::Sender<()>>,
}

/// Removes records in the order of their revisions: a key's deletion never goes before what it deleted, so a crash
/// in between brings no key back.
pub(crate) fn turn(
    engine: &Engine,
    removing: &RwLock<()>,
    Scrub { removed, done }: Scrub,
) -> ControlFlow<()> {
    for chunk in removed.chunks(SCRUB) {
        let alone = removing.write();
        let removed = schema::remove(engine, chunk);
        drop(alone);
        if let Err(error) = removed {
            tracing::error!(%error, "compacted records cannot be removed; they go after a restart");
            return ControlFlow::Break(());
        }
    }
    // Nobody waiting any more is no reason to stop.
    done.map(|done| done.send(()));
    ControlFlow::Continue(())
}
