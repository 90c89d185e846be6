//! Validation of environment variables and their sources: pod fields, container resources, and ConfigMap or
//! Secret keys.

use super::spec::{Json, validate_format};
use crate::{
    rules::{Check, Rule, check, has, is_empty, text},
    sources::no_backsteps,
    values::{items, map},
};
use api::meta::{
    field::{FieldError, Path},
    name,
};
use std::collections::HashMap;

/// The pod fields that the downward API exposes as environment variables.
const VARIABLES: &[&str] = &[
    "metadata.name",
    "metadata.namespace",
    "metadata.uid",
    "spec.nodeName",
    "spec.serviceAccountName",
    "status.hostIP",
    "status.hostIPs",
    "status.podIP",
    "status.podIPs",
];
/// The pod fields that the downward API exposes as files in a volume.
pub(super) const FILES: &[&str] =
    &["metadata.annotations", "metadata.labels", "metadata.name", "metadata.namespace", "metadata.uid"];
/// Field paths that are recognized, but that the downward API does not expose.
const NAMED: &[&str] = &["spec.restartPolicy", "spec.schedulerName", "status.phase"];

const RESOURCES: &[&str] = &[
    "limits.cpu",
    "limits.ephemeral-storage",
    "limits.memory",
    "requests.cpu",
    "requests.ephemeral-storage",
    "requests.memory",
];

const VARIABLE: &[Check] = &[
    ("name", Rule::Required("")),
    ("name", Rule::Like(name::env_var_name)),
    ("valueFrom.configMapKeyRef.key", Rule::Required("")),
    ("valueFrom.configMapKeyRef.key", Rule::Like(name::config_map_key)),
    ("valueFrom.secretKeyRef.key", Rule::Required("")),
    ("valueFrom.secretKeyRef.key", Rule::Like(name::config_map_key)),
    ("valueFrom.fileKeyRef.key", Rule::Required("")),
    ("valueFrom.fileKeyRef.key", Rule::Like(name::env_var_name)),
    ("valueFrom.fileKeyRef.volumeName", Rule::Required("")),
    ("valueFrom.fileKeyRef.volumeName", Rule::Like(name::dns1123_label)),
    ("valueFrom.fileKeyRef.path", Rule::Required("")),
    ("valueFrom.fileKeyRef.path", Rule::Like(no_backsteps)),
];

const SOURCE: &[Check] = &[
    ("prefix", Rule::Like(name::env_var_name)),
    ("configMapRef.name", Rule::Required("")),
    ("configMapRef.name", Rule::Like(source_name)),
    ("secretRef.name", Rule::Required("")),
    ("secretRef.name", Rule::Like(source_name)),
];

/// Kubernetes checks the name in `envFrom` as a prefix, so it may end with a dash.
fn source_name(value: &str) -> Vec<String> {
    match value.strip_suffix('-').filter(|start| !start.is_empty()) {
        Some(start) => name::dns1123_subdomain(&format!("{start}a")),
        None => name::dns1123_subdomain(value),
    }
}

pub(super) fn validate(
    container: &Json,
    volumes: &HashMap<&str, &Json>,
    path: &Path,
    errors: &mut Vec<FieldError>,
) {
    for (i, variable) in items(container, "env").into_iter().enumerate() {
        let at = path.child("env").index(i);
        check(variable, &at, VARIABLE, errors);
        let Some(from) = map(variable, "valueFrom") else { continue };
        let at = at.child("valueFrom");
        let sources = from.keys().filter(|key| has(from, key)).count();
        let why = match sources {
            0 => {
                "must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef`, `secretKeyRef` or `fileKeyRef`"
            }
            _ if !text(variable, "value").is_empty() => "may not be specified when `value` is not empty",
            1 => "",
            _ => "may not have more than one field specified at a time",
        };
        if !why.is_empty() {
            errors.push(FieldError::invalid(&at, "", why));
        }
        if let Some(field) = map(from, "fieldRef") {
            validate_field(field, VARIABLES, &at.child("fieldRef"), errors);
        }
        if let Some(resource) = map(from, "resourceFieldRef") {
            validate_resource(resource, false, &at.child("resourceFieldRef"), errors);
        }
        for kind in ["configMapKeyRef", "secretKeyRef"] {
            if let Some(source) = map(from, kind) {
                validate_format(
                    text(source, "name"),
                    name::dns1123_subdomain,
                    &at.child(kind).child("name"),
                    errors,
                );
            }
        }
        if let Some(file) = map(from, "fileKeyRef") {
            validate_file(file, volumes, &at.child("fileKeyRef").child("volumeName"), errors);
        }
    }
    for (i, source) in items(container, "envFrom").into_iter().enumerate() {
        let at = path.child("envFrom").index(i);
        check(source, &at, SOURCE, errors);
        let why = match (has(source, "configMapRef"), has(source, "secretRef")) {
            (false, false) => "must specify one of: `configMapRef` or `secretRef`",
            (true, true) => "may not have more than one field specified at a time",
            _ => continue,
        };
        errors.push(FieldError::invalid(&path.child("envFrom"), "", why));
    }
}

