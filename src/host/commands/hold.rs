//! Keeps commands that restart all hosts apart from the one that a master starts by itself after an upgrade.

use std::time::Duration;

use cluster::{
    api::connect_locally,
    defaults::{self, HOLD_DURATION, Record},
};
use host_base::{
    DryRun, Result, Steps,
    error::warn,
    waiting::{self, poll, retry},
};
use host_config::{components::Host, setup::Setup};
use jiff::Timestamp;
use machine::{converge::state_lock, records::setup};
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

/// The longest wait for another command, which restarts every host three times.
const HOLD_TIMEOUT: Duration = Duration::from_secs(3600);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs a command that restarts hosts, after the cluster has got its defaults or before it begins to. If the API fails, the
/// command runs at once, because it may be what repairs that.
pub(crate) fn exclusively<T>(
    plan: DryRun,
    steps: &Steps,
    handle: &Handle,
    work: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let setup = setup::read()?;
    let host = &setup.host;
    if plan.dry_run || host.is_worker() || !handle.block_on(may_overlap(&setup)).unwrap_or(false) {
        return work();
    }
    let what = "the command that gives the cluster this release's defaults";
    let take = async || match state_lock("defaults.lock") {
        Ok(None) => Err(host.name.clone()),
        Ok(Some(file)) => other_holder(host).await.map_or(Ok(Some(file)), Err),
        Err(_) => Ok(None),
    };
    let wait = async || take().await.map_err(|name| format!("a command on {name} is restarting the hosts"));
    // The file excludes the commands of this master, and the record those of the others.
    let _file = handle.block_on(poll(what, HOLD_TIMEOUT, POLL_INTERVAL, &mut steps.progress(), wait))?;
    let renewal = AbortOnDropHandle::new(handle.spawn(renew(host.clone())));
    let done = work();
    drop(renewal);
    warn(handle.block_on(change_record(host, |record| record.release(&host.name))).map(drop));
    done
}

async fn may_overlap(setup: &Setup) -> Result<bool> {
    let client = connect_locally(&setup.host).await?;
    let is_lacking = !defaults::lacking(&client, setup).await?.is_empty();
    Ok(is_lacking || Record::read(&client).await?.holder(Timestamp::now()).is_some())
}

/// Takes the hold, or names the master that has it. The API pauses while that master restarts this one, so a failure is
/// believed only after a hold would have ended.
async fn other_holder(host: &Host) -> Option<String> {
    let take = async || change_record(host, |record| record.take(&host.name, Timestamp::now())).await;
    let record = retry(HOLD_DURATION, waiting::INTERVAL, take).await.ok()?;
    record.holder(Timestamp::now()).filter(|holder| *holder != host.name).map(str::to_owned)
}

async fn renew(host: Host) {
    loop {
        tokio::time::sleep(HOLD_DURATION / 6).await;
        // The API pauses while this master restarts.
        let _ = change_record(&host, |record| record.take(&host.name, Timestamp::now())).await;
    }
}

async fn change_record(host: &Host, change: impl FnMut(&mut Record)) -> Result<Record> {
    Record::update(&connect_locally(host).await?, change).await
}
