//! The corruption check. Each member compares two things with the voters: the checksums of new writes
//! (`mvcc/sums.rs`) all the time, and a hash of all keys at its start, after a snapshot, and periodically.
//!
//! Invariants:
//! - A member that differs from a majority of the voters has lost its data, unless the CORRUPT alarm is raised.
//! - That alarm, which blocks writes, is raised if all voters answer and no majority agrees.
//! - A member with a damaged file serves what it can until the other voters are a majority without it.

mod ballot;

use crate::{
    consensus::{node::Node, state_machine::StateMachine},
    mvcc::{
        command::{Alarm, AlarmKind, Command},
        sums::{FORMAT, Sum},
    },
    network::messages::{Reply, Request},
    storage::log::Log,
};
use ballot::{Ballot, Verdict};
use futures::{StreamExt, stream::FuturesUnordered};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io,
    path::Path,
    pin::pin,
    time::Duration,
};
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};

/// The interval of the checksums' comparison, and the timeout for each peer.
const CHECK_INTERVAL: Duration = if cfg!(test) { Duration::from_secs(1) } else { Duration::from_secs(5) };
const PEER_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval of the hashes' comparison, unless `--corrupt-check-time` sets one.
const HASH_INTERVAL: Duration = Duration::from_secs(3600);
/// The time for a member to read all its keys.
const HASH_TIMEOUT: Duration = Duration::from_secs(600);
/// The longest time for which the first comparison holds reads back. It is below their timeout.
const MAX_READ_DELAY: Duration = Duration::from_secs(4);
/// The name of a marker file in the member's folder. If it exists, the member's data differ from the
/// majority's and the member must be replaced.
const MARKER_FILE: &str = "differs";

/// Repeats the check. Returns when this member differs from the majority. `interval` is `--corrupt-check-time`.
pub(crate) async fn watch(node: &Node, interval: Duration) {
    let decidable = Notify::new();
    tokio::select! {
        () = node.local.forked.cancelled() => {}
        () = watch_writes(node, &decidable) => {}
        () = watch_keys(node, &decidable, if interval.is_zero() { HASH_INTERVAL } else { interval }) => {}
    }
    node.differs.cancel();
    // Reads that wait fail now. They would keep the databases open.
    node.compared.cancel();
}

/// Compares the checksums. Notifies `decidable` when more voters answer than before, or the alarm is disarmed.
async fn watch_writes(node: &Node, decidable: &Notify) {
    let mut answered = 0;
    let mut had_alarm = false;
    loop {
        sleep(CHECK_INTERVAL).await;
        let voters = node.local.voters();
        let mut all = ask_others(node, &voters).await;
        let has_alarm = node.local.machine.is_corrupt();
        if all.len() > answered || (had_alarm && !has_alarm) {
            decidable.notify_one();
        }
        answered = all.len();
        had_alarm = has_alarm;
        let Ok(own) = node.local.machine.with_state(|state| state.sums.kept()).await else { continue };
        let peers = Vec::from_iter(all.keys().copied());
        all.insert(node.local.id, own);
        let copies = Vec::from_iter(node.local.machine.copy_mark.is_set().then_some(node.local.id));
        let ballot = Ballot { this: node.local.id, copies, voters: &voters, answers: all };
        let verdict = compare_sums(ballot, copies_among(node, peers)).await;
        if must_leave(node, &verdict).await {
            return;
        }
    }
}

/// The checksums do not say which peers are copies, so `peer_copies` is awaited before this member counts as outvoted.
async fn compare_sums(
    mut ballot: Ballot<'_, Vec<Sum>>,
    peer_copies: impl Future<Output = Vec<u64>>,
) -> Verdict {
    if ballot.worst_verdict() == Verdict::Outvoted {
        ballot.copies.extend(peer_copies.await);
    }
    ballot.worst_verdict()
}

/// The peers that say that they are unconfirmed copies. One that does not answer keeps its vote.
async fn copies_among(node: &Node, peers: Vec<u64>) -> Vec<u64> {
    // No member has this revision, so none reads its keys.
    let request = Request::Hash { index: 0, revision: i64::MAX };
    let mut copies = Vec::new();
    for id in peers {
        let Some(url) = node.local.url(id) else { continue };
        let reply = node.within(PEER_TIMEOUT, Box::pin(node.peers.call_once(id, &url, &request))).await;
        if matches!(reply, Ok(Ok(Reply::Hash { is_copy: true, .. }))) {
            copies.push(id);
        }
    }
    copies
}

async fn watch_keys(node: &Node, decidable: &Notify, interval: Duration) {
    let mark = &node.local.machine.copy_mark;
    let mut backoff = CHECK_INTERVAL;
    loop {
        while node.catch_up().await.is_err() {
            sleep(node.local.heartbeat()).await;
        }
        let mut installs = mark.subscribe();
        let mut comparison = pin!(compare_keys(node));
        let verdict = match timeout(MAX_READ_DELAY, &mut comparison).await {
            Ok(verdict) => verdict,
            Err(_) => {
                node.compared.cancel();
                comparison.await
            }
        };
        if must_leave(node, &verdict).await {
            return;
        }
        node.compared.cancel();
        let pause = if verdict == Verdict::Consistent {
            mark.confirm(&installs);
            backoff = CHECK_INTERVAL;
            interval
        } else {
            let pause = backoff.min(interval);
            backoff = pause.saturating_mul(2);
            pause
        };
        tokio::select! {
            () = sleep(pause) => {}
            _ = installs.changed() => {}
            () = decidable.notified(), if verdict != Verdict::Consistent => {}
        }
    }
}

