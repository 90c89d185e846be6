//! Repairs a stopped member that has lost only its state, or only log entries that the state has applied. It keeps
//! its ID. `data_dir.rs` makes the repairs that need no other member at startup.
//!
//! Invariants:
//! - Until it has a state again, the member takes no part in Raft. So the leader sees a follower that was down.
//! - Any member's state will do, because it holds only committed entries. No leader or quorum is needed.
//! - The log keeps every entry that is committed or may become so, and the vote never goes back.

use super::REOPEN_TIMEOUT;
use crate::{
    consensus::{rejoin, rosters::Rosters, state_machine::StateMachine},
    error::Error,
    flags::{Config, Flags},
    identity::{self, Identity},
    network::{state_copy::Offer, transport::Transport},
    storage::{
        copy_mark::CopyMark,
        log::{Log, repair},
        schema,
        snapshot::{self, Snapshot},
    },
    types::LogId,
};
use openraft::storage::RaftLogStorage;
use platform::{disk::OpenGuard, threads};
use std::{io, path::Path, time::Duration};
use tokio::{
    sync::mpsc,
    time::{Instant, timeout},
};

/// How long the other members are asked for a state, if they have no leader and if they have one. With a leader the
/// member can be replaced instead, which is the only way beside members of 1.0.0.
const TIMEOUT_WITHOUT_LEADER: Duration = Duration::from_secs(30);
const TIMEOUT_WITH_LEADER: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Narrows the damage that a running member has found to the one database that has it.
pub(super) fn locate(error: Error, machine: &StateMachine, log: &Log) -> Error {
    match (error, machine.engine.damage(), log.damage()) {
        (Error::Damaged { path, source }, Some(_), None) => Error::LostState { path, source },
        (Error::Damaged { path, source }, None, Some(_)) => Error::DamagedLog { path, source },
        (error, ..) => error,
    }
}

/// Repairs the damage that `error` reports, if that is possible. Returns whether the member can start again.
pub(super) async fn attempt(error: &Error, flags: &Flags) -> bool {
    let (guard, mut closed) = mpsc::channel(1);
    let repaired = match error {
        Error::LostState { source, .. } if !flags.force_new_cluster => {
            tracing::error!(cause = %source, "the state is damaged: requesting a copy from another member");
            copy_state(flags, guard).await
        }
        Error::DamagedLog { source, .. } => {
            tracing::error!(cause = %source, "the log is damaged: repairing it");
            let flags = flags.clone();
            threads::blocking(move || mend_log(&flags, guard)).await.flatten()
        }
        _ => return false,
    };
    let _ = timeout(REOPEN_TIMEOUT, closed.recv()).await;
    repaired.inspect_err(|why| tracing::error!(%why, "cannot repair this member")).is_ok()
}

fn mend_log(flags: &Flags, guard: OpenGuard) -> io::Result<()> {
    let folder = identity::folder(&flags.data_dir);
    let (machine, _applier) = StateMachine::open(&folder, flags.max_cluster_level)?;
    machine.engine.hold_guard(guard);
    repair::mend(&folder.join("log"), machine.saved().applied)
}

async fn copy_state(flags: &Flags, guard: OpenGuard) -> io::Result<()> {
    let config = Config::new(flags.clone()).map_err(io::Error::other)?;
    let folder = identity::folder(&flags.data_dir);
    let identity =
        identity::read(&folder)?.ok_or_else(|| io::Error::other("the identity file is missing"))?;
    let path = folder.join("log");
    let mut log = threads::blocking(move || Log::open(&path, |_| {})).await.flatten()?;
    log.hold_guard(guard.clone());
    if !log.is_whole()? {
        return Err(io::Error::other("the log is lost too"));
    }
    let snapshot = fetch(&config, &identity, &mut log, &folder.join("snap")).await?;
    threads::blocking(move || install(&folder, snapshot, guard)).await.flatten()?;
    tracing::warn!("repaired the state with a copy from another member");
    Ok(())
}

