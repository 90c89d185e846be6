//! The machine as a Node: its address, certificates, status, Lease, CNI configuration and resource usage.

pub(crate) mod address;
pub(crate) mod certificates;
pub(crate) mod cni;
pub(crate) mod deletion;
mod events;
pub(crate) mod health;
pub(crate) mod lease;
pub(crate) mod machine;
pub(crate) mod renumber;
pub(crate) mod reservations;
pub(crate) mod reserved;
pub(crate) mod resources;
pub(crate) mod status;
pub(crate) mod usage;
pub(crate) mod volumes;
