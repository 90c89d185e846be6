//! Finds out whether an endpoint's address is free to become the masters' virtual IP.

use std::{
    io::ErrorKind,
    net::{IpAddr, SocketAddr, TcpStream, ToSocketAddrs},
    time::Duration,
};

use host_base::{Error, Result, os::address};
use host_config::components::{API_PORT, host_of};
use process::Limit;

/// Timeout for probing whether an address is unused. The kernel sends three ARP requests, one per second.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the address of `endpoint` if it is unused and in this host's subnet. Such an address becomes the
/// masters' virtual IP.
pub fn unused_address(endpoint: &str) -> Result<Option<IpAddr>> {
    let host = host_of(endpoint).unwrap_or_default();
    let addresses = (host.as_str(), API_PORT)
        .to_socket_addrs()
        .map_err(|error| Error::Refused(format!("cannot resolve --endpoint {host}: {error}")))?;
    let port = endpoint.parse().ok().and_then(|uri: http::Uri| uri.port_u16());
    for address in addresses.map(|address| address.ip()) {
        if address::is_neighbour(address)? && is_unused(address) {
            return match port {
                Some(API_PORT) => Ok(Some(address)),
                _ => Err(Error::Refused(format!(
                    "{address} is unused, so it would become a virtual IP of the masters, which requires port \
                     {API_PORT}: use --endpoint {host}, or start your load balancer first"
                ))),
            };
        }
    }
    Ok(None)
}

fn is_unused(address: IpAddr) -> bool {
    // A stale neighbour cache entry would hide for a while that the address is unused.
    let _ = process::output("ip", &["neighbour", "flush", "to", &address.to_string()], Limit::BRIEF);
    let reached = TcpStream::connect_timeout(&SocketAddr::new(address, API_PORT), PROBE_TIMEOUT);
    reached.is_err_and(|error| error.kind() == ErrorKind::HostUnreachable)
}
