//! The WireGuard interface through which pods reach other nodes and their pods. It is the kernel's where the kernel has
//! WireGuard, and `wireguard-go`'s elsewhere. `wg` configures both.
//!
//! Invariants:
//! - The private key is made here and never leaves the node.
//! - The interface and its routes outlive the proxy and `wireguard-go`, so traffic is dropped and never sent in clear text.

mod plan;

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use kube::api::{Api, Patch, PatchParams};
use meta::network::{Family, node_addresses};
use serde_json::{Value, json};
use serve::file::{Durability, folder, write};
use tokio::process::{Child, Command};

use super::ip::{exists, ip, option, remove};
use super::peers::Peer;
use crate::{Error, exec};
pub(crate) use plan::published_key;
use plan::{KEY_ANNOTATION, Link};
pub(super) use plan::{Local, own_addresses};

/// Name of the interface.
pub(super) const DEVICE: &str = "trireme-wg";
/// The routing table for packets from pods to the addresses of other nodes, and the priority of its rule.
pub(super) const TABLE: &str = "213";
/// The bytes that WireGuard adds to a packet over IPv6, which is more than over IPv4.
const OVERHEAD: u64 = 80;
/// The limits of the link's MTU that counts: what IPv6 needs inside, and that of Ethernet.
const LINK_MTU: (u64, u64) = (1280 + OVERHEAD, 1500);
/// The names of `wireguard-go`. Debian 12 has the second.
const PROGRAMS: [&str; 2] = ["wireguard-go", "wireguard"];
/// The time that `wireguard-go` has to open its socket, and the time between two checks.
const START_TIMEOUT: Duration = Duration::from_secs(5);
const START_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The interface, and what it was last told.
#[derive(Default)]
pub(super) struct WireGuard {
    key_file: PathBuf,
    /// The credentials with which this node may annotate its Node.
    kubeconfig: Option<PathBuf>,
    daemon: Option<Child>,
    /// `None` while the interface's configuration is unknown.
    applied: Option<Vec<Link>>,
}

impl WireGuard {
    pub(super) fn new(key_file: &Path, kubeconfig: Option<&Path>) -> Self {
        Self { key_file: key_file.into(), kubeconfig: kubeconfig.map(Into::into), ..Self::default() }
    }

    /// Brings the interface up to date, and publishes this node's key.
    pub(super) async fn sync(
        &mut self,
        local: &Local<'_>,
        peers: &[Peer<'_>],
        warnings: &mut BTreeSet<String>,
    ) -> Result<(), Error> {
        let (private, public) = self.keys().await?;
        let is_current = self.current_key().await? == public;
        let links = plan::links(local, &public, peers, self.applied.as_deref().unwrap_or_default(), warnings);
        if !is_current || self.applied.as_ref() != Some(&links) {
            wg(&["syncconf", DEVICE, "/dev/stdin"], &plan::configuration(&private, &links)).await?;
            tracing::info!(peers = links.len(), "configured WireGuard");
            self.applied = Some(links);
        }
        let Some(own) = local.node else { return Ok(()) };
        ip(&["link", "set", DEVICE, "mtu", &(link_mtu(own).await? - OVERHEAD).to_string()]).await?;
        if published_key(own) == Some(&public) { Ok(()) } else { self.publish(own, &public).await }
    }

    /// Waits until `wireguard-go` has exited.
    pub(super) async fn stopped(&mut self) {
        let Some(daemon) = &mut self.daemon else { return std::future::pending().await };
        let status = daemon.wait().await;
        tracing::warn!(?status, "wireguard-go has exited, starting it again");
        self.daemon = None;
    }

    /// The private and the public key. Makes a new pair if the file is missing.
    async fn keys(&self) -> Result<(String, String), Error> {
        let failed = |why: String| Error::Refused {
            message: format!(
                "cannot use the WireGuard key {}: {why}. Remove the file to get a new key",
                self.key_file.display()
            ),
        };
        let private = match std::fs::read_to_string(&self.key_file) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let key = wg(&["genkey"], "").await?;
                let created = std::fs::create_dir_all(folder(&self.key_file));
                created
                    .and_then(|()| write(&self.key_file, key.as_bytes(), 0o600, Durability::Synced))
                    .map(|()| key)
            }
            read => read,
        };
        let private = private.map_err(|error| failed(error.to_string()))?.trim().to_owned();
        match wg(&["pubkey"], &private).await {
            Err(Error::Refused { message }) => Err(failed(message)),
            public => Ok((private, public?)),
        }
    }

    /// The public key that the interface has. Starts `wireguard-go` if nothing serves the interface.
    async fn current_key(&mut self) -> Result<String, Error> {
        let shown = async || wg(&["show", DEVICE, "public-key"], "").await;
        if let Ok(key) = shown().await {
            return Ok(key);
        }
        self.daemon = Some(spawn()?);
        let deadline = tokio::time::Instant::now() + START_TIMEOUT;
        loop {
            match shown().await {
                Err(_) if tokio::time::Instant::now() < deadline => {
                    tokio::time::sleep(START_POLL_INTERVAL).await
                }
                outcome => return outcome,
            }
        }
    }

    async fn publish(&self, own: &Node, key: &str) -> Result<(), Error> {
        let Some(path) = &self.kubeconfig else { return Ok(()) };
        let client = client::connect(path, "kube-proxy").await.map_err(|source| Error::Client { source })?;
        let patch = Patch::Merge(json!({"metadata": {"annotations": {KEY_ANNOTATION: key}}}));
        let patched =
            Api::<Node>::all(client.kube()).patch(&own.name_any(), &PatchParams::default(), &patch).await;
        let why =
            |error| format!("cannot publish the WireGuard key in the Node; see --node-kubeconfig: {error}");
        patched.map(drop).map_err(|error| Error::Refused { message: why(error) })
    }
}

