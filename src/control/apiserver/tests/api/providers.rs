//! The habits of OpenID Connect providers: firewalls, redirects, ES512, and Google's two names. The expected answers are those of
//! Kubernetes 1.34, except where a row says otherwise.

use std::sync::Arc;

use apiserver::store::memory::Memory;
use aws_lc_rs::{
    rand::SystemRandom,
    signature::{ECDSA_P521_SHA512_FIXED_SIGNING, EcdsaKeyPair, KeyPair},
};
use axum::{
    Json, Router,
    extract::Path,
    response::{IntoResponse, Response},
    routing::get,
};
use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use http::{HeaderMap, StatusCode, header};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::{
    common::{Api, kubelet::https, nobody},
    identity::who,
};

const GOOGLE: &str = "https://accounts.google.com";

fn encode(bytes: impl AsRef<[u8]>) -> String {
    BASE64_URL_SAFE_NO_PAD.encode(bytes)
}

fn new_key() -> EcdsaKeyPair {
    EcdsaKeyPair::generate(&ECDSA_P521_SHA512_FIXED_SIGNING).unwrap()
}

fn token(key: &EcdsaKeyPair, header: &Value, issuer: &str) -> String {
    let claims = json!({"iss": issuer, "aud": "kubernetes", "sub": "jane", "exp": 4_000_000_000_u64});
    let message = format!("{}.{}", encode(header.to_string()), encode(claims.to_string()));
    let signature = key.sign(&SystemRandom::new(), message.as_bytes()).unwrap();
    format!("Bearer {message}.{}", encode(signature))
}

/// The provider's answer for `/REALM/PAGE`. A realm's name says how its discovery document is reached.
fn answer(realm: &str, page: &str, headers: &HeaderMap, keys: &Value) -> Response {
    let host = headers[header::HOST].to_str().unwrap();
    let redirect = |code: u16, to: String| {
        (StatusCode::from_u16(code).unwrap(), [(header::LOCATION, to)]).into_response()
    };
    let hops: u8 = realm.strip_prefix("hops-").map_or(0, |count| count.parse().unwrap());
    let hop: u8 = page.parse().unwrap_or(0);
    match (realm.parse(), page) {
        _ if !headers.contains_key(header::USER_AGENT) => StatusCode::FORBIDDEN.into_response(),
        (_, "former-keys") => redirect(302, "keys".into()),
        (_, "keys") => Json(keys).into_response(),
        (Ok(code), "start") => redirect(code, format!("https://{host}/{realm}/document")),
        (_, "start") if realm == "clear" => redirect(302, format!("http://{host}/{realm}/document")),
        _ if hop < hops => redirect(302, format!("/{realm}/{}", hop + 1)),
        _ => {
            let issuer = if realm == "google" { GOOGLE.into() } else { format!("https://{realm}.test") };
            Json(json!({"issuer": issuer, "jwks_uri": format!("https://{host}/{realm}/former-keys")}))
                .into_response()
        }
    }
}

#[tokio::test]
async fn users_sign_in_through_providers_of_all_habits() {
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let (stop, key) = (CancellationToken::new(), new_key());
    let (x, y) = key.public_key().as_ref()[1..].split_at(66);
    let keys =
        json!({"keys": [{"kty": "EC", "crv": "P-521", "alg": "ES512", "x": encode(x), "y": encode(y)}]});
    let pages = async move |Path((realm, page)): Path<(String, String)>, headers: HeaderMap| {
        answer(&realm, &page, &headers, &keys)
    };
    let (url, certificate) =
        https("127.0.0.1", Router::new().route("/{realm}/{page}", get(pages)), &stop).await;

    let accepted = ["plain", "301", "302", "303", "307", "308", "hops-9"];
    // Kubernetes also follows a redirect to plain HTTP.
    let refused = ["300", "hops-10", "clear"];
    let entry = |issuer: &str, realm: &str| {
        json!({"claimMappings": {"username": {"claim": "sub", "prefix": ""}}, "issuer": {"url": issuer,
            "discoveryURL": format!("{url}/{realm}/start"), "audiences": ["kubernetes"], "certificateAuthority": certificate}})
    };
    let issuer = |realm: &str| format!("https://{realm}.test");
    let entries = accepted.iter().chain(&refused).map(|realm| entry(&issuer(realm), realm));
    let configuration = json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthenticationConfiguration",
        "jwt": Vec::from_iter(entries.chain([entry(GOOGLE, "google")]))});
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, configuration.to_string()).unwrap();
    let flag = format!("--authentication-config={}", file.path().display());
    let api = Api::start(Arc::new(Memory::new()), &[&flag]).await;

    let client = nobody(&api);
    let code = async |token: String| who(&client, &[("authorization", &token)]).await.0;
    let es512 = json!({"alg": "ES512"});
    for (realms, expect) in [(&accepted[..], 201), (&refused[..], 401)] {
        for realm in realms {
            assert_eq!(code(token(&key, &es512, &issuer(realm))).await, expect, "{realm}");
        }
    }
    for (name, expect) in [(GOOGLE, 201), ("accounts.google.com", 201), ("plain.test", 401)] {
        assert_eq!(code(token(&key, &es512, name)).await, expect, "{name}");
    }
    assert_eq!(code(token(&new_key(), &es512, GOOGLE)).await, 401, "another key");
    for header in [json!({"alg": "ES256"}), json!({"alg": "none"}), json!({"alg": "ES512", "crit": ["x"]})] {
        assert_eq!(code(token(&key, &header, GOOGLE)).await, 401, "{header}");
    }
    api.stop().await;
    stop.cancel();
}
