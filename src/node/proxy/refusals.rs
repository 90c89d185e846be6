//! The Events for Services and pods that ask for a port of a host.

use std::collections::BTreeSet;

use client::{EventType, Recorder};
use k8s_openapi::api::core::v1::ObjectReference;

/// The refusals that have been reported and still apply, by the UID of their object.
#[derive(Default)]
pub(crate) struct Reported(BTreeSet<(Option<String>, String)>);

impl Reported {
    /// Records an Event for each of the `current` refusals that is new.
    pub(crate) fn update(
        &mut self,
        recorder: &Recorder,
        current: impl Iterator<Item = (ObjectReference, String)>,
    ) {
        let before = std::mem::take(&mut self.0);
        for (about, message) in current {
            let key = (about.uid.clone(), message.clone());
            if !before.contains(&key) {
                tracing::warn!(
                    kind = about.kind,
                    namespace = about.namespace,
                    name = about.name,
                    "{message}"
                );
                recorder.event(&about, EventType::Warning, "PortReserved", message);
            }
            self.0.insert(key);
        }
    }
}
