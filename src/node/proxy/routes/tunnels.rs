//! The choice of tunnels for the traffic of pods between nodes.

use std::{net::IpAddr, path::PathBuf};

/// A tunnel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Tunnel {
    /// None within a subnet, and VXLAN between subnets.
    #[default]
    #[value(alias = "auto")]
    None,
    /// VXLAN, also within a subnet.
    Vxlan,
    /// WireGuard, which encrypts.
    Wireguard,
}

/// The tunnels of a node.
#[derive(Clone, Debug, Default)]
pub struct Tunnels {
    /// The tunnel through which it sends.
    pub active: Tunnel,
    /// Another, through which it receives too. Only the pings of its tunnel address are sent there, which test it.
    pub standby: Option<Tunnel>,
    /// The file with WireGuard's private key.
    pub key_file: PathBuf,
    /// The credentials with which this host may annotate its Node, or else change cluster-info.
    pub kubeconfig: Option<PathBuf>,
    /// This host's addresses, if it is a master that is not a Node.
    pub master_addresses: Vec<IpAddr>,
    /// Whether other hosts cannot connect to this node.
    pub is_behind_nat: bool,
}

impl Tunnels {
    pub(crate) fn has_wireguard(&self) -> bool {
        self.active == Tunnel::Wireguard || self.standby == Some(Tunnel::Wireguard)
    }
}
