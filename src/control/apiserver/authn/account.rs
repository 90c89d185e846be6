//! Authenticates service account tokens.
//!
//! Verified signatures are cached briefly, because verification is expensive. The service account and the
//! bound pod, Secret or node are checked on every request, so deleting one invalidates its tokens at once. A
//! legacy token is valid only while its Secret contains it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::{Object, meta::revocation::Credential};
use base64::prelude::{BASE64_STANDARD, Engine};
use jiff::Timestamp;
use parking_lot::Mutex;
use sha2::{Digest, Sha256};

use super::{
    Accepted,
    keys::{Claims, Keys, LegacyClaims, Ref, Token, check_claims},
    revocation,
};
use crate::{
    registry::Reads,
    server::Server,
    user::{NODE_PREFIX, UserInfo, account_groups, split_account},
};

/// How long a verified signature is cached.
const CACHE_TTL: Duration = Duration::from_secs(10);
/// Maximum number of cached signatures. A full cache is cleared.
const CACHE_SIZE: usize = 8192;
/// Seconds after an object's deletionTimestamp for which its tokens stay valid, so that a pod can finish its
/// work.
const DELETION_LEEWAY: i64 = 60;

/// A token with a valid signature.
struct Verified {
    at: Instant,
    token: Token,
    /// The user of the token's service account.
    user: Arc<UserInfo>,
}

/// Checks service-account tokens.
pub(crate) struct Accounts {
    keys: Arc<Keys>,
    issuers: Vec<String>,
    /// By the token's SHA-256 digest.
    verified: Mutex<HashMap<[u8; 32], Arc<Verified>>>,
}

impl Accounts {
    pub(crate) fn new(keys: Arc<Keys>, issuers: Vec<String>) -> Self {
        Self { keys, issuers, verified: Mutex::default() }
    }

    pub(crate) fn keys(&self) -> &Arc<Keys> {
        &self.keys
    }

    /// Authenticates a token for at least one of `audiences`.
    pub(crate) async fn user(
        &self,
        server: &Server,
        token: &str,
        audiences: &[String],
    ) -> Result<Accepted, String> {
        let now = Timestamp::now();
        let verified = self.verified(token).ok_or("invalid bearer token")?;
        if revocation::is_revoked(server, &verified.user) {
            return Err("the token's node has been removed from the cluster".into());
        }
        let audiences = match &verified.token {
            Token::Bound(claims) => self.validate_bound(server, claims, audiences, now).await?,
            Token::Legacy(claims) => {
                Box::pin(self.validate_legacy(server, token, claims, audiences, now)).await?
            }
        };
        Ok(Accepted { user: verified.user.clone(), audiences })
    }

    /// Validates a bound token and returns the entries of `audiences` for which it is valid. Such a token is
    /// bound to a service account, and optionally to a pod, Secret or node.
    async fn validate_bound(
        &self,
        server: &Server,
        claims: &Claims,
        audiences: &[String],
        now: Timestamp,
    ) -> Result<Vec<String>, String> {
        let audiences = check_claims(claims, &self.issuers, audiences, now.as_second())?;
        let private = &claims.kubernetes;
        let namespace = &private.namespace;
        if split_account(&claims.sub) != Some((namespace, &private.serviceaccount.name)) {
            return Err("token subject does not match its claims".into());
        }
        bound_object_exists(
            server,
            "serviceaccounts",
            "service account",
            namespace,
            &private.serviceaccount,
            now,
        )
        .await?;
        if let Some(secret) = &private.secret {
            bound_object_exists(server, "secrets", "secret", namespace, secret, now).await?;
        }
        if let Some(pod) = &private.pod {
            bound_object_exists(server, "pods", "pod", namespace, pod, now).await?;
        } else if let Some(node) = &private.node {
            bound_object_exists(server, "nodes", "node", "", node, now).await?;
        }
        Ok(audiences)
    }

    /// Validates a legacy Secret-based token and returns its matching audiences. It has no `aud` claim, so it
    /// is valid only for the API server's audiences.
    async fn validate_legacy(
        &self,
        server: &Server,
        token: &str,
        claims: &LegacyClaims,
        audiences: &[String],
        now: Timestamp,
    ) -> Result<Vec<String>, String> {
        if !claims.is_consistent() {
            return Err("token subject does not match its claims".into());
        }
        let audiences = for_api_server(audiences, &server.config().audiences)?;
        let (namespace, account) =
            (&claims.namespace, Ref { name: claims.account.clone(), uid: claims.uid.clone() });
        let secrets = server.resource("", "secrets");
        let holds = |secret: &Object| secret.deletion_timestamp().is_none() && is_in_secret(secret, token);
        // Another server may have just written the Secret, so check the store on a cache miss.
        if !server.cached_get(&secrets, namespace, &claims.secret).is_some_and(|secret| holds(&secret))
            && !server.get(&secrets, namespace, &claims.secret).await.is_ok_and(|secret| holds(&secret))
        {
            return Err(format!("secret {namespace}/{} does not hold this token", claims.secret));
        }
        bound_object_exists(server, "serviceaccounts", "service account", namespace, &account, now).await?;
        Ok(audiences)
    }

    fn verified(&self, token: &str) -> Option<Arc<Verified>> {
        let key: [u8; 32] = Sha256::digest(token).into();
        let mut verified = self.verified.lock();
        if let Some(known) = verified.get(&key).filter(|known| known.at.elapsed() < CACHE_TTL) {
            return Some(known.clone());
        }
        drop(verified);
        let token = self.keys.verify(token)?;
        let known = Arc::new(Verified { at: Instant::now(), user: user(&token).into(), token });
        verified = self.verified.lock();
        if verified.len() >= CACHE_SIZE {
            verified.clear();
        }
        verified.insert(key, known.clone());
        Some(known)
    }
}

