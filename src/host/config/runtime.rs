//! The option `container-runtime`.

use serde::{Deserialize, Serialize};

/// The label of the Nodes that have NVIDIA's runtime.
pub const NVIDIA_LABEL: &str = "trireme.io/nvidia-runtime";
pub const NVIDIA_PROGRAM: &str = "nvidia-container-runtime";

/// Which container runtime runs a node's pods.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum Runtime {
    /// containerd.
    #[default]
    Containerd,
    /// Docker Engine, through cri-dockerd.
    Docker,
    /// Any other CRI runtime, known by its socket only.
    #[value(skip)]
    Other,
}

impl Runtime {
    /// The runtime's usual socket.
    pub fn socket(self) -> Option<&'static str> {
        match self {
            Self::Containerd => Some("/run/containerd/containerd.sock"),
            Self::Docker => Some("/run/cri-dockerd.sock"),
            Self::Other => None,
        }
    }
}
