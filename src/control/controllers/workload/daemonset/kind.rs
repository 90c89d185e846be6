//! The spec of a DaemonSet.

use std::sync::LazyLock;

use k8s_openapi::api::apps::v1::{DaemonSet, DaemonSetSpec};

/// The DaemonSet's spec, or an empty one.
pub(super) fn spec(set: &DaemonSet) -> &DaemonSetSpec {
    static NONE: LazyLock<DaemonSetSpec> = LazyLock::new(DaemonSetSpec::default);
    set.spec.as_ref().unwrap_or(&NONE)
}
