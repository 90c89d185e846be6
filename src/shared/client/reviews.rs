//! Delegated authentication and authorization, by TokenReview and SubjectAccessReview.
//!
//! A request is allowed only if both reviews succeed. Results are cached briefly.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use k8s_openapi::api::{
    authentication::v1::{TokenReview, TokenReviewSpec},
    authorization::v1::{
        NonResourceAttributes, ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec,
    },
};
use kube::{Api, api::PostParams};
use meta::revocation::{CERTIFICATE_EXTRA, Credential};
use parking_lot::Mutex;
use sha2::{Digest, Sha256};

use crate::RequestError;

/// The maximum number of cached results.
const CACHE_SIZE: usize = 1024;

/// How long the results of reviews are cached.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ReviewTtls {
    /// For a valid token. An invalid one is cached for no longer than `denied`.
    pub token: Duration,
    /// For a request that is allowed.
    pub allowed: Duration,
    /// For a request that is denied.
    pub denied: Duration,
}

/// Upstream's are 2 min, 5 min and 30 s.
impl Default for ReviewTtls {
    fn default() -> Self {
        Self {
            token: Duration::from_secs(120),
            allowed: Duration::from_secs(120),
            denied: Duration::from_secs(10),
        }
    }
}

/// An authenticated user.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Default)]
pub struct User {
    /// The user's name.
    pub name: String,
    /// The user's groups.
    pub groups: Vec<String>,
    /// The client certificate, so that the API server can refuse a revoked one.
    pub certificate: Option<Credential>,
}

impl From<&serve::Identity> for User {
    fn from(identity: &serve::Identity) -> Self {
        let name = identity.common_name.clone();
        let groups = identity.organizations.iter().cloned().chain(["system:authenticated".to_owned()]);
        let certificate = Some(Credential::certificate(&name, identity.not_before, &identity.content_hash));
        Self { name, groups: groups.collect(), certificate }
    }
}

/// The request attributes of a SubjectAccessReview.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Attributes {
    /// A request for a subresource of a node.
    Node {
        /// The verb.
        verb: &'static str,
        /// The node's name.
        name: String,
        /// The subresource.
        subresource: &'static str,
    },
    /// A request for a non-resource URL.
    Path {
        /// The verb.
        verb: &'static str,
        /// The path.
        path: &'static str,
    },
}

/// Cached values with their expiry times.
type Cache<K, V> = Mutex<HashMap<K, (Instant, V)>>;

/// A caching client for TokenReviews and SubjectAccessReviews.
pub struct Reviews {
    kube: kube::Client,
    ttls: ReviewTtls,
    tokens: Cache<[u8; 32], Option<User>>,
    answers: Cache<(User, Attributes), bool>,
}

fn cached<K: std::hash::Hash + Eq, V: Clone>(memory: &Cache<K, V>, key: &K) -> Option<V> {
    let memory = memory.lock();
    memory.get(key).filter(|(until, _)| *until > Instant::now()).map(|(_, value)| value.clone())
}

fn cache<K: std::hash::Hash + Eq, V>(memory: &Cache<K, V>, key: K, value: V, ttl: Duration) {
    let mut memory = memory.lock();
    if memory.len() >= CACHE_SIZE {
        memory.clear();
    }
    memory.insert(key, (Instant::now() + ttl, value));
}

fn spec(user: &User, attributes: &Attributes) -> SubjectAccessReviewSpec {
    let mut spec = SubjectAccessReviewSpec {
        user: Some(user.name.clone()),
        groups: Some(user.groups.clone()),
        extra: user.certificate.as_ref().map(|one| [(CERTIFICATE_EXTRA.into(), one.to_extra())].into()),
        ..SubjectAccessReviewSpec::default()
    };
    match attributes {
        Attributes::Node { verb, name, subresource } => {
            spec.resource_attributes = Some(ResourceAttributes {
                verb: Some((*verb).to_owned()),
                version: Some("v1".into()),
                resource: Some("nodes".into()),
                subresource: Some((*subresource).to_owned()),
                name: Some(name.clone()),
                ..ResourceAttributes::default()
            });
        }
        Attributes::Path { verb, path } => {
            let (verb, path) = (Some((*verb).to_owned()), Some((*path).to_owned()));
            spec.non_resource_attributes = Some(NonResourceAttributes { path, verb });
        }
    }
    spec
}

