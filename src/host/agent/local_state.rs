//! Updates this host's saved view of its cluster, for masters and workers alike.

use crate::{
    Result,
    cluster::info::ClusterInfo,
    config::{components::Master, setup::Setup},
};

/// Saves the cluster's settings for this host's next start.
pub(super) fn save_settings(setup: &mut Setup, info: &ClusterInfo) -> Result<()> {
    let Some(settings) = info.settings.as_ref().filter(|settings| **settings != setup.cluster.settings)
    else {
        return Ok(());
    };
    tracing::info!("the cluster's settings have changed: trireme config apply restarts this host with them");
    // A command may have changed the setup while the settings were read.
    *setup = Setup::read()?;
    setup.cluster.settings = settings.clone();
    setup.write()
}

/// A copy of `setup` with a changed list of masters. Logs the change.
pub(super) fn with_masters(setup: &Setup, masters: Vec<Master>) -> Setup {
    let names: Vec<&str> = masters.iter().map(|master| master.name.as_str()).collect();
    tracing::info!(masters = names.join(" "), "the masters have changed");
    let mut next = setup.clone();
    next.cluster.masters = masters;
    next
}
