//! Graceful node shutdown: terminates pods in order of priority before the machine shuts down.
//!
//! The shutdown is delayed until the last pod has terminated or its grace period has expired. Meanwhile the node is
//! NotReady and rejects new pods; cancelling the shutdown reverts both.

pub(crate) mod containers;
mod logind;

use std::{sync::Arc, time::Duration};

use client::EventType;
use tokio::{sync::Notify, time::sleep};

use crate::{
    context::Context,
    manager::Manager,
    pod::{
        driver::{Input, Snapshot},
        machine::{Event, Failure},
    },
    podspec::{spec, uid},
};
use logind::Logind;

/// Retry interval of the connection to logind.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Time for the last pods' statuses to reach the API server.
const STATUS_REPORT_DELAY: Duration = Duration::from_secs(2);

/// Handles shutdowns until dropped. `changed` triggers an update of the node's status.
pub(crate) async fn run(context: Arc<Context>, manager: Arc<Manager>, changed: Arc<Notify>) {
    let wanted = context.config.shutdown.total();
    if wanted.is_zero() {
        return;
    }
    let mut reported = String::new();
    loop {
        let result = async {
            let logind = Logind::connect(wanted).await?;
            watch_logind(&context, &manager, &changed, logind).await
        };
        // A host without D-Bus fails in the same way for ever.
        if let Some(error) =
            result.await.err().map(|error| error.to_string()).filter(|error| *error != reported)
        {
            tracing::warn!(%error, "cannot delay shutdowns through systemd-logind, trying again");
            reported = error;
        }
        sleep(RETRY_INTERVAL).await;
    }
}

async fn watch_logind(
    context: &Context,
    manager: &Manager,
    changed: &Notify,
    mut logind: Logind,
) -> zbus::Result<()> {
    let mut lock = Some(logind.lock().await?);
    loop {
        let begins = logind.next().await?;
        report(context, if begins { "shutdown event" } else { "shutdown cancelled" });
        context.health.set_shutting_down(begins);
        changed.notify_one();
        if begins {
            terminate_pods(context, manager).await;
            if let Err(error) =
                volume_node::replication::progress::flush_for(&context.config.root, None).await
            {
                tracing::warn!(error = error.chain(), "a standby lacks the last writes before the shutdown");
            }
            lock = None;
        } else if lock.is_none() {
            lock = Some(logind.lock().await?);
        }
    }
}

fn report(context: &Context, what: &str) {
    let message = format!("Shutdown manager detected {what}");
    tracing::info!("{message}");
    context.node_event(EventType::Normal, "NodeShutdown", message);
}

/// Terminates all pods, one priority group after another.
async fn terminate_pods(context: &Context, manager: &Manager) {
    let mut pods = manager.snapshots();
    pods.retain(|one| !one.terminated);
    let all: Vec<String> = pods.iter().map(|one| uid(&one.pod).to_owned()).collect();
    let priority = |one: &Snapshot| spec(&one.pod).priority.unwrap_or(0);
    for (period, pods) in context.config.shutdown.group_pods(pods, priority) {
        let max = i64::try_from(period.as_secs()).unwrap_or(i64::MAX);
        for one in &pods {
            let grace = spec(&one.pod).termination_grace_period_seconds.unwrap_or(30).min(max);
            let failure =
                Failure::new("Terminated", "Pod was terminated in response to imminent node shutdown.");
            let end = Event::Terminate { failure, grace, disruption: true };
            manager.send(uid(&one.pod), Input::Event(end));
        }
        let pods: Vec<String> = pods.iter().map(|one| uid(&one.pod).to_owned()).collect();
        // Critical pods have no time of their own unless `shutdownGracePeriodCriticalPods` is set.
        if !manager.wait_until(&pods, period, |one| one.terminated).await && !period.is_zero() {
            tracing::warn!(
                seconds = period.as_secs(),
                "pods have not terminated within the grace period of their group"
            );
        }
    }
    manager.wait_until(&all, STATUS_REPORT_DELAY, |one| one.reported).await;
}
