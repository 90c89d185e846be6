//! The built-in kinds that differ from others by data alone: what is filled in, what must hold, what may not change.
//! A row each, in files named after the catalog's.

mod admission;
mod auth;
mod autoscaling;
mod core;
mod devices;
pub(super) mod events;
mod expressions;
mod extension;
mod flow;
mod limits;
mod network;
mod node;
mod policy;
mod slices;
mod storage;
#[cfg(test)]
mod tests;
pub(super) mod volumes;

use super::{
    Strategy, formats, podcheck, rules,
    simple::{self, PLAIN, Simple},
    values,
};

/// Group, kind and behaviour.
type Kind = (&'static str, &'static str, Simple);

const FILES: &[&[Kind]] = &[
    core::KINDS,
    limits::KINDS,
    volumes::KINDS,
    admission::KINDS,
    auth::KINDS,
    autoscaling::KINDS,
    devices::KINDS,
    events::KINDS,
    extension::KINDS,
    flow::KINDS,
    network::KINDS,
    node::KINDS,
    policy::KINDS,
    slices::KINDS,
    storage::KINDS,
];

/// The behaviour of a kind that is described by data, or that of most kinds.
pub(super) fn of(group: &str, kind: &str) -> &'static dyn Strategy {
    match FILES.iter().copied().flatten().find(|row| row.0 == group && row.1 == kind) {
        Some((_, _, simple)) => simple,
        None => &PLAIN,
    }
}
