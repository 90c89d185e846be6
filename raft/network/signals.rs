//! The connection on which a member sends its liveness signal to a peer, and receives the peer's as the reply.
//!
//! Invariant: a signal waits for no reply, no disk and no other message, so its round trip is the network's.

use crate::{
    network::{
        frames::{CLOSE_NOTICE, frame, next_frame, parse},
        handshake::Dialer,
        liveness::{MAX_ROUND_TRIP, STUCK_TIMEOUT, patience},
        messages::{Reply, Request, Signal},
    },
    storage::codec,
};
use futures::SinkExt;
use std::{collections::VecDeque, io, time::Duration};
use tokio::time::{Instant, sleep, sleep_until};

/// The request ID of every signal.
const SIGNAL: u64 = 1;
/// The first and the longest pause before a new connection.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(1);

/// The member whose signals are sent.
pub(crate) trait Source: Sync {
    /// The next time at which a signal may be due.
    fn next_check(&self) -> Instant;

    /// The signal to send now, if one is due this long after the last.
    fn due(&self, since_last: Duration) -> Option<Signal>;

    /// Takes a peer's signal.
    fn receive(&self, from: u64, signal: Signal);
}

/// Exchanges signals with a peer, and reconnects after each failure. Never returns.
pub(crate) async fn run(dialer: Dialer, source: &impl Source) {
    let mut backoff = MIN_BACKOFF;
    loop {
        let mut has_answered = false;
        if let Err(error) = exchange(&dialer, source, &mut has_answered).await {
            tracing::debug!(peer = *dialer.url.borrow(), %error, "the exchange of signals ended");
        }
        backoff = if has_answered { MIN_BACKOFF } else { MAX_BACKOFF.min(2 * backoff) };
        sleep(backoff).await;
    }
}

/// Runs until the connection breaks, or the peer asks to close it.
async fn exchange(dialer: &Dialer, source: &impl Source, has_answered: &mut bool) -> io::Result<()> {
    let (peer, liveness) = (dialer.hello.to, &dialer.transport.liveness);
    let traffic = dialer.transport.traffic.with(peer);
    let begun = Instant::now();
    let mut frames = dialer.open(MAX_ROUND_TRIP).await?;
    let mut timeout = patience(STUCK_TIMEOUT, begun.elapsed());
    // The send times of the unanswered signals, which the peer answers in order.
    let mut unanswered = VecDeque::<Instant>::new();
    let mut last_sent = None::<Instant>;
    loop {
        if let Some(signal) = source.due(last_sent.map_or(Duration::MAX, |last| last.elapsed())) {
            let bytes = frame(SIGNAL, &codec::encode(&Request::Signal(signal)));
            traffic.sent.inc_by(bytes.len() as u64);
            last_sent = Some(Instant::now());
            unanswered.extend(last_sent);
            frames.send(bytes).await?;
        }
        let check_at = source.next_check();
        loop {
            let reply = tokio::select! {
                biased;
                reply = next_frame(&mut frames) => reply?,
                () = sleep_until(check_at) => break,
            };
            traffic.received.inc_by(reply.len() as u64);
            let (id, reply) = parse(&reply)?;
            if id == CLOSE_NOTICE {
                return Ok(());
            }
            // A peer that is still starting refuses the signal.
            let (Some(sent), Reply::Signal(signal)) = (unanswered.pop_front_if(|_| id == SIGNAL), reply)
            else {
                continue;
            };
            liveness.update(peer, |life| life.measure(sent.elapsed(), !*has_answered));
            liveness.record_answer(peer);
            *has_answered = true;
            timeout = patience(STUCK_TIMEOUT, liveness.get(peer).round_trip());
            source.receive(peer, signal);
        }
        if unanswered.front().is_some_and(|sent| sent.elapsed() > timeout) {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "the peer does not answer"));
        }
    }
}
