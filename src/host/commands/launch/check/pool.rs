//! Checks the pool of load balancer addresses against the cluster's other addresses. Pure.
//!
//! Only commands ask: the pool may come from another host's file, and must not keep this host from starting.

use std::net::IpAddr;

use host_config::{components::host_of, options::Options, setup::Setup};
use ipnet::IpNet;
use meta::rules::load_balancer::AddressRange;

use super::rules::{InvalidOption, validate_each};

/// The ranges of the pool that contain an address with another use. `nodes` has the names and addresses of Nodes.
pub(crate) fn conflicts(setup: &Setup, options: &Options, nodes: &[(String, IpAddr)]) -> Vec<InvalidOption> {
    let Setup { cluster, host } = setup;
    let settings = options.apply_to(&cluster.settings);
    let typed =
        options.endpoint.as_ref().and_then(|text| text.parse().ok().or_else(|| host_of(text)?.parse().ok()));
    let endpoint =
        cluster.virtual_address.or(typed).map(|address| ("the API's endpoint".to_owned(), address));
    let masters = cluster.masters.iter().map(|master| (&master.name, master.address));
    let hosts = [(&host.name, host.address)].into_iter().chain(masters);
    let hosts = hosts.chain(nodes.iter().map(|(name, address)| (name, *address)));
    let addresses = hosts.map(|(name, address)| (format!("the host {name:?}"), address)).chain(endpoint);
    let addresses =
        addresses.map(|(user, address)| (format!("{address}, the address of {user}"), IpNet::from(address)));
    let networks = [("pod", settings.pod_network), ("Service", settings.service_network)].into_iter();
    let networks = networks
        .flat_map(|(name, all)| all.iter().map(move |one| (format!("the {name} network {one}"), one)));
    let used: Vec<(String, IpNet)> = addresses.chain(networks).collect();
    validate_each("load-balancer-addresses", &settings.load_balancer_addresses, |text| {
        let range: AddressRange = text.parse().ok()?;
        let (what, _) = used.iter().find(|(_, network)| range.overlaps(*network))?;
        Some(format!("overlaps with {what}: the pool may have only addresses that nothing else uses"))
    })
}

/// A warning for each range that lies outside `subnets`, those of this host, unless a hook routes it.
pub(crate) fn unreachable(options: &Options, subnets: &[IpNet]) -> Vec<String> {
    let is_near = |address: &IpAddr| subnets.iter().any(|subnet| subnet.contains(address));
    let is_far = |text: &&String| {
        let addresses = text.parse().map(|range: AddressRange| range.addresses);
        options.load_balancer_hook.is_none()
            && addresses.is_ok_and(|all| !is_near(all.start()) || !is_near(all.end()))
    };
    let warning = |text| {
        format!(
            "load-balancer-addresses {text:?} is in no subnet of this host. Only a node in its subnet can answer for it; \
             any other needs a load-balancer-hook"
        )
    };
    options.load_balancer_addresses.iter().filter(is_far).map(warning).collect()
}

#[cfg(test)]
mod tests {
    use host_config::components::Role;

    use super::*;

    fn options(range: &str) -> Options {
        Options {
            load_balancer_addresses: vec![range.into()],
            endpoint: Some("10.0.0.100:443".into()),
            ..Options::default()
        }
    }

    #[test]
    fn a_pool_has_only_unused_addresses() {
        let mut setup = Setup::example(Role::Master);
        setup.host.address = [10, 0, 0, 1].into();
        for (range, expect) in [
            ("10.0.0.101-10.0.0.199", ""),
            ("10.0.0.0/30", "10.0.0.1, the address of the host"),
            ("a=10.0.0.90-10.0.0.110", "the address of the API's endpoint"),
            ("10.0.0.200", "the address of the host \"w1\""),
            ("10.243.255.250-10.244.0.0", "the pod network"),
            ("10.100.0.1", "the Service network"),
        ] {
            let found = conflicts(&setup, &options(range), &[("w1".into(), [10, 0, 0, 200].into())]);
            let found: String = found.into_iter().map(|one| one.why).collect();
            assert!(found.contains(expect) && found.is_empty() == expect.is_empty(), "{range}: {found}");
        }
    }

    #[test]
    fn a_range_outside_the_subnets_needs_a_hook() {
        let count = |options: Options| unreachable(&options, &["10.0.0.0/24".parse().unwrap()]).len();
        assert_eq!(["10.0.0.5", "10.0.0.250-10.0.1.5"].map(|range| count(options(range))), [0, 1]);
        assert_eq!(count(Options { load_balancer_hook: Some("/hook".into()), ..options("192.0.2.1") }), 0);
    }
}
