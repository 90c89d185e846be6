//! Who this host is on its network, unless it is told: name, address, name servers.

use std::{fs, net::IpAddr, path::Path};

use serde_json::Value;

use crate::{Error, Result, machine::exec};

/// The host's name, as a node may have it.
pub(crate) fn name(given: Option<String>) -> Result<String> {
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

/// The address at which other hosts reach this one: that of the default route's interface, or the only one there is.
pub(crate) fn address(given: Option<IpAddr>) -> Result<IpAddr> {
    if let Some(address) = given {
        // An address of another network may be translated to one of this host's.
        if interface(address).is_err() && is_neighbour(address)? {
            return Err(Error::Refused(format!(
                "--address {address} is not this host's, and may be another's: give one that ip address shows"
            )));
        }
        return Ok(address);
    }
    let routes = query(&["-4", "route", "show", "default"])?;
    let addresses = query(&["-4", "address", "show", "scope", "global"])?;
    choose(&routes, &addresses).ok_or_else(|| {
        Error::Refused(
            "this host has no default route, and not just one address: name the one with --address".into(),
        )
    })
}

fn choose(routes: &Value, interfaces: &Value) -> Option<IpAddr> {
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let device = routes.pointer("/0/dev");
    let of = |interface: &Value| device.is_none() || interface.get("ifname") == device;
    let found = list(interfaces).into_iter().filter(of).flat_map(|interface| list(&interface["addr_info"]));
    let addresses: Vec<IpAddr> = found.filter_map(|info| info["local"].as_str()?.parse().ok()).collect();
    let preferred = routes.pointer("/0/prefsrc").and_then(Value::as_str).and_then(|text| text.parse().ok());
    match addresses.as_slice() {
        _ if preferred.is_some() => preferred,
        [first, ..] if device.is_some() => Some(*first),
        [only] => Some(*only),
        _ => None,
    }
}

/// The interface that has an address of this host.
pub(crate) fn interface(address: IpAddr) -> Result<String> {
    let found = query(&["address", "show"])?;
    let has = |interface: &&Value| {
        let infos = interface["addr_info"].as_array();
        infos.into_iter().flatten().any(|info| info["local"] == address.to_string())
    };
    let interface =
        found.as_array().into_iter().flatten().find(has).and_then(|found| found["ifname"].as_str());
    let missing = || Error::Refused(format!("no interface of this host has the address {address}"));
    interface.map(str::to_owned).ok_or_else(missing)
}

/// Whether an address is another host's in a network that this one is in.
pub(crate) fn is_neighbour(address: IpAddr) -> Result<bool> {
    // There is an error instead where no route leads.
    let routes = query(&["route", "get", &address.to_string()]).unwrap_or_default();
    let route = routes.get(0);
    Ok(route.is_some_and(|route| {
        route["type"] != "local" && route["gateway"].is_null() && route["via"].is_null()
    }))
}

/// What `ip` says.
fn query(words: &[&str]) -> Result<Value> {
    let text = exec::run("ip", &[&["-j"], words].concat())?;
    Ok(serde_json::from_str(&text).unwrap_or_default())
}

/// The file with this host's name servers. systemd-resolved's own address, in `/etc/resolv.conf`, leads a pod back to
/// itself.
pub(crate) fn resolvers() -> &'static Path {
    let real = Path::new("/run/systemd/resolve/resolv.conf");
    if real.exists() { real } else { Path::new("/etc/resolv.conf") }
}

/// Whether this host has a name server that pods can ask.
pub(crate) fn has_resolver() -> bool {
    has_servers(&std::fs::read_to_string(resolvers()).unwrap_or_default())
}

/// Whether a file names name servers that pods can ask.
fn has_servers(text: &str) -> bool {
    let servers = text.lines().filter_map(|line| line.trim().strip_prefix("nameserver"));
    servers.map(str::trim).any(|server| server.parse::<IpAddr>().is_ok_and(|address| !address.is_loopback()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_default_routes_address_is_the_hosts() {
        let interface = |name: &str, addresses: &[&str]| {
            let info: Vec<Value> = addresses.iter().map(|address| json!({"local": address})).collect();
            json!({"ifname": name, "addr_info": info})
        };
        let interfaces =
            json!([interface("eth0", &["10.0.0.1", "10.0.0.9"]), interface("eth1", &["10.1.0.1"])]);
        let check = |routes: Value, interfaces: &Value, expect: Option<&str>| {
            let found = choose(&routes, interfaces).map(|address| address.to_string());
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
    fn a_loop_is_no_name_server() {
        assert!(has_servers("search x\nnameserver 10.0.0.53\n"));
        assert!(!has_servers("nameserver 127.0.0.53\noptions edns0\n"));
        assert!(!has_servers("# nameserver 10.0.0.53\n"));
    }
}
