//! The strategy for Services: defaults by type, and the validation that needs no allocation. `alloc`
//! allocates cluster IPs and node ports, and `update` preserves them across updates.

mod addresses;
mod update;

use super::{
    formats,
    interface::Strategy,
    podcheck,
    rules::{self, Check, Rule, check, has, text},
    values::{items, list, map, number},
};
use api::{
    Object,
    meta::{
        field::{FieldError, Path},
        name,
    },
    schema::defaults::{fill, visit},
};
use serde_json::{Map, Value, json};
use std::collections::{HashMap, HashSet};

type Json = Map<String, Value>;

const ADDRESS: &str = "spec.clusterIP";
const ADDRESSES: &str = "spec.clusterIPs";
const FAMILIES: &str = "spec.ipFamilies";
const POLICY: &str = "spec.ipFamilyPolicy";

const TOPOLOGY_MODE: &str = "service.kubernetes.io/topology-mode";
/// The deprecated name of `TOPOLOGY_MODE`.
const TOPOLOGY_HINTS: &str = "service.kubernetes.io/topology-aware-hints";
/// The annotation that stands in for `loadBalancerSourceRanges`.
const SOURCE_RANGES: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
const ONLY_BALANCERS: &str = "may only be used when `type` is 'LoadBalancer'";

pub(super) struct Service;

const RULES: &[Check] =
    &[("", Rule::Code(annotations)), ("spec", Rule::All(SPEC)), ("", Rule::Change(update::validate))];

const SPEC: &[Check] = &[
    ("", Rule::Code(by_type)),
    ("", Rule::Code(ports)),
    ("ports[].name", Rule::Like(name::dns1123_label)),
    ("ports[].port", Rule::Between(1, 65535)),
    ("ports[].protocol", Rule::OneOf(&["SCTP", "TCP", "UDP"])),
    ("ports[].appProtocol", Rule::Like(name::qualified_name)),
    ("selector", Rule::Code(|labels, path, errors| errors.extend(super::meta::labels(Some(labels), path)))),
    ("sessionAffinity", Rule::OneOf(&["ClientIP", "None"])),
    ("", Rule::Code(affinity)),
    ("externalIPs[]", Rule::Like(formats::endpoint)),
    ("type", Rule::OneOf(&["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"])),
    ("", Rule::Code(load_balancer)),
    ("", Rule::Code(external_traffic)),
    ("internalTrafficPolicy", Rule::OneOf(&["Cluster", "Local"])),
    ("trafficDistribution", Rule::OneOf(&["PreferClose", "PreferSameZone", "PreferSameNode"])),
];

const STATUS: &[Check] = &[
    ("status.loadBalancer.ingress[].ip", Rule::Like(formats::address)),
    ("status.loadBalancer.ingress[]", Rule::Code(ip_mode)),
    ("status.loadBalancer.ingress[].hostname", Rule::Like(formats::host_name)),
];

const WARNINGS: &[Check] = &[
    ("spec.clusterIPs[]", Rule::Like(formats::address_warning)),
    ("spec.externalIPs[]", Rule::Like(formats::address_warning)),
    ("spec.loadBalancerIP", Rule::Like(formats::address_warning)),
    ("spec.loadBalancerSourceRanges[]", Rule::Like(formats::range_warnings)),
];

impl Strategy for Service {
    fn has_status(&self) -> bool {
        true
    }

