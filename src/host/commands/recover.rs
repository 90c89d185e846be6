//! `trireme recover`: continues a cluster with one master after the store has permanently lost its quorum.
//!
//! Invariants:
//! - The store is rewritten only after a copy of it was set aside.
//! - A second run finishes an interrupted one, although the store then has a majority of one.

mod keep_history;

use std::{
    net::IpAddr,
    path::Path,
    process::{Child, Command, Stdio},
};

use backup::newest;
use cluster::{api::endpoint, membership, store_members::StoreClient};
use futures::future::join_all;
use host_base::{
    Changes, DryRun, Error, Result, StepProgress, Steps, conclude,
    os::{exec, files},
    waiting::wait,
};
use host_config::{
    components::{COMPONENTS, Master, host_of},
    setup::Setup,
};
use machine::{
    converge, durable, inventory,
    records::{recovering::Recovering, setup},
    set_aside::SetAside,
    sources, store_folder,
};
use nix::{
    sys::{
        signal::{Signal, kill},
        statvfs::statvfs,
    },
    unistd::Pid,
};
use process::Limit;
use tokio::{net::TcpStream, runtime::Handle, time::timeout};

use crate::{
    init,
    launch::{obstacles, own_address},
    node,
};

/// The free space that the store needs beside its copy.
const SPARE_BYTES: u64 = 64 << 20;

/// The flags of `trireme recover`.
#[derive(clap::Args, Clone, Debug)]
pub struct RecoverFlags {
    /// Do not ask for confirmation.
    #[arg(short, long)]
    pub yes: bool,
    /// Make hosts obey this cluster again after they have seen a restore or a recovery that was given up. The
    /// store needs its majority, and keeps its members and its data.
    #[arg(long)]
    pub keep_history: bool,
    /// Whether to print the plan only.
    #[command(flatten)]
    pub plan: DryRun,
}

/// Makes this master the store's only member, with its local data.
pub(crate) fn recover(flags: &RecoverFlags, steps: &Steps, handle: &Handle) -> Result<String> {
    if !setup::exists() {
        return Err(Error::Refused(
            "this host belongs to no cluster: run this on a remaining master, or use trireme restore".into(),
        ));
    }
    let mut setup = setup::read()?;
    if flags.keep_history {
        return keep_history::keep_history(&setup, flags, steps, handle);
    }
    steps.step("checks", |_| check_host(&setup, handle))?;
    let is_forced =
        steps.step("check that quorum is lost", |_| handle.block_on(check_quorum_lost(&setup)))?;
    let endpoint = endpoint(&setup.host.paths)?;
    let virtual_ip = virtual_ip(&setup, &endpoint)?;
    if !is_forced {
        check_space(&setup.host.paths.store)?;
    }
    let changes = Changes::new(flags.plan, steps);
    let mut aside = SetAside::begin("recover")?;
    if !is_forced {
        let what =
            "The cluster continues with this master's data only: writes that have not reached it are lost.";
        changes.confirm(what, flags.yes)?;
        // Until the store is rewritten, a failure lets the master run as before.
        stop_and_copy(&setup, virtual_ip, &mut aside, &changes)
            .inspect_err(|_| drop(converge::start(&setup)))?;
        let force = |progress: &mut StepProgress| force_new_cluster(&setup, progress, handle);
        changes.step("create a one-member store", force).map_err(|error| {
            let (why, aside) = (error.with_cause(), aside.sentence().unwrap_or_default());
            Error::Refused(format!(
                "{why}. This master stays stopped: run trireme recover again, or restore. {aside}"
            ))
        })?;
        changes.details(|| Ok(others(&setup).map(|master| format!("without {}", master.name)).collect()))?;
    }
    setup.cluster.masters = vec![Master { name: setup.host.name.clone(), address: setup.host.address }];
    setup.cluster.virtual_address = virtual_ip;
    changes.unlisted(|| membership::forget_removal().and_then(|()| newest::resume(0)))?;
    node::start(&setup, &sources::current_options(), &changes)?;
    changes.end_with("publish this master, and create join tokens", || {
        let joining = init::bootstrap_cluster(&setup, &endpoint, &[], steps, handle)?;
        durable::sync()?;
        let place = aside.sentence().unwrap_or_default();
        let text = format!(
            "{joining}\n{place}\nA former master that comes back stops when it reaches this one: run trireme reset there, \
             and join it again. For one that does not come back, run trireme remove HOST here.\n"
        );
        conclude(&text, || aside.finish().and_then(|_| Recovering::finish()))
    })
}

