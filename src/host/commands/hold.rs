//! Keeps commands that restart all hosts apart from the one that a master starts by itself after an upgrade.

use std::{fs::File, time::Duration};

use cluster::{
    api::{connect_locally, poll, within_timeout},
    defaults::{HOLD_DURATION, Record},
    info::ClusterInfo,
};
use host_base::{Error, Result, Steps, error::warn};
use host_config::{
    components::{Host, Role},
    setup::Setup,
};
use jiff::Timestamp;
use machine::converge::state_lock;
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

/// The longest wait for another command, which restarts every host three times.
const HOLD_TIMEOUT: Duration = Duration::from_secs(3600);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs a command that restarts hosts, after the cluster has got its defaults or before it begins to. Without the API, the
/// command runs at once, because it may be what repairs that.
pub(crate) fn exclusively<T>(
    setup: &Setup,
    steps: &Steps,
    handle: &Handle,
    work: impl FnOnce() -> Result<T>,
) -> Result<T> {
    let host = &setup.host;
    if host.role == Role::Worker || !handle.block_on(may_overlap(host)).unwrap_or(false) {
        return work();
    }
    let what = "the command that gives the cluster this release's defaults";
    let take = async || take_hold(host).await.map_err(|error| error.with_cause());
    let _lock = handle.block_on(poll(what, HOLD_TIMEOUT, POLL_INTERVAL, &mut steps.progress(), take))?;
    let renewal = AbortOnDropHandle::new(handle.spawn(renew(host.clone())));
    let done = work();
    drop(renewal);
    warn(handle.block_on(change_record(host, |record| record.release(&host.name))).map(drop));
    done
}

async fn may_overlap(host: &Host) -> Result<bool> {
    let client = connect_locally(host).await?;
    let settings = within_timeout(ClusterInfo::get(&client)).await?.settings.unwrap_or_default();
    let is_lacking = !settings.lacking_defaults().is_empty();
    Ok(is_lacking || Record::read(&client).await?.holder(Timestamp::now()).is_some())
}

/// The file excludes the commands of this master, and the record those of the others.
async fn take_hold(host: &Host) -> Result<File> {
    let busy = |name: &str| Error::Refused(format!("a command on {name} is restarting the hosts"));
    let lock = state_lock("defaults.lock")?.ok_or_else(|| busy(&host.name))?;
    let record = change_record(host, |record| record.take(&host.name, Timestamp::now())).await?;
    match record.holder(Timestamp::now()) {
        Some(other) if other != host.name => Err(busy(other)),
        _ => Ok(lock),
    }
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
