//! The client of another kubelet's `/standbys`. Both ends show their nodes' certificates.

use std::{
    net::{IpAddr, SocketAddr, UdpSocket},
    time::Duration,
};

use axum::body::Body;
use bytes::Bytes;
use http::{Method, Request};
use http_body_util::{BodyExt, Limited};
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use jiff::Timestamp;
use kube::client::ConfigExt;
use meta::network::Family;
use platform::net::{Connector, KeepAlive};
use rustls::pki_types::{CertificateDer, pem::PemObject};
use tokio::time::{sleep, timeout};
use tower::{BoxError, ServiceExt, util::BoxCloneSyncService};
use volume_model::replication::{Peers, Span};

use super::Member;
use crate::{
    Error,
    error::Result,
    folders::transfer::{IDLE_TIMEOUT, standby::State},
};

/// The timeout of a cycle's start, for which a standby may have to create its image, and of the reason for a stream that ends early.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The time from the end of a stream until the standby has applied and synced it. A few bytes can mean much work, as for the
/// deletion of a large file, and a cycle that is given up begins anew.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3600);
/// Ends that wait if the connection is lost. The user timeout also counts a receiver's pause, so it is that of a stream's writes.
const KEEP_ALIVE: KeepAlive = KeepAlive {
    idle: Duration::from_secs(10),
    interval: Duration::from_secs(2),
    probes: 5,
    user_timeout: Some(IDLE_TIMEOUT),
};
const MAX_ANSWER_BYTES: usize = 4096;

/// The way to another kubelet.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct Route {
    pub(super) address: SocketAddr,
    source: Option<IpAddr>,
}

impl Route {
    pub(super) fn find(peers: &Peers, host: &str) -> Option<Self> {
        Some(Self { address: *peers.addresses.get(host)?, source: peers.sources.get(host).copied() })
    }

    /// Whether its tunnel exists, if it needs one. Until kube-proxy has made that, packets would take the default route.
    pub(super) fn is_up(self) -> bool {
        let Some(source) = self.source else { return true };
        // Connecting sends nothing, but lets the kernel choose the source.
        let chosen = UdpSocket::bind((Family::of(source).unspecified(), 0)).and_then(|socket| {
            socket.connect(self.address)?;
            socket.local_addr()
        });
        chosen.is_ok_and(|chosen| chosen.ip() == source)
    }
}

pub(super) struct Peer {
    host: String,
    route: Route,
    client: BoxCloneSyncService<Request<Body>, http::Response<hyper::body::Incoming>, BoxError>,
}

impl Peer {
    /// The client takes only the certificate from `own`, because a token must not reach another node.
    pub(super) fn new(own: &kube::Config, peers: &Peers, host: &str) -> Result<Self> {
        let unknown = || Error::Volume(format!("no master has published the address of node {host} yet"));
        let route = Route::find(peers, host).ok_or_else(unknown)?;
        let authorities = CertificateDer::pem_slice_iter(peers.authority.as_bytes()).flatten();
        let mut config = kube::Config::new(own.cluster_url.clone());
        config.auth_info = own.auth_info.clone();
        config.root_cert = Some(authorities.map(|certificate| certificate.to_vec()).collect());
        config.tls_server_name = Some(host.into());
        let connector = config
            .rustls_https_connector_with_connector(Connector(Some(KEEP_ALIVE)))
            .map_err(|error| Error::Volume(format!("cannot set up a client of node {host}: {error}")))?;
        let client = Client::builder(TokioExecutor::new()).build(connector).map_err(BoxError::from);
        Ok(Self { host: host.into(), route, client: BoxCloneSyncService::new(client) })
    }

    pub(super) async fn begin(&self, member: &Member) -> Result<State> {
        if !self.route.is_up() {
            return Err(self.unreachable("this node's tunnel is not up"));
        }
        let answer = timeout(BEGIN_TIMEOUT, self.request(Method::POST, member, "", Body::empty())).await;
        let answer = answer.map_err(|_| self.unreachable("no answer"))??;
        serde_json::from_slice(&answer).map_err(|error| self.unreachable(error))
    }

    /// `written` fills the body, and returns whether the standby has read all of it.
    pub(super) async fn complete(
        &self,
        member: &Member,
        span: Span,
        keep: Option<Timestamp>,
        body: Body,
        written: impl Future<Output = Result<bool>>,
    ) -> Result<()> {
        let mut query = format!("?from={}&to={}", span.from, span.to);
        query.extend(keep.map(|moment| format!("&keep={moment}")));
        let deadline = async {
            sleep(if written.await? { ANSWER_TIMEOUT } else { BEGIN_TIMEOUT }).await;
            Err(self.unreachable("no answer"))
        };
        tokio::select! {
            answer = self.request(Method::PUT, member, &query, body) => answer.map(drop),
            failure = deadline => failure,
        }
    }

    async fn request(&self, method: Method, member: &Member, query: &str, body: Body) -> Result<Bytes> {
        let url = format!(
            "https://{}/standbys/{}/of/{}{query}",
            self.route.address, member.standby.folder, member.name
        );
        let exchange = async {
            let answer =
                self.client.clone().oneshot(Request::builder().method(method).uri(url).body(body)?).await?;
            let status = answer.status();
            Ok::<_, BoxError>((
                status,
                Limited::new(answer.into_body(), MAX_ANSWER_BYTES).collect().await?.to_bytes(),
            ))
        };
        match exchange.await {
            Ok((status, answer)) if status.is_success() => Ok(answer),
            Ok((_, answer)) => {
                let why = String::from_utf8_lossy(&answer).replace(char::is_control, " ");
                Err(Error::Volume(format!("node {}: {why}", self.host)))
            }
            Err(error) => {
                let outer: &dyn std::error::Error = &*error;
                Err(self.unreachable(
                    std::iter::successors(Some(outer), |error| error.source()).last().unwrap_or(outer),
                ))
            }
        }
    }

    fn unreachable(&self, why: impl std::fmt::Display) -> Error {
        Error::Volume(format!(
            "cannot reach the kubelet of node {} at {}: {why}",
            self.host, self.route.address
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_route_is_up_if_the_kernel_chooses_its_source() {
        let is_up = |source| Route { address: ([127, 0, 0, 1], 9).into(), source }.is_up();
        assert!(is_up(None) && is_up(Some([127, 0, 0, 1].into())));
        assert!(!is_up(Some([127, 0, 0, 2].into())));
    }
}
