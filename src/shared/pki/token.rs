//! The bootstrap token with which a new kubelet requests its certificate.
//!
//! The format is Kubernetes': `ID.SECRET`, with 6 and 16 characters of `a-z0-9`. The token is stored in the
//! shared folder with mode 0600, and in the cluster as the Secret `bootstrap-token-ID` in kube-system.

use std::{path::Path, time::Duration};

use aws_lc_rs::hmac;
use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use jiff::Timestamp;
use rand::RngExt;

use crate::Error;
use crate::files::{self, Mode};

/// A bootstrap token.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    id: String,
    secret: String,
}

impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Token({}.…)", self.id)
    }
}

impl Token {
    /// The type of bootstrap token Secrets.
    pub const SECRET_TYPE: &str = "bootstrap.kubernetes.io/token";

    /// The name of the Secret of the token with this ID.
    pub fn secret_name(id: &str) -> String {
        format!("bootstrap-token-{id}")
    }

    /// Reads `shared/bootstrap-token`, and creates it if it is missing.
    pub fn ensure(shared: &Path) -> Result<Self, Error> {
        let path = shared.join("bootstrap-token");
        if let Some(text) = files::read(&path)? {
            return Self::parse(text.trim()).ok_or(Error::Malformed { path, expected: "a bootstrap token" });
        }
        let token = Self::random();
        files::write(&path, &format!("{}\n", token.text()), Mode::Secret)?;
        Ok(token)
    }

    /// Generates a new token.
    pub fn random() -> Self {
        Self { id: random(6), secret: random(16) }
    }

    /// The public part of the token.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Reads `ID.SECRET`.
    pub fn parse(text: &str) -> Option<Self> {
        let (id, secret) = text.split_once('.')?;
        let plain = |s: &str| s.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit());
        let valid = id.len() == 6 && secret.len() == 16 && plain(id) && plain(secret);
        valid.then(|| Self { id: id.into(), secret: secret.into() })
    }

    /// The token as `ID.SECRET`.
    pub fn text(&self) -> String {
        format!("{}.{}", self.id, self.secret)
    }

    /// This token's signature of the kubeconfig in cluster-info: a JWS with detached content (RFC 7515,
    /// appendix F).
    pub fn signature(&self, content: &str) -> String {
        let header = BASE64_URL_SAFE_NO_PAD.encode(format!(r#"{{"alg":"HS256","kid":"{}"}}"#, self.id));
        let message = format!("{header}.{}", BASE64_URL_SAFE_NO_PAD.encode(content));
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, self.secret.as_bytes()), message.as_bytes());
        format!("{header}..{}", BASE64_URL_SAFE_NO_PAD.encode(tag))
    }

    /// The data of the token's Secret. The token expires after `ttl`, or never if `ttl` is zero.
    pub fn data(&self, ttl: Duration) -> Result<[(&'static str, String); 6], Error> {
        Ok([
            ("token-id", self.id.clone()),
            ("token-secret", self.secret.clone()),
            ("expiration", expiration(Timestamp::now(), ttl)?),
            ("usage-bootstrap-authentication", "true".into()),
            ("usage-bootstrap-signing", "true".into()),
            ("auth-extra-groups", "system:bootstrappers:kubeadm:default-node-token".into()),
        ])
    }

    /// The token's Secret as YAML.
    pub fn manifest(&self, ttl: Duration) -> Result<String, Error> {
        let data = self.data(ttl)?.map(|(key, value)| format!("  {key}: \"{value}\"\n")).concat();
        Ok(format!(
            "apiVersion: v1\nkind: Secret\nmetadata:\n  name: {name}\n  namespace: kube-system\n\
             type: {kind}\nstringData:\n{data}",
            name = Self::secret_name(&self.id),
            kind = Self::SECRET_TYPE,
        ))
    }
}

/// The `expiration` value. It is empty, not absent, for a token that never expires: otherwise `kubectl apply`
/// would keep an earlier value.
fn expiration(now: Timestamp, ttl: Duration) -> Result<String, Error> {
    if ttl.is_zero() {
        return Ok(String::new());
    }
    let end = now.checked_add(ttl).map_err(|_| Error::LongTtl)?;
    Ok(end.strftime("%Y-%m-%dT%H:%M:%SZ").to_string())
}

fn random(length: usize) -> String {
    const ALPHABET: &[u8] = b"abcdefghijklmnopqrstuvwxyz0123456789";
    let mut source = rand::rng();
    (0..length).map(|_| char::from(ALPHABET[source.random_range(0..ALPHABET.len())])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_documented_form_is_a_token() {
        let check = |text: &str, valid: bool| assert_eq!(Token::parse(text).is_some(), valid, "{text}");
        check("abcdef.0123456789abcdef", true);
        check("abcde.0123456789abcdef", false);
        check("abcdef.0123456789abcde", false);
        check("ABCDEF.0123456789abcdef", false);
        check("abcdef0123456789abcdef", false);
        check("", false);
    }

    #[test]
    fn signatures_have_the_form_that_kubeadm_compares() {
        assert_eq!(
            Token::parse("abcdef.0123456789abcdef").unwrap().signature("kind: Config\n"),
            "eyJhbGciOiJIUzI1NiIsImtpZCI6ImFiY2RlZiJ9..3ZR7IfHD4V0NLYjj9trDyCFIZSwMzkyMpnxx9vCiSPI"
        );
    }

    #[test]
    fn a_token_expires_unless_its_ttl_is_zero() {
        let noon = "2026-11-23T12:00:00.5Z".parse().unwrap();
        let check = |seconds, expect: Option<&str>| {
            assert_eq!(expiration(noon, Duration::from_secs(seconds)).ok().as_deref(), expect, "{seconds}");
        };
        check(86_400, Some("2026-11-24T12:00:00Z"));
        check(0, Some(""));
        check(u64::MAX, None);
        let manifest = Token::random().manifest(Duration::from_secs(60)).unwrap();
        let secret: serde_json::Value = serde_saphyr::from_str(&manifest).unwrap();
        let end: Timestamp = secret["stringData"]["expiration"].as_str().unwrap().parse().unwrap();
        assert!((1..=60).contains(&(end.as_second() - Timestamp::now().as_second())), "{end}");
    }

    #[test]
    fn a_token_is_generated_once_and_redacted_in_debug_output() {
        let folder = tempfile::tempdir().unwrap();
        let first = Token::ensure(folder.path()).unwrap();
        assert_eq!(Token::ensure(folder.path()).unwrap(), first);
        assert!(!format!("{first:?}").contains(&first.secret));
    }
}
