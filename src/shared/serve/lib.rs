//! The server side of every component: HTTPS, graceful drain, health checks, metrics, and helpers for flags,
//! files and errors. Authentication and authorization against the Kubernetes API are left to the caller.
//!
//! Invariants: [`Routes`] gets each request with its [`Peer`], whose certificate was verified against the
//! client CA. A stopping listener finishes requests in flight. New connections use a replaced certificate
//! file.
#![cfg_attr(not(test), warn(clippy::disallowed_methods, clippy::disallowed_types))]

mod coalesce;
pub mod config_file;
mod connections;
pub mod crypto;
pub mod error;
pub mod file;
pub mod flags;
pub mod gates;
pub mod health;
mod listen;
pub mod metrics;
mod peer;
pub mod pem;
pub mod slis;
mod status;
mod tls;
mod trust;
mod unverified;
pub mod version;

pub use connections::{Acceptor, Connection};
pub use listen::{Answer, Routes, ShutdownPhases, http, https};
pub use peer::{Identity, Peer};
pub use status::{Authorizer, Scraper, Status, authorized};
pub use tls::{ServerTls, Tls};
pub use trust::trusting;
pub use unverified::{unverified, with_verifier};

use std::{net::SocketAddr, path::PathBuf};

/// Why a listener could not be set up.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A PEM file is missing or unreadable.
    #[error("cannot read {what} file {}: check that it exists and that this user may read it", path.display())]
    Read {
        /// The expected content, e.g. "certificate".
        what: &'static str,
        /// The file.
        path: PathBuf,
        /// The operating system's reason.
        source: std::io::Error,
    },
    /// A PEM file does not contain the expected item.
    #[error("{} holds no usable {what}: expected PEM", path.display())]
    Parse {
        /// The expected content, e.g. "certificate".
        what: &'static str,
        /// The file.
        path: PathBuf,
    },
    /// The certificate and key do not form a valid TLS configuration.
    #[error("cannot use certificate {} for TLS", path.display())]
    Tls {
        /// The certificate file.
        path: PathBuf,
        /// The TLS library's reason.
        source: rustls::Error,
    },
    /// The client CA cannot be used to verify clients.
    #[error("cannot verify clients with CA file {}", path.display())]
    ClientCa {
        /// The CA file.
        path: PathBuf,
        /// The TLS library's reason.
        source: rustls::server::VerifierBuilderError,
    },
    /// The address cannot be bound.
    #[error("cannot listen on {address}: is this component running here already? Choose another port")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The operating system's reason.
        source: std::io::Error,
    },
    /// No certificate was given, and generating a self-signed one failed.
    #[error("cannot generate a self-signed serving certificate: provide a certificate and its key")]
    SelfSigned {
        /// The reason.
        source: std::io::Error,
    },
    /// The listening socket failed.
    #[error("cannot accept connections on {address}")]
    Accept {
        /// Where the socket listens.
        address: String,
        /// The operating system's reason.
        source: std::io::Error,
    },
}
