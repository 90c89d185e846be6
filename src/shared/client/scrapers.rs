//! Decides whether a client may read a component's metrics, by asking the API server.
//!
//! While the API server does not answer, a token that it allowed within the last hour stays allowed: metrics
//! are needed most during an outage.

use std::{
    collections::HashMap,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use serve::Scraper;
use sha2::{Digest, Sha256};

use crate::{Attributes, Reviews, User};

/// The timeout for the reviews. It is well below Prometheus' default scrape timeout of 10 s.
const REVIEW_TIMEOUT: Duration = Duration::from_secs(4);
/// How long an allowed token is accepted while it cannot be reviewed.
const GRACE_PERIOD: Duration = Duration::from_secs(3600);

/// The clients that may read metrics.
#[derive(Default)]
pub struct Scrapers {
    /// The kubeconfig and User-Agent with which to create `reviews`.
    source: Option<(PathBuf, &'static str)>,
    reviews: Mutex<Option<Arc<Reviews>>>,
    /// When a credential's hash was last allowed for a path.
    allowed: Mutex<HashMap<([u8; 32], &'static str), Instant>>,
}

impl Scrapers {
    /// Reviews tokens through `kube`.
    pub(crate) fn through(kube: kube::Client) -> serve::Authorizer {
        Self { reviews: Mutex::new(Some(Arc::new(Reviews::new(kube)))), ..Self::default() }.into_authorizer()
    }

    /// Reviews tokens with the credentials in `kubeconfig`. The file is read for the first token, and again
    /// after a failed review, so it may be created or renewed later.
    #[must_use]
    pub fn with_kubeconfig(kubeconfig: PathBuf, agent: &'static str) -> serve::Authorizer {
        Self { source: Some((kubeconfig, agent)), ..Self::default() }.into_authorizer()
    }

    fn into_authorizer(self) -> serve::Authorizer {
        let scrapers = Arc::new(self);
        Arc::new(move |scraper, path| {
            let scrapers = scrapers.clone();
            Box::pin(async move { scrapers.allows(scraper, path).await })
        })
    }

    async fn allows(&self, scraper: Scraper, path: &'static str) -> bool {
        let key = match &scraper {
            Scraper::Token(token) => {
                (Sha256::new_with_prefix("token ").chain_update(token).finalize().into(), path)
            }
            Scraper::Certificate(identity) => (identity.fingerprint, path),
        };
        let verdict =
            tokio::time::timeout(REVIEW_TIMEOUT, Box::pin(self.review(scraper, path))).await.ok().flatten();
        let mut allowed = self.allowed.lock();
        allowed.retain(|_, since| since.elapsed() < GRACE_PERIOD);
        match verdict {
            Some(true) => _ = allowed.insert(key, Instant::now()),
            Some(false) => _ = allowed.remove(&key),
            None if self.source.is_some() => *self.reviews.lock() = None,
            None => {}
        }
        allowed.contains_key(&key)
    }

    /// The API server's verdict; `None` if it gave none.
    async fn review(&self, scraper: Scraper, path: &'static str) -> Option<bool> {
        let reviews = self.reviews().await?;
        let user = match scraper {
            Scraper::Token(token) => reviews.authenticate(token).await.ok()?,
            Scraper::Certificate(identity) => Some(User::from(&identity)),
        };
        match user {
            Some(user) => reviews.allows(&user, Attributes::Path { verb: "get", path }).await,
            None => Some(false),
        }
    }

    async fn reviews(&self) -> Option<Arc<Reviews>> {
        let known = self.reviews.lock().clone();
        if known.is_some() {
            return known;
        }
        let (kubeconfig, agent) = self.source.as_ref()?;
        let warn =
            |error: &crate::Error| tracing::warn!(%error, "cannot review the token of a metrics request");
        let client = crate::connect(kubeconfig, agent).await.inspect_err(warn).ok()?;
        Some(self.reviews.lock().insert(Arc::new(Reviews::new(client.kube()))).clone())
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use kube::client::Body;

    use super::*;

    /// Reviews with empty caches, whose API server gives every request this answer.
    fn answering(code: u16, status: &str) -> Arc<Reviews> {
        let body = format!(r#"{{"spec": {{}}, "status": {status}}}"#);
        let service = tower::service_fn(move |_: http::Request<Body>| {
            let response = http::Response::builder().status(code).body(Body::from(body.clone().into_bytes()));
            std::future::ready(Ok::<_, Infallible>(response.unwrap()))
        });
        Arc::new(Reviews::new(kube::Client::new(service, "default")))
    }

    #[tokio::test]
    async fn an_outage_keeps_the_last_verdict() {
        let scrapers = Scrapers::default();
        let known = |allowed| format!(r#"{{"authenticated": true, "user": {{}}, "allowed": {allowed}}}"#);
        for (code, status, token, path, expect) in [
            (503, "{}".to_owned(), "prometheus", "/metrics", false),
            (201, known(true), "prometheus", "/metrics", true),
            (503, "{}".to_owned(), "prometheus", "/metrics", true),
            (503, "{}".to_owned(), "prometheus", "/metrics/slis", false),
            (503, "{}".to_owned(), "stranger", "/metrics", false),
            (201, "{}".to_owned(), "stranger", "/metrics", false),
            (201, known(false), "prometheus", "/metrics", false),
            (503, "{}".to_owned(), "prometheus", "/metrics", false),
        ] {
            *scrapers.reviews.lock() = Some(answering(code, &status));
            assert_eq!(
                scrapers.allows(Scraper::Token(token.into()), path).await,
                expect,
                "{code} {status} {token} {path}"
            );
        }
    }
}