    fn default(&self, object: &mut Object) {
        fill(
            object,
            "",
            &[
                ("spec.type", "\"ClusterIP\""),
                ("spec.sessionAffinity", "\"None\""),
                ("spec.ports[].protocol", "\"TCP\""),
            ],
        );
        visit(object, "spec.ports[]", &mut |port| {
            let unset = port.get("targetPort").is_none_or(|t| t.is_null() || *t == 0 || *t == "");
            if let Some(number) = port.get("port").cloned().filter(|_| unset) {
                port.insert("targetPort".into(), number);
            }
        });
        match object.str_at("spec.sessionAffinity") {
            "ClientIP" => {
                fill(object, "", &[("spec.sessionAffinityConfig!.clientIP!.timeoutSeconds", "10800")]);
            }
            "None" => drop(object.remove("spec.sessionAffinityConfig")),
            _ => {}
        }
        if externally_accessible(object) {
            fill(object, "", &[("spec.externalTrafficPolicy", "\"Cluster\"")]);
        }
        if object.str_at("spec.type") == "LoadBalancer" {
            fill(object, "", &[("spec.allocateLoadBalancerNodePorts", "true")]);
            visit(object, "status.loadBalancer.ingress[]", &mut |ingress| {
                if has(ingress, "ip") && !has(ingress, "ipMode") {
                    ingress.insert("ipMode".into(), "VIP".into());
                }
            });
        }
        if matches!(object.str_at("spec.type"), "ClusterIP" | "NodePort" | "LoadBalancer") {
            fill(object, "", &[("spec.internalTrafficPolicy", "\"Cluster\"")]);
        }
    }

    fn prepare_create(&self, object: &mut Object) {
        let address = object.str_at(ADDRESS).to_owned();
        if !address.is_empty() && object.list_at(ADDRESSES).is_empty() {
            object.set(ADDRESSES, json!([address]));
        }
        addresses::prepare(object, None);
        share_node_ports(object);
    }

    fn prepare_update(&self, new: &mut Object, old: &Object) {
        update::prepare(new, old);
    }

    fn validate(&self, new: &Object, old: Option<&Object>) -> Vec<FieldError> {
        let stages = [addresses::RULES, addresses::POLICY_RULES, RULES];
        let stages = stages.into_iter().skip(if has_address(new) { 0 } else { 2 });
        stages
            .map(|stage| rules::validate(stage, new, old))
            .find(|errors| !errors.is_empty())
            .unwrap_or_default()
    }

    fn validate_subresource(&self, _: &str, new: &Object, old: &Object) -> Vec<FieldError> {
        let at = "status.loadBalancer.ingress";
        if new.str_at("spec.type") != "LoadBalancer" && !new.list_at(at).is_empty() {
            let why = "may only be used when `spec.type` is 'LoadBalancer'";
            return vec![FieldError::forbidden(&Path::new(at), why)];
        }
        rules::validate(STATUS, new, Some(old))
    }

    fn warnings(&self, new: &Object) -> Vec<String> {
        let mut found = rules::warnings(new, WARNINGS);
        if new.annotation(TOPOLOGY_HINTS).is_some() {
            found.push(format!(
                "annotation {TOPOLOGY_HINTS} is deprecated, please use {TOPOLOGY_MODE} instead"
            ));
        }
        let set = |field: &str| new.get(field).is_some_and(|value| !rules::is_empty(value));
        if is_headless(new) {
            let odd = [
                ("spec.loadBalancerIP", set("spec.loadBalancerIP")),
                ("spec.externalIPs", set("spec.externalIPs")),
                ("spec.SessionAffinity", new.str_at("spec.sessionAffinity") == "ClientIP"),
            ];
            let odd = odd.into_iter().filter(|(_, is)| *is);
            found.extend(odd.map(|(field, _)| format!("{field} is ignored for headless services")));
        }
        let by_name = new.str_at("spec.type") == "ExternalName";
        if by_name && set("spec.externalIPs") {
            found.push("spec.externalIPs is ignored when spec.type is \"ExternalName\"".into());
        }
        if !by_name && set("spec.externalName") {
            found.push("spec.externalName is ignored when spec.type is not \"ExternalName\"".into());
        }
        if new.str_at("spec.trafficDistribution") == "PreferClose" {
            found.push(
                "spec.trafficDistribution: \"PreferClose\" is deprecated; use \"PreferSameZone\"".into(),
            );
        }
        found
    }

    fn check_name(&self, name: &str) -> Vec<String> {
        name::dns1123_label(name)
    }
}

fn is_headless(service: &Object) -> bool {
    service.str_at(ADDRESS) == "None"
}

fn has_address(service: &Object) -> bool {
    service.str_at("spec.type") != "ExternalName"
}

