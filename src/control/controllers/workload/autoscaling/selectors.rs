//! Detects autoscalers that select the same pods and would therefore work against each other.

use std::{collections::HashMap, sync::Arc};

use meta::selector::LabelSelector;
use parking_lot::Mutex;

use crate::{
    common::{select, slim_pod::Pod},
    framework::controller::Key,
};

/// The selector of each autoscaler's target, as last seen.
#[derive(Default)]
pub(super) struct Selectors(Mutex<HashMap<Key, LabelSelector>>);

impl Selectors {
    /// Records an autoscaler's selector. If more than one autoscaler selects any of its pods, returns them
    /// all.
    pub(super) fn overlapping(
        &self,
        key: &Key,
        selector: &LabelSelector,
        pods: &[Arc<Pod>],
    ) -> Option<Vec<Key>> {
        let mut known = self.0.lock();
        known.insert(key.clone(), selector.clone());
        let selects =
            |selector: &LabelSelector| pods.iter().any(|pod| select::satisfies(selector, pod.labels()));
        let near = known.iter().filter(|(other, _)| other.namespace == key.namespace);
        let mut all: Vec<Key> = near.filter(|(_, s)| selects(s)).map(|(other, _)| other.clone()).collect();
        all.sort();
        (all.len() > 1).then_some(all)
    }

    pub(super) fn clear(&self) {
        self.0.lock().clear();
    }

    pub(super) fn forget(&self, key: &Key) {
        self.0.lock().remove(key);
    }
}
