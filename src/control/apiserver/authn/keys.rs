//! The service account keys: signs and verifies tokens (JWT with ES256, ES384 or RS256) and publishes the
//! public keys. The key files are read once, at startup.
//!
//! The verifying key determines the algorithm, never the token, so `none` and HMAC tokens are always
//! rejected.

use jsonwebtoken::jwk::{AlgorithmParameters, EllipticCurve, Jwk, PublicKeyUse, ThumbprintHash};
use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Error, bearer};
use crate::flags::Flags;

/// How many seconds the issuing server's clock may be ahead.
const CLOCK_SKEW: i64 = 10;
/// Maximum token length, in bytes. Longer tokens are not parsed.
const MAX_TOKEN_BYTES: usize = 16 * 1024;

/// The claims of a service-account token.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Claims {
    #[serde(deserialize_with = "one_or_many")]
    pub(crate) aud: Vec<String>,
    /// Expiry, in Unix seconds.
    pub(crate) exp: i64,
    pub(crate) iat: i64,
    pub(crate) iss: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) jti: String,
    #[serde(rename = "kubernetes.io")]
    pub(crate) kubernetes: PrivateClaims,
    #[serde(default)]
    pub(crate) nbf: i64,
    pub(crate) sub: String,
}

/// The issuer of legacy Secret-based tokens.
const LASTING_ISSUER: &str = "kubernetes/serviceaccount";

/// The claims of a legacy token, stored in a Secret of type `kubernetes.io/service-account-token`. It has no
/// expiry and no audience.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LegacyClaims {
    pub(crate) iss: String,
    pub(crate) sub: String,
    #[serde(rename = "kubernetes.io/serviceaccount/namespace")]
    pub(crate) namespace: String,
    #[serde(rename = "kubernetes.io/serviceaccount/secret.name")]
    pub(crate) secret: String,
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.name")]
    pub(crate) account: String,
    #[serde(rename = "kubernetes.io/serviceaccount/service-account.uid")]
    pub(crate) uid: String,
}

/// A service account token with a valid signature.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(untagged)]
pub(crate) enum Token {
    /// A token from a TokenRequest, with an expiry and audiences.
    Bound(Box<Claims>),
    /// A legacy token, valid while its Secret contains it.
    Legacy(LegacyClaims),
}

/// The `kubernetes.io` claim: the objects that the token is bound to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PrivateClaims {
    pub(crate) namespace: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) node: Option<Ref>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) pod: Option<Ref>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) secret: Option<Ref>,
    pub(crate) serviceaccount: Ref,
    /// For a token with extended expiration: the originally requested expiry, by which clients should have
    /// renewed it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) warnafter: Option<i64>,
}

/// A reference to a bound object.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ref {
    pub(crate) name: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) uid: String,
}

fn one_or_many<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<Vec<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Audience {
        One(String),
        Many(Vec<String>),
    }
    Ok(match Audience::deserialize(deserializer)? {
        Audience::One(one) => vec![one],
        Audience::Many(many) => many,
    })
}

struct PublicKey {
    id: String,
    algorithm: Algorithm,
    key: DecodingKey,
    jwk: Jwk,
}

/// All keys that verify, and the one that signs.
pub(crate) struct Keys {
    public: Vec<PublicKey>,
    signer: Option<(String, Algorithm, EncodingKey)>,
}

impl Keys {
    /// Reads `--service-account-key-file` and `--service-account-signing-key-file`. Without a key file the
    /// signing key also verifies.
    pub(crate) fn new(flags: &Flags) -> Result<Self, Error> {
        let mut keys = Self { public: Vec::new(), signer: None };
        for path in &flags.service_account_key_file {
            let pem = serve::pem::read(path, "service-account key")?;
            keys.verify_with(&pem)
                .map_err(|source| Error::Key { path: path.display().to_string(), source })?;
        }
        if let Some(path) = &flags.service_account_signing_key_file {
            let pem = serve::pem::read(path, "service-account key")?;
            keys.sign_with(&pem).map_err(|source| Error::Key { path: path.display().to_string(), source })?;
        }
        Ok(keys)
    }

