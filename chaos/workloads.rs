//! The work that runs on the cluster during a chaos run, and the clients that record what they observe.
//!
//! All of it runs outside the cluster, on one thread. From there it reaches every API server directly, also one that
//! is partitioned from the other hosts.

pub(crate) mod address;
mod api;
mod apps;
mod client;
mod contests;
mod deletions;
mod flood;
pub(crate) mod goals;
pub(crate) mod keys;
mod limits;
mod observers;
mod operator;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use sandbox::Host;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use crate::history::{BALANCER, LeaderRole, Recorder};
use crate::{Error, Result};
#[cfg(test)]
pub(crate) use api::items;
pub(crate) use api::{Api, Query};
use client::Shared;
pub(crate) use client::{Client, Progress};
pub(crate) use flood::Flood;
pub(crate) use observers::NODE_PORT;

/// Groups the workloads by when they are stopped. The groups are stopped in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Group {
    /// Changes to the applications. They end with the last fault, so that the cluster can settle.
    Apps,
    /// Requests and probes. They end when the cluster has settled.
    Clients,
    /// Watches and polls. They end after the last check.
    Observers,
}

/// The servers to which a workload sends its requests. One instance of the workload runs per connection.
#[derive(Clone, Copy)]
enum Servers {
    /// This many connections to the load balancer.
    Balancer(usize),
    EachMaster,
    /// The load balancer, once for each node.
    EachNode,
}

/// One round of a workload. It returns `None` if it ended early, for example because an object had disappeared.
type Round = for<'a> fn(&'a Client) -> BoxFuture<'a, Option<()>>;

/// The workloads: name, group, servers, the pause between rounds in milliseconds, and the round.
#[rustfmt::skip]
const WORKLOADS: [(&str, Group, Servers, u64, Round); 25] = [
    ("keys", Group::Clients, Servers::Balancer(3), 30, |client| keys::request(client).boxed()),
    ("keys", Group::Clients, Servers::EachMaster, 30, |client| keys::request(client).boxed()),
    ("operator", Group::Apps, Servers::Balancer(2), 200, |client| operator::campaign(client).boxed()),
    ("bindings", Group::Clients, Servers::Balancer(1), 1000, |client| contests::bind(client).boxed()),
    ("Services", Group::Clients, Servers::Balancer(1), 3000, |client| contests::allocate(client).boxed()),
    ("scheduler probe", Group::Clients, Servers::Balancer(1), 60, |client| observers::scheduler(client).boxed()),
    ("controller probe", Group::Clients, Servers::Balancer(1), 60, |client| observers::controllers(client).boxed()),
    ("Deployment", Group::Apps, Servers::Balancer(1), 5000, |client| apps::roll(client).boxed()),
    ("StatefulSet", Group::Apps, Servers::Balancer(1), 5000, |client| apps::replace_ordinal(client).boxed()),
    ("Job", Group::Apps, Servers::Balancer(1), 5000, |client| apps::count_job(client).boxed()),
    ("owners", Group::Apps, Servers::Balancer(1), 500, |client| apps::collect_dependent(client).boxed()),
    ("DaemonSet", Group::Apps, Servers::Balancer(1), 15_000, |client| apps::roll_daemons(client).boxed()),
    ("quota", Group::Apps, Servers::Balancer(1), 5000, |client| limits::exceed_quota(client).boxed()),
    ("evictions", Group::Apps, Servers::Balancer(1), 5000, |client| limits::exceed_budget(client).boxed()),
    ("volumes", Group::Apps, Servers::Balancer(1), 5000, |client| limits::claim_volumes(client).boxed()),
    ("devices", Group::Apps, Servers::Balancer(1), 2000, |client| limits::claim_devices(client).boxed()),
    ("namespaces", Group::Apps, Servers::Balancer(1), 10_000, |client| deletions::namespace(client).boxed()),
    ("definitions", Group::Apps, Servers::Balancer(1), 15_000, |client| deletions::definition(client).boxed()),
    ("CronJob", Group::Observers, Servers::Balancer(1), 1000, |client| observers::cron_runs(client).boxed()),
    ("watch", Group::Observers, Servers::Balancer(1), 20, |client| keys::watch(client).boxed()),
    ("watch", Group::Observers, Servers::EachMaster, 20, |client| keys::watch(client).boxed()),
    ("Service probe", Group::Observers, Servers::EachNode, 250, |client| observers::service(client).boxed()),
    ("ready caches", Group::Clients, Servers::EachMaster, 2000, |client| observers::ready_cache(client).boxed()),
    ("census", Group::Observers, Servers::Balancer(1), 1000, |client| observers::census(client).boxed()),
    ("leaders", Group::Observers, Servers::Balancer(1), 250, |client| observers::leaders(client).boxed()),
];

/// The workloads of every run.
const BASIC: [&str; 5] = ["keys", "watch", "ready caches", "census", "leaders"];
/// The longest pause of a workload that a seed has drawn.
const DRAWN_PAUSE: Duration = Duration::from_millis(500);

