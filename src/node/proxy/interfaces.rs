//! The addresses of this host's interfaces, in the network namespace of the calling thread.

use std::collections::BTreeSet;
use std::net::IpAddr;

use nix::sys::socket::SockaddrStorage;

pub(crate) fn local_addresses() -> BTreeSet<IpAddr> {
    nix::ifaddrs::getifaddrs()
        .into_iter()
        .flatten()
        .filter_map(|interface| ip_of(interface.address?))
        .collect()
}

pub(crate) fn addresses_of(device: &str) -> Vec<IpAddr> {
    let all = nix::ifaddrs::getifaddrs().into_iter().flatten();
    all.filter(|one| one.interface_name == device).filter_map(|one| ip_of(one.address?)).collect()
}

pub(crate) fn is_link_local(address: &IpAddr) -> bool {
    matches!(address, IpAddr::V6(address) if address.is_unicast_link_local())
}

pub(crate) fn ip_of(any: SockaddrStorage) -> Option<IpAddr> {
    any.as_sockaddr_in().map(|one| one.ip().into()).or_else(|| Some(any.as_sockaddr_in6()?.ip().into()))
}
