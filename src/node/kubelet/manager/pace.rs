//! Decides when the runtime's containers are listed: every second, or rarely while the runtime sends events. Pure.

use std::time::Duration;

use tokio::time::Instant;

/// The interval of an idle node's relists, and the time without work after which a node is idle.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct Pace {
    /// Whether the current subscription has delivered an event. containerd 1.6 and Docker send none.
    pub(super) has_events: bool,
    worked: Instant,
    relisted: Instant,
}

impl Pace {
    pub(super) fn new(now: Instant) -> Self {
        Self { has_events: false, worked: now, relisted: now }
    }

    pub(super) fn record_work(&mut self, now: Instant) {
        self.worked = now;
    }

    /// Whether this second's relist takes place.
    pub(super) fn begin_relist(&mut self, now: Instant) -> bool {
        let is_idle = self.has_events && now >= self.worked + IDLE_INTERVAL;
        let is_due = !is_idle || now >= self.relisted + IDLE_INTERVAL;
        if is_due {
            self.relisted = now;
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_idle_node_with_events_relists_rarely() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let mut pace = Pace::new(start);
        assert!((0..20).all(|second| pace.begin_relist(at(second))));
        pace.has_events = true;
        assert_eq!(Vec::from_iter((20..45).filter(|second| pace.begin_relist(at(*second)))), [29, 39]);
        pace.record_work(at(45));
        assert!((45..55).all(|second| pace.begin_relist(at(second))));
    }
}
