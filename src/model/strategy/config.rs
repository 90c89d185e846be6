//! Strategies for ConfigMaps and Secrets: key-value data that can be made immutable.

use super::{interface::Strategy, values::immutable};
use api::{
    Object,
    meta::{
        field::{FieldError, Path},
        name,
    },
    schema::defaults::{Row, fill, visit},
};
use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::Value;

/// Maximum total size in bytes of the values of a ConfigMap or Secret.
const MAX_SIZE: usize = 1 << 20;

/// The annotation that names the service account of a token's Secret.
const ACCOUNT: &str = "kubernetes.io/service-account.name";

/// The strategy for ConfigMaps.
pub(super) struct ConfigMap;

impl Strategy for ConfigMap {
    fn validate(&self, new: &Object, old: Option<&Object>) -> Vec<FieldError> {
        let mut errors = keys(new, "data");
        errors.extend(keys(new, "binaryData"));
        let twice = new.map_at("data").into_iter().flat_map(|data| data.keys());
        let twice = twice.filter(|key| new.map_at("binaryData").is_some_and(|b| b.contains_key(*key)));
        errors.extend(twice.map(|key| {
            FieldError::invalid(
                &Path::new("data").key(key),
                key.as_str(),
                "duplicate of key present in binaryData",
            )
        }));
        if size(new, "data", str::len) + size(new, "binaryData", decoded_size) > MAX_SIZE {
            errors.push(FieldError::too_long(&Path::root().key(""), MAX_SIZE));
        }
        errors.extend(validate_immutable(new, old, &["data", "binaryData"]));
        errors
    }
}

/// The strategy for Secrets.
pub(super) struct Secret;

impl Strategy for Secret {
    fn rows(&self) -> &'static [Row] {
        &[("type", "\"Opaque\"")]
    }

    fn default(&self, object: &mut Object) {
        fill(object, "", self.rows());
        // stringData is write-only: it is merged into data as bytes.
        if let Some(Value::Object(strings)) = object.0.remove("stringData") {
            for (key, value) in strings {
                let encoded = BASE64_STANDARD.encode(value.as_str().unwrap_or_default());
                visit(object, "data!", &mut |data| {
                    data.insert(key.clone(), encoded.clone().into());
                });
            }
        }
    }

    fn prepare_update(&self, new: &mut Object, old: &Object) {
        if new.str_at("type").is_empty() {
            super::values::keep(new, old, "type");
        }
    }

    fn validate(&self, new: &Object, old: Option<&Object>) -> Vec<FieldError> {
        let mut errors = keys(new, "data");
        if size(new, "data", decoded_size) > MAX_SIZE {
            errors.push(FieldError::too_long(&Path::new("data"), MAX_SIZE));
        }
        errors.extend(missing_keys(new));
        errors.extend(immutable(new, old, "type"));
        errors.extend(validate_immutable(new, old, &["data"]));
        errors
    }

    fn warnings(&self, new: &Object) -> Vec<String> {
        if new.str_at("type") != "kubernetes.io/tls" {
            return Vec::new();
        }
        let is_pem = |key: &str| decoded(new, key).is_some_and(|text| text.contains("-----BEGIN "));
        let odd = [("tls.crt", "certificate"), ("tls.key", "key")].into_iter().find(|(key, _)| !is_pem(key));
        odd.map(|(_, part)| format!("tls: failed to find any PEM data in {part} input")).into_iter().collect()
    }
}

