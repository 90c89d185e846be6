//! Dynamic resource allocation: ResourceClaims, their templates, and DeviceClasses. Selectors are compiled but
//! never evaluated.

use super::{claim_status, device_taints, expressions, slices};
use crate::{
    meta,
    rules::{Check, IMMUTABLE, Rule, check, has, text, texts},
    simple::{Kind, PLAIN, Simple},
    values::{items, map},
};
use api::{
    Object,
    meta::{
        field::{FieldError, Path},
        name,
    },
    schema::defaults::visit,
};
use serde_json::{Map, Value};
use std::collections::HashSet;

type Json = Map<String, Value>;

const GROUP: &str = "resource.k8s.io";
const WITH_GENERATION: Simple = Simple { generation: true, ..PLAIN };

pub(super) const KINDS: &[Kind] = &[
    (
        GROUP,
        "ResourceClaim",
        Simple {
            complete: |claim| default_device_count(claim, "spec.devices"),
            status: true,
            rules: &[("spec.devices", Rule::All(DEVICES)), ("spec", IMMUTABLE)],
            status_rules: claim_status::RULES,
            prepare_status: claim_status::drop_deallocated,
            ..PLAIN
        },
    ),
    (
        GROUP,
        "ResourceClaimTemplate",
        Simple {
            complete: |template| default_device_count(template, "spec.spec.devices"),
            rules: &[
                ("spec.metadata", Rule::Code(template)),
                ("spec.spec.devices", Rule::All(DEVICES)),
                ("spec", IMMUTABLE),
            ],
            ..PLAIN
        },
    ),
    (GROUP, "DeviceClass", Simple { rules: CLASS, ..WITH_GENERATION }),
];

/// Defaults a device request to exactly one device.
fn default_device_count(object: &mut Object, devices: &str) {
    for request in ["requests[].exactly", "requests[].firstAvailable[]"] {
        visit(object, &format!("{devices}.{request}"), &mut |request| {
            if text(request, "allocationMode").is_empty() {
                request.insert("allocationMode".into(), "ExactCount".into());
            }
            let count = request.get("count").and_then(Value::as_i64).unwrap_or_default();
            if text(request, "allocationMode") == "ExactCount" && count == 0 {
                request.insert("count".into(), 1.into());
            }
        });
    }
}

const DEVICES: &[Check] = &[
    ("requests", Rule::AtMost(32)),
    ("requests", Rule::Unique("name")),
    ("requests[].name", Rule::Like(name::dns1123_label)),
    ("requests[]", Rule::Code(one_form)),
    ("constraints", Rule::AtMost(32)),
    ("constraints[].matchAttribute", Rule::Required("")),
    ("constraints[].matchAttribute", Rule::Like(slices::full_name)),
    (
        "constraints[]",
        Rule::Code(|constraint, path, errors| {
            errors.extend(slices::property_lengths(
                text(constraint, "matchAttribute"),
                &path.child("matchAttribute"),
            ));
        }),
    ),
    ("config", Rule::AtMost(32)),
    ("config[]", Rule::All(CONFIGURATION)),
    ("", Rule::Code(known_requests)),
];

const FORMS: &[Check] = &[
    ("exactly", Rule::All(REQUEST)),
    ("firstAvailable", Rule::AtMost(8)),
    ("firstAvailable", Rule::Unique("name")),
    ("firstAvailable[].name", Rule::Like(name::dns1123_label)),
    ("firstAvailable[]", Rule::All(REQUEST)),
];

const REQUEST: &[Check] = &[
    ("deviceClassName", Rule::Required("")),
    ("deviceClassName", Rule::Like(name::dns1123_subdomain)),
    ("selectors", Rule::AtMost(32)),
    ("selectors[].cel", Rule::Given("")),
    ("selectors[].cel", Rule::Code(expressions::selector)),
    ("allocationMode", Rule::OneOf(&["All", "ExactCount"])),
    ("", Rule::Code(count)),
    ("tolerations", Rule::AtMost(16)),
    ("tolerations[]", Rule::All(device_taints::TOLERATION)),
];

pub(super) const CONFIGURATION: &[Check] = &[
    ("opaque", Rule::Given("")),
    ("opaque", Rule::Code(slices::driver_name)),
    ("opaque.parameters", Rule::Given("")),
    ("opaque", Rule::Code(|opaque, path, errors| opaque_object(opaque, "parameters", path, errors))),
];

