//! How the sandbox of a chaos run differs from the one of `deploy/up`.
//!
//! Such a sandbox uses the timers and load balancer settings of real hosts. Each store member has its own
//! disk, whose power can be cut, and each host has its own wall clock.

use serde::{Deserialize, Serialize};

use super::clock;
use super::disk::Cutter;
use super::layout::Layout;
use crate::{Host, Result};

/// The settings of a sandbox for a chaos run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChaosConfig {
    /// Whether elections and node monitoring use the default timers of Kubernetes instead of Trireme's.
    #[serde(default)]
    pub upstream_timers: bool,
}

/// Trireme's default election timers.
const ELECTION_FLAGS: [&str; 3] = [
    "--leader-elect-lease-duration=2s",
    "--leader-elect-renew-deadline=1500ms",
    "--leader-elect-retry-period=500ms",
];

impl ChaosConfig {
    /// The flags that give upstream's scheduler and controller manager Trireme's election timers, if they are wanted.
    pub(crate) fn flags_of(&self, component: &str, host: &Host) -> &'static [&'static str] {
        let elects = ["scheduler", "controller-manager"].contains(&component);
        if elects && host.replaces(component) && !self.upstream_timers { &ELECTION_FLAGS } else { &[] }
    }

    /// The cluster-wide settings: those that `trireme init` chooses, or upstream's default node timers.
    pub(crate) fn settings(&self) -> host_config::settings::Settings {
        if self.upstream_timers {
            host_config::settings::Settings::default()
        } else {
            host_config::settings::Settings::of_new_cluster()
        }
    }
}

/// Creates the disks, the clocks and the programs that act on them.
pub(crate) fn prepare(layout: &Layout) -> Result<()> {
    Cutter::in_folder(&layout.programs())?;
    clock::build_library(layout)?;
    for host in layout.hosts() {
        clock::set_offset(&host, 0)?;
        host.disk().filter(|disk| !disk.image.exists()).map_or(Ok(()), |disk| disk.format())?;
    }
    Ok(())
}
