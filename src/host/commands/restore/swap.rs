//! Replaces this host's store and keys with the staged ones, and takes that back.
//!
//! Invariants:
//! - The old files are set aside only before [`Phase::Cleared`], and the new ones are written only after it. So a
//!   second run never takes the new files for the old ones.
//! - Between the two, the host has neither units nor `host.json`, so a reboot starts no mixture.

use std::path::Path;

use backup::{newest, source::TargetTime};
use cluster::copies;
use host_base::{Changes, DryRun, Error, Result, Steps, error::warn, os::disks};
use host_config::{options::Options, paths::RECORDS_DIR};
use machine::{
    converge::{self, Goal},
    durable,
    records::setup,
    set_aside::SetAside,
};
use tokio::runtime::Handle;

use super::{
    flags::RestoreFlags,
    journal::{Journal, Phase},
    plan,
    rivals::Rivals,
    stage::{Load, Stage},
    text,
};
use crate::node;

/// The parent of the folder in which a roll-back sets aside the restored state. It is not the usual one, where a
/// later folder would close the one that is being put back.
const ROLL_BACK_PARENT: &str = RECORDS_DIR;

/// Performs the phases that remain before the start.
pub(super) fn install(journal: &mut Journal, flags: &RestoreFlags, steps: &Steps) -> Result<()> {
    let (stage, request) = (Stage::open(&journal.stage), plan::request_for(flags, &journal.endpoint)?);
    let (setup, paths) = (journal.setup.clone(), journal.setup.host.paths.clone());
    if journal.phase < Phase::Installed && !stage.is_whole() {
        return Err(Error::Refused(format!("the new store in {} is missing", stage.path().display())));
    }
    if journal.phase == Phase::Staged {
        if journal.was_master {
            steps.step("stop", |_| converge::stop(&setup))?;
            load_final_writes(journal, flags, &request.options, &stage, steps)?;
        }
        let mut aside = journal.aside()?;
        journal.edited.iter().try_for_each(|file| aside.copy(file))?;
        request.save()?;
        journal.reach(Phase::Stopped)?;
    }
    if journal.phase == Phase::Stopped {
        steps.step("set aside the former files", |_| {
            let mut aside = journal.aside()?;
            journal.replaced.iter().try_for_each(|file| aside.take(file))?;
            aside.take_store(&paths.store)?;
            journal.set_aside = aside.sentence();
            journal.reach(Phase::Cleared)
        })?;
    }
    if journal.phase == Phase::Cleared {
        steps.step("the store, certificates and kubeconfigs", |_| {
            converge::reach(&setup, Goal::Kernel)?;
            stage.install(&paths.store, &paths.config)
        })?;
        let changes = Changes::new(DryRun::default(), steps);
        node::prepare_with(Goal::Kubelet { keeps_config: true }, &setup, &request.options, &changes)?;
        copies::adopt()?;
        warn(durable::sync());
        journal.reach(Phase::Installed)?;
    }
    stage.remove()
}

/// Loads the store of `--to-time latest` again, because the cluster may have accepted writes until it was stopped.
fn load_final_writes(
    journal: &mut Journal,
    flags: &RestoreFlags,
    options: &Options,
    stage: &Stage,
    steps: &Steps,
) -> Result<()> {
    if !matches!(flags.source.to_time, Some(TargetTime::Latest)) {
        return Ok(());
    }
    steps.step("load the last writes", |progress| {
        let loaded = plan::open(flags, options, stage).and_then(|saved| {
            if saved.time > journal.time {
                stage.load(Load::Final, &journal.setup, &saved.tool)?;
                journal.time = saved.time;
            }
            Ok(())
        });
        if let Err(error) = loaded {
            progress.note(&format!(
                "warning: writes after {} are not restored: {}",
                journal.moment(),
                error.with_cause()
            ));
        }
        Ok(())
    })
}

/// Fails if a restore cannot be taken back.
pub(super) fn check_roll_back(journal: &Journal, handle: &Handle) -> Result<()> {
    disks::check(&journal.setup.host.paths.store)?;
    if let Some(place) = journal.aside()?.missing() {
        return Err(Error::Refused(format!(
            "the restore cannot be taken back, and nothing was changed: {} is missing or empty. Put it back, or mount \
             its disk",
            place.display()
        )));
    }
    if journal.is_rolling_back || journal.phase < Phase::Cleared {
        return Ok(());
    }
    if journal.phase == Phase::Installed && !journal.was_master && setup::has_cluster_files() {
        return Err(Error::Refused(format!(
            "this host belonged to no cluster before the restore. {}",
            text::WAY_BACK
        )));
    }
    if let Some(sentence) =
        journal.set_aside.as_ref().filter(|_| journal.aside().is_ok_and(|aside| aside.sentence().is_none()))
    {
        return Err(Error::Refused(format!(
            "the former files were deleted, or another command has replaced files since, so the restore cannot be \
             taken back. The restore had said: {sentence}"
        )));
    }
    let Some(now) = setup::read().ok().filter(|now| now.cluster.token == journal.setup.cluster.token) else {
        return Ok(());
    };
    let masters = now.cluster.masters.iter().map(|master| master.address).collect();
    let joined = Rivals { masters, endpoints: [].into(), ..journal.rivals.clone() };
    handle.block_on(joined.ensure_stopped(now.host.address))
}

/// Returns the host to its state before the restore. Returns the restored state, which is set aside.
pub(super) fn roll_back(journal: &mut Journal, steps: &Steps) -> Result<SetAside> {
    if let Some(now) = setup::read().ok().filter(|now| now.cluster.token == journal.setup.cluster.token) {
        journal.joined = now.other_masters();
    }
    journal.is_rolling_back = true;
    journal.reach(journal.phase)?;
    let mut aside = SetAside::begin_in(Path::new(ROLL_BACK_PARENT), "roll-back")?;
    if journal.phase >= Phase::Cleared {
        if journal.phase == Phase::Installed {
            let stop = if journal.was_master { converge::stop } else { converge::clean };
            steps.step("stop", |_| stop(&journal.setup))?;
            if journal.was_master {
                // The restored history has the start after the floor, or a later one that this host knows.
                newest::resume(journal.history_floor.saturating_add(1))?;
            }
        }
        steps.step("set aside the restored files", |_| {
            journal.replaced.iter().chain(&journal.edited).try_for_each(|file| aside.take(file))?;
            aside.take_store(&journal.setup.host.paths.store)?;
            journal.reach(Phase::Stopped)
        })?;
    }
    steps.step("put back the former files", |_| {
        journal.aside()?.put_back()?;
        Stage::open(&journal.stage).remove()
    })?;
    // A master whose `host.json` was damaged stays stopped, as it was.
    if let Some(former) = setup::read().ok().filter(|_| journal.was_master) {
        steps.step("start", |_| converge::start(&former))?;
    }
    durable::sync().map(|()| aside)
}
