//! ResourceSlices: the devices that a driver offers on nodes, with their attributes and capacities.

use super::device_taints;
use crate::{
    podcheck,
    rules::{Check, IMMUTABLE, Rule, check, has},
    simple::{Kind, PLAIN, Simple},
    sources::driver,
    values::{is, items, map},
};
use api::{
    Object,
    meta::{
        field::{FieldError, Path},
        name,
    },
};
use serde_json::{Map, Value};

type Json = Map<String, Value>;

pub(super) const KINDS: &[Kind] = &[(
    "resource.k8s.io",
    "ResourceSlice",
    Simple {
        generation: true,
        prepare: device_taints::stamp_slice,
        rules: SLICE,
        warn: uppercase_warnings,
        ..PLAIN
    },
)];

const SLICE: &[Check] = &[
    ("spec", Rule::Code(driver_name)),
    ("spec.driver", IMMUTABLE),
    ("spec.pool.name", Rule::Required("")),
    ("spec.pool.name", Rule::AtMost(253)),
    ("spec.pool.name", Rule::Like(pool)),
    ("spec.pool.name", IMMUTABLE),
    ("spec.pool.resourceSliceCount", Rule::Positive),
    ("spec.pool.generation", Rule::Within(0, i64::MAX, "must be greater than or equal to zero")),
    ("spec.nodeName", IMMUTABLE),
    ("spec", Rule::Code(nodes)),
    ("spec.devices", Rule::AtMost(128)),
    ("spec.devices", Rule::Unique("name")),
    ("spec.devices[]", Rule::All(DEVICE)),
    ("spec.sharedCounters", Rule::AtMost(8)),
    ("spec.sharedCounters", Rule::Unique("name")),
    ("spec.sharedCounters[].name", Rule::Required("")),
    ("spec.sharedCounters[].name", Rule::Like(name::dns1123_label)),
    ("spec.sharedCounters[].counters", Rule::Required("")),
];

const DEVICE: &[Check] = &[
    ("name", Rule::Like(name::dns1123_label)),
    ("", Rule::Code(properties)),
    ("taints", Rule::AtMost(16)),
    ("taints[]", Rule::All(device_taints::TAINT)),
    ("consumesCounters", Rule::AtMost(2)),
    ("consumesCounters", Rule::Unique("counterSet")),
    ("consumesCounters[].counterSet", Rule::Required("")),
    ("consumesCounters[].counterSet", Rule::Like(name::dns1123_label)),
    ("consumesCounters[].counters", Rule::Required("")),
];

fn uppercase_warnings(slice: &Object, _: Option<&Object>) -> Vec<String> {
    let driver = slice.str_at("spec.driver");
    let text =
        format!("spec.driver: driver names should be lowercase; {driver:?} contains uppercase characters");
    (driver != driver.to_lowercase()).then_some(text).into_iter().collect()
}

/// Validates the field `driver`.
pub(super) fn driver_name(owner: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    const DRIVER: &[Check] =
        &[("driver", Rule::Required("")), ("driver", Rule::AtMost(63)), ("driver", Rule::Like(driver))];
    check(owner, path, DRIVER, errors);
}

/// Validates a node selector.
pub(super) fn node_selector(selector: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    const TERMS: &[Check] = &[
        ("nodeSelectorTerms", Rule::Required("must have at least one node selector term")),
        (
            "nodeSelectorTerms[]",
            Rule::Code(|term, at, errors| podcheck::validate_term(term, true, at, errors)),
        ),
    ];
    check(selector, path, TERMS, errors);
}

pub(super) fn pool(value: &str) -> Vec<String> {
    value.split('/').flat_map(name::dns1123_subdomain).collect()
}

/// The node selection fields. A slice sets exactly one; with `perDeviceNodeSelection`, so does each device.
const NODE_SELECTION_FIELDS: [&str; 4] = ["nodeName", "nodeSelector", "allNodes", "perDeviceNodeSelection"];

