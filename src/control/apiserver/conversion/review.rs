//! Encoding and decoding of `ConversionReview`. Pure.

use api::{Object, patch::managed::type_of};
use bytes::Bytes;
use serde_json::{Map, Value, json};

const KIND: &str = "ConversionReview";

/// The request body that asks to convert `objects` to the apiVersion `wanted`.
pub(super) fn body(review: &str, uid: &str, wanted: &str, objects: &[Bytes]) -> Bytes {
    let head = json!({"uid": uid, "desiredAPIVersion": wanted}).to_string();
    let mut text =
        format!(r#"{{"kind":"{KIND}","apiVersion":"{}","request":"#, group_version(review)).into_bytes();
    text.extend_from_slice(head.trim_end_matches('}').as_bytes());
    text.extend_from_slice(br#","objects":["#);
    text.extend_from_slice(&objects.join(&b","[..]));
    text.extend_from_slice(b"]}}");
    text.into()
}

fn group_version(review: &str) -> String {
    format!("apiextensions.k8s.io/{review}")
}

/// The converted objects of a response, in the order sent. The webhook may change only labels and
/// annotations; all other metadata is restored.
///
/// # Errors
/// The text that follows "conversion webhook for TYPE" in the error message.
pub(super) fn read(
    review: &str,
    uid: &str,
    wanted: &str,
    sent: &[&Object],
    answer: &[u8],
) -> Result<Vec<Object>, String> {
    let converted = converted_objects(review, uid, answer).map_err(|why| format!("failed: {why}"))?;
    if converted.len() != sent.len() {
        return Err(format!("returned {} objects, expected {}", converted.len(), sent.len()));
    }
    let pairs = converted.into_iter().zip(sent).enumerate();
    let checked = pairs.map(|(i, (converted, sent))| {
        let invalid = |why| format!("returned invalid converted object at index {i}: {why}");
        validate_converted(converted, sent, wanted).map_err(invalid)
    });
    checked.collect()
}

/// The objects of a response that reports success.
fn converted_objects(review: &str, uid: &str, answer: &[u8]) -> Result<Vec<Value>, String> {
    let mut answer: Value =
        serde_json::from_slice(answer).map_err(|error| format!("couldn't decode the answer: {error}"))?;
    let text = |value: &Value, path: &str| {
        value.pointer(path).and_then(Value::as_str).unwrap_or_default().to_owned()
    };
    let (version, kind) = (text(&answer, "/apiVersion"), text(&answer, "/kind"));
    let expected = group_version(review);
    // v1beta1 webhooks need not return apiVersion, kind or the UID.
    let strict = review != "v1beta1";
    if strict && (version != expected || kind != KIND) {
        return Err(format!(
            "expected webhook response of {expected}, Kind={KIND}, got {version}, Kind={kind}"
        ));
    }
    let response = answer.get_mut("response").filter(|response| response.is_object());
    let response = response.ok_or("no response provided")?;
    let found = text(response, "/uid");
    if strict && found != uid {
        return Err(format!("expected response.uid={uid:?}, got {found:?}"));
    }
    let status = text(response, "/result/status");
    if status != "Success" {
        let reasons = ["/result/message", "/result/reason"].map(|path| text(response, path));
        let reason = reasons.into_iter().find(|reason| !reason.is_empty());
        return Err(
            reason.unwrap_or_else(|| format!("response.result.status was '{status}', expected 'Success'"))
        );
    }
    match response.get_mut("convertedObjects").map(Value::take) {
        Some(Value::Array(objects)) => Ok(objects),
        None | Some(Value::Null) => Ok(Vec::new()),
        Some(_) => Err("response.convertedObjects is not a list".to_owned()),
    }
}

/// Validates a converted object and restores the metadata of the original.
fn validate_converted(converted: Value, sent: &Object, wanted: &str) -> Result<Object, String> {
    let mut converted = Object::try_from(converted).map_err(|status| status.message().to_owned())?;
    if converted.api_version() != wanted {
        let found = converted.api_version();
        return Err(format!("invalid groupVersion (expected {wanted}, received {found})"));
    }
    let same = |what: &str, before: &str, after: &str| {
        if before == after { Ok(()) } else { Err(format!("must have the same {what}: {before} != {after}")) }
    };
    same("kind", sent.kind(), converted.kind())?;
    if !converted.get("metadata").is_some_and(Value::is_object) {
        return Err(format!("{} has no metadata", type_of(&converted)));
    }
    same("name", sent.name(), converted.name())?;
    same("namespace", sent.namespace(), converted.namespace())?;
    same("UID", sent.uid(), converted.uid())?;
    let mut metadata = sent.map_at("metadata").cloned().unwrap_or_default();
    for field in ["labels", "annotations"] {
        match converted.metadata_mut().remove(field).filter(|value| !value.is_null()) {
            None => drop(metadata.remove(field)),
            Some(Value::Object(texts)) if texts.values().all(Value::is_string) => {
                replace(&mut metadata, field, texts);
            }
            Some(_) => return Err(format!("metadata.{field} must be a map of strings")),
        }
    }
    converted.set("metadata", metadata);
    Ok(converted)
}

fn replace(metadata: &mut Map<String, Value>, field: &str, texts: Map<String, Value>) {
    if texts.is_empty() {
        drop(metadata.remove(field))
    } else {
        drop(metadata.insert(field.to_owned(), texts.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(value: Value) -> Object {
        Object::try_from(value).unwrap()
    }

    #[test]
    fn a_request_holds_the_objects_as_they_are() {
        let objects = [r#"{"a":1}"#, r#"{"b":"}"}"#].map(|text| Bytes::from_static(text.as_bytes()));
        let body: Value = serde_json::from_slice(&body("v1", "u", "g/v2", &objects)).unwrap();
        let expect = json!({"kind": "ConversionReview", "apiVersion": "apiextensions.k8s.io/v1",
            "request": {"uid": "u", "desiredAPIVersion": "g/v2", "objects": [{"a": 1}, {"b": "}"}]}});
        assert_eq!(body, expect);
    }

    #[test]
    fn answers() {
        let sent =
            object(json!({"apiVersion": "g/v1", "kind": "A", "a": 1, "metadata": {"name": "n", "uid": "x",
            "resourceVersion": "7", "labels": {"l": "1"}, "annotations": {"a": "1"}}}));
        let check = |response: Value, expect: Result<Value, &str>| {
            let review = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": KIND, "response": response});
            let found = read("v1", "u", "g/v2", &[&sent], review.to_string().as_bytes());
            let found = found.map(|mut objects| objects.remove(0).into_value());
            assert_eq!(found, expect.map_err(str::to_owned), "{response}");
        };
        let done = |objects: Value| json!({"uid": "u", "result": {"status": "Success"}, "convertedObjects": objects});
        let with = |metadata: Value| json!({"apiVersion": "g/v2", "kind": "A", "b": 1, "metadata": metadata});
        let converted = with(json!({"name": "n", "uid": "x", "resourceVersion": "9", "labels": {"l": "2"}}));
        let expect = with(json!({"name": "n", "uid": "x", "resourceVersion": "7", "labels": {"l": "2"}}));
        check(done(json!([converted])), Ok(expect));
        check(done(json!([])), Err("returned 0 objects, expected 1"));
        check(done(json!([converted, converted])), Err("returned 2 objects, expected 1"));
        let wrong = |object: Value, why: &str| {
            let why = format!("returned invalid converted object at index 0: {why}");
            check(done(json!([object])), Err(&why));
        };
        wrong(sent.clone().into_value(), "invalid groupVersion (expected g/v2, received g/v1)");
        wrong(json!({"apiVersion": "g/v2", "kind": "B"}), "must have the same kind: A != B");
        wrong(json!({"apiVersion": "g/v2", "kind": "A"}), "g/v2, Kind=A has no metadata");
        wrong(with(json!({"name": "m", "uid": "x"})), "must have the same name: n != m");
        wrong(
            with(json!({"name": "n", "namespace": "m", "uid": "x"})),
            "must have the same namespace:  != m",
        );
        wrong(with(json!({"name": "n"})), "must have the same UID: x != ");
        let labels = with(json!({"name": "n", "uid": "x", "labels": {"l": 1}}));
        wrong(labels, "metadata.labels must be a map of strings");
        let failed = |result: Value, why: &str| {
            let why = format!("failed: {why}");
            check(json!({"uid": "u", "result": result}), Err(&why));
        };
        failed(json!({"status": "Failure", "message": "no port"}), "no port");
        failed(json!({"status": "Failure", "reason": "Odd"}), "Odd");
        failed(json!({}), "response.result.status was '', expected 'Success'");
        check(json!({"uid": "v"}), Err(r#"failed: expected response.uid="u", got "v""#));
        check(Value::Null, Err("failed: no response provided"));
        assert!(read("v1", "u", "g/v2", &[&sent], b"<html>").is_err());
        let old = json!({"response": {"result": {"status": "Success"}, "convertedObjects": [converted]}});
        assert!(read("v1beta1", "u", "g/v2", &[&sent], old.to_string().as_bytes()).is_ok());
        assert!(read("v1", "u", "g/v2", &[&sent], old.to_string().as_bytes()).is_err());
    }
}