fn externally_accessible(service: &Object) -> bool {
    service.map_at("spec").is_some_and(is_exposed)
}

fn is_exposed(spec: &Json) -> bool {
    match text(spec, "type") {
        "LoadBalancer" | "NodePort" => true,
        "ClusterIP" => list(spec, "externalIPs").next().is_some(),
        _ => false,
    }
}

fn same(a: &Object, b: &Object, field: &str) -> bool {
    super::values::same(a.get(field), b.get(field))
}

/// In a new Service, a port without a node port gets the one that is requested for the same port number.
fn share_node_ports(service: &mut Object) {
    if service.str_at("spec.type") != "NodePort" && !service.bool_at("spec.allocateLoadBalancerNodePorts") {
        return;
    }
    let pair = |port: &Value| port["port"].as_i64().zip(port["nodePort"].as_i64());
    let requested: HashMap<i64, i64> = service.list_at("spec.ports").iter().rev().filter_map(pair).collect();
    visit(service, "spec.ports[]", &mut |port| {
        if let Some(shared) = number(port, "port").and_then(|number| requested.get(&number)) {
            port.entry("nodePort").or_insert_with(|| json!(shared));
        }
    });
}

fn annotations(service: &Json, _: &Path, errors: &mut Vec<FieldError>) {
    let Some(all) = map(service, "metadata").and_then(|metadata| map(metadata, "annotations")) else {
        return;
    };
    let at = |key: &str| Path::new("metadata").child("annotations").key(key);
    if let (Some(mode), Some(hints)) = (all.get(TOPOLOGY_MODE), all.get(TOPOLOGY_HINTS))
        && mode != hints
    {
        let why = format!("must match annotations[{TOPOLOGY_HINTS}] when both are specified");
        errors.push(FieldError::invalid(&at(TOPOLOGY_MODE), mode.clone(), why));
    }
    let spec = map(service, "spec").filter(|spec| !has(spec, "loadBalancerSourceRanges"));
    let Some(spec) = spec.filter(|_| has(all, SOURCE_RANGES)) else { return };
    if text(spec, "type") != "LoadBalancer" {
        errors.push(FieldError::forbidden(&at(SOURCE_RANGES), ONLY_BALANCERS));
    }
    let ranges = text(all, SOURCE_RANGES).trim();
    for range in ranges.split(',').map(str::trim).filter(|_| !ranges.is_empty()) {
        let texts = formats::range(range).into_iter();
        errors.extend(texts.map(|why| FieldError::invalid(&at(SOURCE_RANGES), range, why)));
    }
}

fn by_type(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let (kind, headless) = (text(spec, "type"), text(spec, "clusterIP") == "None");
    if kind == "ExternalName" {
        return external_name(spec, path, errors);
    }
    if items(spec, "ports").is_empty() && !headless {
        errors.push(FieldError::required(&path.child("ports"), ""));
    }
    if headless && matches!(kind, "NodePort" | "LoadBalancer") {
        let why = format!("may not be set to 'None' for {kind} services");
        errors.push(FieldError::invalid(&path.child("clusterIPs").index(0), "None", why));
    }
}

fn external_name(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    for field in ["clusterIPs", "ipFamilies", "ipFamilyPolicy"].into_iter().filter(|field| has(spec, field)) {
        errors.push(FieldError::forbidden(&path.child(field), "may not be set for ExternalName services"));
    }
    // A trailing dot marks a fully qualified name.
    let (at, target) = (path.child("externalName"), text(spec, "externalName"));
    let target = target.strip_suffix('.').unwrap_or(target);
    if target.is_empty() {
        errors.push(FieldError::required(&at, ""));
    } else {
        let texts = name::dns1123_subdomain(target).into_iter();
        errors.extend(texts.map(|text| FieldError::invalid(&at, target, text)));
    }
}

