//! Resolves a Service and port to the address of a ready endpoint.

use super::{
    address::{self, Name},
    dial::Target,
};
use crate::server::Server;
use api::{Object, meta::status::Status};
use serde_json::Value;
use std::{net::IpAddr, sync::Arc};

/// Why a request did not reach a Service.
#[derive(Debug)]
pub(crate) enum Error {
    /// The Service lacks the port, or has no ready endpoint for it. Holds the message.
    NoEndpoints(String),
    /// Any other failure.
    Other(Status),
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        Self::Other(status)
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        match error {
            Error::NoEndpoints(message) => Status::service_unavailable(message),
            Error::Other(status) => status,
        }
    }
}

/// The TLS configuration for a backend that is not verified, or `None` for plain HTTP.
pub(crate) fn tls(https: bool) -> Option<Arc<rustls::ClientConfig>> {
    https.then(serve::unverified)
}

/// The host to dial for the address of a pod on `node`, if connections to it are allowed.
pub(crate) fn allowed_host(server: &Server, ip: IpAddr, node: &str) -> api::Result<String> {
    if !address::is_allowed(ip) {
        return Err(Status::bad_request("address not allowed"));
    }
    let (host, node) = (ip.to_string(), server.cached_get(&server.resource("", "nodes"), "", node));
    Ok(node.and_then(|node| address::through_tunnel(&node, &host)).unwrap_or(host))
}

/// The server of a webhook or an APIService: like [`endpoint`], or the host that an ExternalName Service names.
/// The `proxy` subresource does not follow such names, because any user of the namespace could choose them.
pub(crate) fn backend(server: &Server, namespace: &str, name: &Name<'_>) -> Result<Target, Error> {
    let service = server.cached_get(&server.resource("", "services"), namespace, name.name);
    match (service, name.port.parse()) {
        (Some(service), Ok(port)) if service.str_at("spec.type") == "ExternalName" => {
            Ok(Target { host: service.str_at("spec.externalName").to_owned(), port, ..Target::default() })
        }
        _ => endpoint(server, namespace, name),
    }
}

/// A random ready endpoint of a Service.
pub(crate) fn endpoint(server: &Server, namespace: &str, name: &Name<'_>) -> Result<Target, Error> {
    let services = server.resource("", "services");
    let Some(service) = server.cached_get(&services, namespace, name.name) else {
        return Err(Status::not_found(&services.group_resource(), name.name).into());
    };
    let Some(port_name) = port_name(&service, name.port) else {
        return Err(Error::NoEndpoints(format!(
            "no service port {:?} found for service {:?}",
            name.port, name.name
        )));
    };
    let slices = server.cached_list(&server.resource("discovery.k8s.io", "endpointslices"), Some(namespace));
    let own = slices.iter().filter(|slice| slice.label("kubernetes.io/service-name") == Some(name.name));
    let ends: Vec<_> = own.flat_map(|slice| ready_addresses(slice, &port_name)).collect();
    if ends.is_empty() {
        return Err(Error::NoEndpoints(format!("no endpoints available for service {:?}", name.name)));
    }
    let (ip, port, node) = ends[rand::random_range(0..ends.len())];
    Ok(Target { host: allowed_host(server, ip, node)?, port, tls: tls(name.https), ..Target::default() })
}

/// The name of the Service port that `wanted` selects: by number, by name, or the first port if empty.
fn port_name(service: &Object, wanted: &str) -> Option<String> {
    let name = |port: &Value| port.get("name").and_then(Value::as_str).unwrap_or_default().to_owned();
    let ports = service.list_at("spec.ports");
    let number = wanted.parse::<u64>().ok();
    let found = ports.iter().find(|port| match (wanted, number) {
        ("", _) => true,
        (_, Some(number)) => port.get("port").and_then(Value::as_u64) == Some(number),
        (wanted, None) => name(port) == wanted,
    });
    found.map(name)
}

/// The ready endpoints of a slice for a port, each with the name of its node.
fn ready_addresses<'a>(slice: &'a Object, port_name: &str) -> Vec<(IpAddr, u16, &'a str)> {
    let text =
        |value: &Value, field: &str| value.get(field).and_then(Value::as_str).unwrap_or_default().to_owned();
    let port = slice.list_at("ports").iter().find(|port| text(port, "name") == port_name);
    let port = port.and_then(|port| port.get("port")?.as_u64()).and_then(|port| u16::try_from(port).ok());
    let Some(port) = port else { return Vec::new() };
    let is_ready =
        |end: &&Value| end.get("conditions").and_then(|c| c.get("ready")) != Some(&Value::Bool(false));
    let address = |end: &Value| end.get("addresses")?.as_array()?.first()?.as_str()?.parse::<IpAddr>().ok();
    let ready = slice.list_at("endpoints").iter().filter(is_ready);
    ready
        .filter_map(|end| Some((address(end)?, port, end["nodeName"].as_str().unwrap_or_default())))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn service_ports() {
        let service = Object::try_from(json!({"spec": {"ports": [
            {"name": "http", "port": 80}, {"name": "metrics", "port": 9090},
        ]}}))
        .unwrap();
        let check =
            |wanted: &str, expect: Option<&str>| assert_eq!(port_name(&service, wanted).as_deref(), expect);
        check("", Some("http"));
        check("9090", Some("metrics"));
        check("metrics", Some("metrics"));
        check("81", None);
        check("other", None);
    }

    #[test]
    fn ready_endpoints() {
        let slice = Object::try_from(json!({
            "ports": [{"name": "http", "port": 8080}],
            "endpoints": [
                {"addresses": ["10.0.0.1"], "conditions": {"ready": true}},
                {"addresses": ["10.0.0.2"], "conditions": {"ready": false}},
                {"addresses": ["10.0.0.3"]},
            ],
        }))
        .unwrap();
        let ends: Vec<String> =
            ready_addresses(&slice, "http").iter().map(|(ip, port, _)| format!("{ip}:{port}")).collect();
        assert_eq!(ends, ["10.0.0.1:8080", "10.0.0.3:8080"]);
        assert!(ready_addresses(&slice, "other").is_empty());
    }
}
