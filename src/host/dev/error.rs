//! The errors of `trireme dev`.

use std::{io, net::SocketAddr, path::PathBuf};

/// Why a cluster cannot be started or controlled.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("cannot create the cluster's folder in {}: set TMPDIR to another folder", parent.display())]
    Folder { parent: PathBuf, source: io::Error },
    #[error("cannot listen on {address}: choose another --port, or leave it out")]
    Endpoint { address: SocketAddr, source: io::Error },
    #[error("cannot {action}")]
    System { action: String, source: io::Error },
    #[error(transparent)]
    Admin(#[from] pki::Error),
    #[error(transparent)]
    Client(#[from] client::Error),
    #[error(transparent)]
    Tls(#[from] serve::Error),
    #[error("the cluster has not started: {why}\n{logs}")]
    Start { why: String, logs: String },
    #[error("no cluster of yours is running in {}: start one with `trireme dev`", .0.display())]
    NoCluster(PathBuf),
    #[error("KUBECONFIG names the cluster in {}, which has ended: set it as `trireme dev` prints it", .0.display())]
    Ended(PathBuf),
    #[error("several clusters are running. Choose one:\n{0}")]
    SeveralClusters(String),
    #[error("{0}")]
    Refused(String),
}

impl Error {
    /// Converts the error of a system call. `action` completes "cannot".
    pub(crate) fn system<E: Into<io::Error>>(action: impl Into<String>) -> impl FnOnce(E) -> Self {
        move |source| Self::System { action: action.into(), source: source.into() }
    }
}
