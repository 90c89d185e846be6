//! Moves addresses with a program of the operator, for networks that ignore ARP.
//!
//! An address belongs to its first candidate that is not silent. The cloud routes it to the node that asked last, so that
//! candidate asks again whenever a node falls silent or returns: another may have asked during a partition.
//!
//! Invariant: a node that reaches neither the other nodes nor the API asks for nothing, although it may reach the cloud.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use client::{EventType, Recorder};
use futures::future::join_all;
use process::{Limit, Program};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use super::candidates::{Silent, View};
use super::{Freshness, report, report_acquired};
use crate::{Error, exec, liveness::HOLD_DOWN};

const TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// The time that the API has to confirm the view. Nodes that are lost together all fall silent within it.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause of a node that is cut off. The others still count as silent for a while after its return.
const CUT_OFF_PAUSE: Duration = HOLD_DOWN.saturating_add(Duration::from_secs(5));

/// This node's requests to the cloud.
#[derive(Default)]
struct Claims {
    /// The addresses for which the program has succeeded, each with the nodes that were silent then.
    routed: BTreeMap<IpAddr, Silent>,
    paused_until: Option<Instant>,
}

impl Claims {
    /// Forgets the addresses that have left this node, and returns those that may be routed to another by mistake.
    fn pending(&mut self, view: &View) -> Vec<IpAddr> {
        let mut wanted = own_addresses(view);
        self.routed.retain(|address, _| wanted.contains(address));
        wanted.retain(|address| self.routed.get(address) != Some(&view.silent));
        wanted
    }

    /// The addresses to ask for now. With a stale view, only the loss or the return of a candidate is a reason to ask
    /// again, because the address may have followed its pod to another node.
    fn due(&mut self, view: &View, is_current: bool, now: Instant) -> Vec<IpAddr> {
        if view.is_alone && !is_current {
            if self.paused_until <= Some(now) {
                tracing::warn!(
                    "this node reaches no other node and no API, so it does not run the load balancer hook"
                );
            }
            self.routed.clear();
            self.paused_until = Some(now + CUT_OFF_PAUSE);
        }
        if self.paused_until > Some(now) {
            return Vec::new();
        }
        self.routed.retain(|address, silent| {
            let mut changed = silent.symmetric_difference(&view.silent);
            !changed.any(|node| is_current || view.standing(*address, *node).is_some())
        });
        self.pending(view).into_iter().filter(|address| !self.routed.contains_key(address)).collect()
    }
}

/// Runs `program ADDRESS NODE` for each address that comes to this node, until dropped.
pub(super) async fn run(
    program: &Path,
    mut views: watch::Receiver<View>,
    freshness: &Freshness,
    recorder: &Recorder,
) {
    let mut claims = Claims::default();
    while views.wait_for(|view| !claims.pending(view).is_empty()).await.is_ok() {
        let deadline = Instant::now() + CONFIRM_TIMEOUT;
        let is_current = freshness.clone().confirm(CONFIRM_TIMEOUT).await;
        if !is_current {
            sleep_until(deadline).await;
        }
        let view = views.borrow_and_update().clone();
        let due = claims.due(&view, is_current, Instant::now());
        let calls = due.iter().map(async |&address| (address, call(program, address, view.own_name()).await));
        for (address, outcome) in join_all(calls).await {
            match outcome {
                Ok(()) => {
                    claims.routed.insert(address, view.silent.clone());
                    report_acquired(&view, address, recorder);
                }
                Err(why) => {
                    // The program's output may quote credentials, so the event does not have it.
                    tracing::warn!(%address, why, "the load balancer hook has failed, trying again");
                    let node = view.own_name();
                    let message =
                        format!("The hook cannot move {address} to node {node}: see kube-proxy's log there");
                    report(&view, address, recorder, (EventType::Warning, "HookFailed"), &message);
                }
            }
        }
        if !claims.pending(&view).is_empty() {
            sleep(RETRY_INTERVAL).await;
        }
    }
}

