//! Opens a member's data directory: finds or creates its identity, and checks that log and state are intact.

use crate::{
    consensus::{applier::Applier, rejoin, state_machine::StateMachine},
    error::Error,
    flags::Config,
    identity::{self, Identity},
    maintenance::corruption,
    metrics::Metrics,
    network::transport::Transport,
    storage::{
        engine::is_damage,
        log::{Log, repair},
    },
    types::{LogId, PeerNode},
    work::mutant,
};
use platform::disk::OpenGuard;
use std::{io, path::Path, sync::Arc};

type Opened = (Log, Arc<StateMachine>, Applier, Identity);

/// Opens a data directory and checks that it is intact.
pub(crate) fn open(
    config: &Config,
    identity: impl FnOnce(&Config) -> Result<Identity, Error>,
    metrics: Metrics,
    until_closed: OpenGuard,
) -> Result<Opened, Error> {
    let path = &config.flags.data_dir;
    let folder = identity::folder(path);
    let disk = |source| Error::from_disk_error(path, source);
    let identity = identity(config)?;
    // `--force-new-cluster` overrides the corruption marker: this member's data become the cluster's.
    if !corruption::may_start(&folder, config.flags.force_new_cluster).map_err(disk)? {
        return Err(Error::Differs { path: path.clone() });
    }
    let (log, machine, applier) = open_databases(config, &metrics, &until_closed)?;
    let last = log.last().map_err(disk)?;
    let vote = log.vote().map_err(disk)?;
    // Only entry 0 is written before the first vote, so later entries without a vote mean that data was lost.
    let lacks_vote = vote.is_none() && last.is_some_and(|last| last.index > 0);
    let applied = machine.saved().applied;
    let behind = applied > last;
    let has_lost = lacks_vote || (behind && (!log.is_marked() || mutant!(RefusesShortLog)));
    if has_lost && !config.flags.force_new_cluster {
        return Err(Error::LostLog { path: path.clone() });
    }
    if behind {
        // A majority committed entries that this log had not yet synced. The log resumes after the state.
        machine.sync().map_err(disk)?;
    }
    if config.flags.force_new_cluster {
        let last = last.max(applied).ok_or_else(|| Error::NothingToForce { path: path.clone() })?;
        let node = PeerNode { urls: config.own_urls(), joining: false };
        log.force(last, config.id, node).map_err(disk)?;
        tracing::warn!("--force-new-cluster: this member is now the only member of its cluster");
    }
    Ok((log, machine, applier, identity))
}

/// Opens the log and the state. If one is damaged, repairs it from the other where that is possible.
fn open_databases(
    config: &Config,
    metrics: &Metrics,
    until_closed: &OpenGuard,
) -> Result<(Log, Arc<StateMachine>, Applier), Error> {
    let path = config.flags.data_dir.clone();
    let folder = identity::folder(&path);
    let disk = |source| Error::from_disk_error(&path, source);
    let open_state = || {
        let state = StateMachine::open(&folder, config.flags.max_cluster_level);
        state.inspect(|(machine, _)| machine.engine.hold_guard(until_closed.clone()))
    };
    let state = match open_state() {
        Err(error) if !is_damage(&error) => return Err(disk(error)),
        state => state,
    };
    let applied = state.as_ref().ok().and_then(|(machine, _)| machine.saved().applied);
    let log =
        open_log(&folder.join("log"), applied, config.flags.force_new_cluster, metrics).map_err(disk)?;
    log.hold_guard(until_closed.clone());
    let purged = log.purged().map_err(disk)?;
    let is_whole = log.is_whole().map_err(disk)?;
    let (machine, applier) = match state {
        // The log is purged only after the state is on disk, so a state older than the purge has lost data.
        Ok(state) if applied >= purged => state,
        Ok(_) if !is_whole => return Err(Error::LostLog { path }),
        Ok(_) => {
            return Err(Error::LostState { path, source: io::Error::other("it ends before the log begins") });
        }
        Err(source) if !is_whole => return Err(Error::Damaged { path, source }),
        Err(source) if purged.is_some() => return Err(Error::LostState { path, source }),
        Err(error) => {
            identity::set_aside(&folder.join("state")).map_err(disk)?;
            tracing::warn!(%error, "repaired the state: it is rebuilt from the log");
            open_state().map_err(disk)?
        }
    };
    Ok((log, machine, applier))
}

/// Opens the log, after a repair if it is damaged. Only the repair for `--force-new-cluster` may lose entries.
fn open_log(path: &Path, applied: Option<LogId>, is_forced: bool, metrics: &Metrics) -> io::Result<Log> {
    let open = || {
        let metrics = metrics.clone();
        Log::open(path, move |took| metrics.fsync(took))
    };
    repair::resume(path)?;
    let damage = match open() {
        Err(error) if is_damage(&error) => error,
        opened => return opened,
    };
    match repair::mend(path, applied) {
        Err(error) if is_damage(&error) && is_forced => repair::keep_readable(path, applied)?,
        Err(error) if is_damage(&error) => return Err(damage),
        mended => mended?,
    }
    open()
}

/// Sets the cluster ID and member ID from the data directory, the flags or, when joining, the peers. Returns
/// the data directory's identity, if it has one.
pub(crate) async fn resolve_ids(
    config: &mut Config,
    transport: &Transport,
) -> Result<Option<Identity>, Error> {
    let path = &config.flags.data_dir;
    let found =
        identity::read(&identity::folder(path)).map_err(|source| Error::from_disk_error(path, source))?;
    if let Some(found) = &found {
        // As in etcd, `--initial-cluster` matters only at the first start.
        if !config.joins() && found.token != config.token {
            return Err(Error::foreign(path, "belongs to a cluster with another --initial-cluster-token"));
        }
        (config.cluster, config.id, config.token) = (found.cluster, found.id, found.token);
    } else if config.joins() {
        let (roster, id) = rejoin::fetch_member_id(config, transport).await?;
        (config.cluster, config.id, config.token) = (roster.cluster, id, roster.token);
    }
    Ok(found)
}

/// Creates the data directory of a new member.
pub(crate) fn create_identity(config: &Config) -> Result<Identity, Error> {
    let path = &config.flags.data_dir;
    let folder = identity::folder(path);
    if folder.join("wal").exists() || folder.join("snap/db").exists() {
        return Err(Error::foreign(path, "was written by etcd"));
    }
    if folder.join("log").exists() {
        return Err(Error::NoIdentity { path: path.clone() });
    }
    let identity = Identity::new(config.cluster, config.id, config.token);
    identity::write(&folder, &identity).map_err(|source| Error::from_disk_error(path, source))?;
    Ok(identity)
}

/// Awaits `wait`, and fails if the log is deleted meanwhile. A lone member would otherwise start an empty cluster,
/// because its host looks for lost data only when the process starts.
pub(super) async fn check_kept_during(path: &Path, wait: impl Future<Output = ()>) -> Result<(), Error> {
    let log = identity::folder(path).join("log/CURRENT");
    let had_log = log.exists();
    wait.await;
    if had_log && !log.exists() { Err(Error::Deleted { path: path.into() }) } else { Ok(()) }
}

#[cfg(test)]
mod tests;
