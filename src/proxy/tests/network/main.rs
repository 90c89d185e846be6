//! Real traffic through real rules, in network namespaces of the test's own that lead nowhere else.
//!
//! Needs root, `nft` and `ip`; without them it fails, it does not skip.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod any_objects;
mod policies;
mod services;
mod world;
