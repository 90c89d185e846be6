//! The HTTP proxy of the container runtime, as a systemd drop-in.
//!
//! The variables are in a private file of their own: a proxy's URL may hold a password, and `systemctl show` prints a
//! unit's `Environment=` to every user.

use std::{net::IpAddr, path::PathBuf};

use host_config::{components::Cluster, options::Options, paths::RUNTIME_PROXY_FILE};
use ipnet::IpNet;

/// The path and the text of the drop-in that gives a unit the variables.
pub(crate) fn drop_in(unit: &str) -> (PathBuf, String) {
    let path = format!("/etc/systemd/system/{unit}.d/trireme-proxy.conf");
    (path.into(), format!("[Service]\nEnvironmentFile=-{RUNTIME_PROXY_FILE}\n"))
}

/// The subnet of the interface that has this address.
pub(crate) fn subnet(address: IpAddr) -> IpNet {
    let ip = |of: nix::sys::socket::SockaddrStorage| {
        of.as_sockaddr_in().map(|v4| IpAddr::from(v4.ip())).or(of.as_sockaddr_in6().map(|v6| v6.ip().into()))
    };
    let mut interfaces = nix::ifaddrs::getifaddrs().into_iter().flatten();
    let own = interfaces.find(|interface| interface.address.and_then(ip) == Some(address));
    let network = own.and_then(|own| IpNet::with_netmask(address, ip(own.netmask?)?).ok());
    network.map_or(address.into(), |network| network.trunc())
}

/// The text of the environment file, if there is a proxy.
pub(crate) fn environment(cluster: &Cluster, subnet: IpNet, options: &Options) -> Option<String> {
    options.http_proxy.as_ref().or(options.https_proxy.as_ref())?;
    let settings = &cluster.settings;
    let mut direct: Vec<String> = ["localhost", "127.0.0.0/8", "::1", ".svc"].map(String::from).into();
    direct.push(format!(".{}", settings.cluster_domain));
    let networks = settings.pod_network.iter().chain(settings.service_network.iter()).chain([subnet]);
    direct.extend(networks.map(|network| network.to_string()));
    // Masters in the local subnet are not listed, so that adding a master does not restart every runtime.
    let far = cluster.masters.iter().map(|master| master.address).filter(|master| !subnet.contains(master));
    direct.extend(far.map(|address| address.to_string()).chain(options.no_proxy.iter().cloned()));
    let variables = [
        ("HTTP_PROXY", options.http_proxy.clone()),
        ("HTTPS_PROXY", options.https_proxy.clone()),
        ("NO_PROXY", Some(direct.join(","))),
    ];
    let line = |(name, value): (&str, Option<String>)| Some(format!("{name}={}\n", quoted(&value?)));
    Some(variables.into_iter().filter_map(line).collect())
}

/// Quotes a value for a systemd environment file.
fn quoted(value: &str) -> String {
    format!("\"{}\"", value.replace('\\', "\\\\").replace('"', "\\\""))
}

#[cfg(test)]
mod tests {
    use host_config::components::unnamed_masters;

    use super::*;

    #[test]
    fn the_cluster_is_reached_without_the_proxy() {
        let masters = unnamed_masters(&[[10, 0, 0, 2].into(), [10, 0, 1, 3].into()]);
        let (cluster, lan) = (Cluster { masters, ..Cluster::default() }, "10.0.0.0/24".parse().unwrap());
        let mut options = Options { no_proxy: vec![".example.com".into()], ..Options::default() };
        assert_eq!(environment(&cluster, lan, &options), None);
        options.https_proxy = Some(r#"http://u:a"b\$%40@proxy:3128"#.into());
        let expect = r#"HTTPS_PROXY="http://u:a\"b\\$%40@proxy:3128"
NO_PROXY="localhost,127.0.0.0/8,::1,.svc,.cluster.local,10.244.0.0/16,10.96.0.0/12,10.0.0.0/24,10.0.1.3,.example.com"
"#;
        assert_eq!(environment(&cluster, lan, &options).unwrap(), expect);
        assert_eq!(subnet([127, 0, 0, 1].into()).to_string(), "127.0.0.0/8");
    }
}
