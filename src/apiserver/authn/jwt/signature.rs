//! The signatures of issuers' tokens. The library `jsonwebtoken` verifies all algorithms but ES512, which it lacks.

use aws_lc_rs::signature::{ECDSA_P521_SHA512_FIXED, UnparsedPublicKey};
use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use jsonwebtoken::{
    DecodingKey,
    jwk::{AlgorithmParameters, EllipticCurve, Jwk},
};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;

use crate::authn::bearer;

/// The algorithms that an issuer may use: all asymmetric.
pub(super) const ALGORITHMS: [&str; 9] =
    ["RS256", "RS384", "RS512", "ES256", "ES384", "ES512", "PS256", "PS384", "PS512"];

/// The first byte of a curve's point that has both coordinates (SEC 1).
const UNCOMPRESSED: u8 = 4;

/// The fields of a token's header that are used here.
#[derive(Deserialize)]
pub(super) struct Header {
    pub(super) alg: String,
    pub(super) kid: Option<String>,
    /// Extensions that the verifier must understand.
    crit: Option<Value>,
}

impl Header {
    pub(super) fn of(token: &str) -> Option<Self> {
        parse(token.split_once('.')?.0)
    }
}

/// The claims of a token that this key has signed. The caller has checked that the header's algorithm is allowed.
pub(super) fn verified_claims(token: &str, header: &Header, key: &Jwk) -> Option<Value> {
    if header.alg != "ES512" {
        return bearer::verified_claims(token, header.alg.parse().ok()?, &DecodingKey::from_jwk(key).ok()?);
    }
    let AlgorithmParameters::EllipticCurve(point) = &key.algorithm else { return None };
    if point.curve != EllipticCurve::P521 || header.crit.is_some() {
        return None;
    }
    let point = [vec![UNCOMPRESSED], decode(&point.x)?, decode(&point.y)?].concat();
    let (message, signature) = token.rsplit_once('.')?;
    let key = UnparsedPublicKey::new(&ECDSA_P521_SHA512_FIXED, point);
    key.verify(message.as_bytes(), &decode(signature)?).ok()?;
    parse(message.split_once('.')?.1)
}

fn decode(part: &str) -> Option<Vec<u8>> {
    BASE64_URL_SAFE_NO_PAD.decode(part).ok()
}

fn parse<T: DeserializeOwned>(part: &str) -> Option<T> {
    serde_json::from_slice(&decode(part)?).ok()
}
