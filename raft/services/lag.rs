//! The metrics `trireme_store_lag_*`. Each member reports what it has not applied yet, and the leader also what each
//! other member has not stored yet. A member that gets no entries cannot tell that itself.

use super::member::Member;
use crate::metrics::lag::Lag;
use openraft::async_runtime::watch::WatchReceiver;
use prometheus_client::{
    metrics::{family::Family, gauge::Gauge},
    registry::Registry,
};
use std::{collections::BTreeMap, time::Duration};
use tokio::time::{Instant, sleep_until};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);

impl Member {
    /// Samples the lags, so that their times do not depend on scrapes. Never returns.
    pub(crate) async fn sample_lags(&self) {
        loop {
            self.lags();
            sleep_until(self.node.local.next_tick(SAMPLE_INTERVAL)).await;
        }
    }

    /// The lags by member ID.
    fn lags(&self) -> BTreeMap<u64, Lag> {
        let local = &self.node.local;
        let raft = local.raft.metrics().borrow_watched().clone();
        let others = raft.replication.iter().flatten().filter(|(id, _)| **id != local.id);
        let stored = others.map(|(id, matched)| (*id, matched.as_ref().map(|log| log.index)));
        let members = stored.chain([(local.id, Some(local.machine.applied()))]);
        self.metrics.lags.sample(raft.local_committed.map_or(0, |id| id.index), members, Instant::now())
    }

    pub(super) fn register_lags(&self, registry: &mut Registry) {
        let [entries, seconds]: [Family<[(&str, String); 2], Gauge>; 2] = Default::default();
        let published = self.node.local.machine.members();
        let number = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
        for (id, lag) in self.lags() {
            let name = published.iter().find(|member| member.id == id).map_or("", |member| &member.name);
            // The encoder escapes nothing.
            let name = name.replace(|letter: char| letter.is_control() || "\"\\".contains(letter), "_");
            let labels = [("member", format!("{id:x}")), ("name", name)];
            entries.get_or_create(&labels).set(number(lag.entries));
            seconds.get_or_create(&labels).set(number(lag.time.as_secs()));
        }
        registry.register("trireme_store_lag_entries", "Committed entries that a member lacks", entries);
        registry.register(
            "trireme_store_lag_seconds",
            "Age of the oldest entry that a member lacks",
            seconds,
        );
    }
}