/// Fails unless this machine is a master that can run its store.
fn check_host(setup: &Setup, handle: &Handle) -> Result<()> {
    if setup.host.is_worker() {
        return Err(Error::Refused(
            "a worker does not have the cluster's state: run this on a master".into(),
        ));
    }
    if setup.host.is_witness() {
        return Err(Error::Refused(
            "a witness does not serve the API: run this on a master. If none is left, trireme restore --to-time latest makes this host \
             one, from its archive"
                .into(),
        ));
    }
    own_address::refuse_copy(setup, handle)?;
    if let Some(loss) = own_address::lost_message(&setup.host) {
        return Err(Error::Refused(format!("{loss}: {}", own_address::REMEDY)));
    }
    // The store continues from its state alone if its log is lost.
    let state = store_folder::of(&setup.host).join("member/state");
    if files::entries(&state).unwrap_or_default().is_empty() {
        obstacles::check_store(setup)?;
    }
    obstacles::check_all_but_store(setup)
}

/// The virtual IP after the recovery. An endpoint that is the address of a lost master becomes one.
fn virtual_ip(setup: &Setup, endpoint: &str) -> Result<Option<IpAddr>> {
    let host: Option<IpAddr> = host_of(endpoint).and_then(|host| host.parse().ok());
    let recorded = Recovering::read(setup).and_then(|record| record.virtual_ip);
    if recorded.is_some() && recorded == host {
        return Ok(recorded);
    }
    if others(setup).any(|master| Some(master.address) == host) {
        init::virtual_ip(endpoint)
    } else {
        Ok(setup.cluster.virtual_address)
    }
}

fn others(setup: &Setup) -> impl Iterator<Item = &Master> {
    setup.cluster.masters.iter().filter(|master| master.address != setup.host.address)
}

/// Fails if the store has a quorum, or if another master is reachable and could help restore one. Returns
/// whether an interrupted run has already made this master the only member.
async fn check_quorum_lost(setup: &Setup) -> Result<bool> {
    // A majority that is too slow for this has other masters that run, which the second check finds.
    if let Ok(Ok((_, members))) = timeout(membership::PROBE_TIMEOUT, membership::majority(setup)).await {
        let is_begun = Recovering::read(setup).is_some();
        let is_stopped = membership::status(setup, setup.host.address).await.is_none();
        let why = match membership::own_member(setup, &members) {
            Some(_) if is_begun && members.len() == 1 => return Ok(true),
            Some(_) if is_begun && is_stopped => {
                "the others are back. An interrupted recovery may have rewritten this master's store, so it does not \
                 start: run trireme reset here, and join again"
                    .to_owned()
            }
            Some(_) => "there is nothing to recover from. If hosts refuse it because of a restore or a recovery that \
                        was given up, add --keep-history"
                .to_owned(),
            None => format!("it runs without this master, so {}", membership::REMOVED_REMEDY),
        };
        return Err(Error::Refused(format!("the store has its majority: {why}")));
    }
    let index = async |at| membership::status(setup, at).await.map(|status| status.raft_index);
    let probe = async |Master { name, address }: &Master| {
        timeout(membership::PROBE_TIMEOUT, TcpStream::connect((*address, 2380))).await.ok()?.ok()?;
        Some((name.clone(), index(*address).await))
    };
    let running: Vec<_> = join_all(others(setup).map(&probe)).await.into_iter().flatten().collect();
    if running.is_empty() {
        Ok(false)
    } else {
        Err(still_running_error(index(setup.host.address).await, &running))
    }
}

/// The error for other masters that run, each with the last index of its log.
fn still_running_error(own: Option<u64>, running: &[(String, Option<u64>)]) -> Error {
    let names: Vec<&str> = running.iter().map(|(name, _)| name.as_str()).collect();
    let newest = running.iter().filter(|(_, index)| *index > own).max_by_key(|(_, index)| *index);
    let advice = match newest {
        Some((name, _)) if own.is_some() => format!(
            "recover on {name}, which has later writes than this master, after systemctl stop trireme on all others"
        ),
        Some((name, _)) => format!("recover on {name}, because the store of this master does not answer"),
        None => "run systemctl stop trireme there, and recover with this master alone".to_owned(),
    };
    Error::Refused(format!("{} still runs: start enough masters for a quorum, or {advice}", names.join(", ")))
}

