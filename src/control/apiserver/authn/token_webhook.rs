//! The token webhook: a remote service verifies bearer tokens, which it gets in a TokenReview.
//!
//! Invariants:
//! - If the call fails in any way, the token is not accepted. Failures are not cached.
//! - Errors contain no part of the response, which may repeat the token.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use http_body_util::{BodyExt, Limited};
use serde::Deserialize;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::{Accepted, Error};
use crate::{flags::token::TokenFlags, ttl_cache::Cache, user::UserInfo, webhook::remote::Remote};

/// Time limit of a review.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Size limit of a response, bytes.
const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// A webhook's client and response cache.
pub(super) struct TokenWebhook {
    remote: Remote,
    version: String,
    ttl: Duration,
    cache: Cache<Option<Accepted>>,
}

/// The parts of a TokenReview's status that name the user. Null counts as absent.
#[derive(Deserialize)]
struct ReviewStatus {
    user: ReviewedUser,
    audiences: Option<Vec<String>>,
}

#[derive(Deserialize)]
struct ReviewedUser {
    username: String,
    uid: Option<String>,
    groups: Option<Vec<String>>,
    extra: Option<BTreeMap<String, Vec<String>>>,
}

impl TokenWebhook {
    /// Reads the kubeconfig, if the flags name one. Does not call the service.
    pub(super) async fn open(flags: &TokenFlags) -> Result<Option<Self>, Error> {
        let Some(file) = &flags.authentication_token_webhook_config_file else { return Ok(None) };
        let unusable = |source| Error::TokenWebhook { path: file.display().to_string(), source };
        Ok(Some(Self {
            remote: Remote::open(file).await.map_err(unusable)?,
            version: format!("authentication.k8s.io/{}", flags.authentication_token_webhook_version),
            ttl: flags.authentication_token_webhook_cache_ttl,
            cache: Cache::default(),
        }))
    }

    /// Returns the token's user if the webhook accepts it for one of the audiences `wanted`. `own` are the API
    /// server's audiences, for which a token is valid if the webhook names none.
    pub(super) async fn review(
        &self,
        token: &str,
        wanted: &[String],
        own: &[String],
    ) -> Result<Option<Accepted>, String> {
        let spec = json!({"token": token, "audiences": wanted});
        let review = json!({"apiVersion": self.version, "kind": "TokenReview", "spec": spec}).to_string();
        let key = Sha256::digest(&review).into();
        if let Some(known) = self.cache.get(&key, Instant::now()) {
            return Ok(known);
        }
        let answer = tokio::time::timeout(TIMEOUT, self.call(review)).await;
        let answer = answer.unwrap_or_else(|_| Err(format!("no response within {TIMEOUT:?}")));
        let accepted = answer.and_then(|answer| read(&answer, wanted, own)).map_err(|why| {
            tracing::warn!(why, "the token webhook failed, the token is not accepted");
            format!("the token webhook failed: {why}")
        })?;
        self.cache.insert(key, &accepted, Instant::now(), self.ttl);
        Ok(accepted)
    }

    async fn call(&self, review: String) -> Result<Value, String> {
        let body = self.remote.post(review.into()).await.map_err(|(why, _)| why)?.into_body();
        let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await;
        let body = body.map_err(|error| format!("cannot read the response: {error}"))?.to_bytes();
        serde_json::from_slice(&body).map_err(|_| "the response is not JSON".to_owned())
    }
}

/// Reads the TokenReview that the webhook has returned.
fn read(review: &Value, wanted: &[String], own: &[String]) -> Result<Option<Accepted>, String> {
    if review["status"]["authenticated"] != true {
        return Ok(None);
    }
    let status = ReviewStatus::deserialize(&review["status"]).ok();
    let status = status.filter(|status| !status.user.username.is_empty());
    let ReviewStatus { user, audiences } = status.ok_or("the response has no valid status.user")?;
    let valid = audiences.as_deref().filter(|named| !named.is_empty()).unwrap_or(own);
    let audiences: Vec<String> = wanted.iter().filter(|audience| valid.contains(audience)).cloned().collect();
    let user = Arc::new(UserInfo {
        uid: user.uid.unwrap_or_default(),
        extra: user.extra.unwrap_or_default(),
        ..UserInfo::authenticated(user.username, user.groups.unwrap_or_default())
    });
    Ok((!audiences.is_empty()).then_some(Accepted { user, audiences }))
}
