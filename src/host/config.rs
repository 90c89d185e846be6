//! The configuration of a host, and the components, flags and units that follow from it.

pub(crate) mod applied;
pub(crate) mod backup;
pub(crate) mod balancer;
pub(crate) mod components;
pub(crate) mod hardening;
pub(crate) mod journal;
pub(crate) mod keys;
pub(crate) mod kubelet;
pub(crate) mod last_known_good;
pub(crate) mod leaving;
pub(crate) mod list;
pub(crate) mod options;
mod parse_error;
pub(crate) mod previous_cluster;
pub(crate) mod recovering;
pub(crate) mod registries;
pub(crate) mod runtime;
pub(crate) mod settings;
pub(crate) mod setup;
pub(crate) mod sources;
pub(crate) mod store_folder;
pub(crate) mod table;
pub(crate) mod time;
pub(crate) mod unfinished;
pub(crate) mod units;
pub(crate) mod values;
