//! Dynamic resource allocation: ResourceClaims, their templates, and DeviceClasses. Selectors are stored but
//! not evaluated yet.

use super::slices;
use crate::strategy::{
    rules::{Check, IMMUTABLE, Rule, has, text},
    simple::{Kind, PLAIN, Simple},
    sources::driver,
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
const COUNTED: Simple = Simple { generation: true, ..PLAIN };

pub(super) const KINDS: &[Kind] = &[
    (
        GROUP,
        "ResourceClaim",
        Simple {
            complete: |claim| count_devices(claim, "spec.devices"),
            status: true,
            rules: &[("spec.devices", Rule::All(DEVICES)), ("spec", IMMUTABLE)],
            ..PLAIN
        },
    ),
    (
        GROUP,
        "ResourceClaimTemplate",
        Simple {
            complete: |template| count_devices(template, "spec.spec.devices"),
            rules: &[("spec.spec.devices", Rule::All(DEVICES)), ("spec", IMMUTABLE)],
            ..PLAIN
        },
    ),
    (GROUP, "DeviceClass", Simple { rules: CLASS, ..COUNTED }),
];

/// Defaults a device request to exactly one device.
fn count_devices(object: &mut Object, devices: &str) {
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
    ("requests[].name", Rule::Required("")),
    ("requests[].name", Rule::Like(name::dns1123_label)),
    ("requests[]", Rule::Code(one_form)),
    ("requests[].exactly", Rule::All(REQUEST)),
    ("requests[].firstAvailable", Rule::AtMost(8)),
    ("requests[].firstAvailable", Rule::Unique("name")),
    ("requests[].firstAvailable[].name", Rule::Required("")),
    ("requests[].firstAvailable[].name", Rule::Like(name::dns1123_label)),
    ("requests[].firstAvailable[]", Rule::All(REQUEST)),
    ("constraints", Rule::AtMost(32)),
    ("constraints[].requests", Rule::Unique("")),
    ("constraints[].matchAttribute", Rule::Required("")),
    ("constraints[].matchAttribute", Rule::Like(slices::full_name)),
    ("config", Rule::AtMost(32)),
    ("config[]", Rule::All(CONFIGURATION)),
    ("", Rule::Code(known_requests)),
];

const REQUEST: &[Check] = &[
    ("deviceClassName", Rule::Required("")),
    ("deviceClassName", Rule::Like(name::dns1123_subdomain)),
    ("selectors", Rule::AtMost(32)),
    ("selectors[].cel", Rule::Given("")),
    ("allocationMode", Rule::OneOf(&["All", "ExactCount"])),
    ("", Rule::Code(count)),
];

const CONFIGURATION: &[Check] = &[
    ("opaque", Rule::Given("")),
    ("opaque.driver", Rule::Required("")),
    ("opaque.driver", Rule::AtMost(63)),
    ("opaque.driver", Rule::Like(driver)),
];

fn one_form(request: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let why = "exactly one of `exactly` or `firstAvailable` is required";
    match (has(request, "exactly"), has(request, "firstAvailable")) {
        (false, false) => errors.push(FieldError::required(path, why)),
        (true, true) => {
            let why = format!("{why}, but multiple fields are set");
            errors.push(FieldError::invalid(path, Value::Null, why));
        }
        _ => {}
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

/// Constraints and configurations name requests of the claim, as `REQUEST` or `REQUEST/SUBREQUEST`.
fn known_requests(devices: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let list =
        |map: &Json, field: &str| map.get(field).and_then(Value::as_array).cloned().unwrap_or_default();
    let name = |value: &Value| value.get("name").and_then(Value::as_str).unwrap_or_default().to_owned();
    let mut known = HashSet::new();
    for request in list(devices, "requests") {
        let parts = request.as_object().map(|request| list(request, "firstAvailable")).unwrap_or_default();
        known.extend(parts.iter().map(|part| format!("{}/{}", name(&request), name(part))));
        known.insert(name(&request));
    }
    for field in ["constraints", "config"] {
        for (i, item) in list(devices, field).iter().filter_map(Value::as_object).enumerate() {
            for (j, wanted) in list(item, "requests").iter().enumerate() {
                if !wanted.as_str().is_some_and(|wanted| known.contains(wanted)) {
                    let path = path.child(field).index(i).child("requests").index(j);
                    let why = "must be the name of a request in the claim or the name of a request and a subrequest separated by '/'";
                    errors.push(FieldError::invalid(&path, wanted.clone(), why));
                }
            }
        }
    }
}

const CLASS: &[Check] = &[
    ("spec.selectors", Rule::AtMost(32)),
    ("spec.selectors[].cel", Rule::Given("")),
    ("spec.config", Rule::AtMost(32)),
    ("spec.config[]", Rule::All(CONFIGURATION)),
];