/// Asks the other members in turn, until one has sent a state that the log can follow.
async fn fetch(config: &Config, identity: &Identity, log: &mut Log, spool: &Path) -> io::Result<Snapshot> {
    let transport = Transport::new(config.peer_tls.clone()).map_err(io::Error::other)?;
    let mut rosters = Rosters::new(&transport, rejoin::helpers(config)?, RETRY_INTERVAL);
    let mut why = io::Error::other("no other member answers");
    let mut deadline = Instant::now() + TIMEOUT_WITHOUT_LEADER;
    while let Some((url, roster)) = rosters.next(Some(deadline)).await {
        rosters.add(rejoin::roster_peer_urls(config, &roster));
        let offer = Offer::request(&transport, &url, identity, config.flags.max_cluster_level);
        match async { accept(offer.await?, log, spool).await }.await {
            Ok(snapshot) => return Ok(snapshot),
            Err(error) => why = io::Error::other(format!("{url}: {error}")),
        }
        if roster.certain {
            deadline = deadline.min(Instant::now() + TIMEOUT_WITH_LEADER);
        }
    }
    Err(why)
}

/// Receives an offered state, and makes the log agree with its last entry.
async fn accept(offer: Offer, log: &mut Log, spool: &Path) -> io::Result<Snapshot> {
    let unfit = || io::Error::other("its state is too old for this member's log");
    let applied = offer.meta.last_log_id.ok_or_else(unfit)?;
    let own = log.read_limited(applied.index, applied.index + 1).await?.first().map(|entry| entry.log_id);
    let fit = fit(applied, log.purged()?, own, log.last()?).ok_or_else(unfit)?;
    let snapshot = offer.receive(spool).await?;
    if let Some(vote) = log.vote_for_leader_of(applied)? {
        log.save_vote(&vote).await?;
    }
    if fit == Fit::AfterTruncation {
        // Only the index counts. Earlier entries stay until the state has replaced them: some are committed.
        let before = applied.index.checked_sub(1).map(|index| LogId::new(applied.leader_id, index));
        log.truncate_after(before).await?;
    }
    Ok(snapshot)
}

#[derive(Debug, Eq, PartialEq)]
enum Fit {
    /// The log has the state's last entry, or ends before it.
    AsItIs,
    /// The log has another entry there, so that one and all later ones will never be committed.
    AfterTruncation,
}

/// How a log can follow a state that ends with `applied`. `own` is the log's entry at that index.
fn fit(applied: LogId, purged: Option<LogId>, own: Option<LogId>, last: Option<LogId>) -> Option<Fit> {
    if own == Some(applied) || purged == Some(applied) {
        return Some(Fit::AsItIs);
    }
    // Otherwise the state replaces the whole log, so it must be more up to date, as Raft compares logs.
    (Some(applied) > last).then_some(if own.is_some() { Fit::AfterTruncation } else { Fit::AsItIs })
}

fn install(folder: &Path, Snapshot { meta, snapshot }: Snapshot, guard: OpenGuard) -> io::Result<()> {
    let file = snapshot::spool(snapshot, &folder.join("snap"))?;
    identity::set_aside(&folder.join("state"))?;
    CopyMark::new(folder).set()?;
    let engine = schema::open(folder)?;
    engine.hold_guard(guard);
    snapshot::install(&engine, &meta, &file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_fits_if_the_log_has_its_entry_or_is_less_up_to_date() {
        let id = |term, index| openraft::testing::log_id::<crate::types::TypeConfig>(term, 1, index);
        // The log has the entries 11 to 20, of term 3.
        let check = |term, index, expect: Option<Fit>| {
            let own = (11..=20).contains(&index).then(|| id(3, index));
            assert_eq!(
                fit(id(term, index), Some(id(1, 10)), own, Some(id(3, 20))),
                expect,
                "{term}, {index}"
            );
        };
        check(1, 9, None);
        check(1, 10, Some(Fit::AsItIs));
        check(3, 15, Some(Fit::AsItIs));
        check(3, 21, Some(Fit::AsItIs));
        check(4, 21, Some(Fit::AsItIs));
        check(4, 15, Some(Fit::AfterTruncation));
        check(2, 15, None);
        check(2, 25, None);
    }
}
