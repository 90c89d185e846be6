//! Rolling changes across all hosts: first the masters, with this one last, then the workers.
//!
//! Invariants:
//! - Nothing is changed until every host has been reached, or left out because it is off.
//! - The next host is changed only when all hosts that were ready at the start are ready again, and the
//!   previous host's kubelet has renewed its Lease.
//! - A ready master is changed only while the quorum can spare it.
//! - A run begins only after the commands of an interrupted run have ended on all hosts, so two hosts never
//!   restart at once.

use std::{
    collections::BTreeSet,
    io::{self, Read},
    net::IpAddr,
    time::Duration,
};

use cluster::{api::connect_locally, health::Heartbeat, turns};
use futures::future::join_all;
use host_base::{
    Error, Result, StepProgress, Steps,
    error::warn,
    parallel::{in_parallel, restart_batches},
    ssh,
    waiting::{retry, wait},
};
use host_config::{components::Role, setup::Setup};
use machine::converge::Lock;
use tokio::runtime::Handle;

use crate::{
    launch::own_address,
    status::{self, HostReport},
};

/// Every command on a host locks this file, because it outlives the run that has started it.
pub(crate) const LOCK_FILE: &str = "/run/trireme-rollout.lock";
pub(crate) const LOCK_TIMEOUT: Duration = Duration::from_secs(300);
const BUSY: &str = "an earlier upgrade, rotation or change still runs there";
/// How long the API may take to come back from a restart that an interrupted run has begun.
const API_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// SSH access to the other hosts.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct Ssh {
    /// SSH command used to reach the other hosts as root, quoted as in a shell. The host's address and the command to
    /// run there are appended to it. It must not prompt for input, so the SSH host keys of all hosts must already be known.
    #[arg(long = "ssh", default_value = "ssh -o BatchMode=yes -o ServerAliveInterval=30 -l root")]
    pub command: String,
}

/// A host and its address.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Target {
    pub(crate) name: String,
    pub(crate) role: Role,
    pub(crate) is_ready: bool,
    /// Whether its store member lagged at the beginning.
    lags: bool,
    /// Whether it runs a kubelet.
    is_node: bool,
    /// `None` for this host. Nodes report their own addresses, so the value is parsed before it is passed to
    /// SSH.
    address: Option<IpAddr>,
}

impl Target {
    /// This host.
    pub(crate) fn local(setup: &Setup) -> Self {
        Self {
            name: setup.host.name.clone(),
            role: setup.host.role(),
            is_ready: true,
            lags: false,
            is_node: setup.host.is_node(),
            address: None,
        }
    }
}

/// All hosts of the cluster, and those that were ready at the beginning.
#[derive(Clone)]
pub(crate) struct Rollout {
    setup: Setup,
    targets: Vec<Target>,
    ready: BTreeSet<String>,
    /// The state of all hosts at the beginning.
    pub(crate) reports: Vec<HostReport>,
    /// Whether the work on each host ends with a restart of its kubelet, and waits for the heartbeat itself.
    pub(crate) restarts_kubelets: bool,
}

impl Rollout {
    /// Lists the hosts and connects to each. `otherwise` is appended to error messages to suggest an
    /// alternative command.
    pub(crate) fn begin(setup: &Setup, ssh: &Ssh, otherwise: &str, handle: &Handle) -> Result<Self> {
        let targets = Self::list(setup, otherwise, handle)?.targets;
        in_parallel(&targets, |target| ping(ssh, target, otherwise)).into_iter().try_for_each(|done| done)?;
        Self::of(setup, handle.block_on(wait_for_hosts(setup))?)
    }

    /// Like [`Self::begin`], with another way to reach a host.
    pub(crate) fn begin_with(
        setup: &Setup,
        otherwise: &str,
        handle: &Handle,
        ping: impl FnMut(&Target) -> Result<()>,
    ) -> Result<Self> {
        Self::list(setup, otherwise, handle)?.targets.iter().try_for_each(ping)?;
        Self::of(setup, handle.block_on(wait_for_hosts(setup))?)
    }

    /// Only lists the hosts.
    pub(crate) fn list(setup: &Setup, otherwise: &str, handle: &Handle) -> Result<Self> {
        if setup.host.is_worker() {
            return Err(Error::Refused(format!(
                "a worker does not know the other hosts: run this on a master{otherwise}"
            )));
        }
        own_address::refuse_copy(setup, handle)?;
        Self::of(setup, handle.block_on(wait_for_hosts(setup))?)
    }

