//! Proxy targets: parses names of the form `[SCHEME:]NAME[:PORT]` and checks which addresses are allowed. No
//! I/O.

use std::net::IpAddr;

use api::{Object, meta::network::BEHIND_NAT};
use ipnet::IpNet;
use serde_json::Value;

/// The parsed target name of a proxy request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Name<'a> {
    /// Whether to use TLS.
    pub(crate) https: bool,
    pub(crate) name: &'a str,
    /// A port's number or name; empty for the default.
    pub(crate) port: &'a str,
}

/// Reads `NAME`, `NAME:PORT`, `SCHEME:NAME:` or `SCHEME:NAME:PORT`.
pub(crate) fn split(text: &str) -> Option<Name<'_>> {
    let parts: Vec<&str> = text.split(':').collect();
    let (scheme, name, port) = match parts.as_slice() {
        [name] => ("", *name, ""),
        [name, port] => ("", *name, *port),
        [scheme, name, port] => (*scheme, *name, *port),
        _ => return None,
    };
    (!name.is_empty() && matches!(scheme, "" | "http" | "https")).then_some(Name {
        https: scheme == "https",
        name,
        port,
    })
}

/// Whether a pod, Service or node may be dialled at this address. Loopback, link-local, multicast, broadcast
/// and unspecified addresses are not allowed.
pub(crate) fn is_allowed(ip: IpAddr) -> bool {
    match ip.to_canonical() {
        IpAddr::V4(ip) => {
            !(ip.is_loopback()
                || ip.is_link_local()
                || ip.is_multicast()
                || ip.is_unspecified()
                || ip.is_broadcast())
        }
        IpAddr::V6(ip) => {
            !(ip.is_loopback() || ip.is_unicast_link_local() || ip.is_multicast() || ip.is_unspecified())
        }
    }
}

/// The address of a pod.
pub(crate) fn of_pod(pod: &Object) -> Option<IpAddr> {
    let first = pod.list_at("status.podIPs").first().and_then(|ip| ip.get("ip")).and_then(Value::as_str);
    first.unwrap_or_else(|| pod.str_at("status.podIP")).parse().ok()
}

/// The first port that a pod's containers declare.
pub(crate) fn first_port(pod: &Object) -> Option<u16> {
    let ports =
        pod.list_at("spec.containers").iter().filter_map(|container| container.get("ports")?.as_array());
    let number = ports.flatten().find_map(|port| port.get("containerPort")?.as_u64())?;
    u16::try_from(number).ok()
}

/// The address and port of a node's kubelet. The address is of the first preferred type that the node has.
pub(crate) fn of_kubelet(node: &Object, preferred: &[String]) -> Option<(String, u16)> {
    let addresses = node.list_at("status.addresses");
    let text = |address: &Value, field: &str| {
        address.get(field).and_then(Value::as_str).unwrap_or_default().to_owned()
    };
    let address = preferred.iter().find_map(|kind| {
        let of_kind = addresses.iter().find(|address| text(address, "type") == *kind);
        of_kind.map(|address| text(address, "address")).filter(|address| !address.is_empty())
    })?;
    let port =
        node.i64_at("status.daemonEndpoints.kubeletEndpoint.Port").and_then(|port| u16::try_from(port).ok());
    Some((address, port.filter(|port| *port != 0).unwrap_or(10250)))
}

/// The address at which `host` is reached, if it is an address of this node and the node is behind NAT: the node's end
/// of the tunnel.
pub(crate) fn through_tunnel(node: &Object, host: &str) -> Option<String> {
    node.map_at("metadata.annotations")?.get(BEHIND_NAT)?;
    node.list_at("status.addresses").iter().find(|address| address["address"] == host)?;
    Some(node.str_at("spec.podCIDR").parse::<IpNet>().ok()?.network().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn names() {
        let check = |text: &str, expect: Option<(bool, &str, &str)>| {
            let found = split(text).map(|name| (name.https, name.name, name.port));
            assert_eq!(found, expect, "{text}");
        };
        check("web", Some((false, "web", "")));
        check("web:80", Some((false, "web", "80")));
        check("web:http", Some((false, "web", "http")));
        check("https:web:", Some((true, "web", "")));
        check("https:web:443", Some((true, "web", "443")));
        check("http:web:x", Some((false, "web", "x")));
        check("ftp:web:1", None);
        check(":80", None);
        check("a:b:c:d", None);
        check("", None);
    }

    #[test]
    fn addresses() {
        for (ip, expect) in [
            ("10.244.1.5", true),
            ("192.168.0.1", true),
            ("fd00::1", true),
            ("127.0.0.1", false),
            ("127.8.8.8", false),
            ("0.0.0.0", false),
            ("169.254.169.254", false),
            ("224.0.0.1", false),
            ("255.255.255.255", false),
            ("::1", false),
            ("::", false),
            ("::ffff:127.0.0.1", false),
            ("::ffff:169.254.169.254", false),
            ("fe80::1", false),
            ("ff02::1", false),
        ] {
            assert_eq!(is_allowed(ip.parse().unwrap()), expect, "{ip}");
        }
    }

    #[test]
    fn kubelets() {
        let node = Object::try_from(json!({"status": {
            "addresses": [{"type": "Hostname", "address": "w1"}, {"type": "InternalIP", "address": "10.90.0.21"}],
            "daemonEndpoints": {"kubeletEndpoint": {"Port": 10251}},
        }}))
        .unwrap();
        let check = |preferred: &[&str], expect: Option<(&str, u16)>| {
            let preferred: Vec<String> = preferred.iter().map(|kind| (*kind).to_owned()).collect();
            let found = of_kubelet(&node, &preferred);
            assert_eq!(found.as_ref().map(|(address, port)| (address.as_str(), *port)), expect);
        };
        check(&["InternalIP", "Hostname"], Some(("10.90.0.21", 10251)));
        check(&["Hostname", "InternalIP"], Some(("w1", 10251)));
        check(&["ExternalIP"], None);
    }
}
