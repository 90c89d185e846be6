//! Per-key state between reconciles: the expectations of the last writes, and the last error.

use std::{collections::HashMap, time::Duration};

use tokio::time::Instant;

use crate::framework::{controller::Key, executor::Expectation, store::Stores};

/// Stop waiting for a write to appear in the stores after this time. It may never appear if its object was
/// created and deleted between two lists.
pub(super) const EXPECTATION_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct KeyStates {
    states: HashMap<Key, KeyState>,
    next_sweep: Option<Instant>,
}

struct KeyState {
    waits: Vec<Expectation>,
    until: Instant,
    failure: Option<String>,
}

impl KeyStates {
    pub(super) fn has_seen_own_writes(&mut self, stores: &Stores, key: &Key) -> bool {
        let Some(known) = self.states.get_mut(key) else { return true };
        known.waits.retain(|wait| !is_satisfied(stores, wait));
        known.waits.is_empty() || known.until <= Instant::now()
    }

    pub(super) fn last_failure(&self, key: &Key) -> Option<String> {
        self.states.get(key)?.failure.clone()
    }

    /// Records the result of a pass.
    pub(super) fn save(&mut self, key: &Key, waits: Vec<Expectation>, failure: Option<String>) {
        let now = Instant::now();
        self.sweep(now);
        if waits.is_empty() && failure.is_none() {
            self.states.remove(key);
        } else {
            self.states.insert(key.clone(), KeyState { waits, until: now + EXPECTATION_TIMEOUT, failure });
        }
    }

    /// Drops expired expectations, because a key whose pass deleted its object may never have another pass.
    /// Failures stay: their keys are always retried.
    fn sweep(&mut self, now: Instant) {
        if self.next_sweep.is_none_or(|due| due <= now) {
            self.states.retain(|_, state| state.failure.is_some() || now < state.until);
            self.next_sweep = Some(now + EXPECTATION_TIMEOUT);
        }
    }
}

fn is_satisfied(stores: &Stores, wait: &Expectation) -> bool {
    match wait {
        Expectation::Version(resource, key, version) => stores.has_seen(resource, key, *version),
        Expectation::Leaving(resource, key, uid) => stores.is_leaving(resource, key, uid),
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Service;

    use super::*;
    use crate::framework::controller::Resource;

    #[tokio::test(start_paused = true)]
    async fn keys_without_another_pass_are_forgotten() {
        let (mut states, stores) = (KeyStates::default(), Stores::default());
        let key = |second: u32| Key::new("ns", second.to_string());
        states.save(&key(0), Vec::new(), Some("forbidden".into()));
        for second in 1..=600 {
            tokio::time::advance(Duration::from_secs(1)).await;
            let write = Expectation::Version(Resource::of::<Service>(), key(second), 7);
            states.save(&key(second), vec![write], None);
            assert!(states.states.len() <= 60, "after {second} s");
        }
        assert!(states.has_seen_own_writes(&stores, &key(570)));
        assert!(!states.has_seen_own_writes(&stores, &key(571)));
        assert_eq!(states.last_failure(&key(0)).as_deref(), Some("forbidden"));
    }
}
