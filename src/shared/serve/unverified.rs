//! TLS clients with their own verification of server certificates. [`unverified`] accepts every certificate,
//! for probes, hooks and the proxy to pods and services: it encrypts, but does not authenticate the server.
//! Never for the API server, nor for secrets.

use rustls::{
    ClientConfig, DigitallySignedStruct, Error, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::{CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime},
};
use std::{fmt, sync::Arc};

/// A client configuration that accepts every certificate.
#[must_use]
pub fn unverified() -> Arc<ClientConfig> {
    Arc::new(with_verifier(|_, _, _, _| Ok(())))
}

/// A client configuration that accepts the certificates that `accepts` accepts. Its arguments are the
/// certificate, the intermediates, the server name and the time.
pub fn with_verifier<F>(accepts: F) -> ClientConfig
where
    F: Fn(&CertificateDer<'_>, &[CertificateDer<'_>], &ServerName<'_>, UnixTime) -> Result<(), Error>
        + Send
        + Sync
        + 'static,
{
    let provider = CryptoProvider::get_default()
        .cloned()
        .unwrap_or_else(|| Arc::new(rustls::crypto::aws_lc_rs::default_provider()));
    let verifier =
        Arc::new(CustomVerifier { accepts, algorithms: provider.signature_verification_algorithms });
    crate::crypto::client().dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth()
}

struct CustomVerifier<F> {
    accepts: F,
    algorithms: WebPkiSupportedAlgorithms,
}

impl<F> fmt::Debug for CustomVerifier<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Judged").finish_non_exhaustive()
    }
}

impl<F> ServerCertVerifier for CustomVerifier<F>
where
    F: Fn(&CertificateDer<'_>, &[CertificateDer<'_>], &ServerName<'_>, UnixTime) -> Result<(), Error>
        + Send
        + Sync,
{
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        (self.accepts)(certificate, chain, name, now).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
