//! The name of an election's Lease, the candidate's identity, and the timers.

use super::probe;
use std::{net::SocketAddr, time::Duration};

/// The settings of a leader election.
#[derive(Clone, Debug)]
pub struct ElectionConfig {
    /// Namespace of the Lease, usually `kube-system`.
    pub namespace: String,
    /// Name of the Lease, e.g. `kube-scheduler`.
    pub name: String,
    /// Unique name of this candidate: the host name, a random suffix, and the address at which standbys probe it.
    pub identity: String,
    /// The Lease expires after this long without renewal, in whole seconds. A holder whose renewals are slow
    /// requests a longer duration.
    pub lease: Duration,
    /// A leader that could not renew for this long steps down, or after 5 s if it is fenced; shorter than `lease`.
    pub renew: Duration,
    /// Time between renewals.
    pub retry: Duration,
}

impl ElectionConfig {
    /// The default settings for component `name`: lease duration 2 s, renew deadline 1.5 s, retry period
    /// 0.5 s. `address` is a port on which this process listens until it exits.
    #[must_use]
    pub fn new(name: &str, host: &str, address: Option<SocketAddr>) -> Self {
        Self {
            namespace: "kube-system".into(),
            name: name.into(),
            identity: probe::identity(host, address),
            lease: Duration::from_secs(2),
            renew: Duration::from_millis(1500),
            retry: Duration::from_millis(500),
        }
    }
}
