//! Tests the store alone, through the etcd API on loopback: members, faults, workloads, histories and their checkers.

pub mod disk;
pub mod faults;
pub mod history;
pub mod invariants;
pub mod isolated;
pub mod links;
pub mod members;
pub mod workload;
