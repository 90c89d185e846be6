//! Validation of a volume claim's spec, with the rules that PersistentVolumes share.

use super::{
    rules::{Check, Rule, check, quantity, text, texts},
    values::{map, same},
};
use api::meta::{
    field::{FieldError, Path},
    name,
};
use serde_json::{Map, Value};

type Json = Map<String, Value>;

/// The rules for a claim's spec, also in a pod's ephemeral volume or a StatefulSet's claim template.
pub(super) const CLAIM_SPEC: &[Check] = &[
    ("accessModes", Rule::Required("at least 1 access mode is required")),
    ("selector", Rule::Selector),
    ("accessModes", MODES),
    ("", Rule::Code(one_pod_alone)),
    ("", Rule::Code(requested_storage)),
    ("storageClassName", Rule::OrEmpty(&Rule::Like(name::dns1123_subdomain))),
    ("volumeMode", Rule::OneOf(&["Block", "Filesystem"])),
    ("dataSource", Rule::Code(data_source)),
    ("dataSourceRef", Rule::Code(data_source)),
    ("", Rule::Code(sources_agree)),
    ("volumeAttributesClassName", Rule::OrEmpty(&Rule::Like(name::dns1123_subdomain))),
];

pub(super) const MODES: Rule =
    Rule::Each(&Rule::OneOf(&["ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"]));

pub(super) fn one_pod_alone(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let modes = texts(spec, "accessModes");
    let is_other = |mode: &&str| matches!(*mode, "ReadOnlyMany" | "ReadWriteMany" | "ReadWriteOnce");
    if modes.contains(&"ReadWriteOncePod") && modes.iter().any(is_other) {
        let why = "may not use ReadWriteOncePod with other access modes";
        errors.push(FieldError::forbidden(&path.child("accessModes"), why));
    }
}

pub(super) fn positive(value: &Value, path: &Path, errors: &mut Vec<FieldError>) {
    if quantity(value).is_some_and(|amount| amount.sign() <= 0) {
        errors.push(FieldError::invalid(path, value.clone(), "must be greater than zero"));
    }
}

fn requested_storage(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let path = path.child("resources").key("storage");
    match spec.get("resources").and_then(|r| r.get("requests")?.get("storage")) {
        None => errors.push(FieldError::required(&path, "")),
        Some(value) => positive(value, &path, errors),
    }
}

fn data_source(source: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    const RULES: &[Check] = &[
        ("name", Rule::Required("")),
        ("kind", Rule::Required("")),
        ("apiGroup", Rule::OrEmpty(&Rule::Like(name::dns1123_subdomain))),
        ("namespace", Rule::OrEmpty(&Rule::Like(name::dns1123_label))),
    ];
    check(source, path, RULES, errors);
    let kind = text(source, "kind");
    if text(source, "apiGroup").is_empty() && kind != "PersistentVolumeClaim" {
        let why = "must be 'PersistentVolumeClaim' when referencing the default apiGroup";
        errors.push(FieldError::invalid(path, kind, why));
    }
}

fn sources_agree(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let (Some(source), Some(reference)) = (map(spec, "dataSource"), map(spec, "dataSourceRef")) else {
        return;
    };
    let why = if !text(reference, "namespace").is_empty() {
        "may not be specified when dataSourceRef.namespace is specified"
    } else if ["apiGroup", "kind", "name"]
        .iter()
        .any(|field| !same(source.get(*field), reference.get(*field)))
    {
        "must match dataSourceRef"
    } else {
        return;
    };
    errors.push(FieldError::invalid(path, path.child("dataSource").as_str(), why));
}
