//! The pod fields of the downward API, for environment variables and volumes.

use std::{collections::BTreeMap, sync::LazyLock};

use k8s_openapi::api::core::v1::Pod;
use regex::Regex;

use super::{annotations, name, namespace, spec, uid};

/// The value of a downward API field path.
#[must_use]
pub(crate) fn field(pod: &Pod, path: &str, ips: &[String], host_ips: &[String]) -> Option<String> {
    let metadata = &pod.metadata;
    if let Some((map, key)) = subscript(path) {
        let map = match map {
            "metadata.labels" => metadata.labels.clone().unwrap_or_default(),
            "metadata.annotations" => annotations(pod),
            _ => return None,
        };
        return Some(map.get(key).cloned().unwrap_or_default());
    }
    let spec = spec(pod);
    Some(match path {
        "metadata.name" => name(pod).to_owned(),
        "metadata.namespace" => namespace(pod).to_owned(),
        "metadata.uid" => uid(pod).to_owned(),
        "metadata.labels" => lines(metadata.labels.as_ref()),
        "metadata.annotations" => lines(Some(&annotations(pod))),
        "spec.nodeName" => spec.node_name.clone().unwrap_or_default(),
        "spec.serviceAccountName" => spec.service_account_name.clone().unwrap_or_default(),
        "status.hostIP" => host_ips.first().cloned().unwrap_or_default(),
        "status.hostIPs" => host_ips.join(","),
        "status.podIP" => ips.first().cloned().unwrap_or_default(),
        "status.podIPs" => ips.join(","),
        _ => return None,
    })
}

/// Splits `a['b']` into `(a, b)`.
fn subscript(path: &str) -> Option<(&str, &str)> {
    let (map, key) = path.strip_suffix("']")?.split_once("['")?;
    Some((map, key))
}

fn lines(map: Option<&BTreeMap<String, String>>) -> String {
    let lines = map.into_iter().flatten().map(|(key, value)| format!("{key}={}", quoted(value)));
    lines.collect::<Vec<_>>().join("\n")
}

/// Quotes a value as a string literal of Go, which is how programs read these files.
fn quoted(value: &str) -> String {
    let escaped = value.chars().map(|letter| match (letter, u32::from(letter)) {
        ('"' | '\\', _) => format!("\\{letter}"),
        (_, code @ 7..=13) => format!("\\{}", &"abtnvfr"[code as usize - 7..][..1]),
        (_, code @ (0..32 | 127)) => format!("\\x{code:02x}"),
        _ if is_printable(letter) => letter.to_string(),
        (_, code @ ..=0xffff) => format!("\\u{code:04x}"),
        (_, code) => format!("\\U{code:08x}"),
    });
    format!("\"{}\"", escaped.collect::<String>())
}

/// Go's definition: letters, marks, numbers, punctuation, symbols and the space.
fn is_printable(letter: char) -> bool {
    static PRINTABLE: LazyLock<Regex> =
        LazyLock::new(|| Regex::new(r"[\pL\pM\pN\pP\pS]").expect("the pattern is valid"));
    letter.is_ascii() || PRINTABLE.is_match(letter.encode_utf8(&mut [0; 4]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_of_the_pod() {
        let pod: Pod = serde_json::from_value(serde_json::json!({
            "metadata": {"name": "a", "labels": {"app": "web", "x": "q\"z"}}
        }))
        .unwrap();
        let get = |path: &str| field(&pod, path, &["10.0.0.1".into()], &["1.2.3.4".into()]);
        assert_eq!(get("metadata.labels['app']").as_deref(), Some("web"));
        assert_eq!(get("metadata.labels").as_deref(), Some("app=\"web\"\nx=\"q\\\"z\""));
        assert_eq!(get("status.podIP").as_deref(), Some("10.0.0.1"));
        assert_eq!(get("status.hostIP").as_deref(), Some("1.2.3.4"));
        assert_eq!(get("spec.nope"), None);
        let added = "kubernetes.io/config.seen=\"1970-01-01T00:00:00.000000000Z\"\nkubernetes.io/config.source=\"api\"";
        assert_eq!(get("metadata.annotations").as_deref(), Some(added));
    }

    #[test]
    fn values_are_quoted_as_in_go() {
        for (value, expect) in [
            ("two\nlines \"ü\"\t\\", r#""two\nlines \"ü\"\t\\""#),
            ("\u{7}\u{7f}\u{1b}\u{a0}\u{200b}", r#""\a\x7f\x1b\u00a0\u200b""#),
            ("\u{301} '😀", "\"\u{301} '😀\""),
        ] {
            assert_eq!(quoted(value), expect);
        }
    }
}
