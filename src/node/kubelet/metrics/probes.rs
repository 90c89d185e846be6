//! The metrics of `/metrics/probes`. The series of a probe last as long as its pod.

use std::{sync::LazyLock, time::Duration};

use prometheus_client::{
    metrics::{counter::Counter, family::Family},
    registry::Registry,
};

use super::{Durations, short};

type Labels = Vec<(&'static str, String)>;

/// The values of the label `result`.
const RESULTS: [&str; 3] = ["successful", "failed", "unknown"];

static RESULT_COUNTS: LazyLock<Family<Labels, Counter>> = LazyLock::new(Family::default);
static DURATIONS: LazyLock<Durations<Labels>> = LazyLock::new(|| Family::new_with_constructor(short));

/// The series of one probe of a container. They are removed when this is dropped.
pub(crate) struct Series {
    labels: Labels,
    pod_uid: String,
}

impl Series {
    /// `kind` is `Liveness`, `Readiness` or `Startup`.
    pub(crate) fn of(namespace: &str, pod: &str, pod_uid: &str, container: &str, kind: &str) -> Self {
        let labels = [("container", container), ("namespace", namespace), ("pod", pod), ("probe_type", kind)];
        Self {
            labels: labels.map(|(name, value)| (name, value.to_owned())).into(),
            pod_uid: pod_uid.to_owned(),
        }
    }

    /// Records a result: whether the probe succeeded, or `None` if it could not be run.
    pub(crate) fn record(&self, succeeded: Option<bool>, took: Duration) {
        let result = RESULTS[succeeded.map_or(2, |succeeded| usize::from(!succeeded))];
        RESULT_COUNTS.get_or_create(&self.with(result)).inc();
        DURATIONS.get_or_create(&self.labels).observe(took.as_secs_f64());
    }

    fn with(&self, result: &str) -> Labels {
        let more = [("pod_uid", self.pod_uid.clone()), ("result", result.to_owned())];
        self.labels.iter().cloned().chain(more).collect()
    }
}

impl Drop for Series {
    fn drop(&mut self) {
        for result in RESULTS {
            RESULT_COUNTS.remove(&self.with(result));
        }
        DURATIONS.remove(&self.labels);
    }
}

pub(crate) fn registry() -> Registry {
    let mut registry = Registry::default();
    registry.register("prober_probe", "Probes of containers, by result", RESULT_COUNTS.clone());
    registry.register("prober_probe_duration_seconds", "Duration of probes", DURATIONS.clone());
    registry
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_end_with_their_pod() {
        let page = || serve::metrics::text(&registry()).unwrap();
        let series = Series::of("shop", "probed", "u", "web", "Liveness");
        for result in [Some(false), Some(false), Some(true)] {
            series.record(result, Duration::ZERO);
        }
        let labels = r#"container="web",namespace="shop",pod="probed",probe_type="Liveness""#;
        for line in [
            format!(r#"prober_probe_total{{{labels},pod_uid="u",result="failed"}} 2"#),
            format!("prober_probe_duration_seconds_count{{{labels}}} 3"),
        ] {
            assert!(page().contains(&line), "no {line} in {}", page());
        }
        drop(series);
        assert!(!page().contains("probed"), "{}", page());
    }
}
