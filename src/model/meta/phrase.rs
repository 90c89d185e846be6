//! The errors of Kubernetes' API that differ from others only by a fixed phrase in their message.
//!
//! Their code, reason and causes are those of other errors, and clients must also work with Kubernetes' own API server.
//! So the API server writes each phrase from this table, and clients recognise it here.

use std::fmt;

/// An error or warning that has no reason of its own.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Phrase {
    /// An object does not fit a ResourceQuota.
    QuotaExceeded,
    /// Another Service has the cluster IP.
    IpAllocated,
    /// Another Service has the node port.
    PortAllocated,
    /// An admission webhook did not answer.
    WebhookFailed,
    /// A conversion webhook did not convert.
    ConversionFailed,
    /// The store has reached its quota.
    StoreFull,
    /// A namespace has pods that its new Pod Security level would refuse.
    PodsViolateLevel,
}

impl Phrase {
    const fn text(self) -> &'static str {
        match self {
            Self::QuotaExceeded => "exceeded quota",
            Self::IpAllocated => "provided IP is already allocated",
            Self::PortAllocated => "provided port is already allocated",
            Self::WebhookFailed => "failed calling webhook",
            Self::ConversionFailed => "conversion webhook for",
            Self::StoreFull => "etcdserver: mvcc: database space exceeded",
            Self::PodsViolateLevel => "existing pods in namespace",
        }
    }

    /// Whether an API server's message reports this error.
    #[must_use]
    pub fn is_in(self, message: &str) -> bool {
        message.contains(self.text())
    }
}

impl fmt::Display for Phrase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.text())
    }
}
