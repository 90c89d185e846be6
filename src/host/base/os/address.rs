//! Detection of this host's name, address and name servers.

use std::{
    fs,
    net::{IpAddr, SocketAddr, ToSocketAddrs},
    path::Path,
};

use ipnet::IpNet;
use meta::network::Family;
use nix::{ifaddrs::getifaddrs, sys::socket::SockaddrStorage};
use process::Limit;
use serde_json::Value;

use crate::{Error, Result};

/// Name prefixes of container network interfaces.
const CONTAINER_INTERFACE_PREFIXES: [&str; 4] = ["cni", "docker", "flannel", "trireme"];

/// The given name or the hostname, in lowercase and validated as a node name.
pub fn name(given: Option<String>) -> Result<String> {
    let read =
        || fs::read_to_string("/proc/sys/kernel/hostname").map_err(Error::file("read", "the host's name"));
    let name = given.map_or_else(read, Ok)?.trim().to_lowercase();
    let plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, '-' | '.');
    let ends = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let good = name.len() <= 253 && name.chars().all(plain) && name.starts_with(ends) && name.ends_with(ends);
    if good && name != "localhost" {
        return Ok(name);
    }
    Err(Error::Refused(format!(
        "{name:?} cannot be a node's name: give another with --name, of a-z, 0-9, '-' and '.'"
    )))
}

/// The address at which other hosts reach this one. In order of preference: `given`, the source address of
/// the route to the URL `toward`, the address of the default route's interface, or the host's only address.
/// The last two are of IPv4 if the host has any such address.
pub fn choose(given: Option<IpAddr>, toward: Option<&str>) -> Result<IpAddr> {
    if let Some(address) = given {
        // An address outside the local subnets is accepted, because it may be a NAT address of this host.
        if !is_local(address) && is_neighbour(address)? {
            return Err(Error::Refused(format!(
                "--address {address} is not this host's, and may be another's: give one that ip address shows"
            )));
        }
        return Ok(address);
    }
    if let Some(server) = toward.and_then(resolve) {
        // `ip` fails if there is no route.
        let routes = query(&["route", "get", &server.ip().to_string()]).unwrap_or_default();
        if let Some(source) = source_address(&routes).filter(|source| !source.is_loopback()) {
            return Ok(source);
        }
    }
    let has_ipv4 = interface_addresses()?.iter().any(|one| one.is_candidate(Family::V4));
    default_address(if has_ipv4 { Family::V4 } else { Family::V6 })
}

/// The address of a family on the default route's interface, or the host's only one.
pub fn default_address(family: Family) -> Result<IpAddr> {
    let routes = query(&[family.option(), "route", "show", "default"])?;
    default_route_address(family, &routes, &interface_addresses()?).ok_or_else(|| {
        Error::Refused(format!(
            "this host has no default route, and no single {family} address to use: choose one with --address"
        ))
    })
}

/// The address of the other family on the interface that has `own`.
pub fn of_other_family(own: IpAddr) -> Option<IpAddr> {
    let all = interface_addresses().ok()?;
    let interface = &all.iter().find(|one| one.address() == own)?.interface;
    let mut candidates = all.iter().filter(|one| one.is_candidate(Family::of(own).other()));
    candidates.find(|one| one.interface == *interface).map(InterfaceAddress::address)
}

/// The host's routes of these families, as `ip -json route` prints them.
pub fn routes(families: impl Iterator<Item = Family>) -> Result<Vec<Value>> {
    let lists: Vec<Value> =
        families.map(|family| query(&[family.option(), "route", "show"])).collect::<Result<_>>()?;
    Ok(lists.iter().filter_map(Value::as_array).flatten().cloned().collect())
}

/// Whether an address is one of the Internet, and not of a private, shared or local range.
pub fn is_public(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => {
            let is_shared = matches!(address.octets(), [100, 64..128, ..]);
            !(address.is_private() || address.is_loopback() || address.is_link_local() || is_shared)
        }
        IpAddr::V6(address) => address.segments()[0] >> 13 == 1,
    }
}

/// A note that names this host's other addresses, if it has any.
pub fn alternatives_note(chosen: IpAddr) -> Option<String> {
    let all = interface_addresses().ok()?;
    let others = all.iter().filter(|one| one.is_candidate(Family::of(chosen)) && one.address() != chosen);
    let others: Vec<String> = others.map(|one| one.address().to_string()).collect();
    (!others.is_empty()).then(|| {
        format!("using the address {chosen}, not {}: --address chooses another", others.join(" or "))
    })
}

