//! `trireme recover --keep-history`: makes a running cluster's history the newest, so that hosts obey it again.
//!
//! Invariant: nothing else acts on the history that a refused host names, because a node can name any.

use std::time::Duration;

use backup::newest::{self, Newer};
use cluster::membership;
use host_base::{Changes, Error, Result, StepProgress, Steps, waiting::retry_blocking};
use host_config::setup::Setup;
use tokio::{runtime::Handle, time::timeout};

use super::RecoverFlags;

/// The time in which hosts reach masters that have just started.
const HOSTS_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

const DONE: &str = "\nHosts obey these masters again. Run systemctl restart kubelet on the nodes, and restart the pods \
    that watch the API: they may have seen higher resource versions than this store has.\nIf trireme doctor later \
    reports a host that was down meanwhile, run this command again.\n";

pub(super) fn keep_history(
    setup: &Setup,
    flags: &RecoverFlags,
    steps: &Steps,
    handle: &Handle,
) -> Result<String> {
    steps.step("checks", |_| handle.block_on(check_majority(setup)))?;
    let newer = steps.step("the refused hosts", |progress| find_refused(setup, progress, handle))?;
    let finding = newer.as_ref().map_or_else(|| "no host is refused at present".into(), Newer::to_string);
    let changes = Changes::new(flags.plan, steps);
    let what = format!(
        "This makes this cluster's history the newest: {finding}. Hosts then start and stop pods by the data of these \
         masters, and refuse those of a later restore or recovery, whose writes are given up."
    );
    changes.confirm(&what, flags.yes)?;
    let floor = newer.map_or(0, |newer| newer.start);
    changes.step("make this history the newest", |_| newest::keep(&setup.host, floor, handle))?;
    changes.conclude(|| Ok(DONE.into()))
}

async fn check_majority(setup: &Setup) -> Result<()> {
    if setup.host.is_worker() {
        return Err(Error::Refused("run this on a master of the cluster whose data are to stay".into()));
    }
    let why = match timeout(membership::PROBE_TIMEOUT, membership::majority(setup)).await {
        Ok(Ok((_, members))) if membership::own_member(setup, &members).is_some() => return Ok(()),
        Ok(Ok(_)) => "the store runs without this master: run this on one of its members",
        _ => "the store has no majority: start the other masters first",
    };
    Err(Error::Refused(format!("nothing was changed, because {why}")))
}

fn find_refused(setup: &Setup, progress: &mut StepProgress, handle: &Handle) -> Result<Option<Newer>> {
    let look = || {
        let newer = newest::refused(&setup.host, handle).transpose();
        newer.ok_or_else(|| progress.waiting("no host has been refused yet"))
    };
    retry_blocking(HOSTS_TIMEOUT, POLL_INTERVAL, look).ok().transpose()
}
