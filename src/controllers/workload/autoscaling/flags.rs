//! Flags of the autoscaler, with upstream's names.

use std::time::Duration;

/// Flags with upstream's names.
#[derive(clap::Args, Debug, Clone)]
pub struct AutoscalerFlags {
    /// Time between two looks at a HorizontalPodAutoscaler's metrics.
    #[arg(long, default_value = "15s", value_parser = serve::flags::duration)]
    pub horizontal_pod_autoscaler_sync_period: Duration,
    /// The highest recommendation of this long counts when scaling down, unless the autoscaler's behavior says otherwise.
    #[arg(long, default_value = "5m", value_parser = serve::flags::duration)]
    pub horizontal_pod_autoscaler_downscale_stabilization: Duration,
    /// The ratio of a metric to its target may differ from 1 by this much before anything is scaled.
    #[arg(long, default_value_t = 0.1)]
    pub horizontal_pod_autoscaler_tolerance: f64,
    /// For this long after a pod's start, CPU samples from before it was ready do not count.
    #[arg(long, default_value = "5m", value_parser = serve::flags::duration)]
    pub horizontal_pod_autoscaler_cpu_initialization_period: Duration,
    /// A pod that became unready within this long after its start was not ready yet.
    #[arg(long, default_value = "30s", value_parser = serve::flags::duration)]
    pub horizontal_pod_autoscaler_initial_readiness_delay: Duration,
    /// HorizontalPodAutoscalers worked on at a time; those that wait for metrics do not count.
    #[arg(long, default_value_t = 5)]
    pub concurrent_horizontal_pod_autoscaler_syncs: usize,
}