impl Reviews {
    /// Creates a client with empty caches.
    #[must_use]
    pub fn new(kube: kube::Client) -> Self {
        Self::with_ttls(kube, ReviewTtls::default())
    }

    /// As [`Self::new`], with other times for the caches.
    #[must_use]
    pub fn with_ttls(kube: kube::Client, ttls: ReviewTtls) -> Self {
        Self { kube, ttls, tokens: Mutex::default(), answers: Mutex::default() }
    }

    /// The user of a token; `None` if the token is invalid or the review request fails.
    pub async fn user(&self, token: String) -> Option<User> {
        self.authenticate(token).await.ok().flatten()
    }

    /// Authenticates a token with a TokenReview; `None` if the token is invalid.
    pub async fn authenticate(&self, token: String) -> kube::Result<Option<User>> {
        let key: [u8; 32] = Sha256::digest(&token).into();
        if let Some(known) = cached(&self.tokens, &key) {
            return Ok(known);
        }
        let review = TokenReview {
            spec: TokenReviewSpec { token: Some(token), audiences: None },
            ..TokenReview::default()
        };
        let api: Api<TokenReview> = Api::all(self.kube.clone());
        let status = api.create(&PostParams::default(), &review).await?.status.unwrap_or_default();
        let user = status.user.filter(|_| status.authenticated == Some(true)).map(|user| User {
            name: user.username.unwrap_or_default(),
            groups: user.groups.unwrap_or_default(),
            certificate: None,
        });
        let ttl = if user.is_some() { self.ttls.token } else { self.ttls.token.min(self.ttls.denied) };
        cache(&self.tokens, key, user.clone(), ttl);
        Ok(user)
    }

    /// Whether `user` is authorized for the request; `None` if the review request fails.
    pub async fn allows(&self, user: &User, attributes: Attributes) -> Option<bool> {
        let question = (user.clone(), attributes);
        if let Some(known) = cached(&self.answers, &question) {
            return Some(known);
        }
        let api: Api<SubjectAccessReview> = Api::all(self.kube.clone());
        let spec = spec(&question.0, &question.1);
        let review = SubjectAccessReview { spec, ..SubjectAccessReview::default() };
        match api.create(&PostParams::default(), &review).await {
            Ok(answer) => {
                let allowed =
                    answer.status.is_some_and(|status| status.allowed && status.denied != Some(true));
                cache(
                    &self.answers,
                    question,
                    allowed,
                    if allowed { self.ttls.allowed } else { self.ttls.denied },
                );
                Some(allowed)
            }
            Err(error) => {
                tracing::warn!(error = %RequestError::from(error), "SubjectAccessReview failed");
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use kube::client::Body;

    use super::*;

    #[tokio::test]
    async fn a_failed_review_is_not_a_denial_and_is_not_cached() {
        let mut answers = [(503, ""), (201, r#"{"spec": {}, "status": {"allowed": true}}"#)].into_iter();
        let service = tower::service_fn(move |_: http::Request<Body>| {
            let (code, body) = answers.next().expect("an answer is remembered");
            let response = http::Response::builder().status(code).body(Body::from(body.as_bytes().to_vec()));
            std::future::ready(Ok::<_, Infallible>(response.unwrap()))
        });
        let reviews = Reviews::new(kube::Client::new(service, "default"));
        for expect in [None, Some(true), Some(true)] {
            let attributes = Attributes::Path { verb: "get", path: "/metrics" };
            assert_eq!(reviews.allows(&User::default(), attributes).await, expect);
        }
    }
}
