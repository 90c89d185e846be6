//! The gateway of an open sandbox: a process in the machine's network namespace, with sockets in the balancer's.
//!
//! It is the HTTP proxy of the nodes' containerd, and it forwards ports of the machine's loopback address to Services.
//! It copies bytes between sockets, so the machine needs no interface, route or firewall rule.
//!
//! Invariant: a connection leaves the sandbox only with the password, which only containerd and root know.

mod loopback;
mod ports;
mod proxies;
mod pulls;

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use host_base::os::files;
use serde::{Deserialize, Serialize};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

pub(crate) use loopback::FOLDER as REGISTRIES;
pub use ports::Published;
pub use proxies::{PROXY_VARIABLES, Proxies};

use crate::layout::Layout;
use crate::{Error, Result, Sandbox, State, api, component, error_chain, namespace, power, process};

/// The component's name, and the subcommand that runs it.
pub(crate) const NAME: &str = "gateway";
/// The file of its [`Config`], in the balancer's folder.
pub(crate) const CONFIG: &str = "gateway.json";
/// The port of the proxy, at the balancer's address.
const PROXY_PORT: u16 = 3128;
/// The user name that goes with the password.
const USER: &str = "node";
/// How often the gateway reads the Services and the machine's listening ports.
const INTERVAL: Duration = Duration::from_secs(1);

/// What the gateway needs to know. It is stored, so that a restart keeps the proxies that `up` has seen.
#[derive(Serialize, Deserialize)]
struct Config {
    namespace: String,
    address: Ipv4Addr,
    nodes: Vec<Ipv4Addr>,
    kubeconfig: PathBuf,
    password: String,
    proxies: Proxies,
}

fn read<T: serde::de::DeserializeOwned>(file: &Path) -> Result<T> {
    let text = fs::read_to_string(file).map_err(Error::file("read", file))?;
    serde_json::from_str(&text).map_err(|error| Error::file("read", file)(error.into()))
}

fn write(file: &Path, value: &impl Serialize, mode: admin::Mode) -> Result<()> {
    let text =
        serde_json::to_string_pretty(value).map_err(|error| Error::file("write", file)(error.into()))?;
    files::update(file, &text, mode)?;
    Ok(())
}

/// Writes the gateway's configuration. The password stays the same, because containerd may be running with it.
pub(crate) fn configure(layout: &Layout) -> Result<()> {
    let balancer = layout.balancer();
    let file = balancer.folder.join(CONFIG);
    let password = if file.exists() {
        read::<Config>(&file)?.password
    } else {
        uuid::Uuid::new_v4().simple().to_string()
    };
    let config = Config {
        namespace: balancer.namespace,
        address: balancer.address,
        nodes: layout.nodes().iter().map(|node| node.address).collect(),
        kubeconfig: layout.kubeconfig(),
        password,
        proxies: Proxies::from_environment()?,
    };
    power::remove(&balancer.folder.join(ports::FILE))?;
    write(&file, &config, admin::Mode::Secret)
}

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

/// The variables that make containerd pull through the gateway, except from registries inside the cluster.
pub(crate) fn runtime_environment(layout: &Layout) -> Result<[(&'static str, String); 3]> {
    let Config { address, password, nodes, .. } = read(&layout.balancer().folder.join(CONFIG))?;
    let url = format!("http://{USER}:{password}@{address}:{PROXY_PORT}");
    let settings = layout.cluster().settings;
    let networks = settings.pod_network.iter().chain(settings.service_network.iter());
    let direct: Vec<String> =
        networks.map(|network| network.to_string()).chain(nodes.iter().map(ToString::to_string)).collect();
    Ok([("HTTP_PROXY", url.clone()), ("HTTPS_PROXY", url), ("NO_PROXY", direct.join(","))])
}

impl Sandbox {
    /// The Services' ports on the machine's loopback address. `None` until a running gateway has read them.
    pub fn published(&self) -> Option<Vec<Published>> {
        let balancer = self.layout.balancer();
        if !matches!(self.state(&balancer.name, NAME), Ok(State::Running(_))) {
            return None;
        }
        read(&balancer.folder.join(ports::FILE)).ok()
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
    let (published, registries) = (file.with_file_name(ports::FILE), file.with_file_name(REGISTRIES));
    tokio::join!(
        pulls::serve(listener, &config.password, config.proxies),
        repeat(async || write(&published, &ports.converge().await?, admin::Mode::Public)),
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

/// A new socket of a network namespace. It stays there, whichever thread uses it.
fn socket_in(name: &str) -> Result<TcpSocket> {
    namespace::within(name, || {
        TcpSocket::new_v4().map_err(Error::file("open a socket in", namespace::file(name)))
    })
}

/// The next connection. Accepting fails only for a while, as when no file descriptor is free.
async fn accept(listener: &TcpListener) -> TcpStream {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => return stream,
            Err(error) => eprintln!("cannot accept a connection: {error}"),
        }
        tokio::time::sleep(INTERVAL).await;
    }
}
