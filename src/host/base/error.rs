//! The errors of host commands. The message says what failed and what to do; the source is the underlying
//! error.

use std::path::PathBuf;

/// The result of a step on a host.
pub type Result<T> = std::result::Result<T, Error>;

/// Why a step on a host failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file or folder could not be read or written.
    #[error("cannot {action} {}", path.display())]
    File {
        /// The failed operation, such as `read` or `write`.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
    /// Another program could not be started, has failed, or was too late.
    #[error(transparent)]
    Program(#[from] process::Error),
    /// Preflight checks failed. Nothing was changed.
    #[error("this host is not ready, and nothing was changed:\n{}", problems.join("\n"))]
    NotReady {
        /// The problems, each with its remedy.
        problems: Vec<String>,
    },
    /// A host lacks something without which its units must not start.
    #[error("{what}. {remedy}")]
    Missing {
        /// The statement of what is missing.
        what: String,
        /// The sentences that say what to do.
        remedy: String,
    },
    /// The command cannot proceed; the message is complete.
    #[error("{0}")]
    Refused(String),
    /// Certificates or kubeconfigs could not be generated.
    #[error(transparent)]
    Admin(#[from] pki::Error),
    /// An API request failed.
    #[error("cannot {action}")]
    Api {
        /// The failed operation.
        action: String,
        /// The client's error.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// Waiting for a condition timed out.
    #[error("timed out after {seconds} s waiting for {what}: {hint}")]
    Late {
        /// The condition.
        what: String,
        /// The timeout.
        seconds: u64,
        /// The last failure, and where to find details.
        hint: String,
    },
}

impl Error {
    /// For `map_err` of file operations.
    pub fn file(action: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.into();
        move |source| Self::File { action, path, source }
    }

    /// The message followed by that of its direct cause.
    pub fn with_cause(&self) -> String {
        match std::error::Error::source(self) {
            Some(source) => format!("{self}: {source}"),
            None => self.to_string(),
        }
    }

    /// For `map_err` of API calls.
    pub fn api<E: std::error::Error + Send + Sync + 'static>(
        action: impl Into<String>,
    ) -> impl FnOnce(E) -> Self {
        let action = action.into();
        let source = |source: E| -> Box<dyn std::error::Error + Send + Sync> {
            let source: Box<dyn std::error::Error + Send + Sync> = Box::new(source);
            match source.downcast::<kube::Error>() {
                // kube's own message would quote the whole response.
                Ok(error) => Box::new(client::RequestError::from(*error)),
                Err(source) => source,
            }
        };
        move |error| Self::Api { action, source: source(error) }
    }
}

/// Logs a failure that must not stop a command or keep the components from starting, such as a full disk.
pub fn warn(done: Result<()>) {
    warn_once(done, &mut String::new());
}

/// Logs an error unless it repeats `last_error`. The agent's loops retry often, and would flood the log.
pub fn warn_once(done: Result<()>, last_error: &mut String) {
    let failure = done.err().map(|error| error.with_cause()).unwrap_or_default();
    if !failure.is_empty() && failure != *last_error {
        tracing::warn!("{failure}");
    }
    *last_error = failure;
}
