//! The gateway's files, and containerd's settings for it.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use host_base::os::files::{self, Mode};
use serde::{Deserialize, Serialize};

use super::proxies::Proxies;
use crate::layout::Layout;
use crate::{Error, Result};

/// The component's name, and the subcommand that runs it.
pub(crate) const NAME: &str = "gateway";
/// The file of its [`Config`], in the balancer's folder.
pub(crate) const CONFIG: &str = "gateway.json";
/// The file that lists the published ports, beside it.
pub(super) const PUBLISHED: &str = "published.json";
/// containerd's `config_path`, beside it.
pub(crate) const REGISTRIES: &str = "registries";
/// The port of the proxy, at the balancer's address.
pub(super) const PROXY_PORT: u16 = 3128;
/// The user name that goes with the password.
pub(super) const USER: &str = "node";

/// The gateway's settings. They are stored, so that a restart keeps the proxies that `up` has seen.
#[derive(Serialize, Deserialize)]
pub(super) struct Config {
    pub(super) namespace: String,
    pub(super) address: Ipv4Addr,
    pub(super) nodes: Vec<Ipv4Addr>,
    pub(super) kubeconfig: PathBuf,
    pub(super) password: String,
    pub(super) proxies: Proxies,
}

pub(super) fn read<T: serde::de::DeserializeOwned>(file: &Path) -> Result<T> {
    let text = fs::read_to_string(file).map_err(Error::file("read", file))?;
    serde_json::from_str(&text).map_err(|error| Error::file("read", file)(error.into()))
}

pub(super) fn write(file: &Path, value: &impl Serialize, mode: Mode) -> Result<()> {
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
    files::remove(&balancer.folder.join(PUBLISHED))?;
    write(&file, &config, Mode::Secret)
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
