//! The webhook authorizer: posts a SubjectAccessReview to a remote service.
//!
//! Invariants:
//! - A decision takes at most `timeout`.
//! - If the call fails in any way, failurePolicy decides.
//! - Failures are not cached.

mod review;

use super::verdict::{Decision, Verdict};
use crate::{cel::Conditions, metrics::authorization::Counts, ttl_cache::Cache, webhook::remote::Remote};
use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use serde_json::Value;
use sha2::{Digest, Sha256};
use std::{
    error::Error,
    path::PathBuf,
    time::{Duration, Instant},
};

/// Size limit of a response, bytes.
const MAX_RESPONSE_BYTES: usize = 3 << 20;
/// A response with a longer reason is not cached.
const MAX_CACHED_REASON_BYTES: usize = 1024;
/// Delay before the single retry, which covers a restart of the service.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The configuration of a webhook.
#[derive(Debug)]
pub(super) struct Settings {
    /// The kubeconfig that names the service.
    pub(super) file: PathBuf,
    /// `authorization.k8s.io/v1` or `…/v1beta1`.
    pub(super) version: String,
    pub(super) timeout: Duration,
    /// TTL of cached "authorized" responses.
    pub(super) authorized: Duration,
    /// TTL of cached "unauthorized" responses.
    pub(super) unauthorized: Duration,
    /// Whether failurePolicy is Deny.
    pub(super) denies_failures: bool,
    pub(super) conditions: Conditions,
}

/// A webhook's client and response cache.
pub(super) struct Webhook {
    name: String,
    settings: Settings,
    remote: Remote,
    cache: Cache<Verdict>,
    counts: Counts,
}

impl Webhook {
    /// Reads the kubeconfig; does not call the service.
    pub(super) async fn open(
        name: String,
        settings: Settings,
        counts: Counts,
    ) -> Result<Self, Box<dyn Error + Send + Sync>> {
        let remote = Remote::open(&settings.file).await?;
        Ok(Self { name, settings, remote, cache: Cache::default(), counts })
    }

    /// Authorizes a request, given as the spec of a SubjectAccessReview.
    pub(super) async fn authorize(&self, spec: Value) -> Verdict {
        match self.settings.conditions.matches(&[("request", &spec)]) {
            Ok(true) => {}
            Ok(false) => {
                self.counts.excluded(&self.name, false);
                return Verdict::default();
            }
            Err(why) => {
                self.counts.excluded(&self.name, true);
                let failed = self.failure_verdict(&format!("matchConditions: {why}"));
                // Unless failurePolicy is Deny, skip the webhook without reporting an error: it may not have
                // applied anyway.
                return if self.settings.denies_failures { failed } else { Verdict::default() };
            }
        }
        let key = Sha256::digest(spec.to_string()).into();
        if let Some(known) = self.cache.get(&key, Instant::now()) {
            return known;
        }
        match self.call(review::body(spec, &self.settings.version)).await {
            Ok(verdict) => {
                let Settings { authorized, unauthorized, .. } = self.settings;
                let time = if verdict.is_allowed() { authorized } else { unauthorized };
                if verdict.reason.len() <= MAX_CACHED_REASON_BYTES {
                    self.cache.insert(key, &verdict, Instant::now(), time);
                }
                verdict
            }
            Err(why) => self.failure_verdict(&why),
        }
    }

    /// The verdict after a failure, by failurePolicy.
    fn failure_verdict(&self, why: &str) -> Verdict {
        let name = &self.name;
        tracing::warn!(authorizer = name, why, "an authorization webhook failed, its failurePolicy decides");
        let decision = if self.settings.denies_failures { Decision::Deny } else { Decision::NoOpinion };
        Verdict { decision, reason: String::new(), error: format!("authorizer {name:?} failed: {why}") }
    }

    async fn call(&self, body: Bytes) -> Result<Verdict, String> {
        let Settings { timeout, denies_failures, .. } = self.settings;
        let begun = Instant::now();
        let (result, answer) = match tokio::time::timeout(timeout, self.exchange(body)).await {
            Ok(Ok(verdict)) => ("success", Ok(verdict)),
            Ok(Err(why)) => ("error", Err(why)),
            Err(_) => ("timeout", Err(format!("no response within {timeout:?}"))),
        };
        self.counts.observe_webhook(&self.name, result, begun.elapsed(), !denies_failures);
        answer
    }

    async fn exchange(&self, body: Bytes) -> Result<Verdict, String> {
        let mut answer = self.remote.post(body.clone()).await;
        if let Err((_, true)) = answer {
            tokio::time::sleep(RETRY_DELAY).await;
            answer = self.remote.post(body).await;
        }
        let response = answer.map_err(|(why, _)| why)?.into_body();
        let response = Limited::new(response, MAX_RESPONSE_BYTES).collect().await;
        let response = response.map_err(|error| format!("cannot read the response: {error}"))?;
        review::read(&response.to_bytes(), &self.settings.version)
    }
}
