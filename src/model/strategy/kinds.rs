//! The built-in kinds whose strategy is declarative: defaults, validation rules and immutable fields. Each
//! kind is one row, in a file with related kinds.

mod admission;
mod auth;
mod autoscaling;
pub(super) mod certificates;
mod claim_status;
mod core;
mod device_taints;
mod devices;
pub(super) mod events;
mod expressions;
mod extension;
mod flow;
mod leases_and_runtimes;
mod limits;
mod migrations;
mod network;
mod nodes;
pub(super) mod pod_certificates;
mod pod_keys;
mod policy;
mod slices;
mod storage;
#[cfg(test)]
mod tests;
mod trust_bundles;
mod volumes;

pub use {certificates::set_condition_times, policy::check_deletion};

use super::{
    interface::Strategy,
    simple::{Kind, PLAIN},
};

const FILES: &[&[Kind]] = &[
    core::KINDS,
    limits::KINDS,
    volumes::KINDS,
    admission::KINDS,
    auth::KINDS,
    autoscaling::KINDS,
    certificates::KINDS,
    device_taints::KINDS,
    devices::KINDS,
    events::KINDS,
    extension::KINDS,
    flow::KINDS,
    network::KINDS,
    leases_and_runtimes::KINDS,
    migrations::KINDS,
    nodes::KINDS,
    pod_certificates::KINDS,
    policy::KINDS,
    slices::KINDS,
    storage::KINDS,
    trust_bundles::KINDS,
];

/// The declarative strategy of a kind, or `PLAIN` if it has none.
pub(super) fn of(group: &str, kind: &str) -> &'static dyn Strategy {
    match FILES.iter().copied().flatten().find(|row| row.0 == group && row.1 == kind) {
        Some((_, _, simple)) => simple,
        None => &PLAIN,
    }
}
