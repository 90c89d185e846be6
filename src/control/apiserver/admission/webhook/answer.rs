//! Encoding and decoding of `AdmissionReview`. Pure.

use api::Status;
use base64::{Engine, prelude::BASE64_STANDARD};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;

const KIND: &str = "AdmissionReview";
const JSON_PATCH: &str = "JSONPatch";

/// A version of `AdmissionReview`. They have the same fields, but a response in `v1beta1` is checked less.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Version {
    V1,
    V1Beta1,
}

impl Version {
    /// The first known one of a webhook's `admissionReviewVersions`.
    pub(super) fn first_of(names: &[Value]) -> Self {
        let known = |name: &Value| match name.as_str() {
            Some("v1") => Some(Self::V1),
            Some("v1beta1") => Some(Self::V1Beta1),
            _ => None,
        };
        names.iter().find_map(known).unwrap_or(Self::V1)
    }

    fn api_version(self) -> &'static str {
        match self {
            Self::V1 => "admission.k8s.io/v1",
            Self::V1Beta1 => "admission.k8s.io/v1beta1",
        }
    }
}

/// One call of a webhook.
pub(super) struct Question<'a> {
    pub(super) webhook: &'a str,
    pub(super) version: Version,
    pub(super) mutates: bool,
    pub(super) uid: &'a str,
}

/// The response of a webhook.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Answer {
    /// Status of the denial, if the request is not allowed.
    pub(super) denial: Option<Status>,
    /// The operations of a JSON patch of the object.
    pub(super) patch: Vec<Value>,
    pub(super) warnings: Vec<String>,
    pub(super) annotations: BTreeMap<String, String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Reply {
    api_version: Option<String>,
    kind: Option<String>,
    response: Option<Response>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Response {
    uid: Option<String>,
    allowed: Option<bool>,
    status: Option<Map<String, Value>>,
    patch: Option<Binary>,
    patch_type: Option<String>,
    audit_annotations: Option<BTreeMap<String, Option<String>>>,
    warnings: Option<Vec<Option<String>>>,
}

/// The two forms in which Go reads bytes from JSON. Webhooks that use kube-rs send numbers.
#[derive(Deserialize)]
#[serde(untagged, expecting = "response.patch must be base64 or a list of bytes")]
enum Binary {
    Base64(String),
    Numbers(Vec<u8>),
}

impl Binary {
    fn decode(self) -> Result<Vec<u8>, base64::DecodeError> {
        match self {
            Self::Base64(text) => BASE64_STANDARD.decode(text.replace(['\r', '\n'], "")),
            Self::Numbers(bytes) => Ok(bytes),
        }
    }
}

impl Question<'_> {
    /// The body of the call: an `AdmissionReview` with this request.
    pub(super) fn body(&self, mut request: Value) -> Value {
        request["uid"] = self.uid.into();
        json!({"kind": KIND, "apiVersion": self.version.api_version(), "request": request})
    }

    /// Decodes and checks a response.
    ///
    /// # Errors
    /// A message when the response is invalid. The webhook's failurePolicy applies then.
    pub(super) fn read(&self, bytes: &[u8]) -> Result<Answer, String> {
        let invalid = |why: String| format!("received invalid webhook response: {why}");
        let reply = serde_json::from_slice::<Value>(bytes).and_then(Reply::deserialize);
        let reply = reply.map_err(|error| invalid(format!("couldn't decode the answer: {error}")))?;
        let mut response = reply.response.ok_or_else(|| invalid("webhook response was absent".into()))?;
        let patch = response.patch.take().map(Binary::decode).transpose();
        let patch = patch.map_err(|error| invalid(format!("response.patch: {error}")))?.unwrap_or_default();
        let mut patch_type = response.patch_type.as_deref().unwrap_or_default();
        if self.version == Version::V1 {
            let of_type = [&reply.api_version, &reply.kind].map(|text| text.as_deref().unwrap_or_default());
            self.check_identity(response.uid.as_deref().unwrap_or_default(), of_type).map_err(invalid)?;
            self.check_patch(!patch.is_empty(), !patch_type.is_empty()).map_err(|why| invalid(why.into()))?;
        } else {
            patch_type = JSON_PATCH;
        }
        let allowed = response.allowed == Some(true);
        let annotations = response.audit_annotations.into_iter().flatten();
        let warnings = response.warnings.into_iter().flatten().flatten();
        Ok(Answer {
            denial: (!allowed).then(|| denial(self.webhook, &response.status.unwrap_or_default())),
            patch: if allowed && self.mutates { operations(&patch, patch_type)? } else { Vec::new() },
            warnings: warnings.filter(|text| !text.is_empty()).collect(),
            annotations: annotations.filter_map(|(key, value)| Some((key, value?))).collect(),
        })
    }

    fn check_identity(&self, uid: &str, [version, kind]: [&str; 2]) -> Result<(), String> {
        let expected = self.version.api_version();
        if uid != self.uid {
            Err(format!("expected response.uid={:?}, got {uid:?}", self.uid))
        } else if (version, kind) != (expected, KIND) {
            let slash = if version.contains('/') { "" } else { "/" };
            Err(format!(
                "expected webhook response of {expected}, Kind={KIND}, got {slash}{version}, Kind={kind}"
            ))
        } else {
            Ok(())
        }
    }

    fn check_patch(&self, has_patch: bool, has_type: bool) -> Result<(), &'static str> {
        match (self.mutates, has_patch, has_type) {
            (false, true, _) => Err("validating webhook may not return response.patch"),
            (false, _, true) => Err("validating webhook may not return response.patchType"),
            (true, true, false) => Err("webhook returned response.patch but not response.patchType"),
            (true, false, true) => Err("webhook returned response.patchType but not response.patch"),
            _ => Ok(()),
        }
    }
}

