//! Flags of the autoscaler, with upstream's names.

use std::time::Duration;

/// Autoscaler flags, named as upstream.
#[derive(clap::Args, Debug, Clone)]
pub struct AutoscalerFlags {
    /// Interval at which each HorizontalPodAutoscaler's metrics are evaluated.
    #[arg(long, default_value = "15s", value_parser = serve::flags::duration)]
    pub horizontal_pod_autoscaler_sync_period: Duration,
    /// Stabilization window for scaling down: the highest recommendation within it is used. An autoscaler's
    /// spec.behavior overrides it.
    #[arg(long, default_value = "5m", value_parser = serve::flags::duration)]
    pub horizontal_pod_autoscaler_downscale_stabilization: Duration,
    /// Minimum deviation from 1.0 of the ratio of a metric to its target that triggers scaling.
    #[arg(long, default_value_t = 0.1)]
    pub horizontal_pod_autoscaler_tolerance: f64,
    /// Period after a pod starts during which CPU samples from before it became ready are ignored.
    #[arg(long, default_value = "5m", value_parser = serve::flags::duration)]
    pub horizontal_pod_autoscaler_cpu_initialization_period: Duration,
    /// Period after a pod starts during which a change to unready counts as never having been ready.
    #[arg(long, default_value = "30s", value_parser = serve::flags::duration)]
    pub horizontal_pod_autoscaler_initial_readiness_delay: Duration,
    /// Number of HorizontalPodAutoscalers that are synced concurrently. Autoscalers that are waiting for
    /// metrics do not count.
    #[arg(long, default_value_t = 5)]
    pub concurrent_horizontal_pod_autoscaler_syncs: usize,
}
