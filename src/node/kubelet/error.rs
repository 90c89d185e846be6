//! The kubelet's error type.

use std::path::{Path, PathBuf};

/// An error of the kubelet. The message names the operation and its object; the cause is the source.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A flag or the configuration file is invalid.
    #[error("{0}")]
    Config(String),
    /// A file or directory could not be read, written or mounted.
    #[error("cannot {action} {path}")]
    File {
        /// The operation, as an infinitive.
        action: &'static str,
        /// The affected path.
        path: PathBuf,
        /// The cause.
        #[source]
        source: std::io::Error,
    },
    /// The API server rejected a request or was unreachable.
    #[error("{action}: the API request failed")]
    Api {
        /// The request.
        action: String,
        /// The cause.
        #[source]
        source: Box<client::RequestError>,
    },
    /// A response with secret content could not be decoded.
    #[error("{what} cannot be read: {why}")]
    Secret {
        /// The requested object.
        what: String,
        /// The reason, without any of the content.
        why: String,
    },
    /// The API client could not be created.
    #[error("cannot set up the API client from {path}")]
    Client {
        /// The kubeconfig.
        path: PathBuf,
        /// The cause.
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The thread that renews the Lease could not be started.
    #[error("cannot start renewing the node's Lease: check the process and memory limits")]
    Heartbeat(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The container runtime failed.
    #[error("container runtime: {0}")]
    Runtime(#[from] crate::runtime::RuntimeError),
    /// A key, certificate or signing request could not be created or read.
    #[error("{action}")]
    Certificate {
        /// The operation.
        action: String,
        /// The cause.
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The HTTPS server could not start.
    #[error("the kubelet's server on {address} failed")]
    Serve {
        /// The listen address.
        address: String,
        /// The cause.
        #[source]
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// A volume could not be set up; the text becomes the message of an event.
    #[error("{0}")]
    Volume(String),
    /// Work on a local volume, a mount or a tree of files has failed.
    #[error(transparent)]
    Local(#[from] volume_node::Error),
    /// The setup of a pod's volume failed.
    #[error("{step}")]
    Mount {
        /// The step and the volume, in the wording of upstream's `FailedMount` event.
        step: String,
        /// The cause.
        #[source]
        source: Box<Self>,
    },
    /// A plugin was rejected, or a container cannot get its devices; the text becomes the message of an event.
    #[error("{0}")]
    Plugin(String),
    /// A call to a plugin failed or timed out.
    #[error("{text}")]
    Driver {
        /// The driver, the call and the driver's message.
        text: String,
        /// The gRPC status code.
        code: tonic::Code,
    },
}

impl Error {
    pub(crate) fn file(action: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::File { action, path, source }
    }

    pub(crate) fn errno(action: &'static str, path: &Path) -> impl FnOnce(nix::errno::Errno) -> Self {
        let path = path.to_owned();
        move |errno| Self::File { action, path, source: errno.into() }
    }

    pub(crate) fn api(action: impl Into<String>) -> impl FnOnce(kube::Error) -> Self {
        let action = action.into();
        move |source| Self::Api { action, source: Box::new(source.into()) }
    }

    pub(crate) fn certificate<E>(action: impl Into<String>) -> impl FnOnce(E) -> Self
    where
        E: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        let action = action.into();
        move |source| Self::Certificate { action, source: source.into() }
    }

    /// Whether a driver's operation has definitely failed. After any of the listed codes it may still be in progress.
    pub(crate) fn is_final(&self) -> bool {
        use tonic::Code::{Aborted, Cancelled, DeadlineExceeded, ResourceExhausted, Unavailable, Unknown};
        let may_go_on = [Aborted, Cancelled, DeadlineExceeded, ResourceExhausted, Unavailable, Unknown];
        matches!(self, Self::Driver { code, .. } if !may_go_on.contains(code))
    }

    /// Whether the API server was unreachable or could not serve the request for the moment.
    pub(crate) fn is_api_outage(&self) -> bool {
        match self {
            Self::Api { source, .. } => source.code().is_none_or(|code| code == 429 || code >= 500),
            Self::Mount { source, .. } => source.is_api_outage(),
            _ => false,
        }
    }

    /// Whether a pod's volume waits for a master.
    pub(crate) fn is_volume_busy(&self) -> bool {
        match self {
            Self::Local(volume_node::Error::Busy(_)) => true,
            Self::Mount { source, .. } => source.is_volume_busy(),
            _ => false,
        }
    }

    /// The whole chain of causes in one line, for events and logs.
    #[must_use]
    pub fn chain(&self) -> String {
        serve::error::chain(self)
    }
}

/// Result with the kubelet's error.
pub type Result<T> = std::result::Result<T, Error>;