    fn of(setup: &Setup, reports: Vec<HostReport>) -> Result<Self> {
        Ok(Self {
            setup: setup.clone(),
            targets: targets(setup, &reports)?,
            ready: ready(&reports),
            reports,
            restarts_kubelets: false,
        })
    }

    /// As [`Self::begin`], for work on the masters alone that needs this release on all of them.
    pub(crate) fn of_masters(setup: &Setup, ssh: &Ssh, handle: &Handle) -> Result<Self> {
        let release_of = |target: &Target| execute(ssh, target, "trireme --version", io::empty());
        let release = release_of(&Target::local(setup))?;
        let check = |target: &Target| {
            if target.role != Role::Master {
                return Ok(());
            }
            ping(ssh, target, "")?;
            if release_of(target)? == release {
                return Ok(());
            }
            let name = &target.name;
            Err(Error::Refused(format!(
                "{name} has another release, and nothing was changed: finish the upgrade first"
            )))
        };
        Self::begin_with(setup, "", handle, check).map(Self::control_planes)
    }

    /// Keeps only the masters, for work that restarts no kubelet, so that no heartbeat is awaited.
    pub(crate) fn control_planes(mut self) -> Self {
        self.retain(|target| target.role == Role::Master);
        self.targets.iter_mut().for_each(|target| target.is_node = false);
        self
    }

    pub(crate) fn names(&self) -> Vec<String> {
        self.targets.iter().map(|target| target.name.clone()).collect()
    }

    pub(crate) fn targets(&self) -> &[Target] {
        &self.targets
    }

    /// Leaves out the hosts that an earlier run has changed, if they are ready.
    pub(crate) fn skip(&mut self, done: &[String]) {
        self.targets.retain(|target| !(done.contains(&target.name) && self.ready.contains(&target.name)));
    }

    /// Leaves out hosts, ready or not.
    pub(crate) fn leave_out(&mut self, names: &[String]) {
        self.targets.retain(|target| !names.contains(&target.name));
        self.ready.retain(|name| !names.contains(name));
    }

    /// Keeps only these hosts for the work, and still waits for all.
    pub(crate) fn retain(&mut self, is_kept: impl FnMut(&Target) -> bool) {
        self.targets.retain(is_kept);
    }

    /// Whether a master serves the API, and is not a Node.
    pub(crate) fn has_plain_master(&self) -> bool {
        let servers = self.setup.cluster.servers();
        self.targets.iter().any(|target| !target.is_node && servers.iter().any(|one| one.name == target.name))
    }

    /// The lines of [`Self::for_each_host`] in a dry run.
    pub(crate) fn preview(&self, what: &str) -> Vec<String> {
        self.targets.iter().map(|target| format!("restart {}, so that it {what}", target.name)).collect()
    }

    /// Runs `work` for each host, and after each waits until all initially ready hosts are ready again. Stops
    /// at the first error, which names the host.
    pub(crate) fn for_each_host(
        &self,
        what: &str,
        steps: &Steps,
        handle: &Handle,
        work: impl Fn(&Target) -> Result<()>,
    ) -> Result<()> {
        let alone = self.targets.chunks(1).collect();
        self.roll(alone, what, steps, handle, |batch| batch.iter().map(&work).collect())
    }

    /// Like [`Self::for_each_host`], with several workers at a time. Only for work during which pods keep running.
    /// `work` has a result for each host.
    pub(crate) fn for_each_batch(
        &self,
        what: &str,
        steps: &Steps,
        handle: &Handle,
        work: impl Fn(&[Target]) -> Vec<Result<()>>,
    ) -> Result<()> {
        let batches = restart_batches(&self.targets, |target| target.role == Role::Worker);
        self.roll(batches, what, steps, handle, work)
    }

