//! Tests the store alone, through the etcd API on loopback: members, faults and workloads.
//!
//! The crate `guarantees` checks the histories that the workloads record.

pub mod disk;
pub mod faults;
pub mod history;
pub mod isolated;
pub mod limits;
pub mod links;
pub mod members;
pub mod sizes;
pub mod workload;