fn validate_file(file: &Json, volumes: &HashMap<&str, &Json>, at: &Path, errors: &mut Vec<FieldError>) {
    let volume = text(file, "volumeName");
    match volumes.get(volume) {
        None => errors.push(FieldError::not_found(at, volume)),
        Some(source) if has(source, "emptyDir") => {}
        Some(_) => {
            errors.push(FieldError::invalid(at, volume, "referenced volume must be of type emptyDir"));
        }
    }
}

/// Validates a `fieldRef`. `shown` lists the fields that are allowed here.
pub(super) fn validate_field(field: &Json, shown: &[&str], path: &Path, errors: &mut Vec<FieldError>) {
    let (version, whole) = (text(field, "apiVersion"), text(field, "fieldPath"));
    let at = path.child("fieldPath");
    if whole.is_empty() {
        return errors.push(FieldError::required(&at, ""));
    }
    let (name, key) = match whole.strip_suffix("']").and_then(|rest| rest.split_once("['")) {
        Some((name, key)) => (name, Some(key)),
        None if whole == "spec.host" => ("spec.nodeName", None),
        None => (whole, None),
    };
    let mapped = matches!(name, "metadata.annotations" | "metadata.labels");
    let why = match key {
        _ if !matches!(version, "" | "v1") => format!("unsupported pod version: {version}"),
        Some(_) if !mapped => format!("field label does not support subscript: {whole}"),
        None if ![VARIABLES, FILES, NAMED].iter().any(|known| known.contains(&name)) => {
            format!("field label not supported: {whole}")
        }
        _ => String::new(),
    };
    if !why.is_empty() {
        let why = format!("error converting fieldPath: {why}");
        return errors.push(FieldError::invalid(&at, whole, why));
    }
    match key {
        None if !shown.contains(&name) => errors.push(FieldError::not_supported(&at, name, shown)),
        None => {}
        Some(key) if name == "metadata.labels" => validate_format(key, name::qualified_name, path, errors),
        Some(key) => validate_format(&key.to_lowercase(), name::qualified_name, path, errors),
    }
}

/// Validates a `resourceFieldRef`: a container's request or limit, and its divisor. In a volume it must name
/// the container.
pub(super) fn validate_resource(
    reference: &Json,
    in_volume: bool,
    path: &Path,
    errors: &mut Vec<FieldError>,
) {
    const SIZES: [&str; 13] =
        ["1", "1k", "1M", "1G", "1T", "1P", "1E", "1Ki", "1Mi", "1Gi", "1Ti", "1Pi", "1Ei"];
    let resource = text(reference, "resource");
    let pages = resource.starts_with("limits.hugepages-") || resource.starts_with("requests.hugepages-");
    let known = pages || RESOURCES.contains(&resource);
    if in_volume && text(reference, "containerName").is_empty() {
        errors.push(FieldError::required(&path.child("containerName"), ""));
    } else if resource.is_empty() {
        errors.push(FieldError::required(&path.child("resource"), ""));
    } else if !known {
        errors.push(FieldError::not_supported(&path.child("resource"), resource, RESOURCES));
    }
    let Some(divisor) = reference.get("divisor").filter(|divisor| known && !is_empty(divisor)) else {
        return;
    };
    let divisor = api::meta::quantity::canonical(divisor).unwrap_or_default();
    let (allowed, what) = match resource.rsplit('.').next().unwrap_or_default() {
        "cpu" => (&["1m", "1"][..], "1m and 1 are supported with the cpu resource".to_owned()),
        kind => {
            let kind = match kind {
                "memory" => "memory",
                "ephemeral-storage" => "local ephemeral storage",
                _ => "hugepages",
            };
            (&SIZES[..], format!("{} are supported with the {kind} resource", SIZES.join(", ")))
        }
    };
    if divisor != "0" && !allowed.contains(&divisor.as_str()) {
        let why = format!("only divisor's values {what}");
        errors.push(FieldError::invalid(&path.child("divisor"), resource, why));
    }
}
