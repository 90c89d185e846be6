//! Opens a connection to a member and exchanges the first frames: a greeting, or a request that needs none.

use crate::{
    level::{self, Levels},
    network::{
        frames::{Frames, first_frame, framed, next_frame, parse_first},
        liveness::{MAX_ROUND_TRIP, patience},
        messages::{Hello, Refusal, Replacement, Reply, Request, Roster},
        transport::Transport,
    },
};
use futures::SinkExt;
use std::{io, sync::Arc, time::Duration};
use tokio::{sync::watch, time::timeout};
use tokio_util::sync::CancellationToken;

/// How long a nearby peer may take for its first reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Opens connections to one peer.
#[derive(Clone)]
pub(crate) struct Dialer {
    /// The URL for the next connection.
    pub(super) url: watch::Receiver<String>,
    pub(super) hello: Hello,
    pub(super) levels: Levels,
    pub(super) transport: Arc<Transport>,
    /// Cancelled if the peer reports that this member was removed.
    pub(super) removed: CancellationToken,
}

impl Dialer {
    /// Connects and greets, with timeouts that fit `round_trip`.
    pub(super) async fn open(&self, round_trip: Duration) -> io::Result<Frames> {
        let hello = Request::Hello(self.hello.clone());
        let url = self.url.borrow().clone();
        let (frames, reply, supported) =
            handshake(&self.transport, &url, &hello, self.levels.supported, round_trip).await?;
        match reply {
            Reply::Done => {
                self.levels.admit(self.hello.to, supported).map(|()| frames).map_err(io::Error::other)
            }
            Reply::Refused(Refusal::Removed) => {
                self.removed.cancel();
                Err(io::Error::other("this member was removed from the cluster"))
            }
            Reply::Refused(Refusal::Failed(text)) => Err(io::Error::other(text)),
            other => Err(io::Error::other(format!("the peer answered {other:?} to the greeting"))),
        }
    }
}

/// Connects and sends the first request. Returns the reply and the peer's highest supported cluster level.
async fn handshake(
    transport: &Transport,
    url: &str,
    request: &Request,
    supported: u32,
    round_trip: Duration,
) -> io::Result<(Frames, Reply, u32)> {
    let mut frames = framed(transport.connect(url, round_trip).await?);
    frames.send(first_frame(supported, request)).await?;
    let reply = timeout(patience(REPLY_TIMEOUT, round_trip), next_frame(&mut frames)).await??;
    let (supported, reply) = parse_first(&reply)?;
    Ok((frames, reply, supported))
}

/// Queries the member at a peer URL for its cluster ID and member list.
pub(crate) async fn roster(transport: &Transport, url: &str) -> io::Result<Roster> {
    match handshake(transport, url, &Request::Roster, level::FIRST, MAX_ROUND_TRIP).await?.1 {
        Reply::Roster(roster) => Ok(roster),
        other => Err(io::Error::other(format!("the peer answered {other:?}"))),
    }
}

/// The member's highest supported cluster level, if it accepts the greeting at this URL.
pub(crate) async fn greet(
    transport: &Transport,
    url: &str,
    hello: Hello,
    supported: u32,
    round_trip: Duration,
) -> Option<u32> {
    match handshake(transport, url, &Request::Hello(hello), supported, round_trip).await {
        Ok((_, Reply::Done, supported)) => Some(supported),
        _ => None,
    }
}

/// Sends a replacement request to the member at a peer URL.
pub(crate) async fn replace(transport: &Transport, url: &str, wanted: Replacement) -> io::Result<Reply> {
    Ok(handshake(transport, url, &Request::Replace(wanted), level::FIRST, MAX_ROUND_TRIP).await?.1)
}
