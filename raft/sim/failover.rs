//! Times a failover on the simulated clock, where a busy machine cannot stretch it.
//!
//! A healthy cluster with default flags loses its leader for good. Every surviving member must then
//! acknowledge a new write within half an election timeout (0.5 s), if the leader's kernel refuses connections or is
//! silent. If the leader only hangs, one election timeout passes first (`consensus/elections.rs`).

use super::{drive, hosts::Hosts, world::World};
use guarantees::history::Call;
use simulation::{elapsed, network::drop_packets};
use std::{rc::Rc, time::Duration};

/// Timeout for the first election and the first writes.
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// How the leader is lost.
#[derive(Clone, Copy, Debug)]
enum Loss {
    /// The leader's process is killed, which closes its connections.
    Killed,
    /// Packets from and to the leader are dropped.
    Partitioned,
    /// The leader's process is paused. The kernel still accepts new connections to it.
    Hung,
}

/// Runs a seed. Returns a report of the pause in writes, or the violated guarantee.
pub(super) async fn run(world: &Rc<World>) -> Result<String, String> {
    let cluster = Hosts::start(world);
    run_until_written(&cluster, &world.members(), START_TIMEOUT).await?;
    // Vary the moment of the loss between two heartbeats.
    simulation::delay(Duration::from_millis(200 + world.seed % 100 * 37 % 100)).await;
    let moment = elapsed();
    let leader = world.leader().ok_or("the healthy cluster has no leader")?;
    let election = world.running.borrow()[leader].as_ref().map(|member| member.config.pace().election);
    let survivors: Vec<usize> = world.members().into_iter().filter(|host| *host != leader).collect();
    let loss = match world.seed % 3 {
        0 => Loss::Killed,
        1 => Loss::Partitioned,
        _ => Loss::Hung,
    };
    let bound =
        election.ok_or("the leader does not run")? * if matches!(loss, Loss::Hung) { 3 } else { 1 } / 2;
    let mut _partition = None;
    match (loss, cluster.machines[leader]) {
        (Loss::Killed, _) => cluster.kill(leader),
        (Loss::Partitioned, lost) => {
            _partition = Some(drop_packets(move |packet| packet.touches(lost)));
        }
        (Loss::Hung, _) => cluster.processes[leader].set_paused(true),
    }
    run_until_written(&cluster, &survivors, bound)
        .await
        .map_err(|problem| format!("leader {loss:?}: {problem}"))?;
    Ok(format!("seed={} leader={loss:?} pause={:?}", world.seed, elapsed() - moment))
}

/// Runs until each of these members has acknowledged a write that began after this call.
async fn run_until_written(cluster: &Hosts, hosts: &[usize], limit: Duration) -> Result<(), String> {
    let world = &cluster.world;
    let (first, end) = (world.recorder.borrow().history.calls.len(), elapsed() + limit);
    // Only writers run in this scenario, and all their calls go through the log.
    let has_written = |host: &usize| {
        let acknowledged = |call: &Call| call.member == *host && call.answer.is_ok();
        world.recorder.borrow().history.calls[first..].iter().any(acknowledged)
    };
    while !hosts.iter().all(has_written) {
        if elapsed() >= end {
            return Err(format!("writes are not acknowledged within {limit:?}: {}", drive::describe(world)));
        }
        cluster.advance().await?;
    }
    Ok(())
}
