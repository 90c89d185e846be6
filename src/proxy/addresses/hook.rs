//! Moves addresses with a program of the operator, for networks that ignore ARP.
//!
//! An address belongs to its first candidate that is not silent. The cloud routes it to the node that asked last, so that
//! candidate asks again whenever a node falls silent or returns: another may have asked during a partition.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use client::{EventType, Recorder};
use futures::future::join_all;
use tokio::process::Command;
use tokio::sync::watch;
use tokio::time::timeout;

use super::candidates::{Silent, View};
use super::{report, report_acquired};
use crate::{Error, exec};

const TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// Runs `program ADDRESS NODE` for each address that comes to this node, until dropped.
pub(super) async fn run(program: &Path, mut views: watch::Receiver<View>, recorder: &Recorder) {
    // The addresses for which the program has succeeded, each with the nodes that were silent then.
    let mut routed: BTreeMap<IpAddr, Silent> = BTreeMap::new();
    loop {
        let view = views.borrow_and_update().clone();
        let wanted = own_addresses(&view);
        routed.retain(|address, silent| wanted.contains(address) && *silent == view.silent);
        let due = wanted.iter().filter(|address| !routed.contains_key(address));
        let calls = due.map(async |&address| (address, call(program, address, view.own_name()).await));
        for (address, outcome) in join_all(calls).await {
            match outcome {
                Ok(()) => {
                    routed.insert(address, view.silent.clone());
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
        if routed.len() < wanted.len() {
            tokio::time::sleep(RETRY_INTERVAL).await;
        } else if views.changed().await.is_err() {
            return;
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
    let mut command = Command::new(program);
    command.arg(address.to_string()).arg(node);
    match timeout(TIMEOUT, exec::run(command, "", "")).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(Error::Run { program, source, .. })) => Err(format!("cannot run {program}: {source}")),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err(format!("it has not ended within {} s", TIMEOUT.as_secs())),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::addresses::candidates::{Candidates, Drawbacks};

    #[tokio::test]
    async fn the_first_live_candidate_runs_the_hook_until_it_succeeds() {
        let [first, own, third, address] = [1, 2, 3, 100].map(|last| IpAddr::from([10, 0, 0, last]));
        let view = |silent: &[IpAddr]| {
            let nodes = [first, own, third].map(|node| (node, Drawbacks::default())).into();
            let addresses = [(address, Candidates { services: Vec::new(), nodes })].into();
            View {
                own: Some(own),
                nodes: [(own, "w2".into())].into(),
                silent: silent.iter().copied().collect(),
                addresses,
            }
        };
        assert!(own_addresses(&view(&[third])).is_empty());
        // A script that this process writes could be open in a fork of another test, and so could not be executed.
        let folder = tempfile::tempdir().unwrap();
        let (hook, log) = (folder.path().join("hook"), folder.path().join("hook.log"));
        let mut install = Command::new("install");
        install.arg("/dev/stdin").arg(&hook);
        exec::run(install, "", "#!/bin/sh\necho $@ >>$0.log\n[ $(wc -l <$0.log) != 1 ]\n").await.unwrap();
        let calls = async |count: usize| {
            while fs::read_to_string(&log).unwrap_or_default() != "10.0.0.100 w2\n".repeat(count) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let ((sender, views), recorder) = (watch::channel(view(&[first])), Recorder::silent());
        let story = async move {
            calls(2).await;
            sender.send_replace(view(&[first, third]));
            calls(3).await;
        };
        let both = async { tokio::join!(run(&hook, views, &recorder), story) };
        timeout(Duration::from_secs(60), both).await.unwrap();
    }
}