/// The address and the port of a URL. IPv4 is preferred.
pub fn resolve(url: &str) -> Option<SocketAddr> {
    let uri: http::Uri = url.parse().ok()?;
    (uri.host()?.trim_matches(['[', ']']), uri.port_u16().unwrap_or(443))
        .to_socket_addrs()
        .ok()?
        .min_by_key(SocketAddr::is_ipv6)
}

/// An address on an interface, with the length of its subnet's prefix.
struct InterfaceAddress {
    interface: String,
    subnet: IpNet,
    /// Whether it is global, and not one that IPv6 replaces for privacy.
    is_global: bool,
}

impl InterfaceAddress {
    fn address(&self) -> IpAddr {
        self.subnet.addr()
    }

    /// Whether it can be chosen as the host's address.
    fn is_candidate(&self, family: Family) -> bool {
        let is_inner = CONTAINER_INTERFACE_PREFIXES.iter().any(|prefix| self.interface.starts_with(prefix));
        self.is_global && Family::of(self.subnet) == family && !is_inner
    }
}

fn interface_addresses() -> Result<Vec<InterfaceAddress>> {
    query(&["address", "show"]).map(|interfaces| parse_addresses(&interfaces))
}

fn parse_addresses(interfaces: &Value) -> Vec<InterfaceAddress> {
    let one = |interface: &Value, info: &Value| {
        let prefix = u8::try_from(info["prefixlen"].as_u64()?).ok()?;
        Some(InterfaceAddress {
            interface: interface["ifname"].as_str()?.to_owned(),
            subnet: IpNet::new(info["local"].as_str()?.parse().ok()?, prefix).ok()?,
            is_global: info["scope"] == "global" && info["temporary"] != true && info["deprecated"] != true,
        })
    };
    let of_interface = |interface: &Value| -> Vec<InterfaceAddress> {
        interface["addr_info"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|info| one(interface, info))
            .collect()
    };
    interfaces.as_array().into_iter().flatten().flat_map(of_interface).collect()
}

fn source_address(routes: &Value) -> Option<IpAddr> {
    routes[0]["prefsrc"].as_str()?.parse().ok()
}

fn default_route_address(family: Family, routes: &Value, all: &[InterfaceAddress]) -> Option<IpAddr> {
    let mut candidates = all.iter().filter(|one| one.is_candidate(family));
    source_address(routes).or_else(|| match routes[0]["dev"].as_str() {
        Some(device) => candidates.find(|one| one.interface == device).map(InterfaceAddress::address),
        None => candidates.next().filter(|_| candidates.next().is_none()).map(InterfaceAddress::address),
    })
}

/// The interface that has an address of this host.
pub fn interface(address: IpAddr) -> Result<String> {
    let found = interface_addresses()?.into_iter().find(|one| one.address() == address);
    let missing = || Error::Refused(format!("no interface of this host has the address {address}"));
    found.map(|one| one.interface).ok_or_else(missing)
}

/// Whether an interface has the address. Returns `true` if the kernel does not answer.
pub fn is_local(address: IpAddr) -> bool {
    let is_it = |one: SockaddrStorage| match address {
        IpAddr::V4(address) => one.as_sockaddr_in().is_some_and(|one| one.ip() == address),
        IpAddr::V6(address) => one.as_sockaddr_in6().is_some_and(|one| one.ip() == address),
    };
    getifaddrs().ok().is_none_or(|all| all.filter_map(|one| one.address).any(is_it))
}

/// This host's address in the subnet of another address.
pub fn in_subnet_of(other: IpAddr) -> Option<IpAddr> {
    let is_beside = |one: &&InterfaceAddress| one.address() != other && one.subnet.contains(&other);
    interface_addresses().ok()?.iter().find(is_beside).map(InterfaceAddress::address)
}

/// Whether `other` is in the subnet of this host's address `own`.
pub fn shares_subnet(own: IpAddr, other: IpAddr) -> bool {
    interface_addresses()
        .is_ok_and(|all| all.iter().any(|one| one.address() == own && one.subnet.contains(&other)))
}

/// Whether an address is in a directly connected subnet and is not this host's own.
pub fn is_neighbour(address: IpAddr) -> Result<bool> {
    // `ip` fails if there is no route.
    let routes = query(&["route", "get", &address.to_string()]).unwrap_or_default();
    let route = routes.get(0);
    Ok(route.is_some_and(|route| {
        route["type"] != "local" && route["gateway"].is_null() && route["via"].is_null()
    }))
}

