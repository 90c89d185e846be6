//! Moves a folder to another node in rounds, each of which sends what the target lacks. A master relays the messages.
//!
//! ```text
//! target::begin    gives the round an ID, and says what the target has
//! source::Round    answers with the changes
//! target::receive  applies and syncs them; after the last round, the folder appears
//! ```
//!
//! `primary` and `standby` use the same streams for a standby, without a master.
//!
//! Invariants:
//! - Only the target's latest round is accepted, and only once, so a delayed stream cannot bring back older data.
//! - The source is closed and unused from the beginning of the last round to its end.
//! - The target never claims to have what a loss of power could take from it.

mod attributes;
mod btrfs;
pub(super) mod flags;
mod mirror;
pub(crate) mod primary;
pub(crate) mod source;
pub(crate) mod standby;
pub(crate) mod target;
pub(super) mod walk;
mod wire;

use std::{io, os::unix::net::UnixStream, time::Duration};

use axum::body::Body;
use tokio_util::io::ReaderStream;

/// The longest pause in a stream. A machine that has lost power does not close its connections.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// A writer that blocks, with the body that reads from it. Unlike a pipe, a socket has a timeout.
pub(crate) fn stream() -> io::Result<(UnixStream, Body)> {
    let (writer, reader) = UnixStream::pair()?;
    writer.set_write_timeout(Some(IDLE_TIMEOUT))?;
    reader.set_nonblocking(true)?;
    let reader = ReaderStream::with_capacity(tokio::net::UnixStream::from_std(reader)?, wire::CHUNK_BYTES);
    Ok((writer, Body::from_stream(reader)))
}

#[cfg(test)]
mod tests;
