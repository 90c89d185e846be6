//! Validates the tokens of one external issuer and maps them to users.

use std::sync::Arc;

use jiff::Timestamp;
use serde::Deserialize;
use serde_json::Value;

use super::{claims::Mapping, keys::KeySet, signature::Header};
use crate::user::UserInfo;

/// How far an issuer's clock may be ahead, in seconds.
const CLOCK_SKEW: f64 = 300.0;
/// The parsed configuration.
#[derive(Debug, Default)]
pub(super) struct Loaded {
    pub(super) issuers: Vec<Issuer>,
    /// If set, overrides `--anonymous-auth`.
    pub(super) anonymous: Option<Anonymous>,
}

#[derive(Debug)]
pub(super) struct Issuer {
    pub(super) keys: Arc<KeySet>,
    pub(super) audiences: Vec<String>,
    pub(super) algorithms: Vec<&'static str>,
    pub(super) mapping: Mapping,
}

/// Anonymous authentication, for all paths or some.
#[derive(Clone, Debug, Default, Deserialize, PartialEq)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Anonymous {
    enabled: bool,
    conditions: Vec<Condition>,
}

#[derive(Clone, Debug, Default, Deserialize, PartialEq)]
#[serde(default, deny_unknown_fields)]
struct Condition {
    path: String,
}

impl Anonymous {
    /// Enables or disables anonymous access for all paths.
    pub(crate) fn for_all_paths(enabled: bool) -> Self {
        Self { enabled, conditions: Vec::new() }
    }

    /// Whether a request to this path needs no credentials.
    pub(crate) fn allows(&self, path: &str) -> bool {
        self.enabled && (self.conditions.is_empty() || self.conditions.iter().any(|one| one.path == path))
    }
}

impl Loaded {
    /// Fetches the keys of all issuers, so that a reload with a mistyped URL fails instead of locking users
    /// out.
    pub(super) async fn fetch_keys(self) -> Result<Self, String> {
        for issuer in &self.issuers {
            issuer.keys.refresh().await?;
        }
        Ok(self)
    }
}

impl Issuer {
    /// Authenticates a token whose `iss` claim names this issuer.
    pub(super) async fn user(&self, token: &str) -> Result<UserInfo, String> {
        let header = Header::of(token).ok_or("malformed jwt")?;
        if !self.algorithms.contains(&header.alg.as_str()) {
            return Err(format!(
                "id token signed with unsupported algorithm, expected {:?} got {:?}",
                self.algorithms, header.alg
            ));
        }
        let claims = self.keys.verify(token, &header).await?;
        self.check(&claims, Timestamp::now().as_second() as f64)?;
        self.mapping.user(&claims)
    }

    /// Checks a token's times and audience.
    fn check(&self, claims: &Value, now: f64) -> Result<(), String> {
        let time = |name: &str| claims.get(name).and_then(Value::as_f64);
        let is_for = |audience: &Value| self.audiences.iter().any(|own| *audience == own.as_str());
        let audience = match &claims["aud"] {
            Value::Array(all) => all.iter().any(is_for),
            one => is_for(one),
        };
        if !audience {
            return Err(format!("expected audience in {:?} got {}", self.audiences, claims["aud"]));
        }
        if time("exp").is_none_or(|end| end <= now) {
            return Err("token is expired".into());
        }
        if time("nbf").is_some_and(|begin| begin > now + CLOCK_SKEW) {
            return Err("token is not valid yet: is this server's clock behind?".into());
        }
        Ok(())
    }
}
