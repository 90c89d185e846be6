//! The faults of a chaos run. Each one is injected, held, undone, and returns proof that it happened.
//!
//! Invariants: a fault is undone also when it fails or the run is interrupted. A host has one fault at a time.

mod disks;
mod load;
mod network;
mod operations;
mod processes;
mod wire;

use std::sync::Arc;
use std::time::{Duration, Instant};

use rand::RngExt;
use rand::rngs::StdRng;
use sandbox::{Host, interrupt};
use tokio::sync::oneshot;

use crate::plan::{Action, FaultKind, Step};
use crate::runner::testbed::{Testbed, flatten};
use crate::script::Cluster;
use crate::workloads::goals::GoalResult;
use crate::{Error, Result};
pub(crate) use wire::Wire;

/// One fault while it is being injected.
pub(crate) struct Injection<'a> {
    testbed: &'a Arc<Testbed>,
    kind: &'a FaultKind,
    victims: &'a [Host],
    hold: Duration,
    /// Whether the fault lasts beyond `hold`, until the other hosts have taken over.
    await_failover: bool,
    random: StdRng,
}

// The faults block, so each has a thread. The checks block only the thread that waits for them.
impl Cluster for Arc<Testbed> {
    async fn inject(&self, step: &Step, victims: &[Host], await_failover: bool) -> Result<String> {
        let (testbed, step, victims) = (self.clone(), step.clone(), victims.to_vec());
        let (done, proof) = oneshot::channel();
        // tokio's blocking threads may be in the clients' network namespace.
        let thread = std::thread::spawn(move || done.send(inject(&testbed, &step, &victims, await_failover)));
        let proof = proof.await;
        drop(thread.join().expect("a panic of a fault is passed on"));
        proof.expect("a fault that has not panicked has a result")
    }

    async fn store_health(&self) -> GoalResult {
        flatten(self.sandbox.store_health())
    }

    async fn stores_agree(&self) -> GoalResult {
        flatten(self.sandbox.store_hash()).map(drop)
    }
}

/// Injects a fault, holds it and undoes it. Returns how it was verified.
fn inject(testbed: &Arc<Testbed>, step: &Step, victims: &[Host], await_failover: bool) -> Result<String> {
    let it = &mut Injection {
        testbed,
        kind: step.kind,
        victims,
        hold: step.hold,
        await_failover,
        random: step.random(),
    };
    match step.kind.action {
        Action::Kill(components) => processes::kill(it, components),
        Action::Stop(components) => processes::stop(it, components),
        Action::Pause(components) => processes::pause(it, components),
        Action::PauseHost => processes::pause_host(it),
        Action::PowerOff => processes::power_off(it),
        Action::JumpClock => processes::jump_clock(it),
        Action::Partition => network::partition(it),
        Action::OneWay => network::one_way(it),
        Action::CutBetween => network::cut_between(it),
        Action::Flap => network::flap(it),
        Action::CutStore => network::cut_store(it),
        Action::Loss => network::loss(it),
        Action::Delay => network::delay(it),
        Action::FullDisk => disks::fill(it),
        Action::SlowDisk => disks::stall(it),
        Action::WrongValue => disks::falsify(it),
        Action::DamageDisk => disks::damage(it),
        Action::WipeDisk => disks::wipe(it),
        Action::ReplaceMember => operations::replace_member(it),
        Action::Restore => operations::restore(it),
        Action::RollingRestart => operations::rolling_restart(it),
        Action::Compact => operations::compact(it),
        Action::Overload => load::overload(it),
        Action::Starve => load::starve(it),
        Action::SlowSyncs
        | Action::Distance
        | Action::LoseLargePackets
        | Action::HangDisk
        | Action::SetBackDisk
        | Action::CrashAtRequest(_)
        | Action::LagInformers
        | Action::LoseAnswers
        | Action::Outage
        | Action::LongOutage => {
            Err(Error::NoEffect(format!("{} exists only in the simulator", step.kind.name)))
        }
    }
}

impl<'a> Injection<'a> {
    /// The first victim: the host that has the targeted role.
    fn victim(&self) -> &'a Host {
        &self.victims[0]
    }

    /// Waits for the fault's duration.
    fn hold(&self) {
        let start = Instant::now();
        if self.await_failover {
            self.testbed.block_on(self.testbed.script.check_failover(self.kind, &self.victim().name));
        }
        self.testbed.sleep(self.hold.saturating_sub(start.elapsed()));
    }

    /// Calls `pulse` again and again for the fault's duration, each time with a random length of up to `longest`, and
    /// pauses in between. Returns the number of pulses.
    fn pulses(&mut self, longest: Duration, mut pulse: impl FnMut(Duration) -> Result<()>) -> Result<u32> {
        let (start, mut count) = (Instant::now(), 0);
        while start.elapsed() < self.hold && !interrupt::is_set() {
            pulse(self.random.random_range(longest / 10..longest))?;
            self.testbed.sleep(self.random.random_range(longest / 10..longest / 2));
            count += 1;
        }
        Ok(count)
    }
}

/// Runs a function on drop, to undo a fault. The function's error is ignored: if the fault remains, the run
/// notices later because the cluster does not recover.
struct Undo<F: FnMut() -> Result<()>>(F);

impl<F: FnMut() -> Result<()>> Drop for Undo<F> {
    fn drop(&mut self) {
        let _ = (self.0)();
    }
}
