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
        return bearer::verified_claims(token, header.alg.parse().ok()?, &decoding_key(key)?);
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

/// Some providers publish an RSA modulus with a leading zero, as RFC 7518 notes in 6.3.1.1. AWS-LC refuses that.
fn decoding_key(key: &Jwk) -> Option<DecodingKey> {
    let AlgorithmParameters::RSA(rsa) = &key.algorithm else { return DecodingKey::from_jwk(key).ok() };
    let number = |text: &str| Some(Vec::from_iter(decode(text)?.into_iter().skip_while(|byte| *byte == 0)));
    Some(DecodingKey::from_rsa_raw_components(&number(&rsa.n)?, &number(&rsa.e)?))
}

fn decode(part: &str) -> Option<Vec<u8>> {
    BASE64_URL_SAFE_NO_PAD.decode(part).ok()
}

fn parse<T: DeserializeOwned>(part: &str) -> Option<T> {
    serde_json::from_slice(&decode(part)?).ok()
}

#[cfg(test)]
mod tests {
    use jsonwebtoken::{Algorithm, EncodingKey};
    use serde_json::json;

    use super::*;

    #[test]
    fn a_modulus_may_have_a_leading_zero() {
        let pem = rcgen::KeyPair::generate_for(&rcgen::PKCS_RSA_SHA256).unwrap().serialize_pem();
        let private = EncodingKey::from_rsa_pem(pem.as_bytes()).unwrap();
        let claims = json!({"sub": "jane"});
        let token =
            jsonwebtoken::encode(&jsonwebtoken::Header::new(Algorithm::RS256), &claims, &private).unwrap();
        let public = json!(Jwk::from_encoding_key(&private, Algorithm::RS256).unwrap());
        let modulus = decode(public["n"].as_str().unwrap()).unwrap();
        for (prefix, expect) in [(vec![], Some(&claims)), (vec![0], Some(&claims)), (vec![1], None)] {
            let modulus = BASE64_URL_SAFE_NO_PAD.encode([prefix.clone(), modulus.clone()].concat());
            let key: Jwk =
                serde_json::from_value(json!({"kty": "RSA", "n": modulus, "e": public["e"]})).unwrap();
            assert_eq!(
                verified_claims(&token, &Header::of(&token).unwrap(), &key).as_ref(),
                expect,
                "{prefix:?}"
            );
        }
    }
}
