//! Checks the metrics that the rules and dashboards of kubernetes-mixin use.

use crate::demo::Demo;

/// Metrics endpoints, each with the metrics that must have samples in a cluster that has been used.
const PAGES: [(&str, &[&str]); 3] = [
    (
        "/metrics",
        &[
            "aggregator_unavailable_apiservice",
            "apiserver_client_certificate_expiration_seconds_bucket",
            "apiserver_current_inflight_requests",
            "apiserver_request_sli_duration_seconds_bucket",
            "apiserver_request_total",
            "kubernetes_build_info",
            "process_cpu_seconds_total",
            "process_resident_memory_bytes",
        ],
    ),
    (
        "/api/v1/nodes/w1/proxy/metrics",
        &[
            "kubelet_certificate_manager_client_ttl_seconds",
            "kubelet_cgroup_manager_duration_seconds_bucket",
            "kubelet_node_name",
            "kubelet_pleg_relist_duration_seconds_bucket",
            "kubelet_pleg_relist_interval_seconds_bucket",
            "kubelet_pod_start_duration_seconds_bucket",
            "kubelet_pod_worker_duration_seconds_bucket",
            "kubelet_running_containers",
            "kubelet_running_pods",
            "kubelet_runtime_operations_duration_seconds_bucket",
            "kubelet_runtime_operations_total",
            "process_resident_memory_bytes",
            "rest_client_request_duration_seconds_bucket",
            "rest_client_requests_total",
            "storage_operation_duration_seconds_bucket",
            "volume_manager_total_volumes",
        ],
    ),
    (
        "/api/v1/nodes/w1/proxy/metrics/cadvisor",
        &[
            "container_cpu_usage_seconds_total",
            "container_memory_cache",
            "container_memory_rss",
            "container_memory_swap",
            "container_memory_working_set_bytes",
            "container_network_receive_bytes_total",
            "container_network_transmit_packets_dropped_total",
            "container_spec_memory_limit_bytes",
        ],
    ),
];

pub(crate) fn pages(demo: &Demo) {
    for (path, names) in PAGES {
        let page = demo.kubectl(&["get", "--raw", path]);
        let has = |name: &str| {
            page.lines().any(|line| line.strip_prefix(name).is_some_and(|rest| rest.starts_with(['{', ' '])))
        };
        let missing: Vec<_> = names.iter().filter(|name| !has(name)).collect();
        assert!(missing.is_empty(), "{path} has no samples of {missing:?}");
    }
}
