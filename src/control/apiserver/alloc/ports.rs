//! Pure functions that read the node ports of a Service.

use std::collections::BTreeSet;

use api::Object;
use serde_json::Value;

/// Whether services of this type can have node ports.
pub(super) fn allowed(service: &Object) -> bool {
    matches!(service.str_at("spec.type"), "NodePort" | "LoadBalancer")
}

/// Whether every port of the service gets a node port.
pub(super) fn wanted(service: &Object) -> bool {
    match service.str_at("spec.type") {
        "NodePort" => true,
        "LoadBalancer" => service.get("spec.allocateLoadBalancerNodePorts") != Some(&Value::Bool(false)),
        _ => false,
    }
}

/// Whether the service needs a port for health checks of a load balancer.
pub(super) fn wants_health_check(service: &Object) -> bool {
    service.str_at("spec.type") == "LoadBalancer" && service.str_at("spec.externalTrafficPolicy") == "Local"
}

fn node_port(port: &Value) -> Option<u16> {
    let number = port.get("nodePort").and_then(Value::as_u64)?;
    u16::try_from(number).ok().filter(|number| *number != 0)
}

/// All node ports a service has.
pub(super) fn of(service: &Object) -> BTreeSet<u16> {
    if !allowed(service) {
        return BTreeSet::new();
    }
    let health = service.i64_at("spec.healthCheckNodePort").and_then(|port| u16::try_from(port).ok());
    let ports = service.list_at("spec.ports").iter().filter_map(node_port);
    ports.chain(health.filter(|port| *port != 0)).collect()
}
