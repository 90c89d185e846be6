//! Flags of the volume controllers, with upstream's names.

use std::time::Duration;

use clap::ArgAction;

/// See `kube-controller-manager --help`.
#[derive(clap::Args, Debug, Clone)]
pub struct VolumeFlags {
    /// Whether claims get volumes made for them, as their StorageClass says.
    #[arg(long, default_value_t = true, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set)]
    pub enable_dynamic_provisioning: bool,
    /// Pods with generic ephemeral volumes worked on at a time.
    #[arg(long, default_value_t = 5)]
    pub concurrent_ephemeralvolume_syncs: usize,
    /// Accepted for compatibility: claims and volumes are looked at when something changes.
    #[arg(long, default_value = "15s", value_parser = serve::flags::duration)]
    pub pvclaimbinder_sync_period: Duration,
    /// Whether a volume stays attached to a node that is not healthy for as long as it may be mounted there. Otherwise it is
    /// detached after six minutes.
    #[arg(long, default_value_t = false, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set)]
    pub disable_force_detach_on_timeout: bool,
    /// Accepted for compatibility: attachments are looked at when something changes.
    #[arg(long, default_value = "1m", value_parser = serve::flags::duration)]
    pub attach_detach_reconcile_sync_period: Duration,
    /// Accepted for compatibility, as the period.
    #[arg(long, default_value_t = false, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set)]
    pub disable_attach_detach_reconcile_sync: bool,
}
