//! Connections between members: mutual TLS, or plain TCP on loopback for tests.
//!
//! Invariants: with a peer CA, both sides present a certificate signed by it; a certificate renewed on disk
//! is used for the next connection; `http` URLs are allowed only on loopback.

use crate::error::Error;
use crate::metrics::traffic::Traffic;
use crate::network::liveness::{Liveness, MAX_ROUND_TRIP, patience};
use futures::{StreamExt, stream::FuturesUnordered};
use platform::net::{self, Listener, Socket};
use rustls::{
    ClientConfig,
    client::verify_server_name,
    pki_types::{CertificateDer, ServerName},
    server::ParsedCertificate,
};
use serve::{ServerTls, Tls, pem};
use std::{io, net::IpAddr, path::PathBuf, sync::Arc, time::Duration};
use tokio::time::{sleep, timeout};
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// Timeout for a TCP connection to a nearby peer, and the interval of the attempts for a distant one.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(400);
/// A TLS handshake with a nearby peer takes longer only on a machine that is badly overloaded.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);

/// The certificate that a caller presented, if any.
pub(crate) type PeerCertificate = Option<CertificateDer<'static>>;

/// The files for peer TLS.
#[derive(Clone, Debug)]
pub(crate) struct PeerTls {
    /// This member's certificate, used as both server and client certificate.
    pub(crate) cert: PathBuf,
    /// The private key for `cert`.
    pub(crate) key: PathBuf,
    /// The peer CA. Without one, certificates are not verified.
    pub(crate) ca: Option<PathBuf>,
    /// Whether callers must present a certificate.
    pub(crate) client_cert_auth: bool,
}

/// Makes and accepts connections between members.
pub(crate) struct Transport {
    files: Option<PeerTls>,
    server: Option<Arc<Tls>>,
    pub(crate) traffic: Traffic,
    pub(crate) liveness: Liveness,
}

impl Transport {
    pub(crate) fn new(files: Option<PeerTls>) -> Result<Self, serve::Error> {
        let server = files.as_ref().map(|files| {
            Tls::server(ServerTls {
                cert_file: files.cert.clone(),
                key_file: files.key.clone(),
                client_ca_files: files.ca.iter().cloned().collect(),
                require_client_cert: files.client_cert_auth,
                alpn: Vec::new(),
            })
        });
        Ok(Self {
            server: server.transpose()?,
            files,
            traffic: Traffic::default(),
            liveness: Liveness::default(),
        })
    }

    /// Completes the TLS handshake, if any, of an inbound connection.
    pub(crate) async fn accept(&self, stream: Socket) -> io::Result<(Socket, PeerCertificate)> {
        match &self.server {
            None => Ok((stream, None)),
            Some(tls) => {
                let accept = TlsAcceptor::from(tls.current()).accept(stream);
                let stream = timeout(HANDSHAKE_TIMEOUT + MAX_ROUND_TRIP, accept).await??;
                let shown = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
                let shown = shown.map(|certificate| certificate.clone().into_owned());
                Ok((Box::new(stream), shown))
            }
        }
    }

    /// Whether the caller's certificate, verified during the handshake, is valid for the hosts of all `urls`.
    /// Without TLS, whether all `urls` are loopback.
    pub(crate) fn is_valid_for(&self, shown: &PeerCertificate, urls: &[String]) -> bool {
        if self.server.is_none() {
            return urls.iter().all(|url| is_loopback(url));
        }
        let Some(certificate) = shown.as_ref().and_then(|shown| ParsedCertificate::try_from(shown).ok())
        else {
            return false;
        };
        let names = |url: &String| ServerName::try_from(host_port(url).ok()?.0).ok();
        let is_for = |url| names(url).is_some_and(|name| verify_server_name(&certificate, &name).is_ok());
        !urls.is_empty() && urls.iter().all(is_for)
    }

    /// Opens and closes a TCP connection, to see whether the peer's port is open.
    pub(crate) async fn probe(&self, url: &str, round_trip: Duration) -> io::Result<()> {
        connect_tcp(url, round_trip).await.map(drop)
    }

    /// Connects with timeouts that fit `round_trip`.
    pub(crate) async fn connect(&self, url: &str, round_trip: Duration) -> io::Result<Socket> {
        let stream = connect_tcp(url, round_trip).await?;
        let Some(files) = &self.files else { return Ok(stream) };
        let name = ServerName::try_from(host_port(url)?.0).map_err(io::Error::other)?;
        let connect = TlsConnector::from(client_config(files)?).connect(name, stream);
        Ok(Box::new(timeout(patience(HANDSHAKE_TIMEOUT, round_trip), connect).await??))
    }
}

