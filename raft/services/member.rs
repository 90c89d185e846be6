//! The type that implements all client services, with response headers.

use super::{errors, quota::Admission};
use crate::{
    consensus::node::{Node, NodeError},
    flags::Config,
    metrics::Metrics,
};
use etcd::pb;
use std::sync::{Arc, Weak};
use tokio_util::sync::CancellationToken;
use tonic::{Status, metadata::MetadataMap};

/// The etcd version reported to clients. kubeadm 1.35 refuses older ones.
pub(crate) const VERSION: &str = "3.5.24";

/// Implements all client services.
pub(crate) struct Member {
    pub(crate) config: Arc<Config>,
    pub(crate) node: Arc<Node>,
    pub(crate) metrics: Metrics,
    pub(crate) stop: CancellationToken,
    pub(super) admission: Admission,
    this: Weak<Self>,
}

impl Member {
    pub(crate) fn new(
        config: Arc<Config>,
        node: Arc<Node>,
        metrics: Metrics,
        stop: CancellationToken,
    ) -> Arc<Self> {
        let admission = Admission::default();
        Arc::new_cyclic(|this| Self { config, node, metrics, stop, admission, this: this.clone() })
    }

    /// An owned handle, for tasks that outlive a call.
    pub(super) fn arc(&self) -> Arc<Self> {
        self.this.upgrade().expect("a member is alive while it is borrowed")
    }

    /// The response header for a revision.
    pub(super) fn header(&self, revision: i64) -> Option<pb::ResponseHeader> {
        Some(pb::ResponseHeader {
            cluster_id: self.config.cluster,
            member_id: self.config.id,
            revision,
            raft_term: self.node.term(),
        })
    }

    /// The response header for the current revision.
    pub(super) fn header_now(&self) -> Option<pb::ResponseHeader> {
        self.header(self.node.local.machine.revision())
    }

    /// Refuses a request with `hasleader` metadata while there is no leader.
    pub(super) fn require_leader(&self, metadata: &MetadataMap) -> Result<(), Status> {
        let asks = has_leader(metadata);
        if asks && self.node.leader().is_none() { Err(errors::NO_LEADER.into()) } else { Ok(()) }
    }

    /// Whether the cluster or this member's disk is out of space.
    pub(crate) fn is_full(&self) -> bool {
        self.is_over_quota() || self.node.local.machine.is_full(self.config.id)
    }

    /// Whether the CORRUPT alarm is raised.
    pub(crate) fn is_corrupt(&self) -> bool {
        self.node.local.machine.is_corrupt()
    }

    /// Whether linearizable reads work here.
    pub(crate) async fn healthy(&self) -> Result<(), NodeError> {
        self.node.linearize().await
    }
}

/// Whether the request has `hasleader` metadata: the client wants an error when there is no leader.
pub(super) fn has_leader(metadata: &MetadataMap) -> bool {
    metadata.get("hasleader").is_some_and(|value| value.as_bytes() == b"true")
}
