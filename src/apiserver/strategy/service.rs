//! The strategy for Services: defaults by type, and the validation that needs no allocation. `alloc`
//! allocates cluster IPs and node ports, and `update` preserves them across updates.

mod update;

use super::{
    interface::Strategy,
    podcheck,
    rules::{Check, Rule, check, text},
    values::{items, map, number},
};
use api::{
    Object,
    meta::{
        field::{FieldError, Path},
        name,
    },
    schema::defaults::{fill, visit},
};
use serde_json::{Value, json};
use std::collections::HashSet;

pub(super) struct Service;

const SPEC: &[Check] = &[
    ("type", Rule::OneOf(&["ClusterIP", "ExternalName", "LoadBalancer", "NodePort"])),
    ("sessionAffinity", Rule::OneOf(&["ClientIP", "None"])),
    (
        "sessionAffinityConfig.clientIP.timeoutSeconds",
        Rule::Within(1, 86400, "must be greater than 0 and less than 86400"),
    ),
    ("internalTrafficPolicy", Rule::OneOf(&["Cluster", "Local"])),
    ("trafficDistribution", Rule::OneOf(&["PreferClose", "PreferSameZone", "PreferSameNode"])),
    ("ipFamilyPolicy", Rule::OneOf(&["PreferDualStack", "RequireDualStack", "SingleStack"])),
    ("ipFamilies[]", Rule::OneOf(&["IPv4", "IPv6"])),
    ("externalIPs[]", Rule::Like(podcheck::address)),
    ("loadBalancerClass", Rule::Like(name::qualified_name)),
    ("healthCheckNodePort", Rule::Port),
    ("ports[].name", Rule::Like(name::dns1123_label)),
    ("ports[].port", Rule::Between(1, 65535)),
    ("ports[].nodePort", Rule::Port),
    ("ports[].protocol", Rule::OneOf(&["SCTP", "TCP", "UDP"])),
    ("ports[].appProtocol", Rule::Like(name::qualified_name)),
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
        }
        if object.str_at("spec.type") != "ExternalName" {
            fill(object, "", &[("spec.internalTrafficPolicy", "\"Cluster\"")]);
        }
    }

    fn prepare_create(&self, object: &mut Object) {
        let address = object.str_at("spec.clusterIP").to_owned();
        if !address.is_empty() && object.list_at("spec.clusterIPs").is_empty() {
            object.set("spec.clusterIPs", json!([address]));
        }
    }

    fn prepare_update(&self, new: &mut Object, old: &Object) {
        update::prepare(new, old);
    }

    fn validate(&self, new: &Object, old: Option<&Object>) -> Vec<FieldError> {
        let path = Path::new("spec");
        let Some(spec) = new.map_at("spec") else { return vec![FieldError::required(&path, "")] };
        let mut errors = Vec::new();
        check(spec, &path, SPEC, &mut errors);
        errors.extend(super::meta::labels(new.map_at("spec.selector"), &path.child("selector")));
        let kind = new.str_at("spec.type");
        if kind == "ExternalName" {
            external_name(new, &path, &mut errors);
        } else if items(spec, "ports").is_empty() && !is_headless(new) {
            errors.push(FieldError::required(&path.child("ports"), ""));
        }
        if is_headless(new) && matches!(kind, "NodePort" | "LoadBalancer") {
            let why = format!("may not be set to 'None' for {kind} services");
            errors.push(FieldError::invalid(&path.child("clusterIPs").index(0), "None", why));
        }
        ports(new, &path.child("ports"), &mut errors);
        addresses(new, &path, &mut errors);
        dependents(new, &path, &mut errors);
        if let Some(old) = old {
            update::validate(new, old, &mut errors);
        }
        errors
    }

    fn warnings(&self, new: &Object) -> Vec<String> {
        let mut found = Vec::new();
        let set = |field: &str| new.get(field).is_some_and(|value| !super::rules::is_empty(value));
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
        name::dns1035_label(name)
    }
}

fn is_headless(service: &Object) -> bool {
    service.str_at("spec.clusterIP") == "None"
}

fn externally_accessible(service: &Object) -> bool {
    match service.str_at("spec.type") {
        "LoadBalancer" | "NodePort" => true,
        "ClusterIP" => !service.list_at("spec.externalIPs").is_empty(),
        _ => false,
    }
}

fn same(a: &Object, b: &Object, field: &str) -> bool {
    super::values::same(a.get(field), b.get(field))
}

