//! A TLS client that trusts the certificates of a CA bundle, as Go's and OpenSSL's clients do.

use rustls::{
    CertificateError, ClientConfig, Error, RootCertStore,
    client::{WebPkiServerVerifier, danger::ServerCertVerifier, verify_server_name},
    pki_types::CertificateDer,
    server::ParsedCertificate,
};
use std::sync::Arc;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::with_verifier;

/// A client configuration that trusts these CAs; `None` if none of them can be parsed.
///
/// A server may also present one of them as its own certificate. rustls refuses that, but it is what
/// `openssl req -x509` and many webhooks make.
#[must_use]
pub fn trusting(certificates: Vec<CertificateDer<'static>>) -> Option<ClientConfig> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates.iter().cloned());
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider).build().ok()?;
    Some(with_verifier(move |certificate, chain, name, now| {
        let verdict = verifier.verify_server_cert(certificate, chain, name, &[], now);
        if verdict.is_ok() || !certificates.iter().any(|known| known == certificate) {
            return verdict.map(drop);
        }
        verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
        let validity = X509Certificate::from_der(certificate).map(|(_, parsed)| parsed.validity().clone());
        if validity.is_ok_and(|validity| validity.is_valid()) {
            Ok(())
        } else {
            Err(Error::InvalidCertificate(CertificateError::Expired))
        }
    }))
}
