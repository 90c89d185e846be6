//! The simulated hosts with their members' processes, and the steps in which a run advances.

use super::{
    member,
    world::{HOSTS, World, name},
};
use simulation::{Host, Process, conditions::PACKET_BYTES, network};
use std::{net::Ipv4Addr, ops::Range, rc::Rc, time::Duration};

/// The time between two looks at the members.
const STEP: Duration = Duration::from_millis(2);
/// The latency of a healthy network.
const LATENCY: Range<Duration> = Duration::from_millis(1)..Duration::from_millis(8);

/// All hosts, including those without a member.
pub(super) struct Hosts {
    pub(super) world: Rc<World>,
    pub(super) machines: [Host; HOSTS],
    pub(super) processes: [Process; HOSTS],
}

impl Hosts {
    pub(super) fn start(world: &Rc<World>) -> Self {
        network::set_latency(LATENCY);
        network::set_packet_bytes(PACKET_BYTES);
        let machines =
            std::array::from_fn(|host| Host::new(&name(host), Ipv4Addr::new(10, 0, 0, host as u8 + 1)));
        let processes = std::array::from_fn(|host| spawn(world, machines[host], host));
        Self { world: world.clone(), machines, processes }
    }

    pub(super) fn restart(&mut self, host: usize) {
        self.machines[host].power_on();
        self.processes[host] = spawn(&self.world, self.machines[host], host);
    }

    /// Starts the members that do not run.
    pub(super) fn restart_stopped(&mut self) {
        let stopped =
            Vec::from_iter(self.world.members().into_iter().filter(|host| !self.processes[*host].is_alive()));
        stopped.into_iter().for_each(|host| self.restart(host));
    }

    /// Kills a member, or cuts its `power`. `keep` selects the surviving version of its mark. Returns the lost writes.
    pub(super) fn crash(&self, host: usize, power: bool, keep: u64) -> usize {
        let lost = if power { self.machines[host].power_off() } else { 0 };
        self.kill(host);
        if power {
            self.world.cut_mark(host, keep);
        }
        lost
    }

    pub(super) fn kill(&self, host: usize) {
        self.world.running.borrow_mut()[host] = None;
        self.processes[host].kill();
    }

    /// Lets one step pass.
    pub(super) async fn advance(&self) -> Result<(), String> {
        self.advance_by(STEP).await
    }

    /// Lets some time pass. Fails if a task has panicked or a guarantee was violated.
    pub(super) async fn advance_by(&self, time: Duration) -> Result<(), String> {
        simulation::delay(time).await;
        let panic = simulation::take_panics().into_iter().next();
        let panic = panic.map(|panic| format!("a task panicked: {}", panic.text));
        panic.or_else(|| self.world.violation.take()).map_or(Ok(()), Err)
    }
}

fn spawn(world: &Rc<World>, machine: Host, host: usize) -> Process {
    machine.spawn("member", member::run(world.clone(), host))
}
