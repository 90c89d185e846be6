//! The kinds of host, and their form in `host.json`.

use serde::{Deserialize, Serialize};

/// The role of a host in the cluster.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Store, API server, scheduler, controller manager.
    Master,
    /// Runs pods.
    Worker,
}

/// The parts of the cluster that a host runs.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(from = "Stored", into = "Stored")]
pub enum HostKind {
    Worker,
    /// A master without a kubelet.
    Master,
    /// A master that is also a Node.
    MasterNode,
    /// A master that runs only the store, which leaves leadership to the others.
    Witness,
}

impl HostKind {
    /// The roles whose programs and ports it needs.
    pub fn roles(self) -> &'static [Role] {
        match self {
            Self::Worker => &[Role::Worker],
            Self::Master | Self::Witness => &[Role::Master],
            Self::MasterNode => &[Role::Master, Role::Worker],
        }
    }
}

/// The keys of a kind in `host.json`. On a worker, only `role` has a meaning.
#[derive(Deserialize, Serialize)]
struct Stored {
    role: Role,
    #[serde(default)]
    node: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    witness: bool,
}

impl From<Stored> for HostKind {
    fn from(stored: Stored) -> Self {
        match stored {
            Stored { role: Role::Worker, .. } => Self::Worker,
            Stored { witness: true, .. } => Self::Witness,
            Stored { node: true, .. } => Self::MasterNode,
            Stored { .. } => Self::Master,
        }
    }
}

impl From<HostKind> for Stored {
    fn from(kind: HostKind) -> Self {
        let role = if kind == HostKind::Worker { Role::Worker } else { Role::Master };
        Self { role, node: kind == HostKind::MasterNode, witness: kind == HostKind::Witness }
    }
}
