//! Prometheus metrics under upstream's names: `/metrics` for the kubelet itself, `/metrics/resource` for
//! metrics-server, `/metrics/cadvisor` for container dashboards, and `/metrics/probes`.

use std::fmt::{Display, Write};

use axum::{
    extract::State,
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

use super::{
    app::{Shared, text},
    disks,
    usage::{self, ContainerUsage, PodUsage},
};
use crate::{
    context::Context,
    csi::Usage,
    manager::Manager,
    metrics,
    node::{certificates, usage as node},
    os::cgroup::stats::Disk,
    podspec::{name, namespace, resources::CPU_PERIOD},
    runtime::{
        self,
        samples::{self, number},
    },
    volume,
};

/// A response in Prometheus' text format.
#[derive(Default)]
struct Exposition(String);

impl Exposition {
    /// Begins a metric; its samples follow.
    fn metric(&mut self, name: &str, kind: &str) {
        let _ = writeln!(self.0, "# TYPE {name} {kind}");
    }

    /// Appends OpenMetrics text, converting it: counter names get `_total`, and `# EOF` is dropped.
    fn open_metrics(&mut self, text: &str) {
        for line in text.lines() {
            match line.strip_prefix("# TYPE ").and_then(|line| line.split_once(' ')) {
                Some((name, "counter")) => self.metric(&format!("{name}_total"), "counter"),
                Some((name, kind)) => self.metric(name, kind),
                None if line.starts_with('#') => {}
                None => self.0.extend([line, "\n"]),
            }
        }
    }

    /// One sample; `at` is in milliseconds.
    fn sample(&mut self, name: &str, labels: &[(&str, &str)], value: impl Display, at: Option<i64>) {
        self.0.push_str(name);
        for (position, (label, value)) in labels.iter().enumerate() {
            let value = value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
            let _ = write!(self.0, "{}{label}=\"{value}\"", if position == 0 { '{' } else { ',' });
        }
        let _ = write!(self.0, "{} {value}", if labels.is_empty() { "" } else { "}" });
        let _ = at.map(|at| write!(self.0, " {at}"));
        self.0.push('\n');
    }
}

fn answer(page: String) -> Response {
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], page).into_response()
}

fn seconds(nanoseconds: u64) -> String {
    format!("{}.{:09}", nanoseconds / 1_000_000_000, nanoseconds % 1_000_000_000)
}

/// The runtime's timestamp of the measurement, in milliseconds.
fn measured(one: &ContainerUsage) -> Option<i64> {
    one.stats.cpu.as_ref().map(|cpu| cpu.timestamp / 1_000_000)
}

fn started(one: &ContainerUsage) -> Option<String> {
    one.instance.started_at.map(|at| format!("{:.3}", at.as_duration().as_secs_f64()))
}

/// `/metrics`.
pub(super) async fn kubelet_metrics(State(app): Shared) -> Response {
    let snapshots = app.manager.snapshots();
    let mut page = Exposition::default();
    page.metric("kubelet_node_name", "gauge");
    page.sample("kubelet_node_name", &[("node", &app.context.config.node)], 1, None);
    page.metric("kubelet_running_pods", "gauge");
    let running = snapshots.iter().filter(|one| one.view.ready_sandbox().is_some()).count();
    page.sample("kubelet_running_pods", &[], running, None);
    page.metric("kubelet_running_containers", "gauge");
    let containers: usize = snapshots.iter().map(|one| one.view.alive().count()).sum();
    page.sample("kubelet_running_containers", &[("container_state", "running")], containers, None);
    page.metric("kubelet_evictions", "counter");
    for (signal, count) in app.context.health.evictions() {
        page.sample("kubelet_evictions", &[("eviction_signal", signal)], count, None);
    }
    write_volumes(&mut page, &disks::claims(&app.context, &snapshots).await);
    write_standbys(&mut page, &app.context);
    let pods = snapshots.iter().filter(|one| !one.terminated);
    let pods = pods.map(|one| (&*one.allocated, one.view.ready_sandbox().is_some()));
    page.metric("volume_manager_total_volumes", "gauge");
    for (plugin, counts) in volume::counts(pods) {
        for (state, count) in ["desired_state_of_world", "actual_state_of_world"].iter().zip(counts) {
            let labels = [("plugin_name", plugin.as_str()), ("state", *state)];
            page.sample("volume_manager_total_volumes", &labels, count, None);
        }
    }
    for (purpose, left, failures) in certificates::state(&app.context.config) {
        let name = format!("kubelet_certificate_manager_{purpose}_ttl_seconds");
        page.metric(&name, "gauge");
        page.sample(&name, &[], left.map_or("+Inf".into(), |left| left.to_string()), None);
        // Upstream's names for the two counters do not follow one pattern.
        let name = match purpose {
            "client" => "kubelet_certificate_manager_client_expiration_renew_errors",
            _ => "kubelet_server_expiration_renew_errors",
        };
        page.metric(name, "counter");
        page.sample(name, &[], failures, None);
    }
    page.open_metrics(&serve::metrics::text(&metrics::registry()).unwrap_or_default());
    answer(page.0)
}

