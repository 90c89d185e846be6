//! An HTTPS server for components that serve only health checks and metrics.
//!
//! Health endpoints need no authentication. Metrics accept the bearer tokens, and the client certificates of the
//! configured CA, that the API server authorizes. Without a CA, they also accept loopback clients. A self-signed
//! certificate is kept in memory only.

use std::{
    ffi::CStr, fs::File, io::Write, net::SocketAddr, os::fd::AsRawFd, path::PathBuf, pin::Pin, sync::Arc,
    time::Duration,
};

use axum::{
    Router,
    extract::{Extension, Request},
    http::{StatusCode, header},
    middleware::{Next, from_fn},
    response::{IntoResponse, Response},
};
use nix::sys::memfd::{MFdFlags, memfd_create};
use platform::net::Listener;
use prometheus_client::registry::Registry;
use tokio_util::sync::CancellationToken;

use crate::{Error, Identity, Peer, ServerTls, Tls, health, https, metrics, slis};

const SHUTDOWN_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// The credential of a client that asks for metrics.
#[derive(PartialEq)]
pub enum Scraper {
    /// A bearer token.
    Token(String),
    /// A verified client certificate.
    Certificate(Identity),
}

/// Checks whether a client may read the metrics at a path.
pub type Authorizer =
    Arc<dyn Fn(Scraper, &'static str) -> Pin<Box<dyn Future<Output = bool> + Send>> + Send + Sync>;

/// The settings of a component's health and metrics server.
#[derive(Clone, Debug, Default)]
pub struct Status {
    /// The listen address; `None` disables the server.
    pub listen: Option<SocketAddr>,
    /// The address at which other hosts reach the server, if it is known.
    pub advertised: Option<SocketAddr>,
    /// Serving certificate and key. If unset, a self-signed certificate is generated for `host`.
    pub certificate: Option<(PathBuf, PathBuf)>,
    /// CA of the client certificates for metrics.
    pub client_ca: Option<PathBuf>,
    /// Name of this machine.
    pub host: String,
}

impl Status {
    /// Binds, and returns the server as a future that ends some time after `stop`.
    ///
    /// # Errors
    /// When the address is taken or a certificate cannot be used.
    pub async fn serve(
        self,
        checks: health::Checks,
        registry: Registry,
        authorizer: Authorizer,
        stop: CancellationToken,
    ) -> Result<impl Future<Output = ()> + use<>, Error> {
        let bound = match self.listen {
            Some(address) => Some(self.bind(address).await?),
            None => None,
        };
        let checks = Arc::new(checks);
        let metrics = metrics::router(registry).merge(health::slis_router(checks.clone()));
        let metrics = require_authorization(metrics, self.client_ca.is_some(), authorizer);
        let health = health::router(checks);
        Ok(async move {
            let Some((listener, tls, temporary)) = bound else { return };
            if let Err(error) = https(listener, tls, health.merge(metrics), stop, SHUTDOWN_GRACE_PERIOD).await
            {
                tracing::error!(
                    error = &error as &dyn std::error::Error,
                    "stopped serving health and metrics"
                );
            }
            drop(temporary);
        })
    }

    async fn bind(
        &self,
        address: SocketAddr,
    ) -> Result<(Listener, Arc<Tls>, Option<InMemoryCertificate>), Error> {
        let listener = platform::listen(address).await.map_err(|source| Error::Listen { address, source })?;
        let (certificate, key, temporary) = match self.certificate.clone() {
            Some((certificate, key)) => (certificate, key, None),
            None => {
                let made = InMemoryCertificate::self_signed(&self.host)
                    .map_err(|source| Error::SelfSigned { source })?;
                (
                    InMemoryCertificate::path(&made.certificate),
                    InMemoryCertificate::path(&made.key),
                    Some(made),
                )
            }
        };
        let client_ca_files = self.client_ca.iter().cloned().collect();
        let tls = Tls::server(ServerTls { client_ca_files, ..ServerTls::new(certificate, key) })?;
        Ok((listener, tls, temporary))
    }
}

/// Restricts the routes of a plain HTTP server to loopback clients and to bearer tokens that may read metrics.
pub fn authorized(router: Router, authorizer: Authorizer) -> Router {
    require_authorization(router, false, authorizer)
}

fn require_authorization(router: Router, with_ca: bool, authorizer: Authorizer) -> Router {
    router.layer(from_fn(move |peer, request, next| allow(with_ca, authorizer.clone(), peer, request, next)))
}

async fn allow(
    with_ca: bool,
    authorizer: Authorizer,
    Extension(peer): Extension<Peer>,
    request: Request,
    next: Next,
) -> Response {
    let token = request.headers().get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
    let path = if request.uri().path() == slis::PATH { slis::PATH } else { "/metrics" };
    let token =
        token.and_then(|value| value.strip_prefix("Bearer ")).map(|token| Scraper::Token(token.into()));
    let allowed = match token.or_else(|| peer.identity().cloned().map(Scraper::Certificate)) {
        _ if !with_ca && peer.address.ip().is_loopback() => true,
        Some(scraper) => authorizer(scraper, path).await,
        None => false,
    };
    if allowed {
        peer.connection.mark_authenticated();
        return next.run(request).await;
    }
    (StatusCode::UNAUTHORIZED, "Unauthorized\n").into_response()
}

/// A certificate and its key in anonymous in-memory files (memfd), which vanish even if the process crashes.
struct InMemoryCertificate {
    certificate: File,
    key: File,
}

impl InMemoryCertificate {
    fn self_signed(host: &str) -> std::io::Result<Self> {
        let names = [host, "localhost", "127.0.0.1"].into_iter().filter(|n| !n.is_empty()).map(str::to_owned);
        let made =
            rcgen::generate_simple_self_signed(names.collect::<Vec<_>>()).map_err(std::io::Error::other)?;
        Ok(Self {
            certificate: in_memory(c"tls.crt", &made.cert.pem())?,
            key: in_memory(c"tls.key", &made.signing_key.serialize_pem())?,
        })
    }

    fn path(file: &File) -> PathBuf {
        format!("/proc/self/fd/{}", file.as_raw_fd()).into()
    }
}

fn in_memory(name: &CStr, text: &str) -> std::io::Result<File> {
    let mut file = File::from(memfd_create(name, MFdFlags::MFD_CLOEXEC)?);
    file.write_all(text.as_bytes())?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;
    use axum::{body::Body, routing::get};
    use tower::ServiceExt;

    #[tokio::test]
    async fn metrics_are_for_this_host_and_for_allowed_tokens() {
        let authorizer: Authorizer = Arc::new(|token, path| {
            Box::pin(async move { token == Scraper::Token("prometheus".into()) && path == "/metrics" })
        });
        let check = async |with_ca: bool, address: &str, token: Option<&str>, expect: u16| {
            let (authorizer, peer) = (authorizer.clone(), Peer::new(address.parse().unwrap(), Vec::new()));
            let router = Router::new().route("/metrics", get(|| std::future::ready("up 1")));
            let router = require_authorization(router, with_ca, authorizer);
            let mut request = Request::get("/metrics").extension(peer);
            if let Some(token) = token {
                request = request.header("authorization", format!("Bearer {token}"));
            }
            let answer = router.oneshot(request.body(Body::empty()).unwrap()).await.unwrap();
            assert_eq!(answer.status().as_u16(), expect, "{with_ca} {address} {token:?}");
        };
        let (here, elsewhere) = ("127.0.0.1:9", "10.0.0.9:9");
        check(false, here, None, 200).await;
        check(false, elsewhere, None, 401).await;
        for with_ca in [false, true] {
            check(with_ca, elsewhere, Some("prometheus"), 200).await;
            check(with_ca, elsewhere, Some("stranger"), 401).await;
        }
        check(true, here, None, 401).await;
    }

    #[test]
    fn a_self_signed_certificate_serves() {
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        let made = InMemoryCertificate::self_signed("m1").unwrap();
        for _ in 0..2 {
            // Each open of the paths reads from the start, so the files can be loaded again.
            let files = [&made.certificate, &made.key].map(InMemoryCertificate::path);
            let [certificate, key] = files;
            Tls::server(ServerTls::new(certificate, key)).unwrap();
        }
    }
}