/// Starts further attempts beside the first, because the kernel's own retries pause for seconds.
async fn connect_tcp(url: &str, round_trip: Duration) -> io::Result<Socket> {
    let (host, port) = host_port(url)?;
    let first_result = async {
        let mut attempts = FuturesUnordered::new();
        loop {
            attempts.push(net::connect(&host, port, None));
            tokio::select! {
                biased;
                Some(result) = attempts.next() => return result,
                () = sleep(CONNECT_TIMEOUT) => {}
            }
        }
    };
    timeout(patience(CONNECT_TIMEOUT, round_trip), first_result).await?
}

fn client_config(files: &PeerTls) -> io::Result<Arc<ClientConfig>> {
    let Some(ca) = &files.ca else { return Ok(serve::unverified()) };
    let roots = pem::roots(ca).map_err(io::Error::other)?;
    let certs = pem::certs(&files.cert).map_err(io::Error::other)?;
    let key = pem::key(&files.key).map_err(io::Error::other)?;
    let config = serve::crypto::client()
        .with_root_certificates(roots)
        .with_client_auth_cert(certs, key)
        .map_err(io::Error::other)?;
    Ok(Arc::new(config))
}

/// Listens on the port of a URL.
pub(crate) async fn listen(url: &str) -> Result<Listener, Error> {
    let error = |source| Error::Listen { url: url.into(), source };
    let (host, port) = host_port(url).map_err(error)?;
    Listener::bind(&host, port).await.map_err(error)
}

/// The host and the port of a URL.
pub(crate) fn host_port(url: &str) -> io::Result<(String, u16)> {
    let invalid = || io::Error::new(io::ErrorKind::InvalidInput, format!("{url} has no host and port"));
    let uri: http::Uri = url.parse().map_err(|_| invalid())?;
    let host = uri.host().ok_or_else(invalid)?.trim_start_matches('[').trim_end_matches(']');
    Ok((host.into(), uri.port_u16().ok_or_else(invalid)?))
}

/// Whether the URL has the scheme `http` or `https`, a host and a port.
pub(crate) fn is_url(url: &str) -> bool {
    (url.starts_with("https://") || url.starts_with("http://")) && host_port(url).is_ok()
}

/// Whether the URL is allowed for peers: `https`, or `http` on loopback.
pub(crate) fn is_peer_url(url: &str) -> bool {
    is_url(url) && (url.starts_with("https://") || is_loopback(url))
}

pub(crate) fn is_loopback(url: &str) -> bool {
    host_port(url).is_ok_and(|(host, _)| {
        host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_urls_must_match_the_peer_certificate() {
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        let folder = tempfile::tempdir().unwrap();
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let names = vec!["10.0.0.1".to_owned(), "m1".to_owned()];
        let made = rcgen::CertificateParams::new(names).unwrap().self_signed(&key).unwrap();
        let path = |name: &str| folder.path().join(name);
        std::fs::write(path("crt"), made.pem()).unwrap();
        std::fs::write(path("key"), key.serialize_pem()).unwrap();
        let files =
            PeerTls { cert: path("crt"), key: path("key"), ca: Some(path("crt")), client_cert_auth: false };
        let transport = Transport::new(Some(files)).unwrap();
        let shown = Some(made.der().clone());
        let check = |shown: &PeerCertificate, urls: &[&str], expect| {
            let urls: Vec<String> = urls.iter().map(ToString::to_string).collect();
            assert_eq!(transport.is_valid_for(shown, &urls), expect, "{urls:?}");
        };
        check(&shown, &["https://10.0.0.1:2380"], true);
        check(&shown, &["https://10.0.0.1:2380", "https://m1:2380"], true);
        check(&shown, &["https://10.0.0.1:2380", "https://10.0.0.2:2380"], false);
        check(&shown, &["https://m2:2380"], false);
        check(&shown, &[], false);
        check(&None, &["https://10.0.0.1:2380"], false);
        let clear = Transport::new(None).unwrap();
        assert!(clear.is_valid_for(&None, &["http://127.0.0.1:2380".into()]));
        assert!(!clear.is_valid_for(&None, &["https://10.0.0.1:2380".into()]));
    }
}
