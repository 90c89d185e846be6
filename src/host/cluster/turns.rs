//! The rollout of changed settings. Hosts restart one at a time, and cluster-info names the one whose turn it is.
//!
//! A master takes and ends its own turn. A worker may not write cluster-info: it labels its Node, and a master gives it
//! the turn until the label is removed. A command that restarts hosts has the turn of the master on which it runs.
//!
//! Invariants:
//! - A turn ends only when its host works with the settings, leaves the cluster, or the settings change again.
//! - A master takes no turn by itself while another is down and the quorum depends on it.

use std::{
    fs::File,
    time::{Duration, Instant},
};

use host_base::{
    Error, Result, StepProgress,
    waiting::{self, retry},
};
use host_config::{components::Host, setup::spares_master};
use k8s_openapi::api::core::v1::Node;
use kube::{Api, Client, ResourceExt, api::ListParams};
use machine::converge::state_lock;

use crate::{
    api::{connect_locally, within_timeout},
    info::{self, ClusterInfo},
    nodes,
};

/// The longest wait of a command for another master's restart. The command may be what repairs that master.
const TURN_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The label of a worker that has yet to restart with the cluster's settings.
pub const OUTDATED_LABEL: &str = "trireme.io/outdated-settings";

/// A master's view of the rollout.
#[derive(Clone, Debug, Default)]
pub struct View {
    pub own_name: String,
    pub is_outdated: bool,
    /// The number of other masters that work. It is needed only if this one is outdated.
    pub ready_others: usize,
    /// The names of the labelled workers, and whether each one's kubelet reports.
    pub workers: Vec<(String, bool)>,
}

impl View {
    /// Whether this master needs a restart, and the quorum can spare it.
    pub fn may_restart(&self, masters: &[String]) -> bool {
        self.is_outdated && spares_master(self.ready_others, masters.len())
    }

    /// The turns that are unfinished, or else that of the next host.
    fn next_turns(&self, turns: &[String], masters: &[String]) -> Vec<String> {
        let is_busy = |name: &&String| {
            if **name == self.own_name {
                return self.is_outdated;
            }
            masters.contains(name) || self.workers.iter().any(|(worker, _)| worker == *name)
        };
        let unfinished: Vec<String> = turns.iter().filter(is_busy).cloned().collect();
        if !unfinished.is_empty() {
            return unfinished;
        }
        if self.may_restart(masters) {
            return vec![self.own_name.clone()];
        }
        let worker = self.workers.iter().find(|(name, is_alive)| *is_alive && !masters.contains(name));
        worker.map(|(name, _)| name.clone()).into_iter().collect()
    }

    /// Passes the turn on if that is due, and returns the host that may restart. `info` must be older than this view.
    pub async fn advance(&self, client: &Client, info: &ClusterInfo) -> Result<Option<String>> {
        let mut next = self.next_turns(&info.turns, &info.names);
        if next.is_empty() && info.turns.is_empty() {
            return Ok(None);
        }
        // `trireme change` restarts the hosts in its own order.
        let has_change = info::change(client).await?.is_some();
        if has_change {
            next.retain(|name| info.turns.contains(name));
        }
        let pass = |now: &mut ClusterInfo| {
            if now.turns == info.turns {
                now.turns.clone_from(&next);
            }
        };
        Ok(info::update(client, pass).await?.turns.into_iter().next().filter(|_| !has_change))
    }
}

/// Lists [`View::workers`].
pub async fn outdated_workers(client: &Client) -> Result<Vec<(String, bool)>> {
    let nodes = Api::<Node>::all(client.clone()).list(&ListParams::default().labels(OUTDATED_LABEL)).await;
    let state = |node: &Node| {
        let ready = node.status.as_ref()?.conditions.as_ref()?.iter().find(|one| one.type_ == "Ready")?;
        // A node may be NotReady for lack of the new settings.
        (ready.reason.as_deref() != Some(nodes::HAS_LEFT))
            .then(|| (node.name_any(), ready.status != "Unknown"))
    };
    Ok(nodes.map_err(Error::api("list nodes"))?.iter().filter_map(state).collect())
}

