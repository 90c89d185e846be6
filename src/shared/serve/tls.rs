//! A server TLS configuration that reloads its files. New connections use a renewed certificate within
//! [`RELOAD_CHECK_INTERVAL`]. If a new file is invalid, the error is logged and the old configuration stays in use.

use crate::{Error, crypto::Restrictions, pem};
use rustls::{ServerConfig, server::WebPkiClientVerifier};
use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use parking_lot::Mutex;

/// The minimum interval between checks of the files' modification times.
const RELOAD_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The files and options of a TLS listener.
#[derive(Clone, Debug)]
pub struct ServerTls {
    /// PEM chain, leaf first.
    pub cert_file: PathBuf,
    /// PEM private key of the leaf.
    pub key_file: PathBuf,
    /// CA files for verifying clients. If empty, no client certificate is requested.
    pub client_ca_files: Vec<PathBuf>,
    /// Refuse a connection without a client certificate (needs `client_ca_files`).
    pub require_client_cert: bool,
    /// Protocols offered, best first, e.g. `["h2", "http/1.1"]`.
    pub alpn: Vec<&'static str>,
}

impl ServerTls {
    /// HTTP/2 and HTTP/1.1 with this certificate, no client certificates.
    #[must_use]
    pub fn new(cert_file: impl Into<PathBuf>, key_file: impl Into<PathBuf>) -> Self {
        Self {
            cert_file: cert_file.into(),
            key_file: key_file.into(),
            client_ca_files: Vec::new(),
            require_client_cert: false,
            alpn: vec!["h2", "http/1.1"],
        }
    }

    fn files(&self) -> impl Iterator<Item = &Path> {
        [&self.cert_file, &self.key_file].into_iter().chain(&self.client_ca_files).map(PathBuf::as_path)
    }

    fn load(&self, restrictions: &Restrictions) -> Result<ServerConfig, Error> {
        let unusable = |source| Error::Tls { path: self.cert_file.clone(), source };
        let builder = restrictions.server().map_err(unusable)?;
        let builder = match self.client_ca_files.first() {
            None => builder.with_no_client_auth(),
            Some(first) => {
                let mut roots = rustls::RootCertStore::empty();
                for path in &self.client_ca_files {
                    roots.roots.extend(pem::roots(path)?.roots);
                }
                let verifier =
                    WebPkiClientVerifier::builder_with_provider(Arc::new(roots), crate::crypto::provider());
                let verifier =
                    if self.require_client_cert { verifier } else { verifier.allow_unauthenticated() };
                let refused = |source| Error::ClientCa { path: first.clone(), source };
                builder.with_client_cert_verifier(verifier.build().map_err(refused)?)
            }
        };
        let mut config = builder
            .with_single_cert(pem::certs(&self.cert_file)?, pem::key(&self.key_file)?)
            .map_err(unusable)?;
        config.alpn_protocols = self.alpn.iter().map(|name| name.as_bytes().to_vec()).collect();
        Ok(config)
    }

    fn stamp(&self) -> Vec<Option<SystemTime>> {
        self.files().map(|path| std::fs::metadata(path).and_then(|m| m.modified()).ok()).collect()
    }
}

/// A listener's current TLS configuration.
#[derive(Debug)]
pub struct Tls {
    source: ServerTls,
    restrictions: Restrictions,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    config: Arc<ServerConfig>,
    stamp: Vec<Option<SystemTime>>,
    checked: Instant,
}

impl Tls {
    /// Reads the files once; an error here is a configuration error.
    pub fn server(source: ServerTls) -> Result<Arc<Self>, Error> {
        Self::restricted(source, Restrictions::default())
    }

    /// As [`Self::server`], with fewer versions or algorithms.
    pub fn restricted(source: ServerTls, restrictions: Restrictions) -> Result<Arc<Self>, Error> {
        let config = Arc::new(source.load(&restrictions)?);
        let state = State { config, stamp: source.stamp(), checked: Instant::now() };
        Ok(Arc::new(Self { source, restrictions, state: Mutex::new(state) }))
    }

    /// The configuration for the next connection.
    #[must_use]
    pub fn current(&self) -> Arc<ServerConfig> {
        let mut state = self.state.lock();
        if state.checked.elapsed() >= RELOAD_CHECK_INTERVAL {
            state.checked = Instant::now();
            self.reload(&mut state);
        }
        state.config.clone()
    }

    fn reload(&self, state: &mut State) {
        let stamp = self.source.stamp();
        if stamp == state.stamp {
            return;
        }
        match self.source.load(&self.restrictions) {
            Ok(config) => (state.config, state.stamp) = (Arc::new(config), stamp),
            Err(error) => tracing::warn!(
                error = &error as &dyn std::error::Error,
                "cannot load the changed certificate, keeping the previous one"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use rustls::{
        ClientConfig, SupportedProtocolVersion,
        version::{TLS12, TLS13},
    };
    use tokio_rustls::{TlsAcceptor, TlsConnector};

    use super::*;

    /// The cipher suite and the group that a client of one version gets; `None` if it is refused.
    async fn negotiate(
        restrictions: &Restrictions,
        version: &'static SupportedProtocolVersion,
    ) -> Option<String> {
        let made = rcgen::generate_simple_self_signed(["server".to_owned()]).unwrap();
        let mut roots = rustls::RootCertStore::empty();
        roots.add(made.cert.der().clone()).unwrap();
        let key = rustls::pki_types::PrivateKeyDer::Pkcs8(made.signing_key.serialize_der().into());
        let server = restrictions.server().unwrap().with_no_client_auth();
        let server = server.with_single_cert(vec![made.cert.der().clone()], key).unwrap();
        let client = ClientConfig::builder_with_provider(crate::crypto::provider());
        let client = client.with_protocol_versions(&[version]).unwrap().with_root_certificates(roots);
        let (near, far) = tokio::io::duplex(1 << 16);
        let connect = TlsConnector::from(Arc::new(client.with_no_client_auth()))
            .connect("server".try_into().unwrap(), near);
        let (stream, _server) = tokio::join!(connect, TlsAcceptor::from(Arc::new(server)).accept(far));
        let (_, connection) = stream.ok()?.into_inner();
        let group = connection.negotiated_key_exchange_group()?.name();
        Some(format!("{:?} {group:?}", connection.negotiated_cipher_suite()?.suite()))
    }

    #[tokio::test]
    async fn a_client_gets_only_what_the_restrictions_leave() {
        let any = Restrictions::default();
        let newest = Restrictions { requires_tls13: true, ..any.clone() };
        let suite = |name: &str| Restrictions { cipher_suites: vec![name.to_owned()], ..any.clone() };
        let weak = suite("TLS_RSA_WITH_AES_128_CBC_SHA");
        for (restrictions, version, expect) in [
            (&any, &TLS12, Some("TLS_ECDHE")),
            (&newest, &TLS12, None),
            (&newest, &TLS13, Some("TLS13")),
            (&suite("TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256"), &TLS12, Some("AES_128")),
            (&suite("TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305"), &TLS12, Some("CHACHA20")),
            (&weak, &TLS12, None),
            (&weak, &TLS13, Some("TLS13")),
            (&Restrictions { groups: vec![24], ..any.clone() }, &TLS13, Some("secp384r1")),
        ] {
            match (negotiate(restrictions, version).await, expect) {
                (Some(found), Some(part)) => assert!(found.contains(part), "{restrictions:?}: {found}"),
                (found, expect) => assert_eq!(found.as_deref(), expect, "{restrictions:?}"),
            }
        }
    }
}
