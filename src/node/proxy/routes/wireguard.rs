//! The WireGuard interface through which pods reach other nodes and their pods. It is the kernel's where the kernel has
//! WireGuard, and `wireguard-go`'s elsewhere. `wg` configures both.
//!
//! Invariants:
//! - The private key is made here and never leaves the node.
//! - The interface and its routes outlive the proxy and `wireguard-go`, so traffic is dropped and never sent in clear text.

mod daemon;
mod nat;
mod plan;

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::time::Duration;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use meta::network::{is_behind_nat, node_addresses};
use process::{Limit, Program};
use serde_json::Value;
use serve::file::{Durability, folder, write};

use super::ip::{add_rule, bring_up, exists, ip, remove, remove_rules};
use super::peers::Peer;
use super::reverse_path;
use super::tunnels::Tunnels;
use crate::{Error, exec, liveness::Silent};
use nat::{Observed, Silence};
pub(super) use plan::{ANNOTATIONS, Annotations, Local};
use plan::{End, Link};
pub(crate) use plan::{own_addresses, published};

/// Name of the interface.
pub(crate) const DEVICE: &str = "trireme-wg";
/// The routing table for packets from pods to the addresses of other nodes, and the priority of its rule.
pub(super) const TABLE: &str = "213";
/// The bytes that WireGuard adds to a packet over IPv6, which is more than over IPv4.
const OVERHEAD: u64 = 80;
/// The limits of the link's MTU that counts: what IPv6 needs inside, and that of Ethernet.
const LINK_MTU: (u64, u64) = (1280 + OVERHEAD, 1500);
/// The time between two looks for a handshake with another node behind NAT. Their traffic is lost from the moment that
/// one node has seen it until the other has, which must be less than the time after which a node is silent.
const HANDSHAKE_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The time that `wireguard-go` has to open its socket, and the time between two checks.
const START_TIMEOUT: Duration = Duration::from_secs(5);
const START_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The interface, and what it was last told.
#[derive(Default)]
pub(super) struct WireGuard {
    config: Tunnels,
    /// `None` while the interface's configuration is unknown.
    applied: Option<Vec<Link>>,
    observed: Observed,
    /// Whether this node and another are behind NAT.
    awaits_handshakes: bool,
}

impl WireGuard {
    pub(super) fn new(config: Tunnels) -> Self {
        Self { config, ..Self::default() }
    }

    /// Brings the interface up to date, and returns what other nodes need.
    pub(super) async fn sync(
        &mut self,
        local: &Local<'_>,
        peers: &[Peer<'_>],
        warnings: &mut BTreeSet<String>,
    ) -> Result<Annotations, Error> {
        let ((private, public), dump) = (self.keys().await?, served_dump().await?);
        let (current, sessions) = nat::parse_dump(&dump);
        (self.observed.now, self.observed.sessions) = (jiff::Timestamp::now().as_second(), sessions);
        self.awaits_handshakes =
            self.config.is_behind_nat && peers.iter().any(|peer| is_behind_nat(peer.node));
        let this = End { key: &public, is_behind_nat: self.config.is_behind_nat, observed: &self.observed };
        let links = plan::links(local, &this, peers, self.applied.as_deref().unwrap_or_default(), warnings);
        if current != public || self.applied.as_ref() != Some(&links) {
            wg(&["syncconf", DEVICE, "/dev/stdin"], &plan::configuration(&private, &links)).await?;
            tracing::info!(peers = links.len(), "configured WireGuard");
            self.applied = Some(links);
        }
        if let Some(own) = local.node {
            ip(&["link", "set", DEVICE, "mtu", &(link_mtu(own).await? - OVERHEAD).to_string()]).await?;
        }
        Ok(plan::to_publish(local.node, &this, peers))
    }

    /// Records the nodes that do not answer pings now.
    pub(super) fn record_silent(&mut self, silent: &Silent) {
        let (now, silences) = (jiff::Timestamp::now().as_second(), &mut self.observed.silences);
        silences.iter_mut().for_each(|(node, silence)| silence.lasts &= silent.contains(node));
        for node in silent {
            let silence = silences.entry(*node).or_default();
            *silence = Silence { since: if silence.lasts { silence.since } else { now }, lasts: true };
        }
    }

    /// Waits until `wireguard-go` has exited, or a session has changed that may decide a way.
    pub(super) async fn changed(&self) {
        let handshake = async {
            loop {
                tokio::time::sleep(HANDSHAKE_POLL_INTERVAL).await;
                if dump().await.is_ok_and(|dump| nat::parse_dump(&dump).1 != self.observed.sessions) {
                    return;
                }
            }
        };
        tokio::select! {
            () = daemon::stopped(DEVICE) => {}
            () = handshake, if self.awaits_handshakes => {}
        }
    }

    /// The private and the public key. Makes a new pair if the file is missing.
    async fn keys(&self) -> Result<(String, String), Error> {
        let failed = |why: String| Error::Refused {
            message: format!(
                "cannot use the WireGuard key {}: {why}. Remove the file to get a new key",
                self.config.key_file.display()
            ),
        };
        let private = match std::fs::read_to_string(&self.config.key_file) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                let key = wg(&["genkey"], "").await?;
                let created = std::fs::create_dir_all(folder(&self.config.key_file));
                created
                    .and_then(|()| write(&self.config.key_file, key.as_bytes(), 0o600, Durability::Synced))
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
}

/// Creates the interface unless it exists, and makes packets from the pod networks look into [`TABLE`] first.
pub(super) async fn create(pods: &[IpNet]) -> Result<(), Error> {
    if !exists(DEVICE) && ip(&["link", "add", DEVICE, "type", "wireguard"]).await.is_err() {
        // Unlike a device that wireguard-go makes, this one stays when that program exits.
        ip(&["tuntap", "add", "dev", DEVICE, "mode", "tun"]).await?;
    }
    bring_up(DEVICE).await?;
    for network in pods {
        add_rule(*network, &[], TABLE, TABLE).await?;
    }
    Ok(())
}

/// Removes the interface and the rules, if there are any.
pub(super) async fn cleanup() -> Result<(), Error> {
    if exists(DEVICE) {
        remove_rules(TABLE, TABLE).await;
        reverse_path::cleanup().await;
    }
    remove(DEVICE).await
}

/// The state of the interface. It has the private key, and must not be logged.
async fn dump() -> Result<String, Error> {
    wg(&["show", DEVICE, "dump"], "").await
}

/// Like [`dump`], but starts `wireguard-go` if nothing serves the interface.
async fn served_dump() -> Result<String, Error> {
    if let Ok(dump) = dump().await {
        return Ok(dump);
    }
    daemon::start(DEVICE)?;
    let deadline = tokio::time::Instant::now() + START_TIMEOUT;
    loop {
        match dump().await {
            Err(_) if tokio::time::Instant::now() < deadline => tokio::time::sleep(START_POLL_INTERVAL).await,
            outcome => return outcome,
        }
    }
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
    let wg = Program::new("wg", Limit::BRIEF).args(arguments).input(input);
    Ok(exec::run(wg, "wireguard-tools").await?.trim().to_owned())
}