/// Takes the turn for a command on this master, once no other master has it, and makes a change in the same write. A
/// worker, or a master that has failed, gets its turn back afterwards, unless `change` returns `true`.
pub async fn take(
    client: &Client,
    name: &str,
    progress: &mut StepProgress,
    mut change: impl FnMut(&mut ClusterInfo) -> bool,
) -> Result<()> {
    let deadline = Instant::now() + TURN_TIMEOUT;
    loop {
        let is_late = Instant::now() > deadline;
        let mut other = None;
        let attempt = info::update(client, |info| {
            other = info.turns.iter().find(|holder| *holder != name && info.names.contains(holder)).cloned();
            // A command that restarts several hosts waits only before the first.
            other.take_if(|_| info.turns.first().is_some_and(|holder| holder == name));
            if other.is_none() || is_late {
                let begins_anew = change(info);
                info.turns.retain(|holder| holder != name && !begins_anew);
                info.turns.insert(0, name.into());
            }
        });
        within_timeout(attempt).await?;
        let Some(other) = other else { return Ok(()) };
        if is_late {
            progress.note(&format!("warning: the master {other} has not finished its restart; going on"));
            return Ok(());
        }
        progress.waiting(&format!("the master {other} is restarting"));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Takes the turn for work that must not overlap with another host's restart.
pub async fn take_if_free(client: &Client, name: &str) -> Result<()> {
    let take = |info: &mut ClusterInfo| info.turns.extend(info.turns.is_empty().then(|| name.into()));
    match within_timeout(info::update(client, take)).await?.turns.iter().find(|holder| *holder != name) {
        Some(other) => {
            Err(Error::Refused(format!("{other} is restarting hosts, or itself: try again later")))
        }
        None => Ok(()),
    }
}

/// As [`reserve`], but fails if another command does so. The agent holds the file only briefly.
pub async fn reserve_alone() -> Result<File> {
    let busy =
        || Error::Refused("another command on this master is restarting hosts: try again later".into());
    retry(Duration::from_secs(10), waiting::INTERVAL, async || reserve()?.ok_or_else(busy)).await
}

/// Ends this master's turn. If that fails, its agent does it.
pub async fn end(host: &Host) {
    let change = |info: &mut ClusterInfo| info.turns.retain(|holder| *holder != host.name);
    let _ = within_timeout(async { info::update(&connect_locally(host).await?, change).await }).await;
}

/// Keeps this master's agent from passing on the turn until the file is closed. `None` if another process does so.
pub fn reserve() -> Result<Option<File>> {
    state_lock("turn.lock")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The next turn as m1 sees it. A worker whose name begins with `off` does not report.
    fn next(holder: &str, masters: usize, outdated: &[&str], ready_others: usize) -> String {
        let workers = outdated.iter().filter(|name| **name != "m1");
        let view = View {
            own_name: "m1".into(),
            is_outdated: outdated.contains(&"m1"),
            ready_others,
            workers: workers.map(|name| ((*name).into(), !name.starts_with("off"))).collect(),
        };
        let masters: Vec<String> = (1..=masters).map(|number| format!("m{number}")).collect();
        let turns: Vec<String> = holder.split_terminator(',').map(str::to_owned).collect();
        view.next_turns(&turns, &masters).join(",")
    }

    #[test]
    fn a_command_keeps_its_turn_when_the_interrupted_host_finishes_and_gives_it_back_otherwise() {
        assert_eq!(next("m2,w1", 3, &["m1", "w2"], 2), "m2");
        assert_eq!(next("m2,w1", 3, &["m1", "w1"], 2), "m2,w1");
        assert_eq!(next("m1,w2", 3, &["w1", "w2"], 2), "w2");
    }

    #[test]
    fn the_turn_stays_with_a_host_until_it_is_done_or_removed() {
        for holder in ["m1", "m2", "w2", "off"] {
            assert_eq!(next(holder, 3, &["m1", "off", "w1", "w2"], 2), holder);
        }
        for holder in ["", "m1", "m4", "w2"] {
            assert_eq!(next(holder, 3, &["off", "w1"], 2), "w1");
            assert_eq!(next(holder, 3, &["off"], 2), "");
        }
    }

    #[test]
    fn a_master_waits_while_the_quorum_depends_on_it() {
        for (masters, needed) in [(2, 1), (3, 2), (4, 3), (5, 3)] {
            assert_eq!(next("", masters, &["m1"], needed), "m1");
            assert_eq!(next("", masters, &["m1"], needed - 1), "");
        }
        assert_eq!(next("", 1, &["m1", "w1"], 0), "m1");
    }
}
