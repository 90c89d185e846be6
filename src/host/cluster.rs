//! The cluster as seen from a host: its API, the members of its store, and the other hosts.

pub(crate) mod addons;
pub(crate) mod api;
pub(crate) mod ca_transfer;
pub(crate) mod conflicts;
pub(crate) mod copies;
pub(crate) mod discovery;
pub(crate) mod dns_ready;
pub(crate) mod health;
pub(crate) mod info;
pub(crate) mod membership;
pub(crate) mod nodes;
pub(crate) mod probe;
pub(crate) mod reachability;
pub(crate) mod records;
pub(crate) mod requests;
pub(crate) mod revocations;
pub(crate) mod skew;
pub(crate) mod store_members;
pub(crate) mod turns;
pub(crate) mod volumes;
