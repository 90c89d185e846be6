//! The cluster as seen from a host: its API, the members of its store, and the other hosts.

#![expect(missing_docs, reason = "a part of `host`, in which a name that is clear has no comment")]

pub mod addons;
pub mod api;
pub mod at_rest;
pub mod ca_transfer;
pub mod change_plan;
pub mod conflicts;
pub mod copies;
pub mod defaults;
pub mod discovery;
pub mod dns_ready;
pub mod drain;
pub mod health;
pub mod info;
pub mod join_secret;
pub mod membership;
pub mod nodes;
pub mod privileged;
pub mod probe;
pub mod reachability;
pub mod reboot;
pub mod records;
pub mod rendezvous;
pub mod requests;
pub mod revocations;
pub mod rewrite;
pub mod sites;
pub mod skew;
pub mod store_members;
pub mod turns;
