//! Configuration of a machine's container runtime before its kubelet starts.

use host_base::{Result, os::exec};
use host_config::{options::Options, runtime::Runtime, setup::Setup};

use crate::{cni, http_proxy, registries, runtime::containerd_config};

/// Brings the machine's container runtime in line with the options. It runs at `init`, `join` and every start of the
/// kubelet's unit, and restarts the runtime only if a change needs that.
pub fn configure(setup: &Setup, options: &Options) -> Result<()> {
    cni::configure(setup)?;
    let registries = registries::configure(&setup.host, &options.registries);
    let (unit, restart): (_, fn() -> Result<()>) = match setup.host.runtime {
        Runtime::Containerd => ("containerd.service", containerd_config::restart),
        Runtime::Docker => ("docker.service", || exec::systemctl(&["try-restart", "docker"]).map(drop)),
        Runtime::Other => return registries.map(drop),
    };
    // Errors are returned only after the restart. If one change fails and the other succeeds, the runtime
    // must restart now, because the next run would find nothing changed and skip the restart.
    let changes = [registries, http_proxy::configure(unit, setup, options)];
    if changes.iter().any(|changed| matches!(changed, Ok(true))) {
        restart()?;
    }
    changes.into_iter().try_for_each(|changed| changed.map(drop))
}

/// Removes what [`configure`] has written.
pub fn unconfigure(setup: &Setup) -> Result<()> {
    configure(setup, &Options::default())
}
