//! Errors that stop the controller manager.

use std::path::PathBuf;

/// Why the controller manager could not start or go on.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A flag is wrong.
    #[error("{what}: {why}")]
    Flag {
        /// Which.
        what: &'static str,
        /// What is wrong with it.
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
    /// The flags of the election contradict each other.
    #[error(transparent)]
    Config(#[from] serve::flags::ConfigError),
    /// Connecting, serving or the election failed.
    #[error(transparent)]
    Elected(#[from] client::ElectedError),
}