/// A value of a Secret as text.
fn decoded(secret: &Object, key: &str) -> Option<String> {
    let bytes = BASE64_STANDARD.decode(secret.map_at("data")?.get(key)?.as_str().unwrap_or_default()).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// Errors for the keys that the Secret's type requires.
fn missing_keys(secret: &Object) -> Vec<FieldError> {
    let has = |key: &str| secret.map_at("data").is_some_and(|data| data.contains_key(key));
    let required = |key: &str| FieldError::required(&Path::new("data").key(key), "");
    let registry = |key: &str| match decoded(secret, key) {
        None => vec![required(key)],
        Some(text) => {
            let at = Path::new("data").key(key);
            let error = |why| FieldError::invalid(&at, "<secret contents redacted>", why);
            no_json_object(&text).map(error).into_iter().collect()
        }
    };
    match secret.str_at("type") {
        "kubernetes.io/tls" => {
            ["tls.crt", "tls.key"].into_iter().filter(|key| !has(key)).map(required).collect()
        }
        "kubernetes.io/dockerconfigjson" => registry(".dockerconfigjson"),
        "kubernetes.io/dockercfg" => registry(".dockercfg"),
        "kubernetes.io/ssh-auth" if decoded(secret, "ssh-privatekey").is_none_or(|key| key.is_empty()) => {
            vec![required("ssh-privatekey")]
        }
        "kubernetes.io/basic-auth" if !has("username") && !has("password") => {
            vec![required("username"), required("password")]
        }
        "kubernetes.io/service-account-token" if secret.annotation(ACCOUNT).is_none_or(str::is_empty) => {
            vec![FieldError::required(&Path::new("metadata").child("annotations").key(ACCOUNT), "")]
        }
        _ => Vec::new(),
    }
}

/// The reason why a text is not a JSON object. It never quotes the text, which is secret.
fn no_json_object(text: &str) -> Option<String> {
    match serde_json::from_str(text) {
        Ok(Value::Object(_) | Value::Null) => None,
        Ok(other) => {
            let found = api::meta::object::type_name(&other);
            Some(format!("json: cannot unmarshal {found} into Go value of type map[string]interface {{}}"))
        }
        Err(error) if error.is_eof() => Some("unexpected end of JSON input".to_owned()),
        Err(error) => Some(format!("invalid character in line {}, column {}", error.line(), error.column())),
    }
}

fn keys(object: &Object, field: &str) -> Vec<FieldError> {
    let keys = object.map_at(field).into_iter().flat_map(|map| map.keys());
    let mistakes = |key: &String| {
        let path = Path::new(field).key(key);
        let texts = name::config_map_key(key);
        texts.into_iter().map(|text| FieldError::invalid(&path, key.as_str(), text)).collect::<Vec<_>>()
    };
    keys.flat_map(mistakes).collect()
}

fn size(object: &Object, field: &str, measure: fn(&str) -> usize) -> usize {
    let values = object.map_at(field).into_iter().flat_map(|map| map.values());
    values.filter_map(Value::as_str).map(measure).sum()
}

fn decoded_size(base64: &str) -> usize {
    base64.trim_end_matches('=').len() * 3 / 4
}

/// Once `immutable` is true, neither that field nor the data may change.
fn validate_immutable(new: &Object, old: Option<&Object>, fields: &[&str]) -> Vec<FieldError> {
    let Some(old) = old.filter(|old| old.bool_at("immutable")) else { return Vec::new() };
    let why = "field is immutable when `immutable` is set";
    let mut changed: Vec<&str> = fields.iter().filter(|f| old.get(f) != new.get(f)).copied().collect();
    if !new.bool_at("immutable") {
        changed.insert(0, "immutable");
    }
    changed.into_iter().map(|field| FieldError::forbidden(&Path::new(field), why)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn texts(errors: &[FieldError]) -> Vec<String> {
        errors.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn string_data_becomes_data() {
        let mut secret = Object::try_from(json!({"stringData": {"a": "x"}, "data": {"b": "eQ=="}})).unwrap();
        Secret.default(&mut secret);
        assert_eq!(secret.into_value(), json!({"type": "Opaque", "data": {"a": "eA==", "b": "eQ=="}}));
    }

    #[test]
    fn secret_types_require_their_keys_and_annotations() {
        let check = |kind: &str, data: Value, annotations: Value, expect: &[&str]| {
            let secret = json!({"type": format!("kubernetes.io/{kind}"), "data": data,
                "metadata": {"annotations": annotations}});
            let secret = Object::try_from(secret).unwrap();
            assert_eq!(texts(&Secret.validate(&secret, None)), expect);
        };
        let account = "metadata.annotations[kubernetes.io/service-account.name]: Required value";
        check("service-account-token", json!({}), json!({}), &[account]);
        check("service-account-token", json!({}), json!({"kubernetes.io/service-account.name": "ci"}), &[]);
        check("tls", json!({"tls.crt": "eA=="}), json!({}), &["data[tls.key]: Required value"]);
        check("basic-auth", json!({"username": "eA=="}), json!({}), &[]);
        let either = ["data[username]: Required value", "data[password]: Required value"];
        check("basic-auth", json!({}), json!({}), &either);
        let key = ["data[ssh-privatekey]: Required value"];
        check("ssh-auth", json!({"ssh-privatekey": ""}), json!({}), &key);
        check("dockercfg", json!({".dockercfg": "e30="}), json!({}), &[]);
        let odd =
            r#"data[.dockercfg]: Invalid value: "<secret contents redacted>": unexpected end of JSON input"#;
        check("dockercfg", json!({".dockercfg": "ew=="}), json!({}), &[odd]);
    }

    #[test]
    fn immutable_data_cannot_be_updated() {
        let old = Object::try_from(json!({"immutable": true, "data": {"a": "1"}})).unwrap();
        let new = Object::try_from(json!({"immutable": true, "data": {"a": "2"}})).unwrap();
        assert_eq!(
            texts(&ConfigMap.validate(&new, Some(&old))),
            ["data: Forbidden: field is immutable when `immutable` is set"]
        );
        assert!(ConfigMap.validate(&old, Some(&old)).is_empty());
    }
}