/// Runs `ip` and parses its JSON output.
fn query(words: &[&str]) -> Result<Value> {
    let text = process::run("ip", &[&["-j"], words].concat(), Limit::BRIEF)?;
    Ok(serde_json::from_str(&text).unwrap_or_default())
}

/// The `resolv.conf` with this host's upstream name servers. systemd-resolved's stub address in
/// `/etc/resolv.conf` is a loopback address, which pods cannot use.
pub fn resolvers() -> &'static Path {
    let real = Path::new("/run/systemd/resolve/resolv.conf");
    if real.exists() { real } else { Path::new("/etc/resolv.conf") }
}

/// Whether this host has a name server that pods can reach.
pub fn has_resolver() -> bool {
    has_servers(&std::fs::read_to_string(resolvers()).unwrap_or_default())
}

/// Whether a `resolv.conf` lists a name server that is not on loopback.
fn has_servers(text: &str) -> bool {
    let servers = text.lines().filter_map(|line| line.trim().strip_prefix("nameserver"));
    servers.map(str::trim).any(|server| server.parse::<IpAddr>().is_ok_and(|address| !address.is_loopback()))
}

/// The subnets to which this host is attached.
pub fn subnets() -> Vec<IpNet> {
    interface_addresses().unwrap_or_default().iter().map(|one| one.subnet).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_host_address_comes_from_the_default_route() {
        let interface = |name: &str, addresses: &[&str]| {
            let info: Vec<Value> = addresses
                .iter()
                .map(|address| json!({"local": address, "prefixlen": 24, "scope": "global"}))
                .collect();
            json!({"ifname": name, "addr_info": info})
        };
        let interfaces =
            json!([interface("eth0", &["10.0.0.1", "10.0.0.9"]), interface("eth1", &["10.1.0.1"])]);
        let check = |routes: Value, interfaces: &Value, expect: Option<&str>| {
            let found = default_route_address(Family::V4, &routes, &parse_addresses(interfaces))
                .map(|address| address.to_string());
            assert_eq!(found.as_deref(), expect, "{routes}");
        };
        check(json!([{"dst": "default", "dev": "eth1"}]), &interfaces, Some("10.1.0.1"));
        check(
            json!([{"dst": "default", "dev": "eth0", "prefsrc": "10.0.0.9"}]),
            &interfaces,
            Some("10.0.0.9"),
        );
        check(json!([]), &interfaces, None);
        check(json!([]), &json!([interface("eth0", &["10.66.0.1"])]), Some("10.66.0.1"));
        let with_pods = json!([interface("cni0", &["10.244.0.1"]), interface("eth0", &["10.66.0.1"])]);
        check(json!([]), &with_pods, Some("10.66.0.1"));
    }

    #[test]
    fn urls_are_resolved_to_ipv4_if_possible() {
        let check = |url: &str, expect: Option<&str>| {
            assert_eq!(resolve(url).map(|found| found.to_string()).as_deref(), expect, "{url}");
        };
        check("https://10.0.0.1:6443", Some("10.0.0.1:6443"));
        check("https://localhost", Some("127.0.0.1:443"));
        check("https://[fd00::1]:6443", Some("[fd00::1]:6443"));
        check("not a URL", None);
    }

    #[test]
    fn private_addresses_are_not_public() {
        let count = |all: &[&str]| all.iter().filter(|text| is_public(text.parse().unwrap())).count();
        assert_eq!(count(&["10.0.0.1", "172.31.0.1", "100.100.0.1", "fd00::1", "fe80::1"]), 0);
        assert_eq!(count(&["192.0.2.1", "100.128.0.1", "2001:db8::1"]), 3);
    }

    #[test]
    fn names_that_a_node_may_have() {
        let check = |text: &str, expect: Option<&str>| {
            assert_eq!(name(Some(text.into())).ok().as_deref(), expect, "{text}");
        };
        check("Server1\n", Some("server1"));
        check("a.example.com", Some("a.example.com"));
        check("localhost", None);
        check("a_b", None);
        check("-a", None);
        check("", None);
    }

    #[test]
    fn loopback_name_servers_are_ignored() {
        assert!(has_servers("search x\nnameserver 10.0.0.53\n"));
        assert!(!has_servers("nameserver 127.0.0.53\noptions edns0\n"));
        assert!(!has_servers("# nameserver 10.0.0.53\n"));
    }
}
