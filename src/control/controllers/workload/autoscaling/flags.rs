//! Flags of the autoscaler, with upstream's names.

use std::time::Duration;

/// Autoscaler flags, named as upstream.
#[derive(clap::Args, Debug, Clone)]
pub struct AutoscalerFlags {
    /// Interval at which each HorizontalPodAutoscaler's metrics are evaluated.
    #[arg(long, default_value = "15s", value_parser = serve::flags::duration)]
    pub horizontal_pod_autoscaler_sync_period: Duration,
    /// When scaling down, an autoscaler uses the highest replica count that it recommended during this
    /// period. An autoscaler's spec.behavior overrides this flag.
    #[arg(long, default_value = "5m", value_parser = serve::flags::duration)]
    pub horizontal_pod_autoscaler_downscale_stabilization: Duration,
    /// How far a metric may differ from its target, as a fraction of the target, without causing scaling. For
    /// example, 0.1 ignores differences of up to 10%.
    #[arg(long, default_value_t = 0.1)]
    pub horizontal_pod_autoscaler_tolerance: f64,
    /// For this long after a pod starts, autoscalers use only the CPU samples taken while the pod is ready.
    #[arg(long, default_value = "5m", value_parser = serve::flags::duration)]
    pub horizontal_pod_autoscaler_cpu_initialization_period: Duration,
    /// Length of a pod's startup period. If a pod has been unready since that period, autoscalers treat it as
    /// still starting and ignore its CPU usage.
    #[arg(long, default_value = "30s", value_parser = serve::flags::duration)]
    pub horizontal_pod_autoscaler_initial_readiness_delay: Duration,
    /// Number of HorizontalPodAutoscalers that are synced concurrently. Autoscalers that are waiting for
    /// metrics do not count.
    #[arg(long, default_value_t = 5)]
    pub concurrent_horizontal_pod_autoscaler_syncs: usize,
}
