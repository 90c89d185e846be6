//! The course of a run, on a sandbox or in the simulator: deploy the applications, inject the plan's faults round by
//! round, and wait for each goal of the recovery.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use sandbox::{Host, Role, error_chain, interrupt};
use simulation::conditions::Conditions;
use tokio::time::{Instant, sleep, timeout};

use crate::history::{Check, Failover, Fault, Goal, LeaderRole, Record, Recorder, Setup, seconds};
use crate::plan::{Event, FaultKind, Plan, ROUND_PAUSE, Step, victims};
use crate::workloads::goals::{self, GoalResult};
use crate::workloads::{Group, Workloads};
use crate::{Error, Result};

/// How often exited processes are looked for, and the store's leader.
pub(crate) const SUPERVISOR_INTERVAL: Duration = Duration::from_millis(200);
/// `RestartSec` of the hosts' units.
pub(crate) const RESTART_DELAY: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The longest time between two progress lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// The parts of a run that differ between a sandbox and the simulator.
pub(crate) trait Cluster {
    /// Injects a fault, holds it and undoes it. Returns how it was verified. With `await_failover`, the fault lasts
    /// until [`Script::check_failover`] returns.
    async fn inject(&self, step: &Step, victims: &[Host], await_failover: bool) -> Result<String>;

    /// Returns at the next such event, if this kind of cluster can observe it.
    async fn until(&self, _: Event) {
        std::future::pending().await
    }

    /// Succeeds if every master has a voting store member that answers.
    async fn store_health(&self) -> GoalResult;

    /// Succeeds if all store members have the same hash.
    async fn stores_agree(&self) -> GoalResult;
}

#[derive(Clone, Copy)]
pub(crate) struct Settings {
    /// Whether the loss of one master lasts until the other masters have started a new pod.
    pub(crate) await_failover: bool,
    /// Whether the loss of one node lasts until the StatefulSet runs on other nodes, which requires self-fencing.
    pub(crate) await_fencing: bool,
    /// The limit for each wait.
    pub(crate) patience: Duration,
    /// The factor by which the clients and probes pause longer than by default.
    pub(crate) pace: u32,
    /// The lasting conditions of the masters, and the size of the clients' objects.
    pub(crate) conditions: Conditions,
    /// Whether progress lines are left out.
    pub(crate) is_quiet: bool,
}

pub(crate) struct Script {
    pub(crate) hosts: Vec<Host>,
    pub(crate) workloads: Workloads,
    pub(crate) recorder: Arc<Recorder>,
    pub(crate) settings: Settings,
}

/// The hosts that have a fault at the moment.
type ClaimedHosts = Mutex<BTreeSet<String>>;

/// The proof of a fault that counts its effects, such as "3 packets were dropped".
pub(crate) fn counted(count: u64, what: &str) -> Result<String> {
    if count == 0 { Err(Error::NoEffect(format!("0 {what}"))) } else { Ok(format!("{count} {what}")) }
}

/// Sleeps, unless the run is interrupted.
pub(crate) async fn pause(length: Duration) {
    let end = Instant::now() + length;
    while Instant::now() < end && !interrupt::is_set() {
        sleep(end.saturating_duration_since(Instant::now()).min(POLL_INTERVAL)).await;
    }
}

