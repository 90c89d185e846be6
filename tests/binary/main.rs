//! Tests that start the real binary: several components in one process, the store with third-party clients and with
//! bad disks, and the commands of the manual.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod all;
mod clients;
mod dev;
mod disk;
mod docs;
mod relay;
mod restore;

use support::port;
