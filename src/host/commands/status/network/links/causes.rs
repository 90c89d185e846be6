//! Concludes from lost pings what is wrong between nodes, and at which node. Pure.

use std::collections::{BTreeMap, BTreeSet};

use host_config::settings::Tunnel;
use meta::network::{VXLAN_PORT, WIREGUARD_PORT};
use ping::FULL;

use crate::status::problem::{Problem, problem, some_of};

/// The pings from one node to another: the size of the largest that was answered, or `None` if none was sent.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Link<'a> {
    pub(super) ends: [&'a str; 2],
    pub(super) is_ipv6: bool,
    pub(super) is_tunneled: bool,
    /// From host to host.
    pub(super) host: Option<usize>,
    /// From the host to the other's address in the pod network.
    pub(super) gateway: Option<usize>,
    /// From pod to pod.
    pub(super) pod: Option<usize>,
}

/// The causes, the most basic first.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum Cause {
    Unreachable,
    ClosedPort,
    DroppedSources,
    NotForwarded,
    /// With the largest size that arrives.
    Mtu(usize),
}

impl Link<'_> {
    fn cause(&self) -> Option<Cause> {
        match (self.pod.or(self.gateway)?, self.gateway, self.host) {
            (FULL.., ..) => None,
            (size @ 1.., ..) => Some(Cause::Mtu(size)),
            (0, Some(1..), _) => Some(Cause::NotForwarded),
            // The host may ignore all pings.
            (0, _, Some(0)) if self.pod.is_none() => None,
            _ if self.is_tunneled => Some(Cause::ClosedPort),
            (0, _, Some(1..)) => Some(Cause::DroppedSources),
            _ => Some(Cause::Unreachable),
        }
    }
}

impl Cause {
    /// The fault of a node with `others`, and its remedy.
    fn describe(self, others: &str, tunnel: Tunnel) -> (String, String) {
        let (name, port) =
            if tunnel == Tunnel::Wireguard { ("WireGuard", WIREGUARD_PORT) } else { ("VXLAN", VXLAN_PORT) };
        match self {
            Self::Unreachable => (
                format!("neither it nor its pods exchange packets with {others}"),
                "check the routes and firewalls between these hosts".into(),
            ),
            Self::ClosedPort => (
                format!("its {name} tunnel with {others} carries nothing, so UDP port {port} seems to be closed"),
                "open that port between these hosts, also in the provider's firewall".into(),
            ),
            Self::DroppedSources => (
                format!("the network to {others} drops packets whose source address is a pod's"),
                "run trireme change --pod-tunnel vxlan, or wireguard. Or turn off the provider's check of source addresses"
                    .into(),
            ),
            Self::NotForwarded => (
                format!("its pods exchange no packets with those of {others}, although the hosts do"),
                "let the firewalls of these hosts forward packets from and to pods".into(),
            ),
            Self::Mtu(size) => (
                format!("packets of {size} bytes pass between it and {others}, but larger ones are lost: the MTU is wrong"),
                "set the MTU of these hosts' interfaces to that of the network between them, or let its routers' ICMP \
                 messages pass"
                    .into(),
            ),
        }
    }
}

/// One problem for each cause and faulty node. The node with the most faulty links is blamed for them.
pub(super) fn problems(links: &[Link<'_>], tunnel: Tunnel) -> Vec<Problem> {
    // A fault in one direction also loses the replies in the other, where it may look like a later cause.
    let mut pairs: BTreeMap<[&str; 2], (Cause, bool)> = BTreeMap::new();
    for (cause, Link { ends: [from, to], is_ipv6, .. }) in
        links.iter().filter_map(|link| Some((link.cause()?, *link)))
    {
        let known = pairs.entry([from.min(to), from.max(to)]).or_insert((cause, is_ipv6));
        *known = (cause, is_ipv6).min(*known);
    }
    let mut faulty: BTreeMap<_, BTreeMap<&str, BTreeSet<&str>>> = BTreeMap::new();
    for ([one, other], fault) in pairs {
        let nodes = faulty.entry(fault).or_default();
        nodes.entry(one).or_default().insert(other);
        nodes.entry(other).or_default().insert(one);
    }
    let mut found = Vec::new();
    for ((cause, is_ipv6), mut nodes) in faulty {
        while let Some((&node, others)) =
            nodes.iter().filter(|(_, all)| !all.is_empty()).max_by_key(|(_, all)| all.len())
        {
            let (what, remedy) = cause.describe(&some_of(&Vec::from_iter(others)), tunnel);
            let family = if is_ipv6 { "in IPv6, " } else { "" };
            found.push(problem(node, format!("{family}{what}"), None, remedy));
            nodes.remove(node);
            nodes.values_mut().for_each(|others| others.retain(|other| *other != node));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lost_pings_name_the_cause_and_the_node() {
        let (all, none) = (Some(FULL), Some(0));
        for (is_tunneled, host, gateway, pod, expect) in [
            (false, none, none, all, ""),
            (true, none, none, None, ""),
            (false, all, None, None, ""),
            (true, all, none, none, "b: its VXLAN tunnel with a, c carries nothing, so UDP port 4789"),
            (true, None, none, None, "b: its VXLAN tunnel"),
            (false, all, none, none, "b: the network to a, c drops packets whose source"),
            (false, all, all, none, "b: its pods exchange no packets with those of a, c"),
            (false, none, none, none, "b: neither"),
            (true, Some(1400), Some(1280), Some(1280), "b: packets of 1280 bytes pass"),
        ] {
            let healthy = Link { ends: ["a", "c"], pod: all, ..Link::default() };
            let faulty = |ends| Link { ends, is_ipv6: false, is_tunneled, host, gateway, pod };
            let found = problems(
                &[faulty(["a", "b"]), faulty(["b", "a"]), faulty(["c", "b"]), healthy],
                Tunnel::None,
            );
            assert_eq!(found.len(), usize::from(!expect.is_empty()), "{found:?}");
            assert!(found.iter().all(|one| one.to_string().starts_with(expect)), "{found:?}");
        }
    }
}