impl Script {
    /// Repeats `check` until it succeeds or the patience is used up.
    async fn poll<T>(
        &self,
        mut check: impl AsyncFnMut() -> std::result::Result<T, String>,
    ) -> std::result::Result<T, String> {
        let start = Instant::now();
        loop {
            let found = check().await;
            if found.is_ok() || start.elapsed() > self.settings.patience || interrupt::is_set() {
                return found;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Like [`Script::poll`], with an error that names `what` was waited for.
    pub(crate) async fn wait<T>(
        &self,
        what: &str,
        check: impl AsyncFnMut() -> std::result::Result<T, String>,
    ) -> Result<T> {
        let seconds = self.settings.patience.as_secs();
        self.poll(check).await.map_err(|hint| Error::Timeout { what: what.into(), seconds, hint })
    }

    pub(crate) fn masters(&self) -> impl Iterator<Item = &Host> {
        self.hosts.iter().filter(|host| host.role == Role::Master)
    }

    /// Creates the applications, whose volumes lie in the folder `volumes`, and waits until they run.
    pub(crate) async fn deploy(&self, volumes: &Path) -> Result<()> {
        let client = &self.workloads.client;
        self.wait("the creation of the applications", async || {
            goals::applications_exist(client, volumes).await
        })
        .await?;
        self.wait("the start of the applications", async || goals::desired_state(client).await).await
    }

    /// Completes and records the setup, and starts the workloads.
    pub(crate) async fn begin(&self, plan: &Plan, setup: Setup) -> Result<()> {
        self.recorder.record(Record::Setup(Setup {
            one_process: self.masters().all(|master| master.one_process),
            version: self.workloads.anchor().await?,
            seed: plan.seed,
            planned: plan.steps(),
            workloads: plan.workloads.as_ref().map(|names| names.iter().copied().map(String::from).collect()),
            hosts: self.hosts.iter().map(|host| host.name.clone()).collect(),
            slowness: self.settings.conditions.allow(Duration::ZERO).as_micros() as u64,
            ..setup
        }));
        self.workloads.start(self.settings.pace, plan.workloads.as_deref());
        Ok(())
    }

    /// Injects the plan's faults, and then stops the changes to the applications. Returns the time of that.
    pub(crate) async fn inject_all(&self, cluster: &impl Cluster, plan: &Plan) -> Instant {
        self.print(&format!("{:>7}  {:<42} LEADER  REQUESTS/S  FAILED  LONGEST GAP", "TIME", "FAULT"));
        for round in plan.rounds.iter().take_while(|_| !interrupt::is_set()) {
            pause(plan.pause).await;
            // Before a round with only one fault, wait until the cluster is healthy, so that any measured outage
            // is due to that fault alone. If the cluster does not recover, the run continues, and the final
            // checks report it.
            if round.len() == 1 {
                let _ = self.wait_for_control_plane(cluster).await;
            }
            let await_failover = round.len() == 1 && self.awaits_failover(round[0].kind);
            let claims = ClaimedHosts::default();
            let mut steps =
                join_all(round.iter().map(|step| self.inject(cluster, step, &claims, await_failover)));
            while timeout(PROGRESS_INTERVAL, &mut steps).await.is_err() {
                if !round[0].kind.action.is_outage() {
                    self.print_progress("…");
                }
            }
        }
        self.workloads.stop(Group::Apps);
        Instant::now()
    }

    fn awaits_failover(&self, kind: &FaultKind) -> bool {
        if kind.loses_one_node() {
            return self.settings.await_fencing && self.hosts.iter().filter(|host| host.node).count() >= 2;
        }
        // The remaining masters must have a quorum.
        self.settings.await_failover && kind.loses_one_master() && self.masters().count() >= 3
    }

    async fn inject(&self, cluster: &impl Cluster, step: &Step, claims: &ClaimedHosts, await_failover: bool) {
        match step.event {
            Some(event) => _ = timeout(step.delay, cluster.until(event)).await,
            None => pause(step.delay).await,
        }
        let hosts = self.claim(step, claims).await;
        let victims: Vec<String> = hosts.iter().flatten().map(|host| host.name.clone()).collect();
        let title = format!("{} {}", step.kind.name, victims.join(" "));
        self.print_progress(&format!("begin {title}"));
        let start = self.recorder.now();
        let proof = match hosts {
            _ if interrupt::is_set() => Err("the run was interrupted".into()),
            Some(hosts) => {
                cluster.inject(step, &hosts, await_failover).await.map_err(|error| error_chain(&error))
            }
            None => Err("no suitable host was free of other faults".into()),
        };
        claims.lock().retain(|host| !victims.contains(host));
        self.print_progress(&format!("end   {title}"));
        if let Err(reason) = &proof {
            self.print(&format!("{:9}not verified: {reason}", ""));
        }
        let (kind, end, verified) = (step.kind.name.clone(), self.recorder.now(), proof.is_ok());
        let proof = proof.unwrap_or_else(|reason| reason);
        self.recorder.record(Fault { kind, victims, start, end, verified, proof });
    }

    /// Chooses a step's victims among the hosts that have no fault. Waits for other faults to end, if it must.
    async fn claim(&self, step: &Step, claims: &ClaimedHosts) -> Option<Vec<Host>> {
        loop {
            let (claimed, leaders) = (claims.lock().clone(), self.workloads.leaders());
            let victims = victims::choose(step.kind.target, step.seed, &self.hosts, &leaders, &claimed);
            if victims.is_some() || claimed.is_empty() {
                claims.lock().extend(victims.iter().flatten().map(|host| host.name.clone()));
                return victims;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    pub(crate) async fn wait_for_store(&self, cluster: &impl Cluster) -> Result<()> {
        self.wait("the recovery of all store members", async || cluster.store_health().await).await
    }

    pub(crate) async fn wait_for_control_plane(&self, cluster: &impl Cluster) -> Result<()> {
        let are_ready = async || goals::api_servers_are_ready(&self.workloads.client).await;
        self.wait("the readiness of all API servers", are_ready).await?;
        self.wait_for_store(cluster).await
    }

    /// Succeeds if the store has enough healthy members to survive the loss of one member's data.
    pub(crate) async fn require_redundancy(&self, cluster: &impl Cluster) -> Result<()> {
        match self.masters().count() {
            ..3 => Err(Error::NoEffect("a store with fewer than three members cannot lose one".into())),
            _ => self.wait_for_store(cluster).await,
        }
    }

    /// Waits until the other members can outvote a wrong value. One that has just received a snapshot has no vote, so the
    /// store would rightly raise its alarm.
    pub(crate) async fn require_votes(&self, cluster: &impl Cluster) -> Result<()> {
        self.require_redundancy(cluster).await?;
        let is_unconfirmed = |host: &&Host| host.store_data().join("member/unconfirmed").exists();
        let check = async || match self.masters().find(is_unconfirmed) {
            Some(host) => Err(format!("the snapshot of {} is not confirmed", host.name)),
            None => Ok(()),
        };
        self.wait("the votes of all members", check).await
    }

    /// Waits until the other hosts have taken over from the host `lost`, and records the result.
    pub(crate) async fn check_failover(&self, kind: &FaultKind, lost: &str) {
        let result = if kind.loses_one_node() {
            self.poll(async || goals::stateful_set_has_left(&self.workloads.client, lost).await).await
        } else {
            self.start_pod_without(lost).await
        };
        self.recorder.record(Failover { at: self.recorder.now(), lost: lost.into(), missing: result.err() });
    }

    /// Waits until a new Deployment has a ready pod while the master `lost` is away. That takes a store leader, an
    /// API server, a controller manager and a scheduler on the other masters.
    async fn start_pod_without(&self, lost: &str) -> GoalResult {
        let (client, name) = (&self.workloads.client, format!("failover-{}", self.recorder.now()));
        let result = self.poll(async || goals::deploy_avoiding(client, &name, lost).await).await;
        // A Deployment that remains disturbs no rule.
        let _ = self.poll(async || goals::delete_deployment(client, &name).await).await;
        result
    }

    /// Waits for a goal of the recovery, and records the result.
    pub(crate) async fn reach(&self, cluster: &impl Cluster, goal: Goal, last_fault: Instant) -> GoalResult {
        let (workloads, client) = (&self.workloads, &self.workloads.client);
        if goal == Goal::ApiServersAgree {
            // Keep the clients running until the end of the period in which outages caused by the last fault
            // are measured.
            pause((2 * ROUND_PAUSE).saturating_sub(last_fault.elapsed())).await;
            workloads.stop(Group::Clients);
        }
        let check = async || match goal {
            Goal::DesiredState => goals::desired_state(client).await,
            Goal::WorkFinishes => workloads.has_ended(Group::Apps),
            Goal::ApiServersAgree => {
                workloads.has_ended(Group::Clients)?;
                goals::api_servers_agree(client).await
            }
            Goal::WatchesCatchUp => goals::watches_catch_up(client).await,
            Goal::StoresAgree => cluster.stores_agree().await,
            Goal::WritesEnd => goals::writes_end(client).await,
        };
        let reached = self.poll(check).await;
        self.recorder.record(Check { at: self.recorder.now(), goal, missing: reached.clone().err() });
        reached
    }

    /// Stops the remaining workloads. Requests that are still open may be writes, which the history must contain.
    pub(crate) async fn end(&self) {
        for group in [Group::Clients, Group::Observers] {
            self.workloads.stop(group);
            let _ = self.poll(async || self.workloads.has_ended(group)).await;
        }
    }

    /// Prints a progress line with `event` and statistics of the requests made since the previous line.
    fn print_progress(&self, event: &str) {
        let (progress, now) = (self.workloads.progress(), self.recorder.now());
        let rate = progress.answered as f64 / seconds(now.saturating_sub(progress.since).max(1));
        let leader = self.workloads.leaders().remove(&LeaderRole::Store).unwrap_or_else(|| "none".into());
        let (time, failed, gap) = (seconds(now), progress.failed, progress.longest_gap / 1000);
        self.print(&format!(
            "{time:>5.0} s  {event:<42} {leader:<6}  {rate:>10.0}  {failed:>6}  {gap:>8} ms"
        ));
    }

    fn print(&self, line: &str) {
        if !self.settings.is_quiet {
            // A closed output must not keep a fault from being undone.
            let _ = host_base::print(&format!("{line}\n"));
        }
    }
}