/// `/metrics/probes`.
pub(super) async fn probes() -> Response {
    let mut page = Exposition::default();
    page.open_metrics(&serve::metrics::text(&metrics::probes::registry()).unwrap_or_default());
    answer(page.0)
}

/// `kubelet_volume_stats_…` of claims.
fn write_volumes(page: &mut Exposition, claims: &disks::Claims) {
    let bytes: fn(&Usage) -> Option<[u64; 3]> = |usage| usage.bytes;
    let inodes: fn(&Usage) -> Option<[u64; 3]> = |usage| usage.inodes;
    for (metric, of, place) in [
        ("available_bytes", bytes, 0),
        ("capacity_bytes", bytes, 1),
        ("used_bytes", bytes, 2),
        ("inodes", inodes, 1),
        ("inodes_free", inodes, 0),
        ("inodes_used", inodes, 2),
    ] {
        let name = format!("kubelet_volume_stats_{metric}");
        page.metric(&name, "gauge");
        for ((namespace, claim), usage) in claims {
            if let Some(values) = of(usage) {
                let labels = [("namespace", namespace.as_str()), ("persistentvolumeclaim", claim.as_str())];
                page.sample(&name, &labels, values[place], None);
            }
        }
    }
}

fn write_standbys(page: &mut Exposition, context: &Context) {
    let name = "kubelet_volume_standby_lag_seconds";
    page.metric(name, "gauge");
    for progress in volume_node::replication::progress::list(&context.config.root).values() {
        let (namespace, claim) = progress.claim.split_once('/').unwrap_or_default();
        let lag = progress.lag().map_or("+Inf".into(), |seconds| format!("{seconds:.3}"));
        page.sample(name, &[("namespace", namespace), ("persistentvolumeclaim", claim)], lag, None);
    }
}

/// `/metrics/resource`.
pub(super) async fn resource(State(app): Shared) -> Response {
    answer(resource_metrics(&app.context, &app.manager).await)
}

/// The text of `/metrics/resource`: CPU and memory of the node, its pods and their containers.
pub async fn resource_metrics(context: &Context, manager: &Manager) -> String {
    let mut page = Exposition::default();
    let now = Timestamp::now().as_millisecond();
    if let (Some(cpu), Some(memory)) = (samples::cpu(), node::memory()) {
        page.metric("node_cpu_usage_seconds_total", "counter");
        page.sample("node_cpu_usage_seconds_total", &[], seconds(cpu), Some(now));
        page.metric("node_memory_working_set_bytes", "gauge");
        page.sample("node_memory_working_set_bytes", &[], memory.working, Some(now));
    }
    let sample = context.samples.last(context.runtime.as_ref()).await;
    let failed = u8::from(sample.is_err());
    match sample {
        Ok(sample) => write_pods(&mut page, &usage::pods(context, manager, &sample)),
        Err(error) => tracing::warn!(%error, "cannot read container statistics"),
    }
    page.metric("resource_scrape_error", "gauge");
    page.sample("resource_scrape_error", &[], failed, None);
    page.0
}

