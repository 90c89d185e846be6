//! Early takeover: when a renewal is overdue, a standby connects to the holder's health port. The holder's kernel
//! answers also for a slow or paused process, so only a dead process or host refuses or is silent.
//!
//! Invariants:
//! - A holder that has never answered is not declared dead, because a firewall may be in the way.
//! - Only a holder whose writes are fenced is probed, so a false alarm costs a failover but no data.

use std::{net::SocketAddr, time::Duration};
use tokio::time::{Instant, sleep_until, timeout};

/// The time that a renewal may be late, and that a connection may take beyond twice the last one's time.
const PATIENCE: Duration = Duration::from_millis(100);
/// The number of failed probes in a row that count, because a single packet may be lost.
const MAX_MISSES: u8 = 2;
/// The pause between probes of a holder that is alive but late.
const INTERVAL: Duration = Duration::from_millis(250);
/// The pause between probes of a holder that has never answered.
const UNREACHABLE_INTERVAL: Duration = Duration::from_secs(60);

/// A candidate's identity: `HOST_RANDOM`, followed by `@ADDRESS:PORT` if it can be probed.
pub(super) fn identity(host: &str, address: Option<SocketAddr>) -> String {
    let address = address.map(|address| format!("@{address}")).unwrap_or_default();
    format!("{host}_{:016x}{address}", rand::random::<u64>())
}

/// The host and the address in an identity.
pub(super) fn location(identity: &str) -> Option<(&str, SocketAddr)> {
    let (name, address) = identity.rsplit_once('@')?;
    Some((name.rsplit_once('_')?.0, address.parse().ok()?))
}

/// Whether `holder` had the health port that `candidate` has now, and so has exited.
pub(super) fn is_predecessor(holder: &str, candidate: &str) -> bool {
    location(holder).is_some_and(|place| Some(place) == location(candidate))
}

/// The state of a Lease's holder, according to the probes of its health port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Unknown,
    /// The holder has never accepted a connection.
    Unreachable,
    /// The holder has accepted a connection before, and now fails the probes.
    Dead,
}

/// The probes of one holder.
#[derive(Clone, Debug)]
pub(super) struct Probe {
    address: SocketAddr,
    /// The time that the last successful connection took.
    round_trip: Option<Duration>,
    misses: u8,
    next: Instant,
}

impl Probe {
    /// `None` if the identity has no address.
    pub(super) fn new(holder: &str) -> Option<Self> {
        Some(Self { address: location(holder)?.1, round_trip: None, misses: 0, next: Instant::now() })
    }

    /// Records a renewal. The next one is due after `period`.
    pub(super) fn renewed(&mut self, period: Duration) {
        if self.round_trip.is_some() {
            (self.misses, self.next) = (0, Instant::now() + period + PATIENCE);
        }
    }

    /// Waits until a probe is due, and makes it. It is cancel safe.
    pub(super) async fn run(&mut self) {
        sleep_until(self.next).await;
        let (host, start) = (self.address.ip().to_string(), Instant::now());
        let patience = self.round_trip.map_or(INTERVAL, |last| PATIENCE + 2 * last);
        let connected = timeout(patience, platform::net::connect(&host, self.address.port(), None)).await;
        self.record(matches!(connected, Ok(Ok(_))).then(|| start.elapsed()));
    }

    fn record(&mut self, took: Option<Duration>) {
        self.misses = if took.is_some() { 0 } else { self.misses.saturating_add(1) };
        self.round_trip = took.or(self.round_trip);
        let pause = match self.verdict() {
            Verdict::Unreachable => UNREACHABLE_INTERVAL,
            Verdict::Unknown if took.is_none() => Duration::ZERO,
            Verdict::Unknown | Verdict::Dead => INTERVAL,
        };
        self.next = Instant::now() + pause;
    }

    pub(super) fn verdict(&self) -> Verdict {
        match self.round_trip {
            _ if self.misses < MAX_MISSES => Verdict::Unknown,
            Some(_) => Verdict::Dead,
            None => Verdict::Unreachable,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_earlier_process_on_the_same_port_is_a_predecessor() {
        let of = |host: &str, address: &str| identity(host, address.parse().ok());
        let check = |host: &str, address: &str, expect: bool| {
            assert_eq!(
                is_predecessor(&of(host, address), &of("m_1", "[fd00::1]:7")),
                expect,
                "{host} {address}"
            );
        };
        check("m_1", "[fd00::1]:7", true);
        check("m_1", "[fd00::1]:8", false);
        check("m_2", "[fd00::1]:7", false);
        check("m_1", "", false);
        assert!(!is_predecessor(&of("m1", ""), &of("m1", "")));
    }

    #[tokio::test]
    async fn a_holder_is_dead_when_its_port_closes() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut probe = Probe::new(&identity("m1", listener.local_addr().ok())).unwrap();
        probe.run().await;
        assert!(probe.round_trip.is_some());
        drop(listener);
        probe.run().await;
        assert_eq!(probe.verdict(), Verdict::Unknown);
        probe.run().await;
        assert_eq!(probe.verdict(), Verdict::Dead);
        probe.renewed(Duration::ZERO);
        assert_eq!(probe.verdict(), Verdict::Unknown);
    }

    #[tokio::test(start_paused = true)]
    async fn a_holder_behind_a_firewall_is_rarely_probed_and_never_dead() {
        let mut probe = Probe::new("m1_0@192.0.2.1:10259").unwrap();
        for _ in 0..5 {
            probe.record(None);
            probe.renewed(Duration::from_millis(500));
        }
        assert_eq!(
            (probe.verdict(), probe.next),
            (Verdict::Unreachable, Instant::now() + UNREACHABLE_INTERVAL)
        );
    }
}