fn ports(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let ports = items(spec, "ports");
    let (mut names, mut numbers, mut outside) = (HashSet::new(), HashSet::new(), HashSet::new());
    for (i, port) in ports.iter().enumerate() {
        let (at, name, protocol) = (path.child("ports").index(i), text(port, "name"), text(port, "protocol"));
        if name.is_empty() && ports.len() > 1 {
            errors.push(FieldError::required(&at.child("name"), ""));
        }
        if !name.is_empty() && !names.insert(name) {
            errors.push(FieldError::duplicate(&at.child("name"), name));
        }
        podcheck::validate_port(port.get("targetPort"), &at.child("targetPort"), errors);
        let number_of = |field: &str| number(port, field).unwrap_or(0);
        if !numbers.insert((number_of("port"), protocol)) {
            let value = json!({"port": number_of("port"), "protocol": protocol});
            errors.push(FieldError::duplicate(&at, value));
        }
        let node_port = number_of("nodePort");
        if node_port != 0 && text(spec, "type") == "ClusterIP" {
            let why = "may not be used when `type` is 'ClusterIP'";
            errors.push(FieldError::forbidden(&at.child("nodePort"), why));
        }
        if node_port != 0 && !outside.insert((node_port, protocol)) {
            errors.push(FieldError::duplicate(&at.child("nodePort"), node_port));
        }
    }
}

fn affinity(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    const TIMEOUT: &[Check] = &[(
        "sessionAffinityConfig.clientIP.timeoutSeconds",
        Rule::Within(1, 86400, "must be greater than 0 and less than 86400"),
    )];
    if text(spec, "sessionAffinity") == "ClientIP" {
        check(spec, path, TIMEOUT, errors);
    }
}

/// Validates the fields that only a LoadBalancer may have.
fn load_balancer(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    // Kubernetes' errors spell this field with a capital letter.
    const RANGES: &str = "LoadBalancerSourceRanges";
    for (i, range) in rules::texts(spec, "loadBalancerSourceRanges").into_iter().map(str::trim).enumerate() {
        let texts = formats::range(range).into_iter();
        errors.extend(texts.map(|why| FieldError::invalid(&path.child(RANGES).index(i), range, why)));
    }
    if text(spec, "type") == "LoadBalancer" {
        return check(spec, path, &[("loadBalancerClass", Rule::Like(name::qualified_name))], errors);
    }
    for field in ["loadBalancerSourceRanges", "allocateLoadBalancerNodePorts", "loadBalancerClass"] {
        let shown = if field.eq_ignore_ascii_case(RANGES) { RANGES } else { field };
        errors.extend(has(spec, field).then(|| FieldError::forbidden(&path.child(shown), ONLY_BALANCERS)));
    }
}

fn external_traffic(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let (policy, at) = (text(spec, "externalTrafficPolicy"), path.child("externalTrafficPolicy"));
    if is_exposed(spec) && !matches!(policy, "Cluster" | "Local") {
        errors.push(FieldError::not_supported(&at, policy, &["Cluster", "Local"]));
    } else if !is_exposed(spec) && !policy.is_empty() {
        errors.push(FieldError::invalid(&at, policy, "may only be set for externally-accessible services"));
    }
    let why = match number(spec, "healthCheckNodePort") {
        None => return,
        Some(_) if text(spec, "type") != "LoadBalancer" || policy != "Local" => {
            "may only be set when `type` is 'LoadBalancer' and `externalTrafficPolicy` is 'Local'"
        }
        Some(1..=65535) => return,
        Some(_) => "must be between 1 and 65535, inclusive",
    };
    let field = "healthCheckNodePort";
    errors.push(FieldError::invalid(&path.child(field), number(spec, field), why));
}

fn ip_mode(ingress: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let at = path.child("ipMode");
    match (has(ingress, "ip"), has(ingress, "ipMode")) {
        (true, false) => errors.push(FieldError::required(&at, "must be specified when `ip` is set")),
        (false, true) => errors.push(FieldError::forbidden(&at, "may not be specified when `ip` is not set")),
        _ => check(ingress, path, &[("ipMode", Rule::OneOf(&["Proxy", "VIP"]))], errors),
    }
}

#[cfg(test)]
mod tests;