/// Compares the hashes of all keys at this member's revision, until a majority has decided.
async fn compare_keys(node: &Node) -> Verdict {
    let this = node.local.id;
    let voters = node.local.voters();
    if voters == [this].into() {
        return Verdict::Consistent;
    }
    let at = node.local.machine.position();
    let ask = async |id: u64| {
        let request = Request::Hash { index: at.index, revision: at.revision };
        if id == this {
            return Some((id, node.local.answer(request).await));
        }
        Some((id, node.peers.call_once(id, &node.local.url(id)?, &request).await.ok()?))
    };
    let members = &voters | &[this].into();
    let mut replies =
        FuturesUnordered::from_iter(members.into_iter().map(|id| timeout(HASH_TIMEOUT, ask(id))));
    let mut ballot = Ballot { this, copies: Vec::new(), voters: &voters, answers: BTreeMap::new() };
    while !matches!(ballot.verdict(), Verdict::Consistent | Verdict::Outvoted)
        && let Some(reply) = replies.next().await
    {
        if let Ok(Some((id, Reply::Hash { hash, is_copy }))) = reply {
            ballot.copies.extend(is_copy.then_some(id));
            ballot.answers.insert(id, hash);
        }
    }
    let verdict = ballot.verdict();
    tracing::info!(revision = at.revision, ?verdict, "compared the keys with those of the other members");
    verdict
}

/// Logs a difference, and raises the alarm if no majority agrees. Returns whether this member must be replaced.
async fn must_leave(node: &Node, verdict: &Verdict) -> bool {
    let ids = |members: &[u64]| format!("{members:x?}");
    match verdict {
        Verdict::Consistent | Verdict::Unknown => {}
        Verdict::Outvoted if !node.local.machine.is_corrupt() => return true,
        // The majority may consist of one member and its copies.
        Verdict::Outvoted => tracing::error!(
            "this member differs from the majority: etcdctl alarm disarm replaces its data with theirs"
        ),
        Verdict::Undecided(members) => tracing::error!(
            members = ids(members),
            "members differ from this one: start the missing voters, which decide who is right"
        ),
        Verdict::Split(members) => {
            tracing::error!(
                members = ids(members),
                "members differ from this one, and no majority agrees: choose the member whose data stay, and see \
                 \"Members that differ\" in docs/store.md"
            );
            raise(node, members).await;
        }
    }
    false
}

/// The corruption that was found in either database.
pub(crate) fn damage(machine: &StateMachine, log: &Log) -> Option<io::Error> {
    machine.engine.damage().or_else(|| log.damage())
}

/// Returns the damage of a file, once the other voters can replace this member.
pub(crate) async fn watch_files(node: &Node, log: &Log) -> io::Error {
    loop {
        sleep(CHECK_INTERVAL).await;
        let Some(error) = damage(&node.local.machine, log) else { continue };
        let voters = node.local.voters();
        if ask_others(node, &voters).await.len() > voters.len() / 2 {
            return error;
        }
        tracing::error!(
            %error,
            "a file is damaged, and too few other members answer to replace this one: start them, or restore a backup"
        );
    }
}

/// The sums of the other voters that answer.
async fn ask_others(node: &Node, voters: &BTreeSet<u64>) -> BTreeMap<u64, Vec<Sum>> {
    let asked = voters.iter().filter(|id| **id != node.local.id).map(async |id| {
        let reply = node.within(PEER_TIMEOUT, node.send_to_member(*id, &Request::Sums)).await.ok()??;
        Some((*id, sums(reply)?))
    });
    futures::future::join_all(asked).await.into_iter().flatten().collect()
}

fn sums(reply: Reply) -> Option<Vec<Sum>> {
    match reply {
        Reply::Sums { format: FORMAT, sums } => Some(sums),
        _ => None,
    }
}

async fn raise(node: &Node, members: &[u64]) {
    let raised = node.local.machine.alarms();
    let alarms = members.iter().map(|member| Alarm { kind: AlarmKind::Corrupt, member: *member });
    for alarm in alarms.filter(|alarm| !raised.contains(alarm)) {
        // On failure the next check tries again.
        let _ = node.within(PEER_TIMEOUT, node.propose(Command::Alarm { alarm, raise: true })).await;
    }
}

/// Records in the member's folder that its data differ from the majority's.
pub(crate) fn mark(folder: &Path) -> io::Result<()> {
    File::create(folder.join(MARKER_FILE))?.sync_all()
}

/// Returns `false` if the folder is marked as differing from the majority. If the member now runs `alone`,
/// the marker file is removed first.
pub(crate) fn may_start(folder: &Path, alone: bool) -> io::Result<bool> {
    let mark = folder.join(MARKER_FILE);
    if alone && mark.exists() {
        std::fs::remove_file(&mark)?;
    }
    Ok(!mark.exists())
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use std::future::{pending, ready};

    #[test]
    fn a_peer_and_its_copy_do_not_outvote_by_checksums() {
        let voters = BTreeSet::from([0, 1, 2]);
        let ballot = |last: [u32; 3]| {
            let answers: BTreeMap<u64, Vec<Sum>> =
                (0..).zip(last.map(|sum| vec![(1, 5), (2, sum)])).collect();
            Ballot { this: 0, copies: Vec::new(), voters: &voters, answers }
        };
        let with_copies = |copies: Vec<u64>| compare_sums(ballot([7, 8, 8]), ready(copies)).now_or_never();
        assert_eq!(with_copies(vec![2]), Some(Verdict::Split(vec![1, 2])));
        assert_eq!(with_copies(Vec::new()), Some(Verdict::Outvoted));
        assert_eq!(compare_sums(ballot([7, 7, 7]), pending()).now_or_never(), Some(Verdict::Consistent));
    }
}
