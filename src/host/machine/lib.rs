//! The local machine: its kernel, firewall and container runtime, its checks and cleanup, and its convergence to the
//! host's description.

#![expect(missing_docs, reason = "a part of `host`, in which a name that is clear has no comment")]

pub mod certificates;
pub mod cleanup;
pub mod cni;
pub mod converge;
mod drop_ins;
pub mod durable;
pub mod firewall;
mod http_proxy;
mod image_archive;
pub mod image_folder;
pub mod images;
pub mod inventory;
pub mod kernel;
pub mod keys;
pub mod kubectl;
pub mod package;
pub mod preflight;
pub mod records;
pub mod registries;
pub mod requirements;
pub mod runtime;
pub mod set_aside;
pub mod sources;
pub mod store_folder;
mod tunables;
pub mod virtual_ip;
pub mod watched_dir;
