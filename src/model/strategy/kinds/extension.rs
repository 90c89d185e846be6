//! APIServices: API group versions that an extension API server serves.

use crate::{
    formats,
    rules::{Check, Rule, has, text},
    simple::{Kind, PLAIN, Simple},
};
use api::{
    Object,
    meta::{
        condition,
        field::{FieldError, Path},
        name,
    },
};
use serde_json::{Map, Value};

type Json = Map<String, Value>;

pub(super) const KINDS: &[Kind] = &[(
    "apiregistration.k8s.io",
    "APIService",
    Simple {
        defaults: &[("spec.service.port", "443")],
        status: true,
        prepare: available_if_local,
        name: name::path_segment,
        rules: SERVICE,
        ..PLAIN
    },
)];

const SERVICE: &[Check] = &[
    ("", Rule::Code(named_after_the_version)),
    ("spec.group", Rule::Like(name::dns1123_subdomain)),
    ("spec.version", Rule::Required("")),
    ("spec.version", Rule::Like(name::dns1035_label)),
    ("spec.groupPriorityMinimum", Rule::Within(1, 20_000, "must be positive and less than 20000")),
    ("spec.versionPriority", Rule::Within(1, 1000, "must be positive and less than 1000")),
    ("spec.service.namespace", Rule::Required("")),
    ("spec.service.name", Rule::Required("")),
    ("spec.service", Rule::Code(formats::port)),
    ("spec", Rule::Code(certificates)),
    ("status.conditions[].status", Rule::OneOf(&["True", "False", "Unknown"])),
];

/// A new APIService without a Service is available at once.
fn available_if_local(service: &mut Object, old: Option<&Object>) {
    if old.is_none() && service.map_at("spec.service").is_none() {
        condition::set(service, 0, "Available", true, "Local", "Local APIServices are always available");
    }
}

fn named_after_the_version(service: &Json, _: &Path, errors: &mut Vec<FieldError>) {
    let part = |map: &str, field: &str| {
        service.get(map).and_then(Value::as_object).map_or("", |map| text(map, field)).to_owned()
    };
    let (group, version) = (part("spec", "group"), part("spec", "version"));
    let expected = format!("{version}.{group}");
    for field in ["generateName", "name"] {
        let name = part("metadata", field);
        if !name.is_empty() && name != expected {
            let why = format!("must be `spec.version+\".\"+spec.group`: {expected:?}");
            errors.push(FieldError::invalid(&Path::new("metadata").child(field), name, why));
        }
    }
    if group.is_empty() && version != "v1" {
        let why = "only v1 may have an empty group and it better be legacy kube";
        errors.push(FieldError::required(&Path::new("spec").child("group"), why));
    }
}

fn certificates(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let bundle = text(spec, "caBundle");
    let unchecked = spec.get("insecureSkipTLSVerify") == Some(&Value::Bool(true));
    let mut refuse = |field: &str, value: Value, why: &str| {
        errors.push(FieldError::invalid(&path.child(field), value, why));
    };
    if has(spec, "service") {
        if unchecked && !bundle.is_empty() {
            refuse("insecureSkipTLSVerify", true.into(), "may not be true if caBundle is present");
        }
        return;
    }
    if !bundle.is_empty() {
        refuse(
            "caBundle",
            format!("{} bytes", bundle.trim_end_matches('=').len() * 3 / 4).into(),
            "local APIServices may not have a caBundle",
        );
    }
    if unchecked {
        refuse("insecureSkipTLSVerify", true.into(), "local APIServices may not have insecureSkipTLSVerify");
    }
}
