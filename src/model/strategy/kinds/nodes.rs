//! Nodes: their taints and pod ranges, and the status that a kubelet reports.

use crate::{
    amounts, formats,
    rules::{self, Check, Rule, check, text, texts},
    simple::{Kind, PLAIN, Simple},
    values::{items, map},
};
use api::{
    Object,
    meta::{
        field::{FieldError, Path},
        name,
    },
};
use serde_json::{Map, Value, json};
use std::collections::HashSet;

type Json = Map<String, Value>;

pub(super) const KINDS: &[Kind] = &[(
    "",
    "Node",
    Simple { complete: defaults, status: true, rules: NODE, status_rules: STATUS, warn: warnings, ..PLAIN },
)];

const RANGE: &str = "spec.podCIDR";
const RANGES: &str = "spec.podCIDRs";

/// `podCIDR` is the first of `podCIDRs`, and wins if the two disagree: old clients know only `podCIDR`.
/// The allocatable resources default to the capacity.
fn defaults(node: &mut Object) {
    match (node.get(RANGE).cloned(), node.list_at(RANGES).first().cloned()) {
        (Some(one), first) if first.as_ref() != Some(&one) => node.set(RANGES, json!([one])),
        (None, Some(first)) => node.set(RANGE, first),
        _ => {}
    }
    if let (None, Some(capacity)) = (node.get("status.allocatable"), node.get("status.capacity")) {
        node.set("status.allocatable", capacity.clone());
    }
}

const NODE: &[Check] = &[
    (
        "spec",
        Rule::Code(|spec, _, errors| taints(&items(spec, "taints"), &Path::new("metadata.taints"), errors)),
    ),
    ("metadata.annotations", Rule::Code(annotated_taints)),
    ("spec.podCIDRs[]", Rule::Like(formats::range)),
    ("spec", Rule::Code(one_range_of_each_family)),
    ("status.capacity", Rule::Code(resources)),
    ("status.allocatable", Rule::Code(resources)),
    ("", Rule::Create(swap)),
    ("spec.externalID", Rule::Kept("may not be updated")),
    ("", Rule::Change(set_once)),
];

const STATUS: &[Check] = &[("status.addresses", Rule::Unique(""))];

fn taints(taints: &[&Json], path: &Path, errors: &mut Vec<FieldError>) {
    const TAINT: &[Check] = &[
        ("key", Rule::Like(name::qualified_name)),
        ("value", Rule::Like(name::label_value)),
        ("effect", Rule::Required("")),
        ("effect", Rule::OneOf(&["NoSchedule", "PreferNoSchedule", "NoExecute"])),
    ];
    let mut seen = HashSet::new();
    for (i, taint) in taints.iter().enumerate() {
        check(taint, &path.index(i), TAINT, errors);
        if !seen.insert((text(taint, "key"), text(taint, "effect"))) {
            let mut error = FieldError::duplicate(&path.index(i), (*taint).clone());
            error.detail = "taints must be unique by key and effect pair".to_owned();
            errors.push(error);
        }
    }
}

/// Validates the annotation that held a node's taints before the field existed.
fn annotated_taints(annotations: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    const KEY: &str = "scheduler.alpha.kubernetes.io/taints";
    match serde_json::from_str::<Option<Vec<Json>>>(text(annotations, KEY)) {
        _ if text(annotations, KEY).is_empty() => {}
        Ok(all) => match all.iter().flatten().map(decode_taint).collect::<Option<Vec<_>>>() {
            Some(all) => taints(&Vec::from_iter(&all), &path.child(KEY), errors),
            None => errors.push(FieldError::invalid(path, KEY, "key, value and effect must be strings")),
        },
        Err(error) => errors.push(FieldError::invalid(path, KEY, error.to_string())),
    }
}

/// A taint from the annotation, whose field names may be in any case. `None` if a field is not a string.
fn decode_taint(taint: &Json) -> Option<Json> {
    let field = |name: &str| {
        let found = taint.iter().find(|(key, value)| key.eq_ignore_ascii_case(name) && !value.is_null());
        Some((name.to_owned(), found.map_or(Some(""), |(_, value)| value.as_str())?.into()))
    };
    ["key", "value", "effect"].into_iter().map(field).collect()
}

fn one_range_of_each_family(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let ranges = texts(spec, "podCIDRs");
    let parsed = ranges.iter().filter_map(|range| formats::parse_range(range));
    let families: HashSet<bool> = parsed.map(|range| range.addr().is_ipv4()).collect();
    if ranges.len() > 1 && families.len() < ranges.len() {
        let why = "may specify no more than one CIDR for each IP family";
        errors.push(FieldError::invalid(&path.child("podCIDRs"), ranges, why));
    }
}

fn resources(all: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    for (name, value) in all {
        amounts::quantity_errors(name, value, &path.child(name), errors);
    }
}

fn swap(node: &Object, errors: &mut Vec<FieldError>) {
    if let Some(swap) = node.map_at("status.nodeInfo").and_then(|info| map(info, "swap")) {
        check(swap, &Path::new("metadata.nodeSwapStatus"), &[("capacity", Rule::Positive)], errors);
    }
}

/// A node's `podCIDRs` and `providerID` are immutable once set. Unlike in Kubernetes, the range of a second IP family may
/// be appended, so that a running cluster can gain IPv6.
fn set_once(new: &Object, old: &Object, errors: &mut Vec<FieldError>) {
    let is_extended = |field| field == RANGES && new.list_at(RANGES).starts_with(old.list_at(RANGES));
    for (field, why) in [
        (RANGES, "node updates may not change podCIDR except from \"\" to valid"),
        ("spec.providerID", "node updates may not change providerID except from \"\" to valid"),
    ] {
        if !is_extended(field)
            && old.get(field).is_some_and(|value| !rules::is_empty(value) && Some(value) != new.get(field))
        {
            errors.push(FieldError::forbidden(&Path::new(field), why));
        }
    }
}

fn warnings(node: &Object, _: Option<&Object>) -> Vec<String> {
    const WARNINGS: &[Check] = &[
        (
            "spec.externalID",
            Rule::Like(|_| vec!["this field is deprecated, and is unused by Kubernetes".into()]),
        ),
        ("spec.podCIDRs[]", Rule::Like(formats::range_warnings)),
    ];
    rules::warnings(node, WARNINGS)
}