    /// Adds the keys of a file, public or private, that verify tokens.
    fn verify_with(&mut self, pem: &[u8]) -> jsonwebtoken::errors::Result<()> {
        let starts = memchr::memmem::find_iter(pem, "-----BEGIN ").skip(1);
        // The parsers read only the first block of their input.
        for (at, block) in std::iter::once(0).chain(starts).map(|at| (at, &pem[at..])) {
            let own = private(block).and_then(|(key, algorithm)| Jwk::from_encoding_key(&key, algorithm));
            match own.or_else(|_| public(block)) {
                Ok(jwk) => self.add(jwk)?,
                // A key may be followed by something else, such as its certificate.
                Err(_) if at > 0 => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Sets the key that signs; it also verifies.
    fn sign_with(&mut self, pem: &[u8]) -> jsonwebtoken::errors::Result<()> {
        let (key, algorithm) = private(pem)?;
        let jwk = Jwk::from_encoding_key(&key, algorithm)?;
        let id = jwk.thumbprint(ThumbprintHash::SHA256)?;
        self.add(jwk)?;
        self.signer = Some((id, algorithm, key));
        Ok(())
    }

    fn add(&mut self, mut jwk: Jwk) -> jsonwebtoken::errors::Result<()> {
        let algorithm = algorithm_of(&jwk);
        let id = jwk.thumbprint(ThumbprintHash::SHA256)?;
        if self.public.iter().any(|known| known.id == id) {
            return Ok(());
        }
        jwk.common.public_key_use = Some(PublicKeyUse::Signature);
        jwk.common.key_algorithm = Some(algorithm.into());
        jwk.common.key_id = Some(id.clone());
        self.public.push(PublicKey { id, algorithm, key: DecodingKey::from_jwk(&jwk)?, jwk });
        Ok(())
    }

    /// Signs a token; `None` without a signing key.
    pub(crate) fn sign(&self, claims: &Claims) -> Option<String> {
        let (id, algorithm, key) = self.signer.as_ref()?;
        let header = Header { typ: None, kid: Some(id.clone()), ..Header::new(*algorithm) };
        jsonwebtoken::encode(&header, claims, key).ok()
    }

    /// Verifies a token's signature. Does not check times, audience or issuer.
    pub(crate) fn verify(&self, token: &str) -> Option<Token> {
        if token.len() > MAX_TOKEN_BYTES {
            return None;
        }
        let header = jsonwebtoken::decode_header(token).ok()?;
        let named = |key: &&PublicKey| header.kid.as_ref().is_none_or(|id| *id == key.id);
        // Other implementations derive key IDs differently, so try all keys if the ID is unknown.
        let known = self.public.iter().any(|key| named(&key));
        let candidates = self.public.iter().filter(|key| !known || named(key));
        let mut candidates = candidates.filter(|key| key.algorithm == header.alg);
        candidates.find_map(|key| bearer::verified_claims(token, key.algorithm, &key.key))
    }

    /// The public keys as a JSON Web Key Set.
    pub(crate) fn jwks(&self) -> Value {
        json!({"keys": self.public.iter().map(|key| &key.jwk).collect::<Vec<_>>()})
    }

    /// Names of the signing algorithms, for OIDC discovery.
    pub(crate) fn algorithms(&self) -> Vec<String> {
        let mut names: Vec<String> = self.public.iter().map(|key| format!("{:?}", key.algorithm)).collect();
        names.sort();
        names.dedup();
        names
    }
}

fn private(pem: &[u8]) -> jsonwebtoken::errors::Result<(EncodingKey, Algorithm)> {
    let Ok(key) = EncodingKey::from_ec_pem(pem) else {
        return Ok((EncodingKey::from_rsa_pem(pem)?, Algorithm::RS256));
    };
    // The curve decides between ES256 and ES384; only the right one can read the key.
    let readable = |algorithm: &Algorithm| Jwk::from_encoding_key(&key, *algorithm).is_ok();
    let algorithm = [Algorithm::ES256, Algorithm::ES384].into_iter().find(readable);
    Ok((key, algorithm.unwrap_or(Algorithm::ES256)))
}

fn public(pem: &[u8]) -> jsonwebtoken::errors::Result<Jwk> {
    let key = DecodingKey::from_ec_pem(pem).or_else(|_| DecodingKey::from_rsa_pem(pem))?;
    Jwk::from_decoding_key(&key, None)
}

fn algorithm_of(jwk: &Jwk) -> Algorithm {
    match &jwk.algorithm {
        AlgorithmParameters::EllipticCurve(curve) if curve.curve == EllipticCurve::P384 => Algorithm::ES384,
        AlgorithmParameters::EllipticCurve(_) => Algorithm::ES256,
        _ => Algorithm::RS256,
    }
}

impl LegacyClaims {
    /// Whether the token has the legacy issuer, a subject that matches its account, and all required claims.
    pub(crate) fn is_consistent(&self) -> bool {
        self.iss == LASTING_ISSUER
            && self.sub == crate::user::account_user(&self.namespace, &self.account)
            && ![&self.secret, &self.uid].iter().any(|field| field.is_empty())
    }
}

/// Checks a token's issuer, times and audience. Returns the wanted audiences for which it is valid.
pub(crate) fn check_claims(
    claims: &Claims,
    issuers: &[String],
    wanted: &[String],
    now: i64,
) -> Result<Vec<String>, String> {
    if !issuers.contains(&claims.iss) {
        return Err("invalid token issuer".into());
    }
    if now >= claims.exp {
        return Err("service account token has expired".into());
    }
    if now + CLOCK_SKEW < claims.nbf || now + CLOCK_SKEW < claims.iat {
        return Err("service account token is not valid yet".into());
    }
    let audiences: Vec<String> = wanted.iter().filter(|a| claims.aud.contains(a)).cloned().collect();
    if audiences.is_empty() {
        return Err(format!(
            "token audiences {:?} is invalid for the target audiences {wanted:?}",
            claims.aud
        ));
    }
    Ok(audiences)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use base64::Engine;
    use base64::prelude::BASE64_URL_SAFE_NO_PAD;
    use rcgen::KeyPair;

    /// Keys made for a test: (private PEM, public PEM).
    fn pair(algorithm: &'static rcgen::SignatureAlgorithm) -> (String, String) {
        let key = KeyPair::generate_for(algorithm).unwrap();
        (key.serialize_pem(), key.public_key_pem())
    }

    /// Keys that sign and verify.
    pub(crate) fn signer() -> Keys {
        let mut keys = Keys { public: Vec::new(), signer: None };
        keys.sign_with(pair(&rcgen::PKCS_ECDSA_P256_SHA256).0.as_bytes()).unwrap();
        keys
    }

    fn claims() -> Claims {
        Claims {
            aud: vec!["api".into()],
            exp: 2000,
            iat: 1000,
            nbf: 1000,
            iss: "https://issuer".into(),
            jti: "id".into(),
            sub: "system:serviceaccount:a:sam".into(),
            kubernetes: PrivateClaims {
                namespace: "a".into(),
                serviceaccount: Ref { name: "sam".into(), uid: "u1".into() },
                pod: Some(Ref { name: "p".into(), uid: "u2".into() }),
                ..PrivateClaims::default()
            },
        }
    }

    #[test]
    fn signed_tokens_verify_with_the_public_key() {
        for algorithm in
            [&rcgen::PKCS_ECDSA_P256_SHA256, &rcgen::PKCS_ECDSA_P384_SHA384, &rcgen::PKCS_RSA_SHA256]
        {
            let (private, public) = pair(algorithm);
            let (mut signer, mut verifier) =
                (Keys { public: Vec::new(), signer: None }, Keys { public: Vec::new(), signer: None });
            signer.sign_with(private.as_bytes()).unwrap();
            verifier.verify_with(public.as_bytes()).unwrap();
            let token = signer.sign(&claims()).unwrap();
            assert_eq!(verifier.verify(&token), Some(Token::Bound(Box::new(claims()))));
            assert_eq!(signer.jwks(), verifier.jwks());
            assert_eq!(verifier.sign(&claims()), None);
            let (_, stranger) = pair(algorithm);
            let mut other = Keys { public: Vec::new(), signer: None };
            other.verify_with(stranger.as_bytes()).unwrap();
            assert_eq!(other.verify(&token), None);
        }
    }

    #[test]
    fn legacy_token_claims_are_checked() {
        let keys = signer();
        let (_, algorithm, key) = keys.signer.as_ref().unwrap();
        let check = |change: fn(&mut LegacyClaims), expect: bool| {
            let mut lasting = LegacyClaims {
                iss: LASTING_ISSUER.into(),
                sub: "system:serviceaccount:a:sam".into(),
                namespace: "a".into(),
                secret: "token".into(),
                account: "sam".into(),
                uid: "u".into(),
            };
            change(&mut lasting);
            let token = jsonwebtoken::encode(&Header::new(*algorithm), &lasting, key).unwrap();
            assert_eq!(keys.verify(&token), Some(Token::Legacy(lasting.clone())));
            assert_eq!(lasting.is_consistent(), expect, "{lasting:?}");
        };
        check(|_| {}, true);
        check(|l| l.iss = "https://issuer".into(), false);
        check(|l| l.account = "admin".into(), false);
        check(|l| l.secret.clear(), false);
    }

    #[test]
    fn forged_tokens() {
        let keys = signer();
        let token = keys.sign(&claims()).unwrap();
        let parts: Vec<&str> = token.split('.').collect();
        let encode = |text: &str| BASE64_URL_SAFE_NO_PAD.encode(text);
        let hmac = jsonwebtoken::encode(
            &Header::new(Algorithm::HS256),
            &claims(),
            &EncodingKey::from_secret(keys.jwks().to_string().as_bytes()).unwrap(),
        )
        .unwrap();
        let forged = [
            format!("{}.{}.", encode("{\"alg\":\"none\"}"), parts[1]),
            format!("{}.{}.{}", encode("{\"alg\":\"HS256\"}"), parts[1], parts[2]),
            format!("{}.{}.{}", parts[0], encode("{\"sub\":\"root\"}"), parts[2]),
            format!("{}.{}", parts[0], parts[1]),
            hmac,
            "a".repeat(1 << 20),
            "..".into(),
            String::new(),
        ];
        for token in forged {
            assert_eq!(keys.verify(&token), None);
        }
    }

    #[test]
    fn claims_are_checked() {
        let check = |now: i64, wanted: &str, change: fn(&mut Claims), expect: Result<&[&str], &str>| {
            let mut claims = claims();
            change(&mut claims);
            let found = check_claims(&claims, &["https://issuer".into()], &[wanted.into()], now);
            let found = found.as_ref().map(|a| a.iter().map(String::as_str).collect::<Vec<_>>());
            assert_eq!(found.as_deref().map_err(|e| e.as_str()), expect);
        };
        check(1500, "api", |_| {}, Ok(&["api"]));
        check(1999, "api", |_| {}, Ok(&["api"]));
        check(2000, "api", |_| {}, Err("service account token has expired"));
        check(995, "api", |_| {}, Ok(&["api"]));
        check(900, "api", |_| {}, Err("service account token is not valid yet"));
        check(1500, "api", |c| c.iss = "other".into(), Err("invalid token issuer"));
        check(
            1500,
            "vault",
            |_| {},
            Err("token audiences [\"api\"] is invalid for the target audiences [\"vault\"]"),
        );
    }
}