fn write_pods(page: &mut Exposition, pods: &[PodUsage]) {
    type Getter = fn(&ContainerUsage) -> Option<String>;
    let families: [(&str, &str, Getter, bool); 3] = [
        ("container_cpu_usage_seconds_total", "counter", |one| Some(seconds(one.cpu())), true),
        ("container_memory_working_set_bytes", "gauge", |one| Some(one.memory().to_string()), true),
        ("container_start_time_seconds", "gauge", started, false),
    ];
    for (metric, kind, figure, timed) in families {
        page.metric(metric, kind);
        for (pod, one) in pods.iter().flat_map(|pod| pod.containers.iter().map(move |one| (&pod.pod, one))) {
            let labels = [
                ("container", one.instance.name.as_str()),
                ("namespace", namespace(pod)),
                ("pod", name(pod)),
            ];
            if let Some(value) = figure(one) {
                page.sample(metric, &labels, value, measured(one).filter(|_| timed));
            }
        }
    }
    let running = || pods.iter().filter(|pod| !pod.containers.is_empty());
    for (metric, kind) in
        [("pod_cpu_usage_seconds_total", "counter"), ("pod_memory_working_set_bytes", "gauge")]
    {
        page.metric(metric, kind);
        for pod in running() {
            let value = if kind == "counter" { seconds(pod.cpu()) } else { pod.memory().to_string() };
            let at = pod.containers.iter().filter_map(measured).max();
            page.sample(metric, &[("namespace", namespace(&pod.pod)), ("pod", name(&pod.pod))], value, at);
        }
    }
}

