//! Updates of a Service. Allocated values are preserved when the client omits them. When the type changes,
//! fields that only the old type needed are dropped; if the client also changed such a field, validation
//! rejects the update.

use super::{
    ADDRESS, ADDRESSES, FAMILIES, POLICY, addresses, externally_accessible, has_address, is_headless, same,
};
use api::{
    Object,
    meta::field::{FieldError, Path},
};
use serde_json::{Value, json};
use std::collections::{BTreeSet, HashMap};

const HEALTH: &str = "spec.healthCheckNodePort";

fn has_node_ports(service: &Object) -> bool {
    matches!(service.str_at("spec.type"), "NodePort" | "LoadBalancer")
}

fn has_health_check(service: &Object) -> bool {
    service.str_at("spec.type") == "LoadBalancer" && service.str_at("spec.externalTrafficPolicy") == "Local"
}

fn node_port(port: &Value) -> i64 {
    port["nodePort"].as_i64().unwrap_or(0)
}

fn node_ports(service: &Object) -> BTreeSet<i64> {
    service.list_at("spec.ports").iter().map(node_port).filter(|port| *port != 0).collect()
}

/// Preserves allocated values that the client omitted, and drops the fields that the new type does not need.
pub(super) fn prepare(new: &mut Object, old: &Object) {
    if has_address(old) && has_address(new) {
        inherit_address(new, old);
    }
    sync_cluster_ips(new, old);
    addresses::prepare(new, Some(old));
    if has_node_ports(old) && has_node_ports(new) {
        inherit_ports(new, old);
    }
    if has_health_check(old) && has_health_check(new) && new.i64_at(HEALTH).unwrap_or(0) == 0 {
        inherit(new, old, HEALTH);
    }
    drop_dependents(new, old);
}

fn inherit(new: &mut Object, old: &Object, field: &str) {
    match old.get(field) {
        Some(value) => new.set(field, value.clone()),
        None => drop(new.remove(field)),
    }
}

/// Preserves the addresses, and the IP families that follow from them.
fn inherit_address(new: &mut Object, old: &Object) {
    if new.str_at(ADDRESS).is_empty() {
        inherit(new, old, ADDRESS);
    }
    if new.list_at(ADDRESSES).is_empty() {
        inherit(new, old, ADDRESSES);
    }
    if new.list_at(FAMILIES).is_empty() && !is_headless(new) && same(new, old, ADDRESS) {
        inherit(new, old, FAMILIES);
    }
}

/// A client that knows only `clusterIP` changes `clusterIPs` through it.
fn sync_cluster_ips(new: &mut Object, old: &Object) {
    if same(new, old, ADDRESS) {
        if new.list_at(ADDRESSES).is_empty() {
            inherit(new, old, ADDRESSES);
        }
    } else if same(new, old, ADDRESSES) {
        match new.str_at(ADDRESS).to_owned() {
            address if address.is_empty() => drop(new.remove(ADDRESSES)),
            address => new.set(ADDRESSES, json!([address])),
        }
    }
}

/// A port keeps its node port as long as it keeps its name, unless another port has taken that number.
fn inherit_ports(new: &mut Object, old: &Object) {
    let used: BTreeSet<i64> = node_ports(old).intersection(&node_ports(new)).copied().collect();
    let named = old
        .list_at("spec.ports")
        .iter()
        .map(|port| (port["name"].as_str().unwrap_or_default(), node_port(port)));
    let before: HashMap<&str, i64> = named.collect();
    let ports = new.get_mut("spec.ports").and_then(Value::as_array_mut);
    for port in ports.into_iter().flatten().filter(|port| node_port(port) == 0) {
        let number = before.get(port["name"].as_str().unwrap_or_default()).copied().unwrap_or(0);
        if number != 0 && !used.contains(&number) {
            port["nodePort"] = json!(number);
        }
    }
}

fn drop_dependents(new: &mut Object, old: &Object) {
    if has_address(old) && !has_address(new) {
        if same(new, old, ADDRESS) && same(new, old, ADDRESSES) {
            new.remove(ADDRESS);
            new.remove(ADDRESSES);
        }
        for field in [FAMILIES, POLICY] {
            drop_same(new, old, field);
        }
    }
    if has_node_ports(old) && !has_node_ports(new) && node_ports(old).is_superset(&node_ports(new)) {
        let ports = new.get_mut("spec.ports").and_then(Value::as_array_mut);
        for port in ports.into_iter().flatten().filter_map(Value::as_object_mut) {
            port.remove("nodePort");
        }
    }
    if has_health_check(old) && !has_health_check(new) {
        drop_same(new, old, HEALTH);
    }
    let balanced = |service: &Object| service.str_at("spec.type") == "LoadBalancer";
    if balanced(old) && !balanced(new) {
        drop_same(new, old, "spec.allocateLoadBalancerNodePorts");
        drop_same(new, old, "spec.loadBalancerClass");
    }
    if externally_accessible(old) && !externally_accessible(new) {
        drop_same(new, old, "spec.externalTrafficPolicy");
    }
    if !balanced(new) {
        new.set("status.loadBalancer", json!({}));
    }
}

fn drop_same(new: &mut Object, old: &Object, field: &str) {
    if same(new, old, field) {
        new.remove(field);
    }
}

/// Rejects changes to fields that are immutable once set, because clients and load balancers depend on them.
pub(super) fn validate(new: &Object, old: &Object, errors: &mut Vec<FieldError>) {
    let path = Path::new("spec");
    let settled = "may not change once set";
    let both = has_address(old) && has_address(new);
    if both && !(is_headless(old) && is_headless(new)) {
        let (before, after) = (old.list_at(ADDRESSES), new.list_at(ADDRESSES));
        for i in changed(before, after) {
            errors.push(FieldError::invalid(&Path::new(ADDRESSES).index(i), after.to_vec(), settled));
        }
    }
    if both && !is_headless(old) && !is_headless(new) {
        let (before, after) = (old.list_at(FAMILIES), new.list_at(FAMILIES));
        if changed(before, after).next().is_some() {
            errors.push(FieldError::invalid(&Path::new(FAMILIES).index(0), after.to_vec(), settled));
        }
    }
    let balanced = |service: &Object| service.str_at("spec.type") == "LoadBalancer";
    if balanced(old) && balanced(new) && !same(new, old, "spec.loadBalancerClass") {
        let class = new.get("spec.loadBalancerClass").cloned();
        errors.push(FieldError::invalid(&path.child("loadBalancerClass"), class, settled));
    }
    if has_health_check(old) && has_health_check(new) && !same(new, old, HEALTH) {
        errors.push(FieldError::forbidden(&path.child("healthCheckNodePort"), "field is immutable"));
    }
}

/// The places at which two lists differ, as far as both reach.
fn changed(before: &[Value], after: &[Value]) -> impl Iterator<Item = usize> {
    before.iter().zip(after).enumerate().filter(|(_, (a, b))| a != b).map(|(i, _)| i)
}
