//! The corruption check: each member compares its checksums (`mvcc/sums.rs`) with those of the voters.
//!
//! A member that differs from a majority of voters is treated as having lost its data. If all voters answer
//! and no majority agrees, the leader raises etcd's CORRUPT alarm, which blocks writes until an operator
//! clears it. While a voter that could decide is unreachable, the mismatch is only logged.
//!
//! A member that finds a damaged file while it runs has lost its data too. It keeps serving what it can until
//! the other voters are a majority without it.

use crate::{
    consensus::{node::Node, state_machine::StateMachine},
    mvcc::{
        command::{Alarm, AlarmKind, Command},
        sums::{FORMAT, Sum},
    },
    network::messages::{Reply, Request},
    storage::log::Log,
};
use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    io,
    path::Path,
    time::Duration,
};
use tokio::time::{sleep, timeout};

/// The interval of the check, and the timeout for each peer.
const CHECK_INTERVAL: Duration = if cfg!(test) { Duration::from_secs(1) } else { Duration::from_secs(5) };
const PEER_TIMEOUT: Duration = Duration::from_secs(2);
/// The name of a marker file in the member's folder. If it exists, the member's data differ from the
/// majority's and the member must be replaced.
const MARKER_FILE: &str = "differs";

/// The result of a comparison, ordered by severity.
#[derive(Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Verdict {
    /// No voter differs from this member, or a majority agrees with it.
    Consistent,
    /// These members differ from this one, and too few voters have answered to tell who is right.
    Undecided(Vec<u64>),
    /// These members differ, and no majority agrees on any checksum.
    Split(Vec<u64>),
    /// A majority agrees on another checksum.
    Outvoted,
}

/// Compares this member's sums with those of other voters.
fn compare(this: u64, own: &[Sum], others: &BTreeMap<u64, Vec<Sum>>, voters: &BTreeSet<u64>) -> Verdict {
    let (votes, majority) = (usize::from(voters.contains(&this)), voters.len() / 2 + 1);
    let compare = |&(number, own): &Sum| {
        let at = |sums: &[Sum]| sums.iter().find(|sum| sum.0 == number).map(|sum| sum.1);
        let theirs: Vec<(u64, u32)> = others.iter().filter_map(|(id, sums)| Some((*id, at(sums)?))).collect();
        let count = |sum: u32| theirs.iter().filter(|their| their.1 == sum).count();
        let differing: Vec<(u64, u32)> = theirs.iter().filter(|their| their.1 != own).copied().collect();
        let ids = || differing.iter().map(|their| their.0).collect();
        match () {
            () if differing.iter().any(|their| count(their.1) >= majority) => Verdict::Outvoted,
            () if differing.is_empty() || count(own) + votes >= majority => Verdict::Consistent,
            () if theirs.len() + votes < voters.len() => Verdict::Undecided(ids()),
            () => Verdict::Split(ids()),
        }
    };
    own.iter().map(compare).max().unwrap_or(Verdict::Consistent)
}

/// Repeats the check. Returns when this member differs from the majority.
pub(crate) async fn watch(node: &Node) {
    loop {
        sleep(CHECK_INTERVAL).await;
        let voters = node.local.voters();
        let others = ask_others(node, &voters).await;
        let own = node.local.machine.with_state(|state| state.sums.kept()).await;
        let Ok(own) = own else { continue };
        match compare(node.local.id, &own, &others, &voters) {
            Verdict::Consistent => {}
            Verdict::Outvoted => return,
            Verdict::Undecided(members) => {
                tracing::error!(
                    ?members,
                    "members differ; all voters must be reachable to decide which is right"
                );
            }
            Verdict::Split(members) => {
                tracing::error!(?members, "members differ, and no majority agrees");
                raise(node, &members).await;
            }
        }
    }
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
        let reply = timeout(PEER_TIMEOUT, node.send_to_member(*id, &Request::Sums)).await.ok()??;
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
    if node.leader() != Some(node.local.id) {
        return;
    }
    let raised = node.local.machine.alarms();
    let alarms = members.iter().map(|member| Alarm { kind: AlarmKind::Corrupt, member: *member });
    for alarm in alarms.filter(|alarm| !raised.contains(alarm)) {
        // On failure the next check tries again.
        let _ = timeout(PEER_TIMEOUT, node.propose(Command::Alarm { alarm, raise: true })).await;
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

    #[test]
    fn checksum_mismatches_are_decided_by_the_majority() {
        let voters = BTreeSet::from([1, 2, 3]);
        let check = |this, own: &[Sum], others: &[(u64, &[Sum])], expect| {
            let others = others.iter().map(|(id, sums)| (*id, sums.to_vec())).collect();
            assert_eq!(compare(this, own, &others, &voters), expect, "{own:?} {others:?}");
        };
        let (a, b, c): (&[Sum], &[Sum], &[Sum]) = (&[(1, 7), (2, 8)], &[(1, 7), (2, 9)], &[(1, 7), (2, 6)]);
        check(1, a, &[(2, a), (3, a)], Verdict::Consistent);
        check(1, a, &[(2, a), (3, b)], Verdict::Consistent);
        check(1, b, &[(2, a), (3, a)], Verdict::Outvoted);
        check(1, a, &[(2, b), (3, c)], Verdict::Split(vec![2, 3]));
        // One voter is unreachable or lagging.
        check(1, a, &[(2, b)], Verdict::Undecided(vec![2]));
        check(1, a, &[(2, b), (3, &a[..1])], Verdict::Undecided(vec![2]));
        check(1, a, &[], Verdict::Consistent);
        check(1, &[], &[(2, a), (3, a)], Verdict::Consistent);
        // An older sum counts as well.
        check(1, &[(1, 0), (2, 8)], &[(2, a), (3, a)], Verdict::Outvoted);
        // A learner checks itself too, but does not count towards a majority.
        check(4, b, &[(1, a), (2, a)], Verdict::Outvoted);
        check(4, b, &[(1, a), (2, b), (3, c)], Verdict::Split(vec![1, 3]));
    }
}
