//! TCP and TLS connections to kubelets, pods and Services. Every step has a timeout.
//!
//! A host name is resolved once, so the address that was checked is the one that is dialled.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use http::HeaderMap;
use platform::net::{self, Socket};
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use sha2::{Digest, Sha256};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::address;

/// Connect timeout. A node that lost power never responds.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a TLS handshake may take.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Where to connect to, and how.
#[derive(Default)]
pub(crate) struct Target {
    /// An IP address or a host name.
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) tls: Option<Arc<ClientConfig>>,
    /// The node whose kubelet must be at the other end.
    pub(crate) node: Option<String>,
    /// The SHA-256, in hex, of a certificate that is known to be that kubelet's.
    pub(crate) pin: Option<String>,
    /// Expected name in the server certificate, if it is not `host`.
    pub(crate) server_name: Option<String>,
    /// Whether loopback addresses are allowed. Set only for an address from an administrator, not from a user
    /// or a node.
    pub(crate) loopback: bool,
    /// Headers to add to each request.
    pub(crate) headers: HeaderMap,
}

impl Target {
    /// `HOST:PORT`, with brackets where they are needed.
    pub(crate) fn authority(&self) -> String {
        match self.host.parse::<IpAddr>() {
            Ok(IpAddr::V6(ip)) => format!("[{ip}]:{}", self.port),
            _ => format!("{}:{}", self.host, self.port),
        }
    }

    /// `http` or `https`.
    pub(crate) fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }

    /// Connects. Errors use the messages of Go's dialer, which clients recognize.
    pub(crate) async fn dial(&self) -> Result<Socket, String> {
        let addresses = self.resolve().await?;
        let address = addresses[0];
        let stream = match timeout(DIAL_TIMEOUT, connect_to_any(&addresses)).await {
            Ok(Ok(stream)) => stream,
            Ok(Err(error)) => return Err(format!("dial tcp {address}: connect: {}", reason(&error))),
            Err(_) => return Err(format!("dial tcp {address}: i/o timeout")),
        };
        match &self.tls {
            None => Ok(Box::new(stream)),
            Some(config) => self.handshake(config, stream).await,
        }
    }

    /// Resolves the host to all its allowed addresses, at least one: a server may listen on only one of them.
    async fn resolve(&self) -> Result<Vec<SocketAddr>, String> {
        let mut found: Vec<SocketAddr> = match self.host.parse::<IpAddr>() {
            Ok(ip) => vec![SocketAddr::new(ip, self.port)],
            Err(_) => timeout(DIAL_TIMEOUT, tokio::net::lookup_host((self.host.as_str(), self.port)))
                .await
                .map_err(|_| format!("lookup {}: i/o timeout", self.host))?
                .map_err(|_| format!("lookup {}: no such host", self.host))?
                .collect(),
        };
        found.retain(|found| {
            address::is_allowed(found.ip()) || self.loopback && found.ip().to_canonical().is_loopback()
        });
        if found.is_empty() { Err("address not allowed".to_owned()) } else { Ok(found) }
    }

    async fn handshake(&self, config: &Arc<ClientConfig>, stream: Socket) -> Result<Socket, String> {
        let name = self.server_name.as_ref().unwrap_or(&self.host);
        let name = ServerName::try_from(name.clone())
            .map_err(|_| format!("tls: {name} is not a valid host name"))?;
        let connecting = TlsConnector::from(config.clone()).connect(name, stream);
        let stream = timeout(HANDSHAKE_TIMEOUT, connecting)
            .await
            .map_err(|_| "net/http: TLS handshake timeout".to_owned())?
            .map_err(|error| format!("tls: failed to verify certificate: {error}"))?;
        if let Some(node) = &self.node {
            let leaf = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
            if !leaf.is_some_and(|leaf| is_kubelet(leaf, node) || is_pinned(leaf, self.pin.as_deref())) {
                return Err(format!(
                    "tls: the certificate at {} does not belong to the kubelet of node {node}: expected CN=system:node:{node}",
                    self.authority()
                ));
            }
        }
        Ok(Box::new(stream))
    }
}

/// Tries the addresses in turn. Fails with the error of the last one.
async fn connect_to_any(addresses: &[SocketAddr]) -> std::io::Result<Socket> {
    let mut connected = Err(std::io::ErrorKind::AddrNotAvailable.into());
    for address in addresses {
        connected = net::connect(&address.ip().to_string(), address.port(), None).await;
        if connected.is_ok() {
            break;
        }
    }
    connected
}

/// Whether the certificate belongs to this node's kubelet. The cluster CA also signs the API server's
/// certificate, so a node that reported the API server's address as its own could otherwise abuse this
/// server's privileges.
fn is_kubelet(leaf: &[u8], node: &str) -> bool {
    let Ok((_, certificate)) = X509Certificate::from_der(leaf) else { return false };
    let name = certificate.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
    name == Some(&format!("system:node:{node}"))
}

/// Whether `pin` is the SHA-256 of the certificate.
pub(crate) fn is_pinned(leaf: &[u8], pin: Option<&str>) -> bool {
    pin.is_some_and(|pin| pin == hex::encode(Sha256::digest(leaf)))
}

fn reason(error: &std::io::Error) -> String {
    use std::io::ErrorKind;
    match error.kind() {
        ErrorKind::ConnectionRefused => "connection refused".into(),
        ErrorKind::HostUnreachable => "no route to host".into(),
        ErrorKind::NetworkUnreachable => "network is unreachable".into(),
        ErrorKind::TimedOut => "connection timed out".into(),
        _ => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `dial` connects only to the result of `resolve`, which sends nothing to these addresses.
    #[tokio::test]
    async fn names_and_numbers_are_checked_after_they_are_resolved() {
        let resolve = async |host: &str, loopback| {
            Target { host: host.into(), loopback, ..Target::default() }.resolve().await
        };
        let refusal = Err("address not allowed".into());
        for host in ["127.0.0.1", "::1", "localhost", "::ffff:127.0.0.1", "2130706433", "127.1"] {
            assert_eq!(resolve(host, false).await, refusal, "{host}");
            assert!(resolve(host, true).await.is_ok(), "{host}");
        }
        for host in ["169.254.169.254", "0.0.0.0"] {
            assert_eq!(resolve(host, true).await, refusal, "{host}");
        }
    }
}
