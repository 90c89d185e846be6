//! The spec of a DaemonSet.

use std::sync::LazyLock;

use k8s_openapi::api::apps::v1::{DaemonSet, DaemonSetSpec};

/// A set's spec.
pub(super) fn spec(set: &DaemonSet) -> &DaemonSetSpec {
    static NONE: LazyLock<DaemonSetSpec> = LazyLock::new(DaemonSetSpec::default);
    set.spec.as_ref().unwrap_or(&NONE)
}
