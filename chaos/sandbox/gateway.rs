//! The gateway of an open sandbox: a process in the machine's network namespace, with sockets in the balancer's.
//!
//! It is the HTTP proxy of the nodes' containerd, and it forwards ports of the machine's loopback address to Services.
//! It copies bytes between sockets, so the machine needs no interface, route or firewall rule.
//!
//! Invariant: a connection leaves the sandbox only with the password, which only containerd and root know.

pub(crate) mod config;
mod loopback;
mod ports;
pub(crate) mod proxies;
mod pulls;
mod sockets;

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use host_base::os::files::Mode;

pub use ports::Published;
pub use proxies::{PROXY_VARIABLES, Proxies};

use crate::layout::Layout;
use crate::{Error, Result, Sandbox, State, api, component, error_chain, process};
use config::{Config, NAME, PROXY_PORT, PUBLISHED, REGISTRIES, read, write};
use sockets::socket_in;

/// How often the gateway reads the Services and the machine's listening ports.
const INTERVAL: Duration = Duration::from_secs(1);

/// Stops what a repeated `up` must start anew: the gateway, since the machine's proxies may have changed, and
/// containerd, if the sandbox is being opened or closed. Containers keep running.
pub(crate) fn stop_outdated(existing: &Layout, will_be_open: bool) -> Result<()> {
    let changes = existing.spec.gateway.is_some() != will_be_open;
    let names: &[&str] = if changes { &[NAME, "containerd"] } else { &[NAME] };
    for host in existing.hosts() {
        for component in component::processes(&host, names) {
            process::kill_if_running(&host, component)?;
        }
    }
    Ok(())
}

impl Sandbox {
    /// The Services' ports on the machine's loopback address. `None` until a running gateway has read them.
    pub fn published(&self) -> Option<Vec<Published>> {
        let balancer = self.layout.balancer();
        if !matches!(self.state(&balancer.name, NAME), Ok(State::Running(_))) {
            return None;
        }
        read(&balancer.folder.join(PUBLISHED)).ok()
    }
}

/// Runs the gateway with this configuration file, until it is killed.
pub fn run(file: &Path) -> Result<()> {
    let config: Config = read(file)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.map_err(Error::file("start", "a runtime"))?.block_on(serve(config, file))
}

async fn serve(config: Config, file: &Path) -> Result<()> {
    let address = SocketAddr::from((config.address, PROXY_PORT));
    let socket = socket_in(&config.namespace)?;
    let listener =
        socket.set_reuseaddr(true).and_then(|()| socket.bind(address)).and_then(|()| socket.listen(1024));
    let listener = listener.map_err(|source| Error::Listen { address, source })?;
    let client = api::client(&config.kubeconfig).await?;
    let mut ports = ports::Ports::new(client, config.namespace, config.nodes);
    let (published, registries) = (file.with_file_name(PUBLISHED), file.with_file_name(REGISTRIES));
    tokio::join!(
        pulls::serve(listener, &config.password, config.proxies),
        repeat(async || write(&published, &ports.converge().await?, Mode::Public)),
        repeat(async || loopback::converge(&registries)),
    );
    Ok(())
}

/// Runs `work` at every interval, and logs an error unless it is the same as the last time.
async fn repeat(mut work: impl AsyncFnMut() -> Result<()>) {
    let mut last = None;
    loop {
        let error = work().await.err().map(|error| error_chain(&error));
        if let Some(text) = &error
            && error != last
        {
            eprintln!("{text}");
        }
        last = error;
        tokio::time::sleep(INTERVAL).await;
    }
}
