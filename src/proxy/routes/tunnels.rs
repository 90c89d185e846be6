//! The choice of tunnels for the traffic of pods between nodes.

use std::path::PathBuf;

/// A tunnel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Tunnel {
    /// None within a subnet, and VXLAN between subnets.
    #[default]
    Auto,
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
    /// The credentials with which this node may annotate its Node.
    pub kubeconfig: Option<PathBuf>,
    /// Whether other hosts cannot connect to this node.
    pub is_behind_nat: bool,
}

impl Tunnels {
    pub(crate) fn has_wireguard(&self) -> bool {
        self.active == Tunnel::Wireguard || self.standby == Some(Tunnel::Wireguard)
    }
}