/// The names of the workloads that a seed can draw.
pub(crate) fn optional() -> impl Iterator<Item = &'static str> {
    WORKLOADS.iter().map(|(name, ..)| *name).filter(|name| !BASIC.contains(name))
}

/// The running workloads.
pub(crate) struct Workloads {
    /// The client for setup and checks.
    pub(crate) client: Client,
    groups: [Arc<Tasks>; 3],
    /// Cancelled and replaced when the cluster is restored from a backup.
    timeline: Arc<Mutex<CancellationToken>>,
}

/// The tasks of a group.
#[derive(Default)]
struct Tasks {
    stop: CancellationToken,
    running: Mutex<BTreeSet<(&'static str, usize)>>,
}

impl Workloads {
    /// Prepares the clients, which will run on `runtime` and add `padding` bytes to each key. No workload runs yet.
    pub(crate) async fn new(
        hosts: Vec<Host>,
        kubeconfig: &Path,
        runtime: Handle,
        recorder: Arc<Recorder>,
        padding: usize,
    ) -> Result<Self> {
        let shared =
            Arc::new(Shared::new(hosts, api::connector(kubeconfig).await?, runtime, recorder, padding));
        Ok(Self {
            client: Client::new(shared, BALANCER, 0),
            groups: Default::default(),
            timeline: Arc::default(),
        })
    }

    /// Starts all workloads, or the basic and the `drawn` ones. `pace` multiplies the pauses of those that pause for less than a second.
    pub(crate) fn start(&self, pace: u32, drawn: Option<&[&str]>) {
        let shared = &self.client.shared;
        for (name, group, servers, pause, round) in WORKLOADS {
            let pause = Duration::from_millis(pause) * if pause < 1000 { pace } else { 1 };
            let pause = match drawn.filter(|_| !BASIC.contains(&name)) {
                None => pause,
                Some(drawn) if drawn.contains(&name) => pause.min(DRAWN_PAUSE),
                Some(_) => continue,
            };
            let servers: Vec<&str> = match servers {
                Servers::Balancer(count) => vec![BALANCER; count],
                Servers::EachMaster => shared.masters().collect(),
                Servers::EachNode => shared.nodes().map(|_| BALANCER).collect(),
            };
            for (index, server) in servers.into_iter().enumerate() {
                let client = Client::new(shared.clone(), server, index);
                self.repeat(name, group, pause, client, round);
            }
        }
    }

    fn repeat(&self, name: &'static str, group: Group, pause: Duration, client: Client, round: Round) {
        let (tasks, timeline) = (self.groups[group as usize].clone(), self.timeline.clone());
        tasks.running.lock().insert((name, client.id));
        client.shared.runtime.clone().spawn(async move {
            while !tasks.stop.is_cancelled() {
                // An application's round may wait for a change that a restore has undone.
                let restored =
                    if group == Group::Apps { timeline.lock().clone() } else { CancellationToken::new() };
                restored.run_until_cancelled(round(&client)).await;
                tasks.stop.run_until_cancelled(tokio::time::sleep(pause)).await;
            }
            tasks.running.lock().remove(&(name, client.id));
        });
    }

    /// Lets the workloads of a group finish their rounds, and starts no new ones.
    pub(crate) fn stop(&self, group: Group) {
        self.groups[group as usize].stop.cancel();
        if group == Group::Observers {
            self.client.shared.closing.cancel();
        }
    }

    /// Succeeds if all workloads of a stopped group have ended.
    pub(crate) fn has_ended(&self, group: Group) -> goals::GoalResult {
        match self.groups[group as usize].running.lock().first() {
            Some((name, _)) => Err(format!("the {name} workload has not finished its round")),
            None => Ok(()),
        }
    }

    /// Abandons the applications' current rounds, after a restore from a backup.
    pub(crate) fn abandon_rounds(&self) {
        std::mem::take(&mut *self.timeline.lock()).cancel();
    }

    /// Creates the key that never changes, and returns the API server's version.
    pub(crate) async fn anchor(&self) -> Result<String> {
        let failed = |failure| Error::Invalid(format!("the first write failed: {failure}"));
        keys::anchor(&self.client).await.map_err(failed)?;
        let version = self.client.api.object("/version").await.map_err(failed)?;
        Ok(version["gitVersion"].as_str().unwrap_or_default().to_owned())
    }

    /// A new client of a master's API server, or of the load balancer.
    pub(crate) fn connect(&self, server: &str) -> Api {
        self.client.shared.connect(server)
    }

    /// The hosts of the current leaders.
    pub(crate) fn leaders(&self) -> BTreeMap<LeaderRole, String> {
        let leaders = self.client.shared.leaders.lock();
        leaders.values().filter_map(|leader| Some((leader.office, leader.host.clone()?))).collect()
    }

    /// Records a leader, if it has changed.
    pub(crate) fn observe_leader(&self, office: LeaderRole, host: Option<String>) {
        self.client.shared.observe_leader(office, host, None);
    }

    /// Returns statistics of the requests made since this method was last called.
    pub(crate) fn progress(&self) -> Progress {
        self.client.shared.take_progress()
    }
}
