//! Sends real traffic through real rules, in isolated network namespaces.
//!
//! Needs root, `nft` and `ip`. Without them the tests fail; they are not skipped.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod any_objects;
mod guard;
mod handover;
mod ipv6;
mod policies;
mod reloads;
mod repairs;
mod services;
mod uplinks;
mod wireguard;
mod world;
