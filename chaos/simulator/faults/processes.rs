//! Faults of simulated processes and hosts: signals, power, clocks and too little CPU.

use std::time::Duration;

use futures::future::join_all;
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};
use simulation::Process;
use tokio::time::{Instant, sleep};

use super::Injection;
use crate::Result;
use crate::plan::{CLOCK_JUMPS, CONTROL_PLANE};
use crate::script::counted;

const MINUTE: Duration = Duration::from_secs(60);
const DAY: Duration = Duration::from_secs(24 * 3600);
/// The longest time that a process of a starved machine waits for a CPU, and the time for which it then runs.
const STARVED_TURN: (Duration, Duration) = (Duration::from_millis(150), Duration::from_millis(4));

impl Injection<'_> {
    fn processes(&self, components: Option<&[&str]>) -> Vec<Process> {
        self.victims.iter().flat_map(|host| self.cluster.processes(host, components)).collect()
    }

    /// Waits for the fault's duration, and then starts the processes that it has kept down.
    pub(super) async fn hold_and_release(&self) -> Result<()> {
        sleep(self.hold).await;
        self.victims.iter().try_for_each(|host| self.cluster.release(host))
    }
}

pub(super) async fn kill(it: &Injection<'_>, components: &[&str]) -> Result<String> {
    let processes = it.processes(Some(components));
    it.victims.iter().for_each(|host| it.cluster.keep_down(host, components));
    processes.iter().for_each(|process| process.kill());
    it.hold_and_release().await?;
    counted(processes.len() as u64, "processes were killed")
}

pub(super) async fn stop(it: &Injection<'_>, components: &[&str]) -> Result<String> {
    let count = it.processes(Some(components)).len();
    join_all(it.victims.iter().map(|host| it.cluster.shut_down(host, components))).await;
    it.hold_and_release().await?;
    counted(count as u64, "processes exited")
}

pub(super) async fn pause(it: &Injection<'_>, components: Option<&[&str]>) -> Result<String> {
    let processes = it.processes(components);
    processes.iter().for_each(|process| process.set_paused(true));
    sleep(it.hold).await;
    processes.iter().for_each(|process| process.set_paused(false));
    counted(processes.len() as u64, "processes were paused")
}

pub(super) async fn power_off(it: &Injection<'_>) -> Result<String> {
    let lost: usize = it.victims.iter().map(|host| it.cluster.power_off(host)).sum();
    sleep(it.hold).await;
    it.victims.iter().try_for_each(|host| it.cluster.boot(host))?;
    Ok(format!("no process was left, and {lost} unsynced writes were lost"))
}

/// Cuts the power for minutes or days. The hosts return in a random order, up to a minute apart, so that the first ones
/// wait long for a quorum.
pub(super) async fn outage(it: &mut Injection<'_>, lasts_days: bool) -> Result<String> {
    let (start, mut hosts) = (Instant::now(), it.victims.to_vec());
    hosts.iter().for_each(|host| _ = it.cluster.power_off(host));
    sleep(it.hold).await;
    if lasts_days {
        let days = it.random.random_range(DAY..30 * DAY);
        it.cluster.skipped.update(|skipped| skipped + days);
        simulation::skip(days).await;
    } else {
        sleep(it.random.random_range(MINUTE..4 * MINUTE)).await;
    }
    hosts.shuffle(&mut it.random);
    for host in &hosts {
        sleep(MINUTE.mul_f64(it.random.random::<f64>().powi(3))).await;
        it.cluster.boot(host)?;
    }
    Ok(format!("the last of {} hosts returned after {} s", hosts.len(), start.elapsed().as_secs()))
}

pub(super) async fn jump_clock(it: &mut Injection<'_>) -> Result<String> {
    let jump = *CLOCK_JUMPS.choose(&mut it.random).expect("there are jumps");
    let dense_limit = it.cluster.max_clock_error.get();
    let offset = jump.min(dense_limit.unwrap_or(jump));
    it.machine().set_clock_offset(offset);
    sleep(it.hold).await;
    if dense_limit.is_none() {
        it.machine().set_clock_offset(0);
    }
    Ok(format!("{offset:+} s"))
}

pub(super) async fn rolling_restart(it: &Injection<'_>) -> Result<String> {
    for host in it.victims {
        it.cluster.shut_down(host, CONTROL_PLANE).await;
        it.cluster.release(host)?;
        it.cluster.script.wait_for_control_plane(it.cluster).await?;
    }
    Ok(format!("{} masters were restarted", it.victims.len()))
}

/// Lets each process of the masters run only in short turns.
pub(super) async fn starve(it: &Injection<'_>) -> Result<String> {
    let end = Instant::now() + it.hold;
    let take_turns = async |process: Process| {
        while Instant::now() < end {
            process.set_paused(true);
            simulation::delay(rand::random_range(Duration::ZERO..STARVED_TURN.0)).await;
            process.set_paused(false);
            simulation::delay(STARVED_TURN.1).await;
        }
    };
    let processes = it.cluster.script.masters().flat_map(|master| it.cluster.processes(master, None));
    counted(join_all(processes.map(take_turns)).await.len() as u64, "processes were starved")
}
