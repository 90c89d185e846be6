//! The plan's faults in a simulation. Each one is injected, held, undone, and returns proof that it happened.

mod network;
mod processes;
mod store;

use std::time::Duration;

use rand::RngExt;
use rand::rngs::StdRng;
use sandbox::Host;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

use super::cluster::Cluster;
use crate::Result;
use crate::plan::{Action, Step};
use crate::workloads::Flood;
#[cfg(test)]
pub(super) use network::is_large_peer_packet;

/// The flood's loops for each connection, and its length. Computing takes no simulated time, so a larger flood would
/// only slow the simulator.
const FLOOD: (usize, Duration) = (1, Duration::from_millis(500));

/// One fault while it is being injected.
struct Injection<'a> {
    cluster: &'a Cluster,
    victims: &'a [Host],
    hold: Duration,
    random: StdRng,
}

pub(super) async fn inject(cluster: &Cluster, step: &Step, victims: &[Host]) -> Result<String> {
    let it = &mut Injection { cluster, victims, hold: step.hold, random: step.random() };
    match step.kind.action {
        Action::Kill(components) => processes::kill(it, components).await,
        Action::Stop(components) => processes::stop(it, components).await,
        Action::Pause(components) => processes::pause(it, Some(components)).await,
        Action::PauseHost => processes::pause(it, None).await,
        Action::PowerOff => processes::power_off(it).await,
        Action::Outage | Action::LongOutage => {
            processes::outage(it, step.kind.action == Action::LongOutage).await
        }
        Action::JumpClock => processes::jump_clock(it).await,
        Action::RollingRestart => processes::rolling_restart(it).await,
        Action::Starve => processes::starve(it).await,
        Action::Partition => network::partition(it).await,
        Action::OneWay => network::one_way(it).await,
        Action::CutBetween => network::cut_between(it).await,
        Action::Flap => network::flap(it).await,
        Action::CutStore => network::cut_store(it).await,
        Action::Loss => network::loss(it).await,
        Action::LoseLargePackets => network::lose_large_packets(it).await,
        Action::Delay => network::delay(it).await,
        Action::CrashAtRequest(component) => network::crash_at_request(it, component).await,
        Action::LagInformers => network::lag_informers(it).await,
        Action::LoseAnswers => network::lose_answers(it).await,
        Action::Distance => network::distance(it).await,
        Action::SlowSyncs => store::slow_syncs(it).await,
        Action::FullDisk => store::fill(it).await,
        Action::SlowDisk => store::stall(it).await,
        Action::HangDisk => store::hang(it).await,
        Action::SetBackDisk => store::set_back(it).await,
        Action::DamageDisk => store::damage(it).await,
        Action::WipeDisk => store::wipe(it).await,
        Action::WrongValue => store::falsify(it).await,
        Action::ReplaceMember => store::replace_member(it).await,
        Action::Restore => store::restore(it).await,
        Action::Compact => store::compact(it).await,
        Action::Overload => {
            let flood = Flood::start(&cluster.script.workloads, &Handle::current(), FLOOD.0);
            sleep(FLOOD.1).await;
            flood.stop()
        }
    }
}

impl<'a> Injection<'a> {
    /// The first victim: the host that has the targeted role.
    fn victim(&self) -> &'a Host {
        &self.victims[0]
    }

    fn machine(&self) -> simulation::Host {
        self.cluster.machine(self.victim())
    }

    /// Calls `pulse` again and again for the fault's duration, each time with a random length of up to `longest`, and
    /// pauses in between. Returns the number of pulses.
    async fn pulses(&mut self, longest: Duration, mut pulse: impl AsyncFnMut(Duration)) -> u64 {
        let (start, mut count) = (Instant::now(), 0);
        while start.elapsed() < self.hold {
            pulse(self.random.random_range(longest / 10..longest)).await;
            sleep(self.random.random_range(longest / 10..longest / 2)).await;
            count += 1;
        }
        count
    }
}