    fn roll(
        &self,
        batches: Vec<&[Target]>,
        what: &str,
        steps: &Steps,
        handle: &Handle,
        work: impl Fn(&[Target]) -> Vec<Result<()>>,
    ) -> Result<()> {
        let mut reservation = None;
        for batch in batches {
            let names = Vec::from_iter(batch.iter().map(|target| target.name.as_str())).join(", ");
            let title =
                if batch.len() > 1 { format!("each of {names} {what}") } else { format!("{names} {what}") };
            let done = steps.step(&title, |progress| {
                // Other hosts must not restart by themselves meanwhile. A cluster that refuses writes has none that do.
                reservation = reservation.take().or(turns::reserve()?);
                // This master may be restarting in a turn of its own.
                drop(Lock::wait()?);
                handle.block_on(self.wait_for_turn(batch, progress))?;
                all_done(batch, work(batch))?;
                handle.block_on(self.wait_until_healthy(batch, progress))
            });
            done.map_err(|error| Error::Refused(format!("{names}: {error}")))?;
        }
        handle.block_on(turns::end(&self.setup.host));
        Ok(())
    }

    async fn wait_for_turn(&self, batch: &[Target], progress: &mut StepProgress) -> Result<()> {
        let host = &self.setup.host;
        warn(
            async { turns::take(&connect_locally(host).await?, &host.name, progress, |_| false).await }.await,
        );
        for target in batch.iter().filter(|target| target.role == Role::Master && target.is_ready) {
            let is_spared =
                async || status::check_spared(&self.setup, &target.name).await.map_err(|why| why.to_string());
            wait("the other masters", "this host was not changed", progress, is_spared).await?;
        }
        Ok(())
    }

    async fn wait_until_healthy(&self, batch: &[Target], progress: &mut StepProgress) -> Result<()> {
        let admin = self.setup.host.paths.admin_conf();
        let nodes = batch.iter().filter(|target| target.is_node && !self.restarts_kubelets);
        let mut heartbeats: Vec<_> = nodes.map(|target| (&target.name, Heartbeat::default())).collect();
        let ready = async || {
            let checks = heartbeats.iter_mut().map(|(name, heartbeat)| heartbeat.check(&admin, name));
            join_all(checks).await.into_iter().try_for_each(|checked| checked)?;
            self.check_ready().await
        };
        wait("a healthy cluster", "trireme doctor has details", progress, ready).await
    }

    /// An error that names the hosts that were ready at the beginning and are not now.
    async fn check_ready(&self) -> std::result::Result<(), String> {
        let now = ready(&hosts(&self.setup).await.map_err(|error| error.to_string())?);
        let missing: Vec<&str> = self.ready.difference(&now).map(String::as_str).collect();
        if missing.is_empty() { Ok(()) } else { Err(format!("not ready: {}", missing.join(", "))) }
    }
}

/// Fails with the errors of all hosts of a batch.
fn all_done(batch: &[Target], mut results: Vec<Result<()>>) -> Result<()> {
    if batch.len() == 1 {
        return results.remove(0);
    }
    let failure =
        |(target, done): (&Target, Result<()>)| Some(format!("on {}: {}", target.name, done.err()?));
    let failures: Vec<String> = batch.iter().zip(results).filter_map(failure).collect();
    if failures.is_empty() { Ok(()) } else { Err(Error::Refused(failures.join("; "))) }
}

/// The sort key that decides the order in which hosts are changed. Masters that are down or lag come first, because the
/// change may repair them, and the quorum needs the others until then.
fn rollout_order(target: &Target) -> (bool, bool, bool, bool) {
    let is_worker = target.role == Role::Worker;
    (is_worker, target.is_ready != is_worker, !target.lags, target.address.is_none())
}

async fn wait_for_hosts(setup: &Setup) -> Result<Vec<HostReport>> {
    retry(API_TIMEOUT, POLL_INTERVAL, async || hosts(setup).await).await
}

async fn hosts(setup: &Setup) -> Result<Vec<HostReport>> {
    let report = status::full_report(setup).await;
    match report.api_failure {
        Some(why) => Err(Error::Refused(format!("cannot list the workers through the API: {why}"))),
        None => Ok(report.hosts),
    }
}

/// The names of the hosts whose components all work.
fn ready(hosts: &[HostReport]) -> BTreeSet<String> {
    let works = |host: &&HostReport| host.ready && host.node.as_ref().is_none_or(|node| node.ready);
    hosts.iter().filter(works).map(|host| host.name.clone()).collect()
}

