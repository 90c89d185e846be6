//! Rate limits on NoExecute taints for unready nodes, to prevent mass eviction.
//!
//! When many nodes appear to fail at once, the network or the control plane is the likelier cause, and their pods are
//! still running. Zones and rates follow upstream.

use std::time::Duration;

use k8s_openapi::api::core::v1::Node;

use super::{State, Timing};
use crate::{
    framework::{
        controller::Context,
        indexes::{READY, UNREADY},
        store::{Index, Stores},
    },
    node::zone,
};

/// Maximum delay before a node that is waiting for its taint is checked again. The allowed rate can change in
/// the meantime, because it depends on the other nodes.
const MAX_RECHECK_DELAY: Duration = Duration::from_secs(10);
/// Retry delay while waiting for a recent heartbeat from any other node.
const HEARTBEAT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Whether no node is ready. No pod is evicted then.
pub(super) fn is_outage(stores: &Stores) -> bool {
    stores.nodes.count_by(Index::Counted, READY) == 0 && stores.nodes.count_by(Index::Counted, UNREADY) > 0
}

/// Whether this node is ready and no other is.
pub(super) fn is_only_ready(stores: &Stores, node: &Node) -> bool {
    stores.nodes.count_by(Index::Counted, READY) == 1
        && stores.nodes.any_by(Index::Counted, READY, |one| one.metadata.name == node.metadata.name)
}

/// Nodes per second that may be tainted in a zone.
fn rate(timing: &Timing, stores: &Stores, zone: &str) -> f64 {
    let all = stores.nodes.count_by(Index::Zone, zone);
    let down = stores.nodes.count_by(Index::UnreadyInZone, zone);
    #[allow(clippy::cast_precision_loss)]
    let is_partly_down = down > 2 && down < all && down as f64 / all as f64 >= timing.unhealthy;
    match (is_partly_down, all > timing.large) {
        (false, _) => timing.rate,
        (true, true) => timing.secondary_rate,
        (true, false) => 0.0,
    }
}

impl State {
    /// Lets a node be tainted now, or returns how long it has to wait.
    pub(super) fn try_acquire(
        &mut self,
        timing: &Timing,
        context: &Context<'_>,
        node: &Node,
    ) -> Result<(), Duration> {
        let stores = context.stores;
        let zone = zone(node);
        let age = |at: Duration| context.uptime.saturating_sub(at);
        // After an outage the nodes return one by one: each gets the whole grace period.
        if let Some(since) = self.outage_ended.map(age).filter(|since| *since < timing.grace) {
            return Err(timing.grace.saturating_sub(since));
        }
        // Nodes that lose contact at the same time become Unknown up to one heartbeat interval apart. Pods
        // with short tolerations would be evicted from the first such node before the outage is recognized.
        // So taint a node only if another node has sent a heartbeat recently.
        let is_alive = |node: &Node| {
            let health = node.metadata.name.as_ref().and_then(|name| self.health.get(name));
            health.is_some_and(|health| age(health.seen) <= timing.grace / 2)
        };
        let has_nodes = [READY, UNREADY].iter().any(|state| stores.nodes.count_by(Index::Counted, state) > 0);
        if has_nodes && !stores.nodes.any_by(Index::Counted, READY, is_alive) {
            return Err(HEARTBEAT_RETRY_DELAY);
        }
        let pause =
            Duration::try_from_secs_f64(1.0 / rate(timing, stores, &zone)).map_err(|_| MAX_RECHECK_DELAY)?;
        if let Some(since) = self.evicted.get(&zone).copied().map(age).filter(|since| *since < pause) {
            return Err(pause.saturating_sub(since).min(MAX_RECHECK_DELAY));
        }
        self.evicted.insert(zone, context.uptime);
        Ok(())
    }
}
