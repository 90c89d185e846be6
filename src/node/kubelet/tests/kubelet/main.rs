//! Tests of the kubelet with an in-memory API server, on a real containerd or on the fake runtime.
//!
//! Most require root, containerd, runc, the CNI plugins and busybox. The tests in `disk` count the threads of the
//! process, so they must run by themselves.
#![expect(clippy::unwrap_used, reason = "tests panic on unexpected errors")]

mod admission;
mod csi;
mod devices;
mod disk;
mod eviction;
#[expect(dead_code, reason = "the unit tests use the rest")]
mod fake_runtime;
mod files;
mod hooks;
mod host;
mod lifecycle;
mod limits;
mod power;
mod pulls;
mod recovery;
mod sidecars;
mod storage;
mod stuck;
mod support;