/// Creates the interface unless it exists, and makes packets from the pod networks look into [`TABLE`] first.
pub(super) async fn create(pods: &[IpNet]) -> Result<(), Error> {
    if !exists(DEVICE) && ip(&["link", "add", DEVICE, "type", "wireguard"]).await.is_err() {
        // Unlike a device that wireguard-go makes, this one stays when that program exits.
        ip(&["tuntap", "add", "dev", DEVICE, "mode", "tun"]).await?;
    }
    // A pod's reply to another node comes through the tunnel, even if the request went past it. Strict filtering would
    // drop it. The file is read-only in some containers.
    let _ = std::fs::write(format!("/proc/sys/net/ipv4/conf/{DEVICE}/rp_filter"), "2");
    ip(&["link", "set", DEVICE, "up"]).await?;
    for network in pods {
        let (family, network) = (option(Family::of(*network)), network.trunc().to_string());
        let rule = ["from", &network, "priority", TABLE, "table", TABLE];
        if ip(&[&[family, "rule", "show"], &rule[..]].concat()).await?.trim().is_empty() {
            ip(&[&[family, "rule", "add"], &rule[..]].concat()).await?;
        }
    }
    Ok(())
}

/// Removes the interface and the rules, if there are any.
pub(super) async fn cleanup() -> Result<(), Error> {
    for family in Family::ALL.into_iter().filter(|_| exists(DEVICE)) {
        // It fails for a family that the cluster does not have.
        let _ = ip(&[option(family), "rule", "delete", "priority", TABLE, "table", TABLE]).await;
    }
    remove(DEVICE).await
}

fn spawn() -> Result<Child, Error> {
    let start = |program: &str| {
        Command::new(program).args(["--foreground", DEVICE]).stdin(Stdio::null()).kill_on_drop(true).spawn()
    };
    start(PROGRAMS[0]).or_else(|_| start(PROGRAMS[1])).map_err(|source| Error::Run {
        program: "wireguard-go, which a kernel without WireGuard needs".into(),
        package: "wireguard-go",
        source,
    })
}

/// The MTU of the interface that has the node's address, within [`LINK_MTU`].
async fn link_mtu(own: &Node) -> Result<u64, Error> {
    let Some(address) = node_addresses(own, "InternalIP").next() else { return Ok(LINK_MTU.1) };
    let shown = ip(&["-j", "address", "show", "to", &address.to_string()]).await?;
    let interfaces: Vec<Value> = serde_json::from_str(&shown).unwrap_or_default();
    let mtu = interfaces.iter().find_map(|interface| interface["mtu"].as_u64());
    Ok(mtu.unwrap_or(LINK_MTU.1).clamp(LINK_MTU.0, LINK_MTU.1))
}

async fn wg(arguments: &[&str], input: &str) -> Result<String, Error> {
    let mut command = Command::new("wg");
    command.args(arguments);
    Ok(exec::run(command, "wireguard-tools", input).await?.trim().to_owned())
}
