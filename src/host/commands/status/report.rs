//! The report on a cluster that `trireme status` prints and `trireme doctor` examines.

use std::fmt;

use host_config::{components::Role, setup::MAX_LAG_SECONDS};
use jiff::Timestamp;
use serde::Serialize;

use super::history::{Finding, History};

/// The state of a cluster.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Report {
    pub(crate) endpoint: String,
    pub(crate) hosts: Vec<HostReport>,
    /// The leaders of the scheduler and the controller manager.
    pub(crate) leaders: Vec<Leader>,
    /// etcd's alarms, each with the member that has raised it.
    pub(crate) alarms: Vec<String>,
    /// The API error, if nodes and Leases could not be read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) api_failure: Option<String>,
    /// The reason why no member has listed the store's members and alarms, which needs a quorum.
    #[serde(skip)]
    pub(super) store_failure: Option<String>,
    #[serde(skip)]
    pub(super) history: History,
}

impl Report {
    /// Adds a Node's report. It is merged into the master of the same name if there is one, and is otherwise
    /// added as a worker.
    pub(super) fn add_node(&mut self, host: HostReport) {
        match self.hosts.iter_mut().find(|master| master.role == Role::Master && master.name == host.name) {
            Some(master) => master.node = host.node,
            None => self.hosts.push(host),
        }
    }

    /// The number of voting store members that respond.
    pub(super) fn members(&self) -> usize {
        self.hosts.iter().filter(|host| matches!(host.store, Some("leader" | "follower"))).count()
    }

    /// Lists the report's problems whose start times the cluster does not record, so that they must be
    /// tracked in this master's local history.
    pub(super) fn findings(&self) -> Vec<Finding<'_>> {
        let down = self.hosts.iter().filter(|host| host.role == Role::Master && !host.ready);
        let mut found: Vec<_> = down.map(|master| Finding::NotReady(&master.name)).collect();
        found.extend(self.alarms.iter().map(|alarm| Finding::Alarm(alarm)));
        found.extend(self.api_failure.is_some().then_some(Finding::NoApi));
        found.push(Finding::Members(self.members()));
        found
    }

    /// Attaches `history`, which the master named `own` recorded, and uses it to fill in the time since which
    /// each unready master has been down.
    pub(super) fn attach_history(&mut self, history: History, own: &str, now: Timestamp) {
        for master in self.hosts.iter_mut().filter(|host| host.role == Role::Master && !host.ready) {
            // If `own` is down, it stopped at about the time of its last probe.
            let stopped = history.probed_at.filter(|_| master.name == own);
            master.since = history.since(Finding::NotReady(&master.name), now).or(stopped);
        }
        self.history = history;
    }
}

#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct HostReport {
    pub(crate) name: String,
    pub(crate) address: String,
    pub(crate) role: Role,
    /// Whether a master runs only the store.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) witness: bool,
    pub(crate) ready: bool,
    /// The time of the last transition, if known.
    pub(crate) since: Option<Timestamp>,
    /// Why the host is not ready, or the pressure that it is under.
    pub(crate) message: Option<String>,
    pub(crate) version: Option<String>,
    /// The role of a master's store member: leader, follower or learner.
    pub(crate) store: Option<&'static str>,
    /// How far that member is behind the leader, if known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) lag: Option<Lag>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) space: Option<Space>,
    pub(crate) certificate_expires: Option<Timestamp>,
    /// Its Node, if it has one. For a master, the fields above describe the control plane.
    pub(crate) node: Option<NodeReport>,
}

impl HostReport {
    /// Whether it runs the same release as this program. A witness reports none.
    pub(crate) fn is_current(&self) -> bool {
        self.witness || self.version.as_deref() == Some(serve::version::git_version())
    }

    /// Whether its store member is so far behind that writes would stop if the quorum needed it.
    pub(crate) fn lags(&self) -> bool {
        self.lag.is_some_and(|lag| lag.seconds >= MAX_LAG_SECONDS)
    }
}

#[cfg(test)]
impl HostReport {
    /// A ready master without a Node if the name begins with `m`, otherwise a ready worker.
    pub(crate) fn example(name: &str, address: &str) -> Self {
        let is_master = name.starts_with('m');
        Self {
            name: name.into(),
            address: address.into(),
            role: if is_master { Role::Master } else { Role::Worker },
            witness: false,
            ready: true,
            since: None,
            message: None,
            version: None,
            store: None,
            lag: None,
            space: None,
            certificate_expires: None,
            node: (!is_master).then_some(NodeReport {
                ready: true,
                takes_pods: true,
                since: None,
                message: None,
            }),
        }
    }
}

/// The committed entries that a store member lacks, and the age of the oldest.
#[derive(Clone, Copy, Debug, Serialize)]
pub(crate) struct Lag {
    pub(crate) entries: u64,
    pub(crate) seconds: u64,
}

impl fmt::Display for Lag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.entries {
            0 => write!(f, "none"),
            1 => write!(f, "1 entry, {} s", self.seconds),
            entries => write!(f, "{entries} entries, {} s", self.seconds),
        }
    }
}

/// The live data of a store member, and its quota.
#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Space {
    pub(crate) used_bytes: u64,
    pub(crate) quota_bytes: u64,
}

/// The state of a host's Node.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct NodeReport {
    pub(crate) ready: bool,
    /// Whether a pod without tolerations can be scheduled to it.
    pub(crate) takes_pods: bool,
    pub(crate) since: Option<Timestamp>,
    /// Why it is not ready, or the pressure that it is under.
    pub(crate) message: Option<String>,
}

#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Leader {
    pub(crate) lease: &'static str,
    pub(crate) holder: Option<String>,
    pub(crate) renewed: Option<Timestamp>,
}

/// Whole days until a certificate expires.
pub(crate) fn days(now: Timestamp, end: Timestamp) -> i64 {
    (end.as_second() - now.as_second()).div_euclid(24 * 3600)
}
