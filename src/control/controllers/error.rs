//! Errors that stop the controller manager.

use std::path::PathBuf;

/// Why the controller manager failed to start or stopped.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A flag is invalid.
    #[error("{what}: {why}")]
    Flag {
        /// The flag's name.
        what: &'static str,
        /// The reason.
        why: String,
    },
    /// A file that a flag names cannot be read.
    #[error("cannot read {}: check that it exists and that this user may read it", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The operating system's reason.
        source: std::io::Error,
    },
    /// The signing CA is not usable.
    #[error("cannot sign certificates: check --cluster-signing-cert-file and --cluster-signing-key-file")]
    Authority {
        /// The reason.
        source: rcgen::Error,
    },
    /// The key of service-account tokens is not usable.
    #[error(
        "cannot sign tokens: --service-account-private-key-file holds no ECDSA (P-256, P-384) or RSA key in PEM"
    )]
    TokenKey {
        /// The reason.
        source: jsonwebtoken::errors::Error,
    },
    /// The leader election flags are inconsistent.
    #[error(transparent)]
    Config(#[from] serve::flags::ConfigError),
    /// Connecting to the API server, serving or leader election failed.
    #[error(transparent)]
    Elected(#[from] client::ElectedError),
}
