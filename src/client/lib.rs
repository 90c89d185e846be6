//! How every component talks to the API server: a connection, informers, a work queue, leader election, events; and
//! what several of them must read alike.
//!
//! Keeps true: everything a component knows of the cluster it learned through the API over TLS; what an
//! informer shows only moves forward; a component that lost an election writes nothing on the strength of it.
//! Leaves to others: what to decide (the components) and what is allowed (the API server).

mod backoff;
mod clock;
mod connect;
mod credentials;
mod decode;
mod elect;
mod elected;
mod error;
mod events;
mod flags;
mod informer;
mod lane;
mod metrics;
mod queue;
mod reviews;
mod store;

pub use backoff::WatchBackoff;
pub use clock::{Clock, System};
pub use connect::{Client, connect, in_cluster, kubeconfig_file};
pub use credentials::{made, renewed, with_credentials};
pub use decode::{Decoded, Odd, metadata};
pub use elect::{ElectionConfig, Leadership, elect};
pub use elected::{Elected, ElectedError, run_elected};
pub use error::RequestError;
pub use events::{EventType, Recorder, reference};
pub use flags::{ElectionFlags, ServingFlags};
pub use informer::{Change, Informer, SyncState, inform};
pub use metrics::register;
pub use queue::{Backoff, WorkQueue};
pub use reviews::{Attributes, Reviews, User};
pub use store::{Indexer, NamespacedName, Store, version};

/// The header by which a leader's writes are bound to its epoch: `NAMESPACE/NAME=N`.
pub const EPOCH_HEADER: &str = "trireme-epoch";

/// Why the API could not be reached or used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The kubeconfig file is missing, unreadable or wrong.
    #[error("cannot use kubeconfig {path}: check that the file exists and names a cluster and a user")]
    Kubeconfig {
        /// The file.
        path: String,
        /// What is wrong with it.
        source: kube::config::KubeconfigError,
    },
    /// The kubeconfig file is no kubeconfig.
    #[error("cannot use kubeconfig {path}: line {line} is wrong")]
    Malformed {
        /// The file.
        path: String,
        /// Where; 0 when it is wrong as a whole.
        line: u64,
    },
    /// This process does not seem to run in a pod.
    #[error(
        "cannot find the in-cluster service account: is this a pod with automountServiceAccountToken? Otherwise give --kubeconfig"
    )]
    InCluster {
        /// What is missing.
        source: kube::config::InClusterError,
    },
    /// The connection's TLS or headers could not be set up.
    #[error("cannot set up a client of the API server")]
    Setup {
        /// The client library's reason.
        source: kube::Error,
    },
    /// No thread for the election.
    #[error("cannot start a thread for the election: is a limit of processes or memory reached?")]
    Thread {
        /// The operating system's reason.
        source: std::io::Error,
    },
}