fn nodes(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let why = "exactly one of `nodeName`, `nodeSelector`, `allNodes`, `perDeviceNodeSelection` is required";
    let many = format!("{why}, but multiple fields are set");
    exactly_one_of(spec, &NODE_SELECTION_FIELDS, (why, &many), path, errors);
    single_term(spec, path, errors);
    let each = spec.get("perDeviceNodeSelection") == Some(&Value::Bool(true));
    for (i, device) in items(spec, "devices").into_iter().enumerate() {
        let at = path.child("devices").index(i);
        if each {
            let why = "exactly one of `nodeName`, `nodeSelector`, or `allNodes` is required when `perDeviceNodeSelection` is set to true in the ResourceSlice spec";
            exactly_one_of(device, &NODE_SELECTION_FIELDS[..3], (why, why), &at, errors);
            single_term(device, &at, errors);
        } else if NODE_SELECTION_FIELDS[..3].iter().any(|way| has(device, way)) {
            let why = "`nodeName`, `nodeSelector` and `allNodes` can only be set if `perDeviceNodeSelection` is set to true in the ResourceSlice spec";
            errors.push(FieldError::invalid(&at, Value::Null, why));
        }
    }
}

fn single_term(owner: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    if map(owner, "nodeSelector").is_some_and(|nodes| items(nodes, "nodeSelectorTerms").len() != 1) {
        let at = path.child("nodeSelector").child("nodeSelectorTerms");
        let value = owner["nodeSelector"].get("nodeSelectorTerms").cloned().unwrap_or_default();
        errors.push(FieldError::invalid(&at, value, "must have exactly one node selector term"));
    }
}

fn node_name(value: &str) -> Vec<String> {
    match value {
        "" => vec!["must be either unset or set to a non-empty string".to_owned()],
        value => name::dns1123_subdomain(value),
    }
}

/// Checks that exactly one of `ways` is set. `texts` are the error messages for none and for several.
fn exactly_one_of(
    owner: &Json,
    ways: &[&str],
    texts: (&str, &str),
    path: &Path,
    errors: &mut Vec<FieldError>,
) {
    for way in ways.iter().filter(|way| owner.get(**way) == Some(&Value::Bool(false))) {
        errors.push(FieldError::invalid(&path.child(way), false, "must be either unset or set to true"));
    }
    const NODES: &[Check] =
        &[("nodeName", Rule::Like(node_name)), ("nodeSelector", Rule::Code(node_selector))];
    check(owner, path, NODES, errors);
    let set = |way: &&&str| has(owner, way) && owner[**way] != false && owner[**way] != "";
    let given: Vec<String> = ways.iter().filter(set).map(|way| format!("`{way}`")).collect();
    match given.len() {
        0 => errors.push(FieldError::required(path, texts.0)),
        1 => {}
        _ => errors.push(FieldError::invalid(path, format!("{{{}}}", given.join(", ")), texts.1)),
    }
}

/// Attributes and capacities of a device; a driver's domain may qualify their names.
fn properties(device: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    const MAX_PROPERTIES: usize = 32;
    let all = |field: &str| map(device, field).into_iter().flatten();
    let count = all("attributes").count() + all("capacity").count();
    if count > MAX_PROPERTIES {
        let why = format!("the total number of attributes and capacities must not exceed {MAX_PROPERTIES}");
        errors.push(FieldError::invalid(path, count, why));
    }
    for (field, (key, value)) in
        ["attributes", "capacity"].into_iter().flat_map(|f| all(f).map(move |e| (f, e)))
    {
        let at = path.child(field).key(&shortened(key));
        errors.extend(property_name(key).into_iter().map(|why| FieldError::invalid(&at, key.as_str(), why)));
        errors.extend(property_lengths(key, &at));
        match value.as_object() {
            Some(value) if field == "attributes" => attribute(value, &at, errors),
            Some(value) if has(value, "requestPolicy") && !is(device, "allowMultipleAllocations") => {
                let why = "allowMultipleAllocations must be true";
                errors.push(FieldError::forbidden(&at.child("requestPolicy"), why));
            }
            _ => {}
        }
    }
}

/// The key of an attribute or capacity in a field path. A key that is too long to be valid loses its middle.
fn shortened(key: &str) -> String {
    const MAX_LEN: usize = 96;
    let ends = key.get(..47).zip(key.get(key.len().saturating_sub(46)..)).filter(|_| key.len() > MAX_LEN);
    ends.map_or_else(|| key.to_owned(), |(start, end)| format!("{start}...{end}"))
}