/// Fails unless the store's disk has room for a copy of it.
fn check_space(store: &Path) -> Result<()> {
    let disk = statvfs(store).map_err(|errno| Error::file("measure", store)(errno.into()))?;
    let (needed, free) = (size(store) + SPARE_BYTES, disk.blocks_free() * disk.fragment_size());
    if needed <= free {
        return Ok(());
    }
    Err(Error::Refused(format!(
        "the disk of {} has {} MiB free, and needs {} MiB for a copy of the store. Nothing was changed: free some space",
        store.display(),
        free >> 20,
        needed >> 20
    )))
}

/// The bytes in a folder. The store may be deleting files meanwhile.
pub(crate) fn size(folder: &Path) -> u64 {
    let of_entry = |entry: &Path| match entry.symlink_metadata() {
        Ok(found) if found.is_dir() => size(entry),
        found => found.map_or(0, |found| found.len()),
    };
    files::entries(folder).unwrap_or_default().iter().map(|entry| of_entry(entry)).sum()
}

/// Stops the store, sets aside a copy, and records that the store is about to be rewritten.
fn stop_and_copy(
    setup: &Setup,
    virtual_ip: Option<IpAddr>,
    aside: &mut SetAside,
    changes: &Changes<'_>,
) -> Result<()> {
    changes.step("stop", |_| {
        // A master whose files were put back after a reset has no unit yet.
        let has_unit = process::output("systemctl", &["cat", setup.unit()], Limit::BRIEF)?.status.success();
        if has_unit { exec::systemctl(&["stop", setup.unit()]).map(drop) } else { Ok(()) }
    })?;
    changes.step("set aside a copy of the store", |_| {
        aside.copy_store(&setup.host.paths.store)?;
        Recovering::begin(setup, virtual_ip)
    })?;
    Ok(())
}

fn force_new_cluster(setup: &Setup, progress: &mut StepProgress, handle: &Handle) -> Result<()> {
    let (mut store, pki) = (RecoveryProcess::start(setup)?, setup.host.paths.pki());
    let has_answered = async || match StoreClient::connect_any(&pki, &[setup.host.address]).await {
        // The members that differed from this one are no longer in the cluster.
        Ok(mut client) => client.disarm_corruption().await.map(|()| true).map_err(|error| error.to_string()),
        Err(_) if matches!(store.0.try_wait(), Ok(Some(_))) => Ok(false),
        Err(error) => Err(error.to_string()),
    };
    let hint = "the lines above say why";
    if !handle.block_on(wait("the store to respond", hint, progress, has_answered))? {
        return Err(Error::Refused(format!("the store has exited: {hint}")));
    }
    store.stop()
}

/// A one-off store process with `--force-new-cluster`.
struct RecoveryProcess(Child);

impl RecoveryProcess {
    fn start(setup: &Setup) -> Result<Self> {
        let program = std::env::current_exe().map_err(Error::file("find", "this program"))?;
        let store =
            COMPONENTS.iter().find(|component| component.program == "store").expect("COMPONENTS has it");
        let words = inventory::flags(store, &setup.cluster, &setup.host);
        // The store must not outlive this command if that is killed: it would block the next run.
        let is_tied = exec::is_installed("setpriv");
        let mut command = Command::new(if is_tied { Path::new("setpriv") } else { &program });
        if is_tied {
            command.args(["--pdeathsig", "KILL"]).arg(&program);
        }
        command.args(["store", "-v=0"]).args(words).arg("--force-new-cluster").stdin(Stdio::null());
        Ok(Self(command.spawn().map_err(process::Error::start(program.as_os_str()))?))
    }

    fn stop(&mut self) -> Result<()> {
        let id = Pid::from_raw(self.0.id().cast_signed());
        kill(id, Signal::SIGTERM).map_err(Error::api("stop the store"))?;
        self.0.wait().map(drop).map_err(Error::api("wait for the store to exit"))
    }
}

impl Drop for RecoveryProcess {
    fn drop(&mut self) {
        // The process has already exited, unless a step failed.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_advice_keeps_the_latest_writes() {
        let advice = |own, running: &[(&str, Option<u64>)]| {
            let running: Vec<_> = running.iter().map(|(name, index)| (name.to_string(), *index)).collect();
            still_running_error(own, &running).to_string()
        };
        assert!(
            advice(Some(5), &[("m2", Some(6)), ("m3", Some(7))]).contains("recover on m3, which has later")
        );
        assert!(advice(None, &[("m2", Some(1))]).contains("recover on m2, because"));
        let newest = advice(Some(5), &[("m2", Some(5)), ("m3", None)]);
        assert!(newest.contains("with this master alone") && !newest.contains("reset"), "{newest}");
    }
}
