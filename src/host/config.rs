//! The configuration of a host, and the components, flags and units that follow from it.

pub(crate) mod applied;
pub(crate) mod balancer;
pub(crate) mod check;
pub(crate) mod command_line;
pub(crate) mod components;
pub(crate) mod hardening;
pub(crate) mod keys;
pub(crate) mod kubelet;
pub(crate) mod last_known_good;
pub(crate) mod leaving;
pub(crate) mod leftovers;
pub(crate) mod list;
pub(crate) mod obstacles;
pub(crate) mod options;
pub(crate) mod own_address;
mod parse_error;
pub(crate) mod previous_cluster;
pub(crate) mod recovering;
pub(crate) mod registries;
pub(crate) mod request;
pub(crate) mod settings;
pub(crate) mod setup;
pub(crate) mod sources;
pub(crate) mod store_folder;
pub(crate) mod table;
pub(crate) mod unfinished;
pub(crate) mod units;