fn attribute(value: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    const VALUES: &[Check] =
        &[("string", Rule::AtMost(64)), ("version", Rule::AtMost(64)), ("version", Rule::Like(version))];
    let given = ["bool", "int", "string", "version"].iter().filter(|kind| has(value, kind)).count();
    let why = "exactly one value must be specified";
    match given {
        0 => errors.push(FieldError::required(path, why)),
        1 => {}
        _ => errors.push(FieldError::invalid(path, value.clone(), why)),
    }
    check(value, path, VALUES, errors);
}

/// Validates `NAME` or `DOMAIN/NAME`, where the name is a C identifier. Kubernetes does not check names with
/// more parts.
fn property_name(value: &str) -> Vec<String> {
    if value.matches('/').count() > 1 {
        return Vec::new();
    }
    let (domain, name) = value.split_once('/').map_or((None, value), |(domain, name)| (Some(domain), name));
    let mut errors = match domain {
        Some("") => vec!["the domain must not be empty".to_owned()],
        domain => domain.map(driver).unwrap_or_default(),
    };
    let letters = name.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'_');
    if name.is_empty() && domain.is_some() {
        errors.push("the name must not be empty".to_owned());
    } else if name.is_empty() || !letters || name.starts_with(|c: char| c.is_ascii_digit()) {
        errors.push("a valid C identifier must start with alphabetic character or '_', followed by a string of alphanumeric characters or '_' (e.g. 'my_name',  or 'MY_NAME',  or 'MyName', regex used for validation is '[A-Za-z_][A-Za-z0-9_]*')".to_owned());
    }
    errors
}

/// The errors for a domain or a name in a [`property_name`] that is too long.
pub(super) fn property_lengths(value: &str, path: &Path) -> Vec<FieldError> {
    let (domain, name) = value.split_once('/').unwrap_or(("", value));
    let long = [(domain, 63), (name, 32)].into_iter().filter(|(part, max)| part.len() > *max);
    long.filter(|_| !name.contains('/')).map(|(_, max)| FieldError::too_long(path, max)).collect()
}

/// Like [`property_name`], but requires the domain: for attributes that are compared across drivers.
pub(super) fn full_name(value: &str) -> Vec<String> {
    let mut errors = property_name(value);
    if !value.contains('/') {
        errors.push("a fully qualified name must be a domain and a name separated by a slash".to_owned());
    }
    errors
}

/// A version as semver.org defines it: `1.2.3-rc.1+build`.
fn version(value: &str) -> Vec<String> {
    let digits = |part: &str| part.bytes().all(|b| b.is_ascii_digit());
    let number = |part: &str| !part.is_empty() && digits(part) && (part == "0" || !part.starts_with('0'));
    let word = |part: &str| !part.is_empty() && part.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-');
    let (rest, build) = value.split_once('+').map_or((value, None), |(rest, build)| (rest, Some(build)));
    let (core, before) = rest.split_once('-').map_or((rest, None), |(core, before)| (core, Some(before)));
    let good = core.split('.').count() == 3
        && core.split('.').all(number)
        && before.is_none_or(|all| all.split('.').all(|part| word(part) && (!digits(part) || number(part))))
        && build.is_none_or(|all| all.split('.').all(word));
    (!good).then(|| "must be a string compatible with semver.org spec 2.0.0".to_owned()).into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_versions() {
        fn check(form: fn(&str) -> Vec<String>, good: &[&str], bad: &[&str]) {
            good.iter().for_each(|text| assert_eq!(form(text), Vec::<String>::new(), "{text}"));
            bad.iter().for_each(|text| assert!(!form(text).is_empty(), "{text}"));
        }
        check(property_name, &["a", "_x1", "gpu.example.com/model"], &["", "1a", "a-b", "/a", "a.b/"]);
        check(full_name, &["gpu.example.com/model"], &["model"]);
        check(
            version,
            &["1.2.3", "0.0.1-rc.1+a-b.7"],
            &["", "1.2", "1.02.3", "1.2.3-", "1.2.3-01", "v1.2.3", "1.2.3+"],
        );
    }
}
