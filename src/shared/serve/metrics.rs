//! `/metrics` in Prometheus' text format, including the standard process metrics.

use axum::{
    Router,
    http::{StatusCode, header},
    response::{IntoResponse, Response},
    routing::get,
};
use procfs::process::{LimitValue, Process};
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{
        counter::ConstCounter,
        family::Family,
        gauge::{ConstGauge, Gauge},
    },
    registry::Registry,
};
use std::sync::Arc;

const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
pub(crate) const START_HELP: &str = "Start time of the process since unix epoch in seconds";

/// A registry that has the metrics of the process.
#[must_use]
pub fn process_registry() -> Registry {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(ProcessCollector));
    registry
}

/// A registry for a Kubernetes component: it has the metrics of the process, and the version.
#[must_use]
pub fn registry() -> Registry {
    let mut registry = process_registry();
    let build = Family::<[(&str, &str); 3], Gauge>::default();
    let (git_version, minor) = (crate::version::git_version(), crate::version::minor());
    build.get_or_create(&[("git_version", git_version), ("major", "1"), ("minor", minor)]).set(1);
    registry.register("kubernetes_build_info", "The Kubernetes version that this build implements", build);
    registry
}

#[expect(clippy::cast_precision_loss, reason = "Prometheus' numbers are floating")]
fn seconds(ticks: u64) -> f64 {
    ticks as f64 / procfs::ticks_per_second() as f64
}

/// When this process started, in Unix seconds.
#[expect(clippy::cast_precision_loss, reason = "Prometheus' numbers are floating")]
pub(crate) fn start_time() -> Option<f64> {
    let stat = Process::myself().ok()?.stat().ok()?;
    Some(procfs::boot_time_secs().ok()? as f64 + seconds(stat.starttime))
}

/// Collects the standard `process_*` metrics of Prometheus' client libraries, and the number of panics.
#[derive(Debug)]
struct ProcessCollector;

impl Collector for ProcessCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        let panics = ConstCounter::new(platform::tasks::panics());
        let help = "Number of panics in this process. Each is a bug, and is logged.";
        panics.encode(encoder.encode_descriptor("trireme_panics", help, None, panics.metric_type())?)?;
        let Ok(process) = Process::myself() else { return Ok(()) };
        let Ok(stat) = process.stat() else { return Ok(()) };
        let cpu = ConstCounter::new(seconds(stat.utime + stat.stime));
        let help = "Total user and system CPU time spent in seconds.";
        cpu.encode(encoder.encode_descriptor("process_cpu_seconds", help, None, cpu.metric_type())?)?;
        let files = process.fd_count().unwrap_or_default() as u64;
        let most = match process.limits().map(|limits| limits.max_open_files.soft_limit) {
            Ok(LimitValue::Value(most)) => most,
            _ => u64::MAX,
        };
        let memory = stat.rss * procfs::page_size();
        #[expect(clippy::cast_precision_loss, reason = "Prometheus' numbers are floating")]
        let gauges = [
            ("process_resident_memory_bytes", "Resident memory size in bytes.", memory as f64),
            ("process_virtual_memory_bytes", "Virtual memory size in bytes.", stat.vsize as f64),
            ("process_start_time_seconds", START_HELP, start_time().unwrap_or_default()),
            ("process_open_fds", "Number of open file descriptors.", files as f64),
            ("process_max_fds", "Maximum number of open file descriptors.", most as f64),
        ];
        for (name, help, value) in gauges {
            let gauge = ConstGauge::new(value);
            gauge.encode(encoder.encode_descriptor(name, help, None, gauge.metric_type())?)?;
        }
        Ok(())
    }
}

/// Serves `registry` at `/metrics`. Register everything first: the registry is shared from here on.
pub fn router(registry: Registry) -> Router {
    let registry = Arc::new(registry);
    Router::new().route("/metrics", get(move || std::future::ready(render(&registry))))
}

/// The response for a scrape of `registry`.
#[must_use]
pub fn render(registry: &Registry) -> Response {
    match text(registry) {
        Ok(text) => ([(header::CONTENT_TYPE, CONTENT_TYPE)], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

/// The text of a scrape of `registry`.
///
/// # Errors
/// When a metric cannot be written.
pub fn text(registry: &Registry) -> Result<String, std::fmt::Error> {
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, registry)?;
    Ok(text)
}

#[cfg(test)]
mod tests {
    #[test]
    fn process_metrics_are_exported() {
        let text = super::text(&super::registry()).unwrap();
        let value = |name: &str| {
            let found = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
            found.unwrap_or_else(|| panic!("no {name} in {text}")).parse::<f64>().unwrap()
        };
        let before = value("trireme_panics_total");
        platform::tasks::report_panics();
        platform::tasks::contain(|| panic!("planted"));
        drop(std::panic::take_hook());
        let after = super::text(&super::process_registry()).unwrap();
        assert!(after.contains(&format!("trireme_panics_total {}\n", before + 1.0)), "{after}");
        assert!(value("process_cpu_seconds_total") >= 0.0);
        assert!(value("process_resident_memory_bytes") > 1e6);
        assert!(value("process_start_time_seconds") > 1.7e9);
        assert!(value("process_max_fds") > value("process_open_fds"));
        assert!(text.contains("kubernetes_build_info{git_version=\"v1.37.0\""), "{text}");
    }
}
