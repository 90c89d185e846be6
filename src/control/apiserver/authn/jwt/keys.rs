//! An issuer's public keys: found by OpenID Connect discovery, and fetched again when no known key verifies a
//! token.

use std::{sync::Arc, time::Duration};

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http::{Request, Response, header};
use http_body_util::Full;
use jsonwebtoken::jwk::JwkSet;
use parking_lot::RwLock;
use rustls::ClientConfig;
use serde::Deserialize;
use serde_json::Value;
use tokio::{sync::Mutex, time::Instant};
use url::Url;

use super::signature::{self, Header};
use crate::webhook;

/// The most requests for one document: the first, and those that redirects lead to.
const MAX_REQUESTS: usize = 10;
/// Time limit of a document, with all its redirects.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Size limit of a document, bytes.
const MAX_DOCUMENT_BYTES: usize = 1 << 20;
/// Minimum interval between fetches, because any client can trigger one with an unknown key ID.
const MIN_FETCH_INTERVAL: Duration = Duration::from_secs(1);

/// An issuer's keys.
#[derive(Debug)]
pub(super) struct KeySet {
    /// The `iss` claim, and the base of the default discovery URL.
    pub(super) issuer: String,
    discovery: String,
    tls: Arc<ClientConfig>,
    keys: RwLock<Arc<JwkSet>>,
    fetched_at: Arc<Mutex<Option<Instant>>>,
}

/// The fields of the discovery document that are used here.
#[derive(Deserialize)]
struct Document {
    issuer: String,
    jwks_uri: String,
}

impl KeySet {
    /// `authority` is the PEM CA bundle for the issuer's server. If it is empty, the host's root CAs are
    /// used.
    pub(super) fn new(issuer: String, discovery: Option<String>, authority: &str) -> Result<Self, String> {
        let bundle = Some(BASE64_STANDARD.encode(authority)).filter(|bundle| !bundle.is_empty());
        let tls = Arc::new(webhook::tls_config(bundle.as_deref())?);
        let usual = || format!("{}/.well-known/openid-configuration", issuer.trim_end_matches('/'));
        Ok(Self {
            discovery: discovery.unwrap_or_else(usual),
            issuer,
            tls,
            keys: RwLock::new(Arc::new(JwkSet { keys: Vec::new() })),
            fetched_at: Arc::default(),
        })
    }

    /// Verifies a token's signature and returns its claims. Does not check times or audiences.
    pub(super) async fn verify(self: &Arc<Self>, token: &str, header: &Header) -> Result<Value, String> {
        if let Some(claims) = self.verify_cached(token, header) {
            return Ok(claims);
        }
        let mut fetched_at = self.fetched_at.clone().lock_owned().await;
        // Another request may have fetched the keys while this one waited for the lock.
        if let Some(claims) = self.verify_cached(token, header) {
            return Ok(claims);
        }
        if fetched_at.is_none_or(|at| at.elapsed() >= MIN_FETCH_INTERVAL) {
            // Fetch in a separate task, so that a slow issuer's keys still arrive if the client disconnects.
            let this = self.clone();
            let refresh = tokio::spawn(async move {
                let found = this.refresh().await;
                *fetched_at = Some(Instant::now());
                found
            });
            refresh.await.map_err(|error| error.to_string())??;
        }
        self.verify_cached(token, header).ok_or_else(|| "failed to verify signature".into())
    }

    /// Fetches the keys.
    pub(super) async fn refresh(&self) -> Result<(), String> {
        let found = self.fetch().await?;
        *self.keys.write() = Arc::new(found);
        Ok(())
    }

    fn verify_cached(&self, token: &str, header: &Header) -> Option<Value> {
        let keys = self.keys.read().clone();
        let mut named =
            keys.keys.iter().filter(|key| header.kid.is_none() || key.common.key_id == header.kid);
        named.find_map(|key| signature::verified_claims(token, header, key))
    }

    async fn fetch(&self) -> Result<JwkSet, String> {
        let document: Document = self.get(&self.discovery).await?;
        if document.issuer != self.issuer {
            return Err(format!(
                "{} is of issuer {:?}, expected {:?}",
                self.discovery, document.issuer, self.issuer
            ));
        }
        // Skip keys of unsupported types instead of rejecting the whole set.
        let mut found: Value = self.get(&document.jwks_uri).await?;
        let keys =
            found.get_mut("keys").and_then(Value::as_array_mut).map(std::mem::take).unwrap_or_default();
        Ok(JwkSet { keys: keys.into_iter().filter_map(|key| serde_json::from_value(key).ok()).collect() })
    }

    async fn get<T: serde::de::DeserializeOwned>(&self, url: &str) -> Result<T, String> {
        let got = tokio::time::timeout(TIMEOUT, self.follow(url)).await;
        let got = got.unwrap_or_else(|_| Err("the request timed out".into()));
        got.and_then(|body| serde_json::from_slice(&body).map_err(|error| format!("invalid JSON: {error}")))
            .map_err(|why| format!("get {url}: {why}"))
    }

    /// Fetches a document, and follows redirects.
    async fn follow(&self, url: &str) -> Result<Bytes, String> {
        let mut url = Url::parse(url).map_err(|error| error.to_string())?;
        for _ in 0..MAX_REQUESTS {
            let response = self.exchange(&url).await?;
            let location = response.headers().get(header::LOCATION).and_then(|value| value.to_str().ok());
            url = match (response.status().as_u16(), location) {
                (200..=299, _) => return Ok(response.into_body()),
                (301..=303 | 307 | 308, Some(next)) => {
                    url.join(next).map_err(|error| format!("redirect to {next:?}: {error}"))?
                }
                _ => return Err(response.status().to_string()),
            };
        }
        Err(format!("stopped after {MAX_REQUESTS} redirects"))
    }

    async fn exchange(&self, url: &Url) -> Result<Response<Bytes>, String> {
        // A document that is changed in transit could sign in any user.
        let host = url.host_str().filter(|_| url.scheme() == "https");
        let host =
            host.ok_or_else(|| format!("expected a URL with https, got {url}"))?.trim_matches(['[', ']']);
        let port = url.port().unwrap_or(443);
        // Some providers' firewalls refuse a request that has no user agent.
        let request = Request::get(url.as_str())
            .header(header::ACCEPT, "application/json")
            .header(header::USER_AGENT, format!("kube-apiserver/{}", serve::version::KUBERNETES))
            .body(Full::default());
        let request = request.map_err(|error| error.to_string())?;
        let connecting =
            async { platform::net::connect(host, port, None).await.map_err(|error| error.to_string()) };
        webhook::send(connecting, &self.tls, host, request, MAX_DOCUMENT_BYTES).await
    }
}