/// The hosts in the order of changes. Rejects a worker whose reported address is invalid or belongs to a
/// master.
fn targets(setup: &Setup, hosts: &[HostReport]) -> Result<Vec<Target>> {
    let masters =
        hosts.iter().filter(|host| host.role == Role::Master).filter_map(|host| host.address.parse().ok());
    let of_masters: Vec<IpAddr> =
        masters.chain(setup.cluster.virtual_address).chain([setup.host.address]).collect();
    let is_a_workers = |address: &IpAddr| {
        !(of_masters.contains(address)
            || address.is_loopback()
            || address.is_unspecified()
            || address.is_multicast())
    };
    let target = |host: &HostReport| {
        let address = host.address.parse().ok().map(|address: IpAddr| address.to_canonical());
        let address = address.filter(|address| host.role == Role::Master || is_a_workers(address)).ok_or_else(|| {
            Error::Refused(format!(
                "the node {0} reports the address {1:?}, which cannot be a worker's, and nothing was changed: repair that \
                 host, or run kubectl delete node {0}",
                host.name, host.address
            ))
        })?;
        let address = (address != setup.host.address).then_some(address);
        Ok(Target {
            name: host.name.clone(),
            role: host.role,
            is_ready: host.ready,
            lags: host.lags(),
            is_node: host.node.is_some(),
            address,
        })
    };
    let mut targets = hosts.iter().map(target).collect::<Result<Vec<_>>>()?;
    targets.sort_by_key(rollout_order);
    Ok(targets)
}

/// Succeeds once the commands of earlier runs have ended on a host.
pub(crate) fn ping(ssh: &Ssh, target: &Target, otherwise: &str) -> Result<()> {
    execute(ssh, target, "true", io::empty()).map(drop).map_err(|error| {
        Error::Refused(format!(
            "{} cannot be reached as root, and nothing was changed: {error}. Set up SSH access from this host, or give \
             another command with --ssh{otherwise}",
            target.name
        ))
    })
}

/// Runs a command on a host with `input` as its standard input, and returns its standard output.
pub(crate) fn execute(
    ssh: &Ssh,
    target: &Target,
    text: &str,
    input: impl Read + Send + 'static,
) -> Result<String> {
    let seconds = LOCK_TIMEOUT.as_secs();
    // The commands inherit the lock, so it lasts if only their shell is killed.
    let lock = format!("exec 9>{LOCK_FILE} && chmod 600 {LOCK_FILE} && flock --wait {seconds} 9");
    let script = format!("{lock} || {{ echo '{BUSY}' >&2; exit 1; }}; {text}");
    match target.address {
        Some(address) => ssh::Ssh::new(&ssh.command)?.run(&address.to_string(), &script, input),
        None => ssh::run_here(&script, input),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_checked_address_of_a_worker_reaches_ssh() {
        let mut setup = Setup::example(Role::Master);
        setup.cluster.virtual_address = Some([10, 0, 0, 100].into());
        let addresses = |reported: &str| {
            let hosts = [("w1", reported), ("m1", "10.0.0.1"), ("m2", "10.0.0.2")]
                .map(|(name, at)| HostReport::example(name, at));
            let found = targets(&setup, &hosts).map_err(|error| error.to_string())?;
            Ok::<Vec<_>, String>(found.into_iter().map(|target| target.address).collect())
        };
        assert_eq!(
            addresses("10.0.0.3"),
            Ok(vec![Some([10, 0, 0, 2].into()), None, Some([10, 0, 0, 3].into())])
        );
        let masters = ["10.0.0.1", "10.0.0.2", "::ffff:10.0.0.2", "10.0.0.100", "127.0.0.1", "0.0.0.0"];
        for reported in masters.into_iter().chain(["", "-not-an-address", "name.example.com"]) {
            assert!(addresses(reported).unwrap_err().contains("kubectl delete node w1"), "{reported}");
        }
    }

    #[test]
    fn a_master_that_is_down_or_lags_comes_first() {
        let own = || Target::local(&Setup::example(Role::Master));
        let other = || Target { address: Some([10, 0, 0, 2].into()), ..own() };
        let targets = [
            Target { is_ready: false, ..other() },
            Target { lags: true, ..own() },
            other(),
            own(),
            Target { role: Role::Worker, ..other() },
            Target { role: Role::Worker, is_ready: false, ..other() },
        ];
        let order = targets.each_ref().map(rollout_order);
        assert!(order.is_sorted_by(|one, next| one < next), "{order:?}");
    }
}
