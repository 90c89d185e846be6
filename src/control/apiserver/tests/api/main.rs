//! Tests of the API server over real HTTPS. They are one binary, so that they are compiled and linked once.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

mod admission_config;
mod aggregator;
mod answers;
mod audit;
mod authorization;
mod boundaries;
mod common;
mod conversion;
mod cronjobs;
mod damaged;
mod encodings;
mod encryption;
mod etcd;
mod flow;
mod heartbeats;
mod host_names;
mod http2;
mod identity;
mod impersonation;
mod in_process;
mod memory;
mod network;
mod nodes;
mod pages;
mod policies;
mod providers;
mod proxies;
mod refusals;
mod resource_metrics;
mod reviews;
mod revocation;
mod security;
mod signers;
mod start;
mod stored;
mod tenants;
mod tokens;
mod tunnel;
mod upstream;
mod version;
mod webhooks;
mod websocket;
