//! Requests for Secrets and service account tokens.
//!
//! The client library quotes a response that it cannot decode. These responses are therefore read as text and decoded
//! here, so that their content never reaches a log or an error.

use std::{collections::BTreeMap, time::Duration};

use base64::{Engine, engine::general_purpose::STANDARD};
use k8s_openapi::{
    ByteString,
    api::{authentication::v1::TokenRequest, core::v1::Secret},
};
use kube::{
    Api, Client,
    api::{GetParams, ObjectMeta, PostParams},
    core::Request,
};
use serde_json::Value;

use super::has_status_code;
use crate::{Error, error::Result};

/// Gets a Secret; `None` if it does not exist.
pub(super) async fn get(kube: &Client, namespace: &str, name: &str) -> Result<Option<Secret>> {
    let what = format!("secret {namespace}/{name}");
    let plain = |letter: char| letter.is_ascii_alphanumeric() || letter == '-' || letter == '.';
    // Any other character could change the request path.
    if !name.chars().all(plain) {
        return Ok(None);
    }
    let api: Api<Secret> = Api::namespaced(kube.clone(), namespace);
    let request = Request::new(api.resource_url()).get(name, &GetParams::default());
    let sent = async { kube.request_text(request.map_err(kube::Error::BuildRequest)?).await };
    match sent.await {
        Ok(text) => read(&text).map(Some).map_err(|why| Error::Secret { what, why }),
        Err(error) if has_status_code(&error, 404) => Ok(None),
        Err(error) => Err(Error::api(format!("get {what}"))(error)),
    }
}

fn read(text: &str) -> std::result::Result<Secret, String> {
    let value: Value = serde_json::from_str(text).map_err(|_| "the response is not JSON".to_owned())?;
    let mut data = BTreeMap::new();
    for (key, value) in value["data"].as_object().into_iter().flatten() {
        // Some tools wrap base64 across lines.
        let text = value.as_str().unwrap_or_default().split_ascii_whitespace().collect::<String>();
        let bytes = STANDARD.decode(text).map_err(|_| format!("the value of key \"{key}\" is not base64"))?;
        data.insert(key.clone(), ByteString(bytes));
    }
    let uid = value["metadata"]["uid"].as_str().map(str::to_owned);
    Ok(Secret {
        metadata: ObjectMeta { uid, ..ObjectMeta::default() },
        data: Some(data),
        immutable: value["immutable"].as_bool(),
        ..Secret::default()
    })
}

/// Requests a service account token, and returns it with its lifetime.
pub(super) async fn token(
    kube: &Client,
    accounts: &str,
    account: &str,
    request: &TokenRequest,
) -> Result<(String, Duration)> {
    let what = format!("token of service account {account}");
    let sent = async {
        let body = serde_json::to_vec(request).map_err(kube::Error::SerdeError)?;
        let request =
            Request::new(accounts).create_subresource("token", account, &PostParams::default(), body);
        kube.request_text(request.map_err(kube::Error::BuildRequest)?).await
    };
    let text = sent.await.map_err(Error::api(format!("request a {what}")))?;
    let answer: Value = serde_json::from_str(&text).unwrap_or_default();
    let asked = request.spec.expiration_seconds.and_then(|seconds| u64::try_from(seconds).ok());
    let life = answer["spec"]["expirationSeconds"].as_u64().or(asked);
    match answer["status"]["token"].as_str() {
        Some(token) => Ok((token.to_owned(), Duration::from_secs(life.unwrap_or(3600)))),
        None => Err(Error::Secret { what, why: "the response has no token".into() }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_decoded_and_never_quoted() {
        let secret = read(r#"{"data": {"a": "c2Vz\n  YW1l", "b": null}, "metadata": {"name": 1}}"#).unwrap();
        let data = secret.data.unwrap();
        assert_eq!((data["a"].0.as_slice(), data["b"].0.len()), (&b"sesame"[..], 0));
        for text in [r#"{"data": {"a": "sesame!"}}"#, r#"{"data": {"a": "sesame"#, "sesame"] {
            let why = read(text).unwrap_err();
            assert!(!why.contains("sesame"), "{why}");
        }
    }
}
