//! The machine as a Node: its address, its certificates, its status, its Lease, its network configuration, what
//! it uses. Keeps true: upstream's condition types, reasons and texts. Pods are left to `pod` and `manager`.

pub(crate) mod address;
pub(crate) mod certificates;
pub(crate) mod cni;
pub(crate) mod health;
pub(crate) mod lease;
pub(crate) mod machine;
pub(crate) mod resolver;
pub(crate) mod status;
pub(crate) mod usage;
