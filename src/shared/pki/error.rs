//! The errors of `trireme admin`.

use std::path::PathBuf;

/// Why a command failed. `std::error::Error::source` returns the underlying error.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file or folder could not be read.
    #[error("cannot read {}: check that it exists and that this user may read it", path.display())]
    Read {
        /// The file or folder.
        path: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
    /// A file or folder could not be written.
    #[error("cannot write {}: check the folder's owner and the free space", path.display())]
    Write {
        /// The file or folder.
        path: PathBuf,
        /// The I/O error.
        source: std::io::Error,
    },
    /// Only a CA's certificate or only its key exists. The CA is not regenerated, because that would
    /// invalidate all certificates that it has signed.
    #[error("{} is missing, but a CA needs both its certificate and its key: restore the file from a backup, or remove \
        both files to start a new cluster", path.display())]
    HalfAuthority {
        /// The missing file.
        path: PathBuf,
    },
    /// A file has invalid contents.
    #[error("{} is not {expected}: restore it from a backup", path.display())]
    Malformed {
        /// The file.
        path: PathBuf,
        /// The expected contents.
        expected: &'static str,
    },
    /// A certificate or key could not be generated.
    #[error("cannot generate {what}")]
    Issue {
        /// The certificate or key.
        what: String,
        /// The error from rcgen.
        source: rcgen::Error,
    },
    /// A subject alternative name is invalid.
    #[error("{name:?} cannot be a name in a certificate: use a DNS name or an IP address")]
    BadName {
        /// The invalid name.
        name: String,
    },
    /// A token's expiration time is out of range.
    #[error("--ttl reaches beyond the year 9999: use 0 for a token that never expires")]
    LongTtl,
    /// The command was interrupted by a signal.
    #[error("interrupted: run the command again")]
    Interrupted,
}
