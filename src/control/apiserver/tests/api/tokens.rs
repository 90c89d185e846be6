//! Bearer tokens from a file and from a webhook, and service account tokens with an RSA key.

use crate::{
    common::{Api, call, custom::done, nobody},
    identity::who,
};
use apiserver::store::memory::Memory;
use axum::{Json, Router, response::IntoResponse, routing::post};
use jsonwebtoken::Algorithm;
use parking_lot::Mutex;
use rcgen::KeyPair;
use serde_json::{Value, json};
use std::{path::Path, sync::Arc};

/// Writes a file, and returns the flag that names it.
fn flag(folder: &Path, name: &str, text: &str) -> String {
    let file = folder.join(name);
    std::fs::write(&file, text).unwrap();
    format!("--{name}={}", file.display())
}

async fn holder(api: &Api, token: &str) -> (u16, Value) {
    who(&nobody(api), &[("authorization", &format!("Bearer {token}"))]).await
}

#[tokio::test]
async fn a_token_file_names_users() {
    let folder = tempfile::tempdir().unwrap();
    let file = |text| flag(folder.path(), "token-auth-file", text);
    let error = Api::refusal(Arc::new(Memory::new()), &[&file("secret,ada\n")]).await;
    assert!(error.contains("line 1: expected a token") && !error.contains("secret"), "{error}");
    let api = Api::start(Arc::new(Memory::new()), &[&file("secret,ada,7,\"a,b\"\n")]).await;
    let ada = json!({"username": "ada", "uid": "7", "groups": ["a", "b", "system:authenticated"]});
    assert_eq!(holder(&api, "secret").await, (201, ada));
    assert_eq!(holder(&api, "secre").await.0, 401);
    api.stop().await;
}

/// The response of the token webhook.
fn verdict(review: &Value) -> axum::response::Response {
    assert_eq!(review["apiVersion"], "authentication.k8s.io/v1beta1");
    assert_eq!(review["spec"]["audiences"], json!(["api"]));
    let user = json!({"username": "ada", "uid": "7", "groups": null, "extra": {"k": ["v"]}});
    let status = match review["spec"]["token"].as_str().unwrap() {
        "good" => json!({"authenticated": true, "user": user}),
        "ours" => json!({"authenticated": true, "user": user, "audiences": ["other", "api"]}),
        "foreign" => json!({"authenticated": true, "user": user, "audiences": ["other"]}),
        "nameless" => json!({"authenticated": true, "user": {}}),
        "broken" => return http::StatusCode::BAD_GATEWAY.into_response(),
        _ => json!({"authenticated": false, "user": user}),
    };
    Json(json!({"apiVersion": review["apiVersion"], "kind": "TokenReview", "status": status})).into_response()
}

#[tokio::test]
async fn a_webhook_verifies_unknown_tokens() {
    let calls = Arc::new(Mutex::new(0));
    let counted = calls.clone();
    let answer = async move |Json(review): Json<Value>| {
        *counted.lock() += 1;
        verdict(&review)
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/review", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, Router::new().route("/review", post(answer))).into_future());
    let kubeconfig = json!({"current-context": "a", "clusters": [{"name": "a", "cluster": {"server": url}}],
        "users": [{"name": "a", "user": {}}], "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}]});
    let folder = tempfile::tempdir().unwrap();
    let webhook = flag(folder.path(), "authentication-token-webhook-config-file", &kubeconfig.to_string());
    let api = Api::start(Arc::new(Memory::new()), &[&webhook, "--api-audiences=api"]).await;

    let ada =
        json!({"username": "ada", "uid": "7", "groups": ["system:authenticated"], "extra": {"k": ["v"]}});
    let (accepted, refused) = ((201, ada), (401, json!("Unauthorized")));
    // Each token is sent twice. Only a failure is not cached.
    for (token, expect, asked) in [
        ("good", &accepted, 1),
        ("ours", &accepted, 1),
        ("foreign", &refused, 1),
        ("bad", &refused, 1),
        ("nameless", &refused, 2),
        ("broken", &refused, 2),
    ] {
        for _ in 0..2 {
            assert_eq!(holder(&api, token).await, *expect, "{token}");
        }
        assert_eq!(std::mem::take(&mut *calls.lock()), asked, "{token}");
    }
    assert_eq!(holder(&api, &account_token(&api).await).await.0, 201);
    assert_eq!(*calls.lock(), 0, "the webhook must not see the tokens of service accounts");
    api.stop().await;
}

/// Issues a token of a service account, which is created if it is missing.
async fn account_token(api: &Api) -> String {
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    let (code, text) = api.call("POST", accounts, "application/json", r#"{"metadata": {"name": "a"}}"#).await;
    assert!(matches!(code, 201 | 409), "{text}");
    let issued = done(api, "POST", &format!("{accounts}/a/token"), &json!({"spec": {}})).await;
    issued["status"]["token"].as_str().unwrap().to_owned()
}

#[tokio::test]
async fn an_rsa_key_takes_over_and_earlier_tokens_stay_valid() {
    let (folder, kv) = (tempfile::tempdir().unwrap(), Arc::new(Memory::new()));
    let (ec, rsa) = (
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        KeyPair::generate_for(&rcgen::PKCS_RSA_SHA256).unwrap(),
    );
    let both = flag(folder.path(), "service-account-key-file", &(ec.public_key_pem() + &rsa.serialize_pem()));
    let start = async |key: &KeyPair| {
        let signer = flag(folder.path(), "service-account-signing-key-file", &key.serialize_pem());
        Api::start(kv.clone(), &[&both, &signer, "--service-account-jwks-uri=https://a.test/keys"]).await
    };
    let servers = [(start(&ec).await, Algorithm::ES256), (start(&rsa).await, Algorithm::RS256)];
    for (issuer, algorithm) in &servers {
        let token = account_token(issuer).await;
        assert_eq!(jsonwebtoken::decode_header(&token).unwrap().alg, *algorithm);
        for (api, _) in &servers {
            assert_eq!(holder(api, &token).await.1["username"], "system:serviceaccount:default:a");
        }
    }
    for (api, _) in servers {
        let text = call(&api.admin, "GET", "/.well-known/openid-configuration", &[], "").await.1;
        let document: Value = serde_json::from_str(&text).unwrap();
        assert_eq!(document["id_token_signing_alg_values_supported"], json!(["ES256", "RS256"]));
        assert_eq!(document["jwks_uri"], "https://a.test/keys");
        api.stop().await;
    }
}
