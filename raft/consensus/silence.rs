//! Finds the members that send nothing, so that load balancers can tell a frozen master from a busy one.
//!
//! Invariant: silence is counted in this member's own timer ticks, so its own pause makes no other member silent.

use super::{local::Local, node::Node};
use crate::{metrics::traffic::Traffic, network::transport::host_port};
use parking_lot::Mutex;
use std::{collections::BTreeMap, net::IpAddr};
use tokio::time::sleep_until;

/// The heartbeat intervals after which a member is silent. They are longer than an election.
const SILENT_TICKS: u32 = 13;

/// By member ID: the bytes that were received from it, and the ticks since they last grew.
#[derive(Default)]
pub(super) struct Silence(Mutex<BTreeMap<u64, (u64, u32)>>);

impl Silence {
    /// Never returns.
    pub(super) async fn watch(&self, local: &Local, traffic: &Traffic) {
        loop {
            sleep_until(local.next_tick(local.heartbeat())).await;
            self.tick(traffic.received());
        }
    }

    fn tick(&self, received: impl IntoIterator<Item = (u64, u64)>) {
        let mut known = self.0.lock();
        for (id, bytes) in received {
            let (before, ticks) = known.entry(id).or_default();
            *ticks = if std::mem::replace(before, bytes) == bytes { ticks.saturating_add(1) } else { 0 };
        }
    }

    fn members(&self) -> Vec<u64> {
        self.0.lock().iter().filter(|(_, (_, ticks))| *ticks >= SILENT_TICKS).map(|(id, _)| *id).collect()
    }
}

impl Node {
    /// The addresses of the silent members, if this member leads with a quorum.
    pub(crate) fn silent_peers(&self) -> Option<Vec<IpAddr>> {
        if self.leader() != Some(self.local.id) {
            return None;
        }
        let address = |id| host_port(&self.local.url(id)?).ok()?.0.parse().ok();
        Some(
            self.silence
                .members()
                .into_iter()
                .filter(|id| *id != self.local.id)
                .filter_map(address)
                .collect(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_silent_until_its_next_byte() {
        let silence = Silence::default();
        for tick in 0..=SILENT_TICKS {
            assert!(silence.members().is_empty());
            silence.tick([(1, 5), (2, tick.into())]);
        }
        assert_eq!(silence.members(), [1]);
        silence.tick([(1, 6)]);
        assert!(silence.members().is_empty());
    }
}
