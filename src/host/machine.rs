//! The local machine: its kernel, firewall and container runtime, and its checks and cleanup.

pub(crate) mod cleanup;
pub(crate) mod cni;
pub(crate) mod drop_ins;
pub(crate) mod firewall;
pub(crate) mod http_proxy;
pub(crate) mod image_archive;
pub(crate) mod image_folder;
pub mod images;
pub(crate) mod kernel;
pub(crate) mod kubectl;
pub(crate) mod node;
pub(crate) mod package;
pub(crate) mod preflight;
pub(crate) mod registries;
pub(crate) mod requirements;
pub(crate) mod runtime;
pub(crate) mod set_aside;
pub(crate) mod tunables;
pub(crate) mod watched_dir;