/// `/metrics/cadvisor`.
pub(super) async fn cadvisor(State(app): Shared) -> Response {
    match container_metrics(&app.context, &app.manager).await {
        Ok(page) => answer(page),
        Err(error) => text(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
    }
}

/// The text of `/metrics/cadvisor`.
///
/// # Errors
/// When the runtime does not return container statistics.
pub async fn container_metrics(context: &Context, manager: &Manager) -> runtime::Result<String> {
    let sample = context.samples.last(context.runtime.as_ref()).await?;
    let pods = usage::pods_in_detail(context, manager, &sample);
    for one in pods.iter().flat_map(|pod| &pod.containers).filter(|one| one.kernel.disks.is_empty()) {
        context.cgroups.enable_io_accounting(&one.group);
    }
    let mut page = Exposition::default();
    page.metric("machine_cpu_cores", "gauge");
    page.sample("machine_cpu_cores", &[], crate::os::cpus::online(), None);
    let memory = node::memory();
    if let Some(memory) = memory {
        page.metric("machine_memory_bytes", "gauge");
        page.sample("machine_memory_bytes", &[], memory.total, None);
    }
    let whole = [
        ("container_cpu_usage_seconds_total", samples::cpu().map(seconds)),
        ("container_memory_working_set_bytes", memory.map(|memory| memory.working.to_string())),
        ("container_memory_usage_bytes", memory.map(|memory| memory.used.to_string())),
    ];
    write_containers(&mut page, &pods, &whole);
    write_disks(&mut page, &pods);
    write_networks(&mut page, &pods);
    Ok(page.0)
}

type Getter = fn(&ContainerUsage) -> Option<String>;

/// cAdvisor's metrics of a container.
const CONTAINER_METRICS: [(&str, &str, Getter); 15] = [
    ("container_cpu_usage_seconds_total", "counter", |one| Some(seconds(one.cpu()))),
    ("container_cpu_cfs_periods_total", "counter", |one| Some(one.kernel.throttling?.periods.to_string())),
    ("container_cpu_cfs_throttled_periods_total", "counter", |one| {
        Some(one.kernel.throttling?.throttled.to_string())
    }),
    ("container_cpu_cfs_throttled_seconds_total", "counter", |one| {
        Some(seconds(one.kernel.throttling?.nanoseconds))
    }),
    ("container_memory_working_set_bytes", "gauge", |one| Some(one.memory().to_string())),
    ("container_memory_usage_bytes", "gauge", |one| {
        number(one.stats.memory.as_ref()?.usage_bytes.as_ref()).map(|bytes| bytes.to_string())
    }),
    ("container_memory_rss", "gauge", |one| {
        number(one.stats.memory.as_ref()?.rss_bytes.as_ref()).map(|bytes| bytes.to_string())
    }),
    ("container_memory_cache", "gauge", |one| Some(one.kernel.memory?.cache.to_string())),
    ("container_memory_swap", "gauge", |one| Some(one.kernel.memory?.swap.to_string())),
    ("container_spec_memory_limit_bytes", "gauge", |one| Some(one.limits[0].to_string())),
    ("container_spec_cpu_quota", "gauge", |one| (one.limits[1] > 0).then(|| one.limits[1].to_string())),
    ("container_spec_cpu_period", "gauge", |_| Some(CPU_PERIOD.to_string())),
    ("container_fs_usage_bytes", "gauge", |one| {
        number(one.stats.writable_layer.as_ref()?.used_bytes.as_ref()).map(|bytes| bytes.to_string())
    }),
    ("container_start_time_seconds", "gauge", started),
    ("container_last_seen", "gauge", |one| Some((measured(one)? / 1000).to_string())),
];

/// The metrics that come from the runtime's last sample and carry its timestamp. The others are read at each
/// scrape, and Prometheus rejects a second value for the same timestamp.
const SAMPLED_METRICS: [&str; 4] = [
    "container_cpu_usage_seconds_total",
    "container_memory_working_set_bytes",
    "container_memory_usage_bytes",
    "container_memory_rss",
];

/// The metrics of all containers; `whole` has those of the machine, which is reported as the cgroup `/`.
fn write_containers(page: &mut Exposition, pods: &[PodUsage], whole: &[(&str, Option<String>)]) {
    for (metric, kind, figure) in CONTAINER_METRICS {
        page.metric(metric, kind);
        let total = (metric == "container_cpu_usage_seconds_total").then_some(("cpu", "total"));
        if let Some((_, Some(value))) = whole.iter().find(|(name, _)| *name == metric) {
            let labels: Vec<_> = total.into_iter().chain([("id", "/")]).collect();
            page.sample(metric, &labels, value, None);
        }
        for (pod, one) in pods.iter().flat_map(|pod| pod.containers.iter().map(move |one| (&pod.pod, one))) {
            if let Some(value) = figure(one) {
                page.sample(
                    metric,
                    &labels(pod, one, total),
                    value,
                    measured(one).filter(|_| SAMPLED_METRICS.contains(&metric)),
                );
            }
        }
    }
}

/// cAdvisor's labels of a container; `more` is inserted in alphabetical order.
fn labels<'a>(
    pod: &'a Pod,
    one: &'a ContainerUsage,
    more: Option<(&'a str, &'a str)>,
) -> Vec<(&'a str, &'a str)> {
    let container = [("container", one.instance.name.as_str())].into_iter().chain(more);
    let rest = [
        ("id", one.group.as_str()),
        ("image", &one.image),
        ("name", &one.instance.id),
        ("namespace", namespace(pod)),
        ("pod", name(pod)),
    ];
    container.chain(rest).collect()
}

fn write_disks(page: &mut Exposition, pods: &[PodUsage]) {
    type Count = fn(&Disk) -> u64;
    let families: [(&str, Count); 4] = [
        ("container_fs_reads_total", |disk| disk.reads),
        ("container_fs_reads_bytes_total", |disk| disk.read_bytes),
        ("container_fs_writes_total", |disk| disk.writes),
        ("container_fs_writes_bytes_total", |disk| disk.written_bytes),
    ];
    for (metric, count) in families {
        page.metric(metric, "counter");
        for (pod, one) in pods.iter().flat_map(|pod| pod.containers.iter().map(move |one| (&pod.pod, one))) {
            for disk in &one.kernel.disks {
                page.sample(metric, &labels(pod, one, Some(("device", &disk.device))), count(disk), None);
            }
        }
    }
}

