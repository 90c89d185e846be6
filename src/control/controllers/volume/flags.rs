//! Flags of the volume controllers, with upstream's names.

use std::time::Duration;

use clap::ArgAction;

/// Volume controller flags, named as upstream.
#[derive(clap::Args, Debug, Clone)]
pub struct VolumeFlags {
    /// Enable dynamic provisioning of PersistentVolumes according to a claim's StorageClass.
    #[arg(long, default_value_t = true, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set)]
    pub enable_dynamic_provisioning: bool,
    /// Trireme only: time for which a node keeps the data of a deleted local volume, unless its disk runs short.
    #[arg(long, default_value = "0s", value_parser = serve::flags::duration)]
    pub deleted_local_volume_retention: Duration,
    /// Number of pods with generic ephemeral volumes that are synced concurrently.
    #[arg(long, default_value_t = 5)]
    pub concurrent_ephemeralvolume_syncs: usize,
    /// Accepted for compatibility; has no effect. Claims and volumes are synced on changes, not periodically.
    #[arg(long, default_value = "15s", value_parser = serve::flags::duration)]
    pub pvclaimbinder_sync_period: Duration,
    /// Never force-detach a volume that may still be mounted on an unhealthy node. By default such a volume
    /// is detached after six minutes.
    #[arg(long, default_value_t = false, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set)]
    pub disable_force_detach_on_timeout: bool,
    /// Accepted for compatibility; has no effect. Attachments are synced on changes, not periodically.
    #[arg(long, default_value = "1m", value_parser = serve::flags::duration)]
    pub attach_detach_reconcile_sync_period: Duration,
    /// Accepted for compatibility; has no effect. Attachments are never verified periodically, as with true.
    #[arg(long, default_value_t = false, num_args = 0..=1, default_missing_value = "true", require_equals = true, action = ArgAction::Set)]
    pub disable_attach_detach_reconcile_sync: bool,
}
