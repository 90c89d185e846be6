//! Translates a pod's spec into the CRI configuration of its sandbox and containers.

pub mod container;
pub(crate) mod dns;
pub mod env;
mod env_file;
pub(crate) mod hosts;
pub(crate) mod isolation;
mod mounts;
pub mod sandbox;
pub(crate) mod userns;