/// The audiences of a token that is valid only for the API server: the intersection of `wanted` and `own`.
pub(super) fn for_api_server(wanted: &[String], own: &[String]) -> Result<Vec<String>, String> {
    let audiences: Vec<String> = wanted.iter().filter(|audience| own.contains(audience)).cloned().collect();
    if audiences.is_empty() { Err("the token is for the API server only".into()) } else { Ok(audiences) }
}

/// Whether a Secret's data holds this token.
fn is_in_secret(secret: &Object, token: &str) -> bool {
    let kept = BASE64_STANDARD.decode(secret.str_at("data.token")).unwrap_or_default();
    // Compare digests, so that timing reveals nothing about the token.
    !kept.is_empty() && Sha256::digest(kept) == Sha256::digest(token)
}

/// Checks that the object a token is bound to exists. A cache miss is confirmed in the store, because another
/// server may have just created the object. Only a validly signed token can cause that read.
async fn bound_object_exists(
    server: &Server,
    plural: &str,
    what: &str,
    namespace: &str,
    wanted: &Ref,
    now: Timestamp,
) -> Result<(), String> {
    let resource = server.resource("", plural);
    let cached = server.cached_get(&resource, namespace, &wanted.name);
    if cached.is_some_and(|object| is_live_object(&object, wanted, now)) {
        return Ok(());
    }
    match Box::pin(server.get(&resource, namespace, &wanted.name)).await {
        Ok(object) if is_live_object(&object, wanted, now) => Ok(()),
        _ => Err(format!("{what} {namespace}/{} has been deleted", wanted.name)),
    }
}

fn is_live_object(object: &Object, wanted: &Ref, now: Timestamp) -> bool {
    let ending = object.deletion_timestamp().and_then(|text| text.parse::<Timestamp>().ok());
    let gone = ending.is_some_and(|at| at.as_second() + DELETION_LEEWAY < now.as_second());
    object.uid() == wanted.uid && !gone
}

fn user(token: &Token) -> UserInfo {
    match token {
        Token::Bound(claims) => bound_user(claims),
        Token::Legacy(claims) => UserInfo {
            uid: claims.uid.clone(),
            ..UserInfo::authenticated(claims.sub.clone(), account_groups(&claims.namespace))
        },
    }
}

fn bound_user(claims: &Claims) -> UserInfo {
    let private = &claims.kubernetes;
    let account = &private.serviceaccount;
    let mut user = UserInfo::authenticated(claims.sub.clone(), account_groups(&private.namespace));
    user.uid.clone_from(&account.uid);
    user.credential = private.node.as_ref().map(|node| Credential {
        holder: format!("{NODE_PREFIX}{}", node.name),
        issued: claims.iat,
        hash: String::new(),
    });
    let mut extra = |key: &str, value: &str| {
        if !value.is_empty() {
            user.extra.insert(format!("authentication.kubernetes.io/{key}"), vec![value.to_owned()]);
        }
    };
    for (kind, object) in [("pod", &private.pod), ("node", &private.node)] {
        if let Some(object) = object {
            extra(&format!("{kind}-name"), &object.name);
            extra(&format!("{kind}-uid"), &object.uid);
        }
    }
    if !claims.jti.is_empty() {
        extra("credential-id", &format!("JTI={}", claims.jti));
    }
    user
}

#[cfg(test)]
mod tests {
    use super::super::keys::PrivateClaims;
    use super::*;
    use serde_json::json;

    #[test]
    fn claims_are_mapped_to_users() {
        let reference = |name: &str, uid: &str| Ref { name: name.into(), uid: uid.into() };
        let claims = Claims {
            sub: "system:serviceaccount:a:sam".into(),
            jti: "id".into(),
            kubernetes: PrivateClaims {
                namespace: "a".into(),
                serviceaccount: reference("sam", "u1"),
                pod: Some(reference("p", "u2")),
                node: Some(reference("w1", "u3")),
                ..PrivateClaims::default()
            },
            ..Claims::default()
        };
        let user = bound_user(&claims);
        assert_eq!((user.name.as_str(), user.uid.as_str()), ("system:serviceaccount:a:sam", "u1"));
        assert_eq!(
            user.groups,
            ["system:serviceaccounts", "system:serviceaccounts:a", "system:authenticated"]
        );
        let extra: Vec<_> = user.extra.values().flatten().map(String::as_str).collect();
        assert_eq!(extra, ["JTI=id", "w1", "u3", "p", "u2"]);
    }

    #[test]
    fn bound_objects() {
        let now: Timestamp = "2026-11-23T12:00:00Z".parse().unwrap();
        let check = |metadata: serde_json::Value, expect: bool| {
            let object = Object(json!({"metadata": metadata}).as_object().unwrap().clone());
            let wanted = Ref { name: "p".into(), uid: "u".into() };
            assert_eq!(is_live_object(&object, &wanted, now), expect, "{object:?}");
        };
        check(json!({"uid": "u"}), true);
        check(json!({"uid": "v"}), false);
        check(json!({"uid": "u", "deletionTimestamp": "2026-11-23T11:59:30Z"}), true);
        check(json!({"uid": "u", "deletionTimestamp": "2026-11-23T11:58:00Z"}), false);
    }
}
