//! The file in which the kubelet raises logind's InhibitDelayMaxSec. `trireme reset` removes it.

/// The file's folder.
pub const DROP_IN_DIR: &str = "/etc/systemd/logind.conf.d";
/// The file's name. The last name wins, and `unattended-upgrades-logind-maxdelay.conf` sets 30 s.
pub const DROP_IN: &str = "zz-kubelet.conf";
/// Another name that a host's file may have. Kubernetes' kubelet uses that name too, but not the header.
pub const FORMER_DROP_IN: &str = "99-kubelet.conf";
/// The file's first line.
pub const HEADER: &str = "# The kubelet's shutdownGracePeriod.\n";
