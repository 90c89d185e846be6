//! Strategies for Endpoints, EndpointSlices and ServiceAccounts.

use crate::{
    formats,
    rules::{self, Check, IMMUTABLE, Rule, check, text},
    simple::{Kind, PLAIN, Simple},
    values::{items, same},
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

pub(super) const KINDS: &[Kind] = &[
    ("", "ServiceAccount", Simple { prepare: names_only, warn: mountable_secrets, ..PLAIN }),
    (
        "",
        "Endpoints",
        Simple {
            defaults: &[("subsets[].ports[].protocol", "\"TCP\"")],
            rules: ENDPOINTS,
            warn: |endpoints, _| rules::warnings(endpoints, SUBSET_WARNINGS),
            ..PLAIN
        },
    ),
    (
        "discovery.k8s.io",
        "EndpointSlice",
        Simple {
            defaults: &[("ports[].name", "\"\""), ("ports[].protocol", "\"TCP\"")],
            generation: true,
            rules: SLICE,
            prepare: drop_topology,
            warn: slice_warnings,
            ..PLAIN
        },
    ),
];

/// A ServiceAccount's Secrets are in its own namespace, so only their names count.
fn names_only(account: &mut Object, _: Option<&Object>) {
    visit(account, "secrets[]", &mut |secret| secret.retain(|field, _| field == "name"));
}

fn mountable_secrets(account: &Object, old: Option<&Object>) -> Vec<String> {
    const KEY: &str = "kubernetes.io/enforce-mountable-secrets";
    let added = account.annotation(KEY).is_some() && old.is_none_or(|old| old.annotation(KEY).is_none());
    let why = "deprecated in v1.32+; prefer separate namespaces to isolate access to mounted secrets";
    added.then(|| format!("metadata.annotations[{KEY}]: {why}")).into_iter().collect()
}

const SUBSET_WARNINGS: &[Check] = &[
    ("subsets[].addresses[].ip", Rule::Like(formats::address_warning)),
    ("subsets[].notReadyAddresses[].ip", Rule::Like(formats::address_warning)),
];

fn slice_warnings(slice: &Object, old: Option<&Object>) -> Vec<String> {
    let mut found =
        rules::warnings(slice, &[("endpoints[].addresses[]", Rule::Like(formats::address_warning))]);
    if old.is_none() && slice.str_at("addressType") == "FQDN" {
        found.push("spec.addressType: FQDN endpoints are deprecated".into());
    }
    found
}

/// `deprecatedTopology` cannot be written. A stored one lasts until the endpoints change.
fn drop_topology(slice: &mut Object, old: Option<&Object>) {
    if old.is_none_or(|old| !same(old.get("endpoints"), slice.get("endpoints"))) {
        visit(slice, "endpoints[]", &mut |endpoint| drop(endpoint.remove("deprecatedTopology")));
    }
}

const PROTOCOLS: Rule = Rule::OneOf(&["SCTP", "TCP", "UDP"]);

const ENDPOINTS: &[Check] = &[
    ("subsets[]", Rule::Code(subset)),
    ("subsets[].addresses[]", Rule::All(ADDRESS)),
    ("subsets[].notReadyAddresses[]", Rule::All(ADDRESS)),
    ("subsets[].ports[].name", Rule::Like(name::dns1123_label)),
    ("subsets[].ports[].port", Rule::Between(1, 65535)),
    ("subsets[].ports[].protocol", PROTOCOLS),
    ("subsets[].ports[].appProtocol", Rule::Like(name::qualified_name)),
];

const ADDRESS: &[Check] = &[
    ("ip", Rule::Like(formats::endpoint)),
    ("hostname", Rule::Like(name::dns1123_label)),
    ("nodeName", Rule::Like(name::dns1123_subdomain)),
];

fn subset(subset: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let count = |field: &str| subset.get(field).and_then(Value::as_array).map_or(0, Vec::len);
    if count("addresses") + count("notReadyAddresses") == 0 {
        errors.push(FieldError::required(path, "must specify `addresses` or `notReadyAddresses`"));
    }
    if count("ports") > 1 {
        check(subset, path, &[("ports[].name", Rule::Required(""))], errors);
    }
}

const SLICE: &[Check] = &[
    ("addressType", Rule::Required("")),
    ("addressType", Rule::OneOf(&["FQDN", "IPv4", "IPv6"])),
    ("addressType", IMMUTABLE),
    ("ports", Rule::AtMost(20_000)),
    ("ports[].name", Rule::OrEmpty(&Rule::Like(name::dns1123_label))),
    ("", Rule::Code(distinct_ports)),
    ("ports[].protocol", PROTOCOLS),
    ("ports[].appProtocol", Rule::Like(name::qualified_name)),
    ("endpoints", Rule::AtMost(1000)),
    ("endpoints[].addresses", Rule::Required("must contain at least 1 address")),
    ("endpoints[].addresses", Rule::AtMost(100)),
    ("", Rule::Code(addresses_of_the_type)),
    ("endpoints[].nodeName", Rule::Like(name::dns1123_subdomain)),
    ("endpoints[].hostname", Rule::Like(name::dns1123_label)),
    ("endpoints[].hints.forZones", Rule::AtMost(8)),
    ("endpoints[].hints.forZones", Rule::Unique("name")),
    ("endpoints[].hints.forZones[].name", Rule::Like(name::label_value)),
    ("endpoints[].hints.forNodes", Rule::AtMost(8)),
    ("endpoints[].hints.forNodes", Rule::Unique("name")),
    ("endpoints[].hints.forNodes[].name", Rule::Like(name::dns1123_subdomain)),
];

/// Port names must be unique. That includes the empty name, so only one port may be unnamed.
fn distinct_ports(slice: &Json, _: &Path, errors: &mut Vec<FieldError>) {
    let mut seen = HashSet::new();
    for (i, name) in items(slice, "ports").into_iter().map(|port| text(port, "name")).enumerate() {
        if !seen.insert(name) {
            errors.push(FieldError::duplicate(&Path::new("ports").index(i).child("name"), name));
        }
    }
}

fn addresses_of_the_type(slice: &Json, at: &Path, errors: &mut Vec<FieldError>) {
    const EACH: &str = "endpoints[].addresses[]";
    const LIST: &str = "endpoints[].addresses";
    const IPV4_ENDPOINTS: &[Check] = &[
        (EACH, Rule::Like(formats::endpoint)),
        (LIST, Rule::Each(&Rule::Like(|text| family(text, "IPv4")))),
    ];
    const IPV6_ENDPOINTS: &[Check] = &[
        (EACH, Rule::Like(canonical_endpoint)),
        (LIST, Rule::Each(&Rule::Like(|text| family(text, "IPv6")))),
    ];
    let rules: &[Check] = match text(slice, "addressType") {
        "IPv4" => IPV4_ENDPOINTS,
        "IPv6" => IPV6_ENDPOINTS,
        "FQDN" => &[(EACH, Rule::Required("")), (EACH, Rule::Like(domain))],
        _ => return,
    };
    check(slice, at, rules, errors);
}

fn family(text: &str, wanted: &str) -> Vec<String> {
    let other = formats::parse_address(text).filter(|address| address.is_ipv6() != (wanted == "IPv6"));
    other.map(|_| format!("must be an {wanted} address")).into_iter().collect()
}

fn canonical_endpoint(text: &str) -> Vec<String> {
    let errors = name::ip_address(text);
    if errors.is_empty() { formats::endpoint(text) } else { errors }
}

fn domain(text: &str) -> Vec<String> {
    let text = text.strip_suffix('.').unwrap_or(text);
    match name::dns1123_subdomain(text) {
        errors if !errors.is_empty() => vec![errors.join(",")],
        _ if !text.contains('.') => {
            vec!["should be a domain with at least two segments separated by dots".to_owned()]
        }
        _ => text.split('.').flat_map(name::dns1123_label).collect(),
    }
}
