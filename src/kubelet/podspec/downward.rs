//! The pod fields of the downward API, for environment variables and volumes.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Pod;

use super::{name, namespace, spec, uid};

/// The value of a downward API field path.
#[must_use]
pub(crate) fn field(pod: &Pod, path: &str, ips: &[String], host_ips: &[String]) -> Option<String> {
    let metadata = &pod.metadata;
    if let Some((map, key)) = subscript(path) {
        let map = match map {
            "metadata.labels" => metadata.labels.as_ref(),
            "metadata.annotations" => metadata.annotations.as_ref(),
            _ => return None,
        };
        return Some(map.and_then(|map| map.get(key)).cloned().unwrap_or_default());
    }
    let spec = spec(pod);
    Some(match path {
        "metadata.name" => name(pod).to_owned(),
        "metadata.namespace" => namespace(pod).to_owned(),
        "metadata.uid" => uid(pod).to_owned(),
        "metadata.labels" => lines(metadata.labels.as_ref()),
        "metadata.annotations" => lines(metadata.annotations.as_ref()),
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
    let lines = map.into_iter().flatten().map(|(key, value)| format!("{key}={value:?}"));
    lines.collect::<Vec<_>>().join("\n")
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
    }
}