/// Parses a JSON patch. Webhooks in Go send `null` for an empty one.
fn operations(patch: &[u8], patch_type: &str) -> Result<Vec<Value>, String> {
    if patch.is_empty() {
        return Ok(Vec::new());
    }
    if patch_type != JSON_PATCH {
        return Err(format!("unsupported patch type {patch_type:?}"));
    }
    let parsed: Option<Vec<Map<String, Value>>> = serde_json::from_slice(patch)
        .map_err(|error| format!("received undecodable patch in webhook response: {error}"))?;
    Ok(parsed.into_iter().flatten().map(Value::Object).collect())
}

/// Status of a denial for the client, with the webhook's own code, reason and details if they are valid.
fn denial(name: &str, status: &Map<String, Value>) -> Status {
    let text = |field: &str| status.get(field).and_then(Value::as_str).unwrap_or_default().to_owned();
    let why = match (text("message"), text("reason")) {
        (message, _) if !message.is_empty() => format!(": {message}"),
        (_, reason) if !reason.is_empty() => format!(": {reason}"),
        _ => " without explanation".into(),
    };
    let code = status.get("code").and_then(Value::as_u64).and_then(|code| u16::try_from(code).ok());
    let code = code.filter(|code| (400..600).contains(code)).unwrap_or(400);
    let message = format!("admission webhook {name:?} denied the request{why}");
    let mut said = json!({"message": message, "code": code});
    for field in ["reason", "details"] {
        let mut more = said.clone();
        more[field] = status.get(field).cloned().unwrap_or(Value::Null);
        // Unknown reasons and malformed details are left out.
        if !more[field].is_null() && serde_json::from_value::<Status>(more.clone()).is_ok() {
            said = more;
        }
    }
    serde_json::from_value(said).unwrap_or_else(|_| Status::bad_request(message))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The denial or the patch of an answer as text, or the error.
    fn read(version: Version, mutates: bool, review: &Value) -> String {
        let question = Question { webhook: "a", version, mutates, uid: "u" };
        match question.read(review.to_string().as_bytes()) {
            Ok(Answer { denial: Some(status), .. }) => format!("{} {}", status.code(), status.message()),
            Ok(answer) => format!("{} {:?}", Value::from(answer.patch), answer.warnings),
            Err(why) => why.replace("received invalid webhook response", "invalid"),
        }
    }

    #[test]
    fn answers() {
        let check = |mutates: bool, more: Value, expect: &str| {
            let mut response = json!({"uid": "u", "allowed": true});
            response.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
            let review = json!({"apiVersion": Version::V1.api_version(), "kind": KIND, "response": response});
            let found = read(Version::V1, mutates, &review);
            assert!(found.starts_with(expect), "{more}: {found}");
        };
        check(false, json!({"warnings": ["a", ""], "status": null, "patch": null}), r#"[] ["a"]"#);
        check(false, json!({"uid": null}), r#"invalid: expected response.uid="u", got """#);
        check(false, json!({"allowed": "true"}), "invalid: couldn't decode the answer");
        let denied = |status: Value| json!({"allowed": false, "status": status});
        let says = "admission webhook \"a\" denied the request";
        check(false, json!({"allowed": null}), &format!("400 {says} without explanation"));
        check(false, denied(json!({"message": "no", "code": 403})), &format!("403 {says}: no"));
        check(false, denied(json!({"message": "no", "code": 200})), &format!("400 {says}: no"));
        check(false, denied(json!({"reason": "Odd"})), &format!("400 {says}: Odd"));
        let typed = |patch: Value, kind: &str| json!({"patch": patch, "patchType": kind});
        let encoded = |patch: &str| json!(BASE64_STANDARD.encode(patch));
        check(true, typed(encoded("[{}]"), JSON_PATCH), "[{}] []");
        check(true, typed(json!(b"[{}]"), JSON_PATCH), "[{}] []");
        check(true, typed(json!("W3t9\nXQ==\n"), JSON_PATCH), "[{}] []");
        check(true, typed(encoded("null"), JSON_PATCH), "[] []");
        check(true, typed(encoded("{}"), JSON_PATCH), "received undecodable patch in webhook response");
        check(true, typed(encoded("[]"), ""), "invalid: webhook returned response.patch but not");
        check(true, typed(json!(""), JSON_PATCH), "invalid: webhook returned response.patchType but not");
        check(false, typed(encoded("[]"), JSON_PATCH), "invalid: validating webhook may not return");
        check(true, typed(encoded("[]"), "Merge"), "unsupported patch type \"Merge\"");
    }

    #[test]
    fn only_v1_checks_the_envelope() {
        let bare = json!({"response": {"allowed": true, "patch": BASE64_STANDARD.encode("[{}]")}});
        assert_eq!(read(Version::V1Beta1, true, &bare), "[{}] []");
        assert_eq!(read(Version::V1Beta1, false, &bare), "[] []");
        assert_eq!(read(Version::V1Beta1, true, &json!({})), "invalid: webhook response was absent");
        assert_eq!(
            read(Version::V1, true, &json!({"response": {"uid": "u", "allowed": true}})),
            "invalid: expected webhook response of admission.k8s.io/v1, Kind=AdmissionReview, got /, Kind="
        );
        assert_eq!(Version::first_of(&[json!("v9"), json!("v1beta1"), json!("v1")]), Version::V1Beta1);
    }
}
