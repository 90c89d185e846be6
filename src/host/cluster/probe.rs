//! Finds out whether an API server of a given cluster runs at a URL.
//!
//! Only the TLS handshake is used, so the probe needs no credentials, and also finds a server whose store has no
//! quorum.

use std::{io, sync::Arc, time::Duration};

use host_config::components::{API_PORT, host_of};
use rustls::{CertificateError, RootCertStore, pki_types::ServerName};
use tokio::{net::TcpStream, time::timeout};
use tokio_rustls::TlsConnector;

/// The timeout for connecting, and again for the handshake.
const TIMEOUT: Duration = Duration::from_secs(3);
/// A name that every API server's certificate has.
const SERVER_NAME: &str = "kubernetes";

/// The result of a probe.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Server {
    /// No connection, or one that was closed at once, as by a load balancer without servers.
    Absent,
    /// A server with a certificate of the given CAs.
    Ours,
    /// A server with a certificate of another CA.
    Foreign,
    /// A server that cannot be identified, because it hangs or its certificate has expired.
    Unknown,
}

/// Probes `url`. `authorities` is a bundle of the cluster's CAs.
pub async fn server_at(url: &str, authorities: &str) -> Server {
    let port = url.parse().ok().and_then(|uri: http::Uri| uri.port_u16()).unwrap_or(API_PORT);
    let host = host_of(url).unwrap_or_default();
    let Ok(Ok(stream)) = timeout(TIMEOUT, TcpStream::connect((host.as_str(), port))).await else {
        return Server::Absent;
    };
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(pki::ca_certificates(authorities).map(|(_, der)| der.into()));
    let config = serve::crypto::client().with_root_certificates(roots).with_no_client_auth();
    let name = ServerName::try_from(SERVER_NAME).expect("SERVER_NAME is a DNS name");
    match timeout(TIMEOUT, TlsConnector::from(Arc::new(config)).connect(name, stream)).await {
        Ok(Ok(_)) => Server::Ours,
        Ok(Err(error)) => classify(&error),
        Err(_) => Server::Unknown,
    }
}

fn classify(error: &io::Error) -> Server {
    use rustls::Error::InvalidCertificate;
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(InvalidCertificate(CertificateError::Expired | CertificateError::ExpiredContext { .. })) => {
            Server::Unknown
        }
        Some(InvalidCertificate(
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. },
        )) => Server::Unknown,
        Some(_) => Server::Foreign,
        None => Server::Absent,
    }
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    use super::*;

    /// The CA of a new cluster, and the TLS side of its API server.
    fn cluster() -> (String, TlsAcceptor) {
        let dir = tempfile::tempdir().unwrap();
        let pki = dir.path().join("pki");
        pki::ensure_host(&pki::Host {
            dir: dir.path().into(),
            shared: pki.clone(),
            role: pki::Role::Master,
            name: "m1".into(),
            addresses: Vec::new(),
            endpoint: "https://127.0.0.1:6443".into(),
            sans: Vec::new(),
            service_address: [10, 96, 0, 1].into(),
            domain: "cluster.local".into(),
            renew: false,
        })
        .unwrap();
        let chain = vec![CertificateDer::from_pem_file(pki.join("apiserver.crt")).unwrap()];
        let key = PrivateKeyDer::from_pem_file(pki.join("apiserver.key")).unwrap();
        let config = serve::crypto::server().with_no_client_auth().with_single_cert(chain, key);
        (std::fs::read_to_string(pki.join("ca.crt")).unwrap(), Arc::new(config.unwrap()).into())
    }

    #[tokio::test]
    async fn a_server_is_identified_by_its_ca() {
        let ((ours, acceptor), (other, _)) = (cluster(), cluster());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        let serve = async || acceptor.accept(listener.accept().await.unwrap().0).await.map(drop);
        let during_rotation = format!("{other}{ours}");
        for (bundle, expect) in
            [(&ours, Server::Ours), (&during_rotation, Server::Ours), (&other, Server::Foreign)]
        {
            assert_eq!(tokio::join!(server_at(&url, bundle), serve()).0, expect);
        }
        let close = async { drop(listener.accept().await) };
        assert_eq!(tokio::join!(server_at(&url, &ours), close).0, Server::Absent, "a balancer alone");
        drop(listener);
        assert_eq!(server_at(&url, &ours).await, Server::Absent);
    }
}
