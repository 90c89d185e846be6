//! The API client of every component: connection, informers, work queue, leader election and Events.
//!
//! Invariants:
//! - A component learns the cluster's state only through the API, over TLS.
//! - An informer's cache never goes back to an older state.
//! - A component that has lost leadership cannot write as the leader.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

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
mod history;
mod informer;
mod kinds;
mod metrics;
mod pools;
mod queue;
mod retry;
mod reviews;
mod scrapers;
mod store;
mod watch;

pub use clock::{Clock, SystemClock};
pub use connect::{Client, connect, in_cluster, kubeconfig_file};
pub use credentials::{wait_for_kubeconfig, wait_for_renewal, with_credentials};
pub use decode::{Decoded, RawObject, Undecodable, metadata, raw_api};
pub use elect::{ElectionConfig, Leadership, elect};
pub use elected::{Elected, ElectedError, run_elected};
pub use error::{RequestError, is_outage};
pub use events::{EventType, Recorder, reference};
pub use flags::{ElectionFlags, ServingFlags};
pub use history::{history_start, remember_history};
pub use informer::{Change, Informer, SyncState, inform};
pub use kinds::Decode;
pub use metrics::register;
pub use platform::{files, planted, tasks};
pub use queue::{Backoff, WorkQueue};
pub use reviews::{Attributes, ReviewTtls, Reviews, User};
pub use scrapers::Scrapers;
pub use store::{Indexer, NamespacedName, Store, version};
pub use watch::{WatchStream, watch_metadata};

/// Why the API could not be reached or used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The kubeconfig file is missing, unreadable or invalid.
    #[error("cannot use kubeconfig {path}: check that the file exists and names a cluster and a user")]
    Kubeconfig {
        /// The file.
        path: String,
        /// What is wrong with it.
        source: kube::config::KubeconfigError,
    },
    /// The kubeconfig file cannot be parsed.
    #[error("cannot use kubeconfig {path}: invalid content at line {line}")]
    Malformed {
        /// The file.
        path: String,
        /// The line of the error; 0 if unknown.
        line: u64,
    },
    /// This process does not seem to run in a pod.
    #[error(
        "cannot find the in-cluster service account: is this a pod with automountServiceAccountToken? Otherwise set --kubeconfig"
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
    /// The election thread could not be started.
    #[error("cannot start the leader election thread: check the process and memory limits")]
    Thread {
        /// The operating system's reason.
        source: std::io::Error,
    },
}