fn external_name(new: &Object, path: &Path, errors: &mut Vec<FieldError>) {
    for field in ["clusterIPs", "ipFamilies", "ipFamilyPolicy"] {
        if new.get(&format!("spec.{field}")).is_some_and(|value| !super::rules::is_empty(value)) {
            errors
                .push(FieldError::forbidden(&path.child(field), "may not be set for ExternalName services"));
        }
    }
    // A trailing dot marks a fully qualified name.
    let (at, target) = (path.child("externalName"), new.str_at("spec.externalName"));
    let target = target.strip_suffix('.').unwrap_or(target);
    if target.is_empty() {
        errors.push(FieldError::required(&at, ""));
    } else {
        let texts = name::dns1123_subdomain(target).into_iter();
        errors.extend(texts.map(|text| FieldError::invalid(&at, target, text)));
    }
}

fn ports(new: &Object, path: &Path, errors: &mut Vec<FieldError>) {
    let Some(spec) = new.map_at("spec") else { return };
    let ports = items(spec, "ports");
    let (mut names, mut numbers, mut outside) = (HashSet::new(), HashSet::new(), HashSet::new());
    for (i, port) in ports.iter().enumerate() {
        let (at, name, protocol) = (path.index(i), text(port, "name"), text(port, "protocol"));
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
        if node_port != 0 && new.str_at("spec.type") == "ClusterIP" {
            let why = "may not be used when `type` is 'ClusterIP'";
            errors.push(FieldError::forbidden(&at.child("nodePort"), why));
        }
        if node_port != 0 && !outside.insert((node_port, protocol)) {
            errors.push(FieldError::duplicate(&at.child("nodePort"), node_port));
        }
    }
}

/// Validates the requested `clusterIP` and `clusterIPs`.
fn addresses(new: &Object, path: &Path, errors: &mut Vec<FieldError>) {
    if new.str_at("spec.type") == "ExternalName" {
        return;
    }
    let (one, all, at) =
        (new.str_at("spec.clusterIP"), new.list_at("spec.clusterIPs"), path.child("clusterIPs"));
    let mut refuse = |at: &Path, why: &str| errors.push(FieldError::invalid(at, all.to_vec(), why));
    match all.first().and_then(Value::as_str) {
        Some(_) if one.is_empty() => refuse(&at, "must be empty when `clusterIP` is not specified"),
        Some(first) if first != one => refuse(&at, "first value must match `clusterIP`"),
        _ => {}
    }
    if all.len() > 1 && all[0] == "None" {
        refuse(&at, "'None' must be the first and only value");
    }
    if all.len() > 2 {
        refuse(&at, "may only hold up to 2 values");
    }
    for (i, address) in all.iter().filter_map(Value::as_str).enumerate().filter(|(_, a)| *a != "None") {
        let texts = podcheck::address(address).into_iter();
        errors.extend(texts.map(|text| FieldError::invalid(&at.index(i), address, text)));
    }
}

/// Validates the fields that only some Service types may have.
fn dependents(new: &Object, path: &Path, errors: &mut Vec<FieldError>) {
    let spec = new.map_at("spec").cloned().unwrap_or_default();
    let set = |field: &str| match spec.get(field) {
        None | Some(Value::Null) => false,
        Some(Value::Array(items)) => !items.is_empty(),
        Some(value) => *value != 0,
    };
    if new.str_at("spec.type") != "LoadBalancer" {
        let fields = ["allocateLoadBalancerNodePorts", "loadBalancerClass", "loadBalancerSourceRanges"];
        for field in fields.into_iter().filter(|field| set(field)) {
            let why = "may only be used when `type` is 'LoadBalancer'";
            errors.push(FieldError::forbidden(&path.child(field), why));
        }
    }
    let policy = text(&spec, "externalTrafficPolicy");
    let at = path.child("externalTrafficPolicy");
    if externally_accessible(new) && !matches!(policy, "Cluster" | "Local") {
        errors.push(FieldError::not_supported(&at, policy, &["Cluster", "Local"]));
    } else if !externally_accessible(new) && !policy.is_empty() {
        errors.push(FieldError::invalid(&at, policy, "may only be set for externally-accessible services"));
    }
    if set("healthCheckNodePort") && !(new.str_at("spec.type") == "LoadBalancer" && policy == "Local") {
        let why = "may only be set when `type` is 'LoadBalancer' and `externalTrafficPolicy` is 'Local'";
        errors.push(FieldError::invalid(
            &path.child("healthCheckNodePort"),
            spec["healthCheckNodePort"].clone(),
            why,
        ));
    }
    if text(&spec, "sessionAffinity") == "None" && map(&spec, "sessionAffinityConfig").is_some() {
        let why = "must not be set when session affinity is None";
        errors.push(FieldError::forbidden(&path.child("sessionAffinityConfig"), why));
    }
}

#[cfg(test)]
mod tests;
