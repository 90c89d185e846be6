//! The remote end of a connection and its TLS identity.

use crate::Connection;
use rustls::pki_types::CertificateDer;
use sha2::{Digest, Sha256};
use std::{
    net::SocketAddr,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};
use x509_parser::prelude::{FromDer, X509Certificate};

/// The other end of a connection.
#[derive(Clone, Debug)]
pub struct Peer {
    /// Its address as this host sees it.
    pub address: SocketAddr,
    /// The verified client certificate chain, leaf first; empty when none was presented.
    pub certificates: Arc<[CertificateDer<'static>]>,
    /// The connection. A handler marks it when a request has valid credentials.
    pub connection: Connection,
    identity: Option<Arc<Identity>>,
}

/// The subject of a verified client certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// CN: the user name.
    pub common_name: String,
    /// O, in order: the groups.
    pub organizations: Vec<String>,
    /// The start of the certificate's validity, as a Unix timestamp.
    pub not_before: i64,
    /// The certificate's expiry, as a Unix timestamp.
    pub expires: i64,
    /// SHA-256 of the certificate.
    pub fingerprint: [u8; 32],
    /// SHA-256 of its signed part. The holder can change the fingerprint, because an ECDSA signature has two valid forms.
    pub content_hash: [u8; 32],
}

impl Peer {
    /// A peer at `address` that presented `certificates` (already verified, leaf first).
    #[must_use]
    pub fn new(address: SocketAddr, certificates: Vec<CertificateDer<'static>>) -> Self {
        let identity = certificates.first().and_then(|leaf| Identity::of(leaf)).map(Arc::new);
        Self { address, certificates: certificates.into(), connection: Connection::default(), identity }
    }

    pub(crate) fn on(self, connection: Connection) -> Self {
        if let Some(identity) = self.identity() {
            let expires = Duration::from_secs(identity.expires.unsigned_abs());
            connection.expire_in(expires.saturating_sub(UNIX_EPOCH.elapsed().unwrap_or_default()));
        }
        Self { connection, ..self }
    }

    /// The subject of the verified leaf certificate, if one was presented.
    #[must_use]
    pub fn identity(&self) -> Option<&Identity> {
        self.identity.as_deref()
    }
}

impl Identity {
    /// Reads a certificate in DER. It is not verified.
    #[must_use]
    pub fn of(leaf: &[u8]) -> Option<Self> {
        let (_, certificate) = X509Certificate::from_der(leaf).ok()?;
        let subject = certificate.subject();
        let common_name = subject.iter_common_name().next().and_then(|a| a.as_str().ok()).unwrap_or_default();
        let organizations = subject.iter_organization().filter_map(|a| a.as_str().ok());
        Some(Self {
            common_name: common_name.to_owned(),
            organizations: organizations.map(str::to_owned).collect(),
            not_before: certificate.validity().not_before.timestamp(),
            expires: certificate.validity().not_after.timestamp(),
            fingerprint: Sha256::digest(leaf).into(),
            content_hash: Sha256::digest(&certificate.tbs_certificate).into(),
        })
    }
}
