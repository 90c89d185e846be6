//! Detects the node's IP address if `--node-ip` is not set. As upstream, it is the address that the node name
//! resolves to, if that is local, or else the address of the interface with the default route.

use std::{
    net::{IpAddr, Ipv4Addr, ToSocketAddrs},
    time::Duration,
};

use procfs::net::RouteEntry;

/// Name prefixes of container network interfaces.
const CONTAINER_INTERFACE_PREFIXES: [&str; 5] = ["cni", "veth", "docker", "br-", "kube"];
/// Retry interval until the network is up.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// An interface name and one of its addresses.
type InterfaceAddress = (String, IpAddr);

/// The configured addresses, or else the detected one. Waits until the machine has an address.
pub(crate) async fn wait_for_addresses(given: &[IpAddr], node: &str) -> Vec<IpAddr> {
    let given: Vec<IpAddr> = given.iter().copied().filter(|ip| !ip.is_unspecified()).collect();
    if !given.is_empty() {
        return given;
    }
    loop {
        let name = node.to_owned();
        match tokio::task::spawn_blocking(move || find(&name)).await {
            Ok(Some(address)) => {
                tracing::info!(%address, "found the node's address");
                return vec![address];
            }
            _ => tracing::warn!("this machine has no address yet: is its network up? --node-ip sets one"),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

fn find(node: &str) -> Option<IpAddr> {
    let named: Vec<IpAddr> =
        (node, 0).to_socket_addrs().into_iter().flatten().map(|address| address.ip()).collect();
    let interfaces = nix::ifaddrs::getifaddrs().ok()?;
    let local: Vec<InterfaceAddress> = interfaces
        .filter_map(|one| Some((one.interface_name, one.address?.as_sockaddr_in()?.ip().into())))
        .collect();
    choose(&named, &local, &procfs::net::route().unwrap_or_default())
}

fn choose(named: &[IpAddr], local: &[InterfaceAddress], routes: &[RouteEntry]) -> Option<IpAddr> {
    let outer = |name: &str| !CONTAINER_INTERFACE_PREFIXES.iter().any(|prefix| name.starts_with(prefix));
    let fine = |ip: &IpAddr| match ip {
        IpAddr::V4(ip) => !(ip.is_loopback() || ip.is_link_local() || ip.is_multicast()),
        IpAddr::V6(_) => false,
    };
    let by_name = named.iter().copied().find(|ip| fine(ip) && local.iter().any(|(_, own)| own == ip));
    let nowhere = Ipv4Addr::UNSPECIFIED;
    let defaults = routes.iter().filter(|route| route.destination == nowhere && route.mask == nowhere);
    let device = defaults.min_by_key(|route| route.metrics).map(|route| route.iface.as_str());
    let of = |wanted: &dyn Fn(&str) -> bool| {
        local.iter().find(|(name, ip)| wanted(name) && fine(ip)).map(|(_, ip)| *ip)
    };
    // An air-gapped machine may have no default route.
    by_name.or_else(|| of(&|name| Some(name) == device)).or_else(|| of(&outer))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_comes_from_name_then_default_route_then_any_interface() {
        let route = |iface: &str, destination: Ipv4Addr, metrics| RouteEntry {
            iface: iface.into(),
            destination,
            gateway: Ipv4Addr::new(10, 0, 0, 254),
            flags: 3,
            refcnt: 0,
            in_use: 0,
            metrics,
            mask: destination,
            mtu: 0,
            window: 0,
            irtt: 0,
        };
        let nowhere = Ipv4Addr::UNSPECIFIED;
        let lan = route("eth0", Ipv4Addr::new(255, 255, 255, 0), 0);
        let (slow, quick) = (route("eth0", nowhere, 600), route("eth1", nowhere, 100));
        let check = |named: &[&str], routes: &[&RouteEntry], expect: Option<&str>| {
            let local = [
                ("lo", "127.0.0.1"),
                ("cni0", "10.244.1.1"),
                ("eth0", "169.254.7.7"),
                ("eth0", "10.0.0.1"),
                ("eth1", "192.168.1.1"),
            ];
            let local: Vec<InterfaceAddress> =
                local.map(|(name, ip)| (name.into(), ip.parse().unwrap())).into();
            let named: Vec<IpAddr> = named.iter().map(|ip| ip.parse().unwrap()).collect();
            let routes: Vec<RouteEntry> = routes.iter().copied().cloned().collect();
            assert_eq!(choose(&named, &local, &routes), expect.map(|ip| ip.parse().unwrap()), "{named:?}");
        };
        check(&["192.168.1.1"], &[&slow], Some("192.168.1.1"));
        // Debian's /etc/hosts maps the hostname to loopback, and DNS may resolve it to another machine.
        check(&["127.0.1.1", "10.0.0.99"], &[&lan, &slow], Some("10.0.0.1"));
        check(&[], &[&slow, &quick], Some("192.168.1.1"));
        check(&[], &[&lan], Some("10.0.0.1"));
        assert_eq!(choose(&[], &[("lo".into(), "127.0.0.1".parse().unwrap())], &[]), None);
    }
}
