//! Ingresses, IngressClasses, NetworkPolicies, IPAddresses and ServiceCIDRs.

use crate::{
    formats,
    rules::{self, Check, IMMUTABLE, Rule, has, text},
    simple::{Kind, PLAIN, SPEC_STATUS, Simple},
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

type Json = Map<String, Value>;

const GROUP: &str = "networking.k8s.io";

pub(super) const KINDS: &[Kind] = &[
    (
        GROUP,
        "Ingress",
        Simple { rules: INGRESS, status_rules: LOAD_BALANCER, warn: old_class, ..SPEC_STATUS },
    ),
    (
        GROUP,
        "IngressClass",
        Simple {
            defaults: &[("spec.parameters.scope", "\"Cluster\"")],
            generation: true,
            rules: INGRESS_CLASS,
            ..PLAIN
        },
    ),
    (GROUP, "IPAddress", Simple { name: name::ip_address, rules: ADDRESS, ..PLAIN }),
    (
        GROUP,
        "NetworkPolicy",
        Simple {
            defaults: &[
                ("spec.ingress[].ports[].protocol", "\"TCP\""),
                ("spec.egress[].ports[].protocol", "\"TCP\""),
            ],
            complete: policy_types,
            generation: true,
            rules: POLICY,
            warn: |policy, _| rules::warnings(policy, BLOCKS_WARNINGS),
            ..PLAIN
        },
    ),
    (GROUP, "ServiceCIDR", Simple { status: true, rules: RANGES, ..PLAIN }),
];

const INGRESS: &[Check] = &[
    ("spec", Rule::Code(requires_backend)),
    ("spec.defaultBackend", Rule::Code(backend)),
    ("spec.rules[].host", Rule::Like(host)),
    ("spec.rules[].http.paths", Rule::Required("")),
    ("spec.rules[].http.paths[]", Rule::Code(http_path)),
    ("spec.tls[].hosts[]", Rule::Like(tls_host)),
    ("spec.tls[].secretName", Rule::Like(name::dns1123_subdomain)),
    ("spec.ingressClassName", Rule::Like(name::dns1123_subdomain)),
    ("", Rule::Create(one_class)),
];

const LOAD_BALANCER: &[Check] = &[
    ("status.loadBalancer.ingress[].ip", Rule::Like(formats::address)),
    ("status.loadBalancer.ingress[].hostname", Rule::Like(formats::host_name)),
];

/// The deprecated annotation that names the class of an Ingress.
const CLASS: &str = "kubernetes.io/ingress.class";

fn one_class(ingress: &Object, errors: &mut Vec<FieldError>) {
    if let (Some(annotated), Some(named)) = (ingress.annotation(CLASS), ingress.get("spec.ingressClassName"))
        && named != annotated
    {
        let why = "must match `ingressClassName` when both are specified";
        errors.push(FieldError::invalid(&Path::new("annotations").child(CLASS), annotated, why));
    }
}

fn old_class(ingress: &Object, old: Option<&Object>) -> Vec<String> {
    let only = ingress.annotation(CLASS).is_some() && ingress.get("spec.ingressClassName").is_none();
    let text = format!("annotation {CLASS:?} is deprecated, please use 'spec.ingressClassName' instead");
    (only && old.is_none()).then_some(text).into_iter().collect()
}

fn requires_backend(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let rules = spec.get("rules").cloned().unwrap_or_default();
    if rules::is_empty(&rules) && !has(spec, "defaultBackend") {
        let why = "either `defaultBackend` or `rules` must be specified";
        errors.push(FieldError::invalid(path, rules, why));
    }
}

fn host(value: &str) -> Vec<String> {
    let mut errors = tls_host(value);
    if formats::parse_address(value).is_some() {
        errors.insert(0, "must be a DNS name, not an IP address".to_owned());
    }
    errors
}

fn tls_host(value: &str) -> Vec<String> {
    if value.contains('*') { name::wildcard_subdomain(value) } else { name::dns1123_subdomain(value) }
}

fn http_path(rule: &Json, at: &Path, errors: &mut Vec<FieldError>) {
    let (kind, path) = (text(rule, "pathType"), text(rule, "path"));
    let mut refuse = |why: String| errors.push(FieldError::invalid(&at.child("path"), path, why));
    match kind {
        _ if !has(rule, "pathType") => {
            return errors.push(FieldError::required(&at.child("pathType"), "pathType must be specified"));
        }
        "Exact" | "Prefix" => {
            if !path.starts_with('/') {
                refuse("must be an absolute path".to_owned());
            }
            let inside = ["//", "/./", "/../", "%2f", "%2F"].into_iter().filter(|part| path.contains(part));
            inside.for_each(|part| refuse(format!("must not contain '{part}'")));
            let ends = ["/..", "/."].into_iter().filter(|end| path.ends_with(end));
            ends.for_each(|end| refuse(format!("cannot end with '{end}'")));
        }
        "ImplementationSpecific" if path.is_empty() || path.starts_with('/') => {}
        "ImplementationSpecific" => refuse("must be an absolute path".to_owned()),
        other => {
            let kinds = ["Exact", "ImplementationSpecific", "Prefix"];
            errors.push(FieldError::not_supported(&at.child("pathType"), other, &kinds));
        }
    }
    let nothing = Json::new();
    let target = rule.get("backend").and_then(Value::as_object).unwrap_or(&nothing);
    backend(target, &at.child("backend"), errors);
}

/// Validates an Ingress backend: either a Service port or a resource.
fn backend(backend: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let part = |field: &str| backend.get(field).and_then(Value::as_object);
    match (part("service"), part("resource")) {
        (Some(_), Some(_)) => {
            errors.push(FieldError::invalid(path, "", "cannot set both resource and service backends"));
        }
        (None, None) => {
            errors.push(FieldError::invalid(path, "", "resource or service backend is required"));
        }
        (None, Some(resource)) => {
            rules::check(resource, &path.child("resource"), TYPED_REFERENCE, errors);
        }
        (Some(service), None) => {
            rules::check(service, &path.child("service"), SERVICE, errors);
            let port = service.get("port").and_then(Value::as_object);
            let number = port.and_then(|port| port.get("number")).and_then(Value::as_i64).unwrap_or_default();
            match (port.map_or("", |port| text(port, "name")), number) {
                ("", 0) => errors.push(FieldError::required(path, "port name or number is required")),
                ("", _) | (_, 0) => rules::check(service, &path.child("service"), SERVICE_PORT, errors),
                _ => errors.push(FieldError::invalid(path, "", "cannot set both port name & port number")),
            }
        }
    }
}

const SERVICE: &[Check] = &[("name", Rule::Required("")), ("name", Rule::Like(name::dns1123_label))];

const SERVICE_PORT: &[Check] = &[("port.name", Rule::Like(name::port_name)), ("port.number", Rule::Port)];

const TYPED_REFERENCE: &[Check] = &[
    ("apiGroup", Rule::Like(name::dns1123_subdomain)),
    ("kind", Rule::Required("")),
    ("kind", Rule::Like(name::path_segment)),
    ("name", Rule::Required("")),
    ("name", Rule::Like(name::path_segment)),
];

const INGRESS_CLASS: &[Check] = &[
    ("spec.controller", Rule::Required("")),
    ("spec.controller", Rule::AtMost(250)),
    ("spec.controller", Rule::Like(formats::domain_path)),
    ("spec.controller", IMMUTABLE),
    ("spec.parameters", Rule::All(TYPED_REFERENCE)),
    ("spec.parameters.scope", Rule::OneOf(&["Cluster", "Namespace"])),
    ("spec.parameters", Rule::Code(scope)),
];

fn scope(parameters: &Json, at: &Path, errors: &mut Vec<FieldError>) {
    let path = at.child("namespace");
    match (text(parameters, "scope"), has(parameters, "namespace")) {
        ("Namespace", false) => {
            errors.push(FieldError::required(&path, "`parameters.scope` is set to 'Namespace'"));
        }
        ("Namespace", true) => {
            rules::check(parameters, at, &[("namespace", Rule::Like(name::dns1123_label))], errors)
        }
        ("Cluster", true) => {
            errors.push(FieldError::forbidden(&path, "`parameters.scope` is set to 'Cluster'"));
        }
        _ => {}
    }
}

const ADDRESS: &[Check] = &[
    ("spec.parentRef", Rule::Given("")),
    ("spec.parentRef.group", Rule::Like(name::dns1123_subdomain)),
    ("spec.parentRef.resource", Rule::Required("")),
    ("spec.parentRef.resource", Rule::Like(name::path_segment)),
    ("spec.parentRef.name", Rule::Required("")),
    ("spec.parentRef.name", Rule::Like(name::path_segment)),
    ("spec.parentRef.namespace", Rule::Like(name::path_segment)),
    ("spec.parentRef", IMMUTABLE),
];

const RANGES: &[Check] = &[
    ("spec.cidrs", Rule::Required("at least one CIDR required")),
    ("spec", Rule::Code(one_of_each_family)),
    ("", Rule::Change(only_a_second_range)),
];

fn one_of_each_family(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let ranges = rules::texts(spec, "cidrs");
    let is_v4 = |i: usize| formats::parse_range(ranges[i]).map(|range| range.addr().is_ipv4());
    if ranges.len() > 2 {
        let why = "may only hold up to 2 values";
        return errors.push(FieldError::invalid(&path.child("cidrs"), ranges, why));
    }
    rules::check(spec, path, &[("cidrs[]", Rule::Like(formats::exact_range))], errors);
    if ranges.len() == 2 && is_v4(0).is_some() && is_v4(0) == is_v4(1) {
        let why = "may specify no more than one IP for each IP family, i.e 192.168.0.0/24 and 2001:db8::/64";
        errors.push(FieldError::invalid(&path.child("cidrs"), ranges, why));
    }
}

/// A ServiceCIDR's ranges are immutable, except that a single-stack one may add the other IP family.
fn only_a_second_range(new: &Object, old: &Object, errors: &mut Vec<FieldError>) {
    let (now, before) = (new.list_at("spec.cidrs"), old.list_at("spec.cidrs"));
    let path = Path::new("spec").child("cidrs");
    let why = "field is immutable";
    if now.len() == before.len() || (before.len(), now.len()) == (1, 2) {
        let changed = now.iter().enumerate().take(before.len()).filter(|(i, range)| **range != before[*i]);
        errors.extend(changed.map(|(i, range)| FieldError::invalid(&path.index(i), range.clone(), why)));
    } else {
        errors.push(FieldError::invalid(&path, now.to_vec(), why));
    }
}

const POLICY: &[Check] = &[
    ("spec.podSelector", Rule::Selector),
    ("spec.ingress[].ports[]", Rule::Code(port)),
    ("spec.ingress[].from[]", Rule::Code(peer)),
    ("spec.egress[].ports[]", Rule::Code(port)),
    ("spec.egress[].to[]", Rule::Code(peer)),
    ("spec", Rule::Code(two_types)),
];

const BLOCKS_WARNINGS: &[Check] = &[
    ("spec.ingress[].from[].ipBlock", Rule::All(BLOCK_WARNINGS)),
    ("spec.egress[].to[].ipBlock", Rule::All(BLOCK_WARNINGS)),
];

const BLOCK_WARNINGS: &[Check] =
    &[("cidr", Rule::Like(formats::range_warnings)), ("except[]", Rule::Like(formats::range_warnings))];

fn two_types(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let types = rules::texts(spec, "policyTypes");
    if types.len() > 2 {
        let why = "may not specify more than two policyTypes";
        return errors.push(FieldError::invalid(&path.child("policyTypes"), types, why));
    }
    rules::check(spec, path, &[("policyTypes[]", Rule::OneOf(&["Ingress", "Egress"]))], errors);
}

/// Defaults `policyTypes` to Ingress, plus Egress if the policy has egress rules.
fn policy_types(policy: &mut Object) {
    let egress = !policy.list_at("spec.egress").is_empty();
    visit(policy, "spec", &mut |spec| {
        if spec.get("policyTypes").and_then(Value::as_array).is_none_or(Vec::is_empty) {
            let types: &[&str] = if egress { &["Ingress", "Egress"] } else { &["Ingress"] };
            spec.insert("policyTypes".into(), types.into());
        }
    });
}

fn port(port: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let end = port.get("endPort").and_then(Value::as_i64);
    let mut refuse = |field: &str, value: i64, why: &str| {
        errors.push(FieldError::invalid(&path.child(field), value, why));
    };
    match (port.get("port"), end) {
        (Some(Value::Number(first)), Some(last)) => {
            let first = first.as_i64().unwrap_or_default();
            if last < first {
                refuse("endPort", first, "must be greater than or equal to `port`");
            }
            if !(1..=65535).contains(&last) {
                refuse("endPort", last, "must be between 1 and 65535, inclusive");
            }
        }
        (Some(Value::String(_)), Some(last)) => {
            refuse("endPort", last, "may not be specified when `port` is non-numeric");
        }
        (_, Some(last)) => refuse("endPort", last, "may not be specified when `port` is not specified"),
        _ => {}
    }
    let rules: &[Check] = &[
        ("protocol", Rule::OneOf(&["TCP", "UDP", "SCTP"])),
        ("port", Rule::Between(1, 65535)),
        ("port", Rule::Like(name::port_name)),
    ];
    rules::check(port, path, rules, errors);
}

/// Validates a NetworkPolicy peer: selectors, or an IP block with exceptions.
fn peer(peer: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let rules: &[Check] = &[
        ("podSelector", Rule::Selector),
        ("namespaceSelector", Rule::Selector),
        ("ipBlock.cidr", Rule::Required("")),
        ("ipBlock.cidr", Rule::Like(formats::range)),
        ("ipBlock", Rule::Code(exceptions)),
    ];
    rules::check(peer, path, rules, errors);
    let selected = has(peer, "podSelector") || has(peer, "namespaceSelector");
    match (selected, has(peer, "ipBlock")) {
        (false, false) => errors.push(FieldError::required(path, "must specify a peer")),
        (true, true) => {
            errors.push(FieldError::forbidden(path, "may not specify both ipBlock and another peer"));
        }
        _ => {}
    }
}

fn exceptions(block: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let Some(whole) = formats::parse_range(text(block, "cidr")) else { return };
    rules::check(block, path, &[("except[]", Rule::Like(formats::range))], errors);
    for (i, part) in rules::texts(block, "except").into_iter().enumerate() {
        let Some(range) = formats::parse_range(part) else { continue };
        if !whole.contains(&range) || whole.prefix_len() >= range.prefix_len() {
            let why = "must be a strict subset of `cidr`";
            errors.push(FieldError::invalid(&path.child("except").index(i), part, why));
        }
    }
}
