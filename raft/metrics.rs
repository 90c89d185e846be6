//! Counters and gauges that other modules update. They have etcd's names where the meaning is the same.

pub(crate) mod calls;
pub(crate) mod lag;
pub(crate) mod traffic;

use crate::mvcc::revision::Position;
use prometheus_client::metrics::{
    counter::Counter,
    gauge::Gauge,
    histogram::{Histogram, exponential_buckets},
};
use std::{sync::Arc, time::Duration};

#[derive(Clone)]
pub(crate) struct Metrics {
    pub(crate) fsyncs: Histogram,
    pub(crate) calls: calls::Calls,
    pub(crate) lags: Arc<lag::Lags>,
    /// Bytes on the connections of gRPC clients.
    pub(crate) client_received: Counter,
    pub(crate) client_sent: Counter,
    pub(crate) pending: Gauge,
    pub(crate) failed: Counter,
    pub(crate) archived_revision: Gauge,
    pub(crate) archived_time: Gauge,
    pub(crate) archive_failures: Counter,
}

impl Default for Metrics {
    fn default() -> Self {
        Self {
            fsyncs: disk_seconds(),
            calls: calls::Calls::default(),
            lags: Arc::default(),
            client_received: Counter::default(),
            client_sent: Counter::default(),
            pending: Gauge::default(),
            failed: Counter::default(),
            archived_revision: Gauge::default(),
            archived_time: Gauge::default(),
            archive_failures: Counter::default(),
        }
    }
}

/// A histogram with etcd's buckets for disk writes.
pub(crate) fn disk_seconds() -> Histogram {
    Histogram::new(exponential_buckets(0.001, 2.0, 14))
}

/// Counts a proposal as pending until dropped.
pub(crate) struct Pending(Gauge);

impl Drop for Pending {
    fn drop(&mut self) {
        self.0.dec();
    }
}

impl Metrics {
    /// Records the duration of an fsync of the log.
    pub(crate) fn fsync(&self, took: Duration) {
        self.fsyncs.observe(took.as_secs_f64());
    }

    pub(crate) fn pending(&self) -> Pending {
        self.pending.inc();
        Pending(self.pending.clone())
    }

    /// Records the position up to which the archive is complete.
    pub(crate) fn archived(&self, at: Position) {
        self.archived_revision.set(at.revision);
        self.archived_time.set(at.time / 1000);
    }

    pub(crate) fn archive_failed(&self) {
        self.archive_failures.inc();
    }

    pub(crate) fn failed(&self) {
        self.failed.inc();
    }
}