fn write_networks(page: &mut Exposition, pods: &[PodUsage]) {
    type Count = fn(&procfs::net::DeviceStatus) -> u64;
    let families: [(&str, Count); 8] = [
        ("container_network_receive_bytes_total", |device| device.recv_bytes),
        ("container_network_receive_packets_total", |device| device.recv_packets),
        ("container_network_receive_errors_total", |device| device.recv_errs),
        ("container_network_receive_packets_dropped_total", |device| device.recv_drop),
        ("container_network_transmit_bytes_total", |device| device.sent_bytes),
        ("container_network_transmit_packets_total", |device| device.sent_packets),
        ("container_network_transmit_errors_total", |device| device.sent_errs),
        ("container_network_transmit_packets_dropped_total", |device| device.sent_drop),
    ];
    for (metric, count) in families {
        page.metric(metric, "counter");
        for pod in pods {
            for device in &pod.network {
                let labels = [
                    ("id", pod.group.as_str()),
                    ("interface", &device.name),
                    ("namespace", namespace(&pod.pod)),
                    ("pod", name(&pod.pod)),
                ];
                page.sample(metric, &labels, count(device), None);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(page: &Exposition) -> Vec<&str> {
        page.0.lines().filter(|line| !line.starts_with('#')).collect()
    }

    #[test]
    fn counters_of_open_metrics_keep_their_type() {
        let mut page = Exposition::default();
        page.open_metrics("# HELP a A.\n# TYPE a counter\na_total 1\n# TYPE b gauge\nb 2\n# EOF\n");
        assert_eq!(page.0, "# TYPE a_total counter\na_total 1\n# TYPE b gauge\nb 2\n");
    }

    #[test]
    fn every_running_container_once() {
        let mut page = Exposition::default();
        write_pods(&mut page, &usage::tests::example());
        let labels = r#"{container="web",namespace="shop",pod="web"}"#;
        assert_eq!(
            lines(&page),
            [
                format!("container_cpu_usage_seconds_total{labels} 1.500000000 1767225600123"),
                format!("container_memory_working_set_bytes{labels} 4096 1767225600123"),
                format!("container_start_time_seconds{labels} 1767225600.500"),
                r#"pod_cpu_usage_seconds_total{namespace="shop",pod="web"} 1.500000000 1767225600123"#.into(),
                r#"pod_memory_working_set_bytes{namespace="shop",pod="web"} 4096 1767225600123"#.into(),
            ]
        );
    }

    #[test]
    fn container_metrics_have_cadvisor_labels() {
        let mut page = Exposition::default();
        write_containers(
            &mut page,
            &usage::tests::example(),
            &[("container_memory_usage_bytes", Some("7".into()))],
        );
        let lines = lines(&page);
        assert_eq!(
            lines[0],
            "container_cpu_usage_seconds_total{container=\"web\",cpu=\"total\",id=\"/kubepods/besteffort/podu/new\",\
             image=\"web:2\",name=\"new\",namespace=\"shop\",pod=\"web\"} 1.500000000 1767225600123"
        );
        assert!(lines.contains(&"container_memory_usage_bytes{id=\"/\"} 7"), "{lines:?}");
    }

    #[tokio::test]
    async fn claims_have_the_figures_of_their_disks() {
        let mut page = Exposition::default();
        let claim = ("shop".to_owned(), "data".to_owned());
        let remote = ("shop".to_owned(), "remote".to_owned());
        let measured = Usage { bytes: Some([1, 3, 2]), inodes: None };
        let local = disks::path_usage(std::env::temp_dir()).await.unwrap();
        write_volumes(&mut page, &[(claim, local), (remote, measured)].into());
        let sample =
            "kubelet_volume_stats_used_bytes{namespace=\"shop\",persistentvolumeclaim=\"remote\"} 2\n";
        assert!(page.0.contains(sample), "{}", page.0);
        let labels = r#"{namespace="shop",persistentvolumeclaim="data"} "#;
        let value = |metric: &str| {
            let start = format!("kubelet_volume_stats_{metric}{labels}");
            lines(&page).iter().find_map(|line| line.strip_prefix(&start)?.parse::<u64>().ok()).unwrap()
        };
        assert!(value("capacity_bytes") > 0);
        assert_eq!(value("used_bytes") + value("available_bytes"), value("capacity_bytes"));
    }

    #[test]
    fn label_values_are_escaped() {
        let mut page = Exposition::default();
        page.sample("m", &[("a", "x\"y\\z\n"), ("b", "")], 1, None);
        assert_eq!(page.0, "m{a=\"x\\\"y\\\\z\\n\",b=\"\"} 1\n");
    }
}