/// Validates a field that only the driver understands: a small JSON object.
pub(super) fn opaque_object(owner: &Json, field: &str, path: &Path, errors: &mut Vec<FieldError>) {
    const MAX_BYTES: usize = 10 << 10;
    let Some(value) = owner.get(field).filter(|value| !value.is_null()) else { return };
    if value.to_string().len() > MAX_BYTES {
        errors.push(FieldError::too_long(&path.child(field), MAX_BYTES));
    } else if !value.is_object() {
        errors.push(FieldError::invalid(
            &path.child(field),
            "<value omitted>",
            "must be a valid JSON object",
        ));
    }
}

/// The metadata for the claims of a template: only labels and annotations.
fn template(metadata: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    errors.extend(meta::labels(map(metadata, "labels"), &path.child("labels")));
    errors.extend(meta::annotations(map(metadata, "annotations"), &path.child("annotations")));
    let others = metadata.keys().filter(|field| !["labels", "annotations"].contains(&field.as_str()));
    let others = others.filter(|field| has(metadata, field));
    errors.extend(others.map(|field| FieldError::forbidden(&path.child(field), "cannot be set")));
}

fn one_form(request: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let why = "exactly one of `exactly` or `firstAvailable` is required";
    match (has(request, "exactly"), has(request, "firstAvailable")) {
        (false, false) => errors.push(FieldError::required(path, why)),
        (true, true) => {
            let why = format!("{why}, but multiple fields are set");
            errors.push(FieldError::invalid(path, Value::Null, why));
        }
        _ => check(request, path, FORMS, errors),
    }
}

fn count(request: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let count = request.get("count").and_then(Value::as_i64).unwrap_or_default();
    let why = match text(request, "allocationMode") {
        "All" if count != 0 => "must not be specified when allocationMode is 'All'",
        "ExactCount" if count <= 0 => "must be greater than zero",
        _ => return,
    };
    errors.push(FieldError::invalid(&path.child("count"), count, why));
}

/// The names by which other fields refer to the requests of a claim: `REQUEST` or `REQUEST/SUBREQUEST`.
pub(super) fn request_names(devices: &Json) -> HashSet<String> {
    let mut known = HashSet::new();
    for request in items(devices, "requests") {
        let name = text(request, "name");
        known.extend(
            items(request, "firstAvailable").iter().map(|part| format!("{name}/{}", text(part, "name"))),
        );
        known.insert(name.to_owned());
    }
    known
}

/// The errors of a reference to a request.
pub(super) fn unknown_request(wanted: &str, known: &HashSet<String>, path: &Path) -> Vec<FieldError> {
    let why = "must be the name of a request in the claim or the name of a request and a subrequest separated by '/'";
    let parts = wanted.split('/').filter(|_| wanted.matches('/').count() < 2);
    let malformed = parts.flat_map(|part| {
        name::dns1123_label(part).into_iter().map(move |why| FieldError::invalid(path, part, why))
    });
    malformed.chain((!known.contains(wanted)).then(|| FieldError::invalid(path, wanted, why))).collect()
}

/// Validates the `requests` of each item of the list `field`.
pub(super) fn request_lists(
    devices: &Json,
    field: &str,
    known: &HashSet<String>,
    path: &Path,
    errors: &mut Vec<FieldError>,
) {
    for (i, item) in items(devices, field).into_iter().enumerate() {
        let at = path.child(field).index(i);
        check(item, &at, &[("requests", Rule::AtMost(32)), ("requests", Rule::Unique(""))], errors);
        for (j, wanted) in texts(item, "requests").into_iter().enumerate() {
            errors.extend(unknown_request(wanted, known, &at.child("requests").index(j)));
        }
    }
}

fn known_requests(devices: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let known = request_names(devices);
    for field in ["constraints", "config"] {
        request_lists(devices, field, &known, path, errors);
    }
}

const CLASS: &[Check] = &[
    ("spec.selectors", Rule::AtMost(32)),
    ("spec.selectors[].cel", Rule::Given("")),
    ("spec.selectors[].cel", Rule::Code(expressions::selector)),
    ("spec.config", Rule::AtMost(32)),
    ("spec.config[]", Rule::All(CONFIGURATION)),
];