fn own_addresses(view: &View) -> Vec<IpAddr> {
    let own = view.addresses.iter().filter(|(_, candidates)| {
        let mut alive = candidates.nodes.iter().filter(|(node, _)| !view.silent.contains(node));
        alive.next().is_some_and(|(first, _)| Some(*first) == view.own)
    });
    own.map(|(address, _)| *address).collect()
}

async fn call(program: &Path, address: IpAddr, node: &str) -> Result<(), String> {
    let hook = Program::new(program, Limit::Total(TIMEOUT)).args([&address.to_string(), node]).in_own_group();
    match exec::run(hook, "").await {
        Ok(_) => Ok(()),
        Err(Error::Run { program, source, .. }) => Err(format!("cannot run {program}: {source}")),
        Err(error) => Err(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, sync::Arc};

    use super::*;
    use crate::addresses::candidates::{Candidates, Drawbacks};

    const ADDRESS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 100));

    /// The view of the second of three candidates.
    fn view(silent: &[u8]) -> View {
        let node = |last| IpAddr::from([10, 0, 0, last]);
        let nodes = [1, 2, 3].map(|last| (node(last), Drawbacks::default())).into();
        View {
            own: Some(node(2)),
            nodes: [(node(2), "w2".into())].into(),
            silent: silent.iter().copied().map(node).collect(),
            is_alone: silent == [1, 3, 4],
            addresses: [(ADDRESS, Candidates { services: Vec::new(), nodes })].into(),
        }
    }

    #[test]
    fn without_the_api_a_node_asks_only_when_a_candidate_is_lost_and_it_is_not_alone() {
        let mut claims = Claims::default();
        let start = Instant::now();
        for (second, silent, is_current, asks, why) in [
            (0, &[3][..], true, false, "the first candidate lives"),
            (1, &[1], false, true, "a failover needs no API"),
            (2, &[1, 4], false, false, "the lost node is no candidate"),
            (3, &[1, 4], true, true, "the view is current"),
            (4, &[1, 3, 4], false, false, "this node is cut off"),
            (14, &[1, 3, 4], true, false, "it is back, and the others are held down"),
            (20, &[1, 4], true, true, "another has asked meanwhile"),
            (21, &[1, 3, 4], true, true, "the API shows that the others have failed"),
        ] {
            let view = view(silent);
            let due = claims.due(&view, is_current, start + Duration::from_secs(second));
            assert_eq!(due, Vec::from_iter(asks.then_some(ADDRESS)), "{why}");
            claims.routed.extend(asks.then_some((ADDRESS, view.silent)));
        }
    }

    #[tokio::test]
    async fn the_first_live_candidate_runs_the_hook_until_it_succeeds() {
        let freshness = Freshness(Arc::new(|| Box::pin(async { true })));
        // A script that this process writes could be open in a fork of another test, and so could not be executed.
        let folder = tempfile::tempdir().unwrap();
        let (hook, log) = (folder.path().join("hook"), folder.path().join("hook.log"));
        let install = Program::new("install", Limit::BRIEF).args([Path::new("/dev/stdin"), &hook]);
        install.input("#!/bin/sh\necho $@ >>$0.log\n[ $(wc -l <$0.log) != 1 ]\n").run().unwrap();
        let calls = async |count: usize| {
            while fs::read_to_string(&log).unwrap_or_default() != "10.0.0.100 w2\n".repeat(count) {
                sleep(Duration::from_millis(10)).await;
            }
        };
        let ((sender, views), recorder) = (watch::channel(view(&[1])), Recorder::silent());
        let story = async move {
            calls(2).await;
            sender.send_replace(view(&[1, 3]));
            calls(3).await;
        };
        let both = async { tokio::join!(run(&hook, views, &freshness, &recorder), story) };
        tokio::time::timeout(Duration::from_secs(60), both).await.unwrap();
    }
}
