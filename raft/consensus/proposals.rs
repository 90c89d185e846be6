//! Commands of this member's clients on their way to the leader, together.
//!
//! Keeps true: what comes while others are under way goes together, in the order in which it came, as one entry of the
//! log; each command is answered for itself; one whose client is gone is left out. What hangs holds up others for a
//! moment only. Who leads, and how it is asked, is `node.rs`.

use crate::{
    consensus::node::{Node, NodeError},
    mvcc::command::{Command, Commands, Outcome},
    storage::codec,
};
use futures::{StreamExt, poll, stream::FuturesUnordered};
use std::{pin::pin, task::Poll, time::Duration};
use tokio::{
    sync::{RwLock, mpsc, oneshot},
    time::timeout,
};

/// Commands that go together, at most.
const COMMANDS: usize = 512;
/// Bytes of commands after which no more go with them: an entry is applied, sent and kept whole.
const BYTES: usize = 64 << 10;
/// Bytes that a command counts if its answer may hold values: the answers travel in one message, too.
const ANSWER: usize = BYTES / 32;
/// So many may be under way before others wait for them, to go together.
const UNDER_WAY: usize = 2;
/// How long they wait.
const PATIENCE: Duration = Duration::from_millis(5);

/// A command, and who waits for what comes of it.
pub(crate) struct Proposal {
    command: Vec<u8>,
    /// What it counts.
    bytes: usize,
    done: oneshot::Sender<Result<Outcome, NodeError>>,
}

/// Proposals in line.
pub(crate) type Line = mpsc::UnboundedReceiver<Proposal>;

/// Holds the line back while a client puts several commands there: the first would wake the group's thread, and go alone.
#[derive(Default)]
pub(crate) struct Cork(RwLock<()>);

impl Cork {
    /// Does work, with the line held back until the work has to wait for the first time.
    pub(crate) async fn during_first_step<T>(&self, work: impl Future<Output = T>) -> T {
        // No wait for the lock: a waiter that is not polled again, as for a client that reads nothing, would keep it.
        let (mut work, held) = (pin!(work), self.0.try_read());
        let first = poll!(&mut work);
        drop(held);
        match first {
            Poll::Ready(done) => done,
            Poll::Pending => work.await,
        }
    }

    async fn released(&self) {
        drop(self.0.write().await);
    }
}

/// Puts a command in line and waits for what comes of it.
pub(crate) async fn propose(
    line: &mpsc::UnboundedSender<Proposal>,
    command: Command,
) -> Result<Outcome, NodeError> {
    let (done, waiter) = oneshot::channel();
    let stopping = |_| NodeError::Failed("this member is stopping".into());
    let answer = if command.reads() { ANSWER } else { 0 };
    let command = codec::pack(&command);
    line.send(Proposal { bytes: command.len() + answer, command, done }).map_err(stopping)?;
    // Whoever lets go of it without an answer may have sent it.
    waiter.await.unwrap_or(Err(NodeError::Lost))
}

/// Has everything done that comes into the line. Runs until nobody can put anything there any more.
pub(crate) async fn carry(node: &Node, mut line: Line) {
    let mut under_way = FuturesUnordered::new();
    loop {
        if under_way.len() >= UNDER_WAY {
            // Over or not, what waits goes now.
            let _ = timeout(PATIENCE, under_way.next()).await;
        }
        tokio::select! {
            Some(()) = under_way.next() => {}
            first = line.recv() => match first {
                Some(first) => {
                    node.cork.released().await;
                    under_way.push(send(node, gather(first, &mut line)));
                }
                None => return,
            },
        }
    }
}

/// What is in line, as much as may go together.
fn gather(first: Proposal, line: &mut Line) -> Vec<Proposal> {
    let mut bytes = first.bytes;
    let mut together = vec![first];
    while together.len() < COMMANDS && bytes < BYTES {
        let Ok(next) = line.try_recv() else { break };
        bytes += next.bytes;
        together.push(next);
    }
    together
}

async fn send(node: &Node, mut proposals: Vec<Proposal>) {
    // By the time there is a leader clients may have given up, and tried again.
    node.led().await;
    proposals.retain(|proposal| !proposal.done.is_closed());
    if proposals.is_empty() {
        return;
    }
    let (commands, waiters): (Vec<_>, Vec<_>) =
        proposals.into_iter().map(|proposal| (proposal.command, proposal.done)).unzip();
    // A client that is gone by now does not mind.
    match node.propose_all(Commands::join(&commands)).await {
        Ok(outcomes) => waiters.into_iter().zip(outcomes).for_each(|(waiter, outcome)| {
            let _ = waiter.send(Ok(outcome));
        }),
        Err(error) => waiters.into_iter().for_each(|waiter| {
            let _ = waiter.send(Err(error.clone()));
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_in_line_goes_together_within_bounds() {
        let check = |sizes: &[usize], expect: &[usize]| {
            let (sender, mut line) = mpsc::unbounded_channel();
            for size in sizes {
                let (command, bytes, done) = (Vec::new(), *size, oneshot::channel().0);
                sender.send(Proposal { command, bytes, done }).ok().unwrap();
            }
            let mut taken = Vec::new();
            while let Ok(first) = line.try_recv() {
                taken.push(gather(first, &mut line).len());
            }
            assert_eq!(taken, expect, "{sizes:?}");
        };
        check(&[9], &[1]);
        check(&[9; COMMANDS + 2], &[COMMANDS, 2]);
        check(&[BYTES, 9, BYTES - 10, 9, 9, 9], &[1, 3, 2]);
    }
}
