//! Times a failover on the simulated clock, where a busy machine cannot stretch it.
//!
//! A healthy cluster with default flags loses its leader for good. Every surviving member must then
//! acknowledge a new write within one and a half election timeouts (1.5 s): one until the election starts
//! (`run::raft_config`), and half of one for the election and the write.

use super::{
    check::Checked,
    drive,
    world::{Call, World, name},
};
use std::{path::Path, time::Duration};
use turmoil::Sim;

/// The environment variable that selects this scenario for a seed.
pub(super) const VARIABLE: &str = "TRIREME_SIM_FAILOVER";
/// Timeout for the first election and the first writes.
const START: Duration = Duration::from_secs(20);

/// How the leader is lost.
#[derive(Clone, Copy, Debug)]
enum Loss {
    /// Its process is killed, which closes its connections.
    Killed,
    /// Messages from and to it are dropped.
    Partitioned,
    /// Messages from and to it are held, so new connections hang too.
    Hung,
}

/// Runs a seed. Returns a report of the pause in writes, or the violated guarantee.
pub(super) fn run(seed: u64, folder: &Path) -> Result<String, String> {
    let world = World::new(seed, folder);
    world.failover.set(true);
    let mut sim = drive::simulation(&world);
    let result = measure(&mut sim, &world);
    world.end();
    result
}

fn measure(sim: &mut Sim<'_>, world: &World) -> Result<String, String> {
    until_written(sim, world, &world.members(), START)?;
    // Vary the moment of the loss between two heartbeats.
    let moment = sim.elapsed() + Duration::from_millis(200 + world.seed % 100 * 37 % 100);
    while sim.elapsed() < moment {
        drive::advance(sim, world)?;
    }
    let leader = world.leader().ok_or("the healthy cluster has no leader")?;
    let election = world.running.borrow()[leader].as_ref().map(|member| member.config.election());
    let bound = election.ok_or("the leader does not run")? * 3 / 2;
    let survivors: Vec<usize> = world.members().into_iter().filter(|seat| *seat != leader).collect();
    let loss = match world.seed % 3 {
        0 => Loss::Killed,
        1 => Loss::Partitioned,
        _ => Loss::Hung,
    };
    match loss {
        Loss::Killed => {
            world.running.borrow_mut()[leader] = None;
            sim.crash(name(leader));
        }
        Loss::Partitioned => survivors.iter().for_each(|seat| sim.partition(name(leader), name(*seat))),
        Loss::Hung => survivors.iter().for_each(|seat| sim.hold(name(leader), name(*seat))),
    }
    until_written(sim, world, &survivors, bound).map_err(|problem| format!("leader {loss:?}: {problem}"))?;
    Ok(format!("seed={} leader={loss:?} pause={:?}", world.seed, sim.elapsed() - moment))
}

/// Runs until each of these members has acknowledged a write that began after this call.
fn until_written(sim: &mut Sim<'_>, world: &World, seats: &[usize], limit: Duration) -> Checked {
    let (first, end) = (world.history.borrow().calls.len(), sim.elapsed() + limit);
    // Only writers run in this scenario, and all their calls go through the log.
    let has_written = |seat: &usize| {
        let acknowledged = |call: &Call| call.seat == *seat && matches!(call.ended, Some((_, Ok(_))));
        world.history.borrow().calls[first..].iter().any(acknowledged)
    };
    while !seats.iter().all(has_written) {
        if sim.elapsed() >= end {
            return Err(format!("writes are not acknowledged within {limit:?}: {}", drive::describe(world)));
        }
        drive::advance(sim, world)?;
    }
    Ok(())
}
