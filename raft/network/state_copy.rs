//! The transfer of a state to a member that asks for it, on a connection of its own. `run/repair.rs` decides when.

use crate::{
    consensus::state_machine::StateMachine,
    identity::Identity,
    network::{
        frames::{Frames, first_frame, framed, next_frame, parse_first},
        liveness::MAX_ROUND_TRIP,
        messages::{Reply, Request},
        transport::Transport,
    },
    storage::snapshot::{self, Snapshot, SnapshotData, Spool},
    types::SnapshotMeta,
};
use bytes::Bytes;
use futures::SinkExt;
use platform::threads;
use std::{io, path::Path, time::Duration};
use tokio::time::timeout;

/// How long the answer may take, and each chunk. A chunk can have 2 MiB, and the link can be slow.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);

/// Answers [`Request::State`].
pub(super) async fn send(mut frames: Frames, machine: &StateMachine) -> io::Result<()> {
    let Snapshot { meta, snapshot } = snapshot::live(machine.engine.clone()).await?;
    let SnapshotData::Live(mut chunks) = snapshot else { return Err(io::ErrorKind::InvalidInput.into()) };
    frames.send(first_frame(machine.levels.supported, &Reply::State(meta))).await?;
    while let Some(chunk) = chunks.recv().await {
        timeout(CHUNK_TIMEOUT, frames.send(chunk?)).await??;
    }
    timeout(CHUNK_TIMEOUT, frames.send(Bytes::new())).await?
}

/// A state that a peer has begun to send. Dropping it ends the transfer.
pub(crate) struct Offer {
    pub(crate) meta: SnapshotMeta,
    frames: Frames,
}

impl Offer {
    /// Requests the state of the member at a peer URL. A member of 1.0.0 closes the connection.
    pub(crate) async fn request(
        transport: &Transport,
        url: &str,
        this: &Identity,
        supported: u32,
    ) -> io::Result<Self> {
        let mut frames = framed(transport.connect(url, MAX_ROUND_TRIP).await?);
        frames.send(first_frame(supported, &Request::State { cluster: this.cluster, from: this.id })).await?;
        match parse_first(&timeout(ANSWER_TIMEOUT, next_frame(&mut frames)).await??)?.1 {
            Reply::State(meta) => Ok(Self { meta, frames }),
            other => Err(io::Error::other(format!("the peer answered {other:?}"))),
        }
    }

    /// Receives the whole state into a file in `folder`.
    pub(crate) async fn receive(mut self, folder: &Path) -> io::Result<Snapshot> {
        let mut spool = threads::block_in_place(|| Spool::new(folder))?;
        loop {
            let chunk = timeout(CHUNK_TIMEOUT, next_frame(&mut self.frames)).await??;
            if chunk.is_empty() {
                let snapshot = threads::blocking(move || spool.finish()).await.flatten()?;
                return Ok(Snapshot { meta: self.meta, snapshot });
            }
            threads::block_in_place(|| spool.add(&chunk))?;
        }
    }
}
