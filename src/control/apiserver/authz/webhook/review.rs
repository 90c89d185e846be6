//! Encodes and decodes the SubjectAccessReviews of authorization webhooks.

use crate::authz::verdict::Verdict;
use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Value, json};

const KIND: &str = "SubjectAccessReview";

/// The body of a request with this spec; `version` is `authorization.k8s.io/v1` or `…/v1beta1`.
pub(super) fn body(mut spec: Value, version: &str) -> Bytes {
    drop_empty(&mut spec);
    if let Some(fields) = spec.as_object_mut().filter(|_| version.ends_with("/v1beta1"))
        && let Some(groups) = fields.remove("groups")
    {
        fields.insert("group".into(), groups);
    }
    json!({"apiVersion": version, "kind": KIND, "spec": spec}).to_string().into()
}

/// Removes empty fields, which Kubernetes omits too.
fn drop_empty(value: &mut Value) {
    let Some(fields) = value.as_object_mut() else { return };
    fields.values_mut().for_each(drop_empty);
    fields.retain(|_, value| match value {
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
        _ => true,
    });
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Review {
    api_version: String,
    kind: String,
    status: Option<Status>,
}

/// A field that is `null` counts as absent.
#[derive(Default, Deserialize)]
struct Status {
    allowed: Option<bool>,
    denied: Option<bool>,
    reason: Option<String>,
}

/// Decodes the verdict from a response.
///
/// # Errors
/// When the response is not a valid SubjectAccessReview of this version.
pub(super) fn read(response: &[u8], version: &str) -> Result<Verdict, String> {
    // Errors do not quote the response, which is untrusted and may be long.
    let invalid = |error: serde_json::Error| {
        format!("the response is not a valid {KIND}, see line {} column {}", error.line(), error.column())
    };
    let review: Review = serde_json::from_slice(response).map_err(invalid)?;
    if (review.api_version.as_str(), review.kind.as_str()) != (version, KIND) {
        return Err(format!("the response is not a {KIND} of {version}"));
    }
    let status = review.status.unwrap_or_default();
    let reason = status.reason.unwrap_or_default();
    match (status.allowed == Some(true), status.denied == Some(true)) {
        (true, true) => Err("the response both allows and denies".into()),
        (true, false) => Ok(Verdict::allow(reason)),
        (false, true) => Ok(Verdict::deny(reason)),
        (false, false) => Ok(Verdict::no_opinion(reason)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const V1: &str = "authorization.k8s.io/v1";

    #[test]
    fn bodies() {
        let spec = json!({"user": "jane", "uid": "", "groups": ["a"], "extra": {}, "resourceAttributes": {
            "verb": "get", "resource": "pods", "name": "",
        }});
        let check = |version: &str, groups: &str| {
            let found: Value = serde_json::from_slice(&body(spec.clone(), version)).unwrap();
            let expect = json!({"apiVersion": version, "kind": KIND, "spec": {
                "user": "jane", groups: ["a"], "resourceAttributes": {"verb": "get", "resource": "pods"},
            }});
            assert_eq!(found, expect);
        };
        check(V1, "groups");
        check("authorization.k8s.io/v1beta1", "group");
    }

    #[test]
    fn responses() {
        let check = |status: Value, expect: Result<Verdict, &str>| {
            let review = json!({"apiVersion": V1, "kind": KIND, "status": status}).to_string();
            match (read(review.as_bytes(), V1), expect) {
                (Err(found), Err(expect)) => assert!(found.contains(expect), "{found}"),
                (found, expect) => assert_eq!(found, expect.map_err(str::to_owned), "{review}"),
            }
        };
        check(json!({"allowed": true, "reason": "a"}), Ok(Verdict::allow("a")));
        check(json!({"allowed": false, "denied": true, "reason": "b"}), Ok(Verdict::deny("b")));
        check(json!({"allowed": false}), Ok(Verdict::no_opinion("")));
        check(json!({"allowed": null, "reason": null}), Ok(Verdict::no_opinion("")));
        check(Value::Null, Ok(Verdict::no_opinion("")));
        check(json!({"allowed": true, "denied": true}), Err("both allows and denies"));
        check(json!({"allowed": "yes"}), Err("the response is not a valid SubjectAccessReview, see line 1"));
        for wrong in
            ["", "<html>", "{}", "[]", r#"{"apiVersion":"v1","kind":"Pod","status":{"allowed":true}}"#]
        {
            assert!(read(wrong.as_bytes(), V1).is_err(), "{wrong}");
        }
    }
}
