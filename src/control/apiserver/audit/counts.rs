//! Metrics of the audit log.

use super::policy::Level;
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family},
    registry::Registry,
};

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct Plugin {
    plugin: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct LevelLabels {
    level: String,
}

/// Counters of audit events, errors, levels and rejected requests.
#[derive(Clone, Default)]
pub(crate) struct Counts {
    events: Counter,
    errors: Family<Plugin, Counter>,
    levels: Family<LevelLabels, Counter>,
    rejected: Counter,
}

impl Counts {
    /// Registers the metrics.
    pub(crate) fn register(&self, registry: &mut Registry) {
        // The library adds `_total` to counters.
        registry.register(
            "apiserver_audit_event",
            "Counter of audit events generated and sent to the audit backend",
            self.events.clone(),
        );
        registry.register(
            "apiserver_audit_error",
            "Counter of audit events that failed to be audited properly, by backend",
            self.errors.clone(),
        );
        registry.register(
            "apiserver_audit_level",
            "Counter of policy levels for audit events, 1 per request",
            self.levels.clone(),
        );
        registry.register(
            "apiserver_audit_requests_rejected",
            "Counter of API server requests rejected due to an error in the audit backend",
            self.rejected.clone(),
        );
    }

    pub(super) fn count_event(&self) {
        self.events.inc();
    }

    pub(super) fn count_errors(&self, plugin: &'static str, events: u64) {
        self.errors.get_or_create(&Plugin { plugin }).inc_by(events);
    }

    pub(super) fn count_level(&self, level: Level) {
        self.levels.get_or_create(&LevelLabels { level: level.to_string() }).inc();
    }

    pub(super) fn count_rejected(&self) {
        self.rejected.inc();
    }

    #[cfg(test)]
    pub(super) fn errors(&self, plugin: &'static str) -> u64 {
        self.errors.get_or_create(&Plugin { plugin }).get()
    }
}
