//! IP families, and the address ranges of a single-stack or dual-stack network.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    str::FromStr,
};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use k8s_openapi::api::core::v1::{Node, Service};
use serde::{Deserialize, Serialize};

/// The folder in which runtimes look for CNI plugins by default.
pub const CNI_PLUGINS: &str = "/opt/cni/bin";
/// The folders in which distributions install CNI plugins: Debian and Ubuntu; Fedora and RHEL.
pub const PACKAGED_CNI_PLUGINS: [&str; 2] = ["/usr/lib/cni", "/usr/libexec/cni"];
/// The caches of CNI results: of containerd and CRI-O, and of cri-dockerd. A file is named `NETWORK-SANDBOX-INTERFACE`.
pub const CNI_RESULTS: [&str; 2] = ["/var/lib/cni/results", "/var/lib/cni/cache/results"];

/// The annotation of a Node that other hosts cannot connect to. They reach it through WireGuard.
pub const BEHIND_NAT: &str = "trireme.io/behind-nat";

/// The label of a simulated Node, which has no kubelet to connect to.
pub const SIMULATED_LABEL: &str = "trireme.io/simulated";

/// The UDP port of the VXLAN tunnel between nodes.
pub const VXLAN_PORT: u16 = 4789;
/// The UDP port of the WireGuard tunnel between nodes.
pub const WIREGUARD_PORT: u16 = 51820;

/// Parses a CIDR, or an address as the range of only itself, as `ip` and the firewalls print them.
#[must_use]
pub fn range_or_address(text: &str) -> Option<IpNet> {
    text.parse().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from))
}

/// An IP family.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Family {
    /// IPv4.
    #[default]
    V4,
    /// IPv6.
    V6,
}

impl Family {
    /// Both families.
    pub const ALL: [Self; 2] = [Self::V4, Self::V6];

    /// The family of an address or a range.
    pub fn of(network: impl Into<IpNet>) -> Self {
        if network.into().addr().is_ipv4() { Self::V4 } else { Self::V6 }
    }

    /// The family with this name in the API.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|family| family.name() == name)
    }

    /// The name in the API.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::V4 => "IPv4",
            Self::V6 => "IPv6",
        }
    }

    /// nft's name, as in `ip6 saddr`. It also begins the name of the family's iptables.
    #[must_use]
    pub fn keyword(self) -> &'static str {
        if self == Self::V4 { "ip" } else { "ip6" }
    }

    /// The option of `ip` that selects the family.
    #[must_use]
    pub fn option(self) -> &'static str {
        if self == Self::V4 { "-4" } else { "-6" }
    }

    /// The other family.
    #[must_use]
    pub fn other(self) -> Self {
        match self {
            Self::V4 => Self::V6,
            Self::V6 => Self::V4,
        }
    }

    /// The range of all addresses.
    #[must_use]
    pub fn everything(self) -> IpNet {
        match self {
            Self::V4 => Ipv4Net::default().into(),
            Self::V6 => Ipv6Net::default().into(),
        }
    }

    /// The address that stands for any local one.
    #[must_use]
    pub fn unspecified(self) -> IpAddr {
        self.everything().addr()
    }

    /// Parses an address; `None` if it is invalid or of the other family.
    #[must_use]
    pub fn address(self, text: &str) -> Option<IpAddr> {
        text.parse().ok().filter(|address: &IpAddr| Self::of(*address) == self)
    }

    /// Parses a CIDR; `None` if it is invalid or of the other family.
    #[must_use]
    pub fn network(self, text: &str) -> Option<IpNet> {
        text.parse().ok().filter(|network: &IpNet| Self::of(*network) == self)
    }
}

impl fmt::Display for Family {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// One range, or one of each family. They are written with a comma, and the first is the primary one.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq, Serialize)]
#[serde(into = "String", try_from = "String")]
pub struct Ranges {
    primary: IpNet,
    secondary: Option<IpNet>,
}

impl Ranges {
    /// The first range.
    #[must_use]
    pub fn primary(self) -> IpNet {
        self.primary
    }

    /// The ranges, in order.
    pub fn iter(self) -> impl Iterator<Item = IpNet> + Clone {
        [self.primary].into_iter().chain(self.secondary)
    }

    /// The families of the ranges, in order.
    pub fn families(self) -> impl Iterator<Item = Family> + Clone {
        self.iter().map(Family::of)
    }

    /// The range of a family.
    #[must_use]
    pub fn of(self, family: Family) -> Option<IpNet> {
        self.iter().find(|range| Family::of(*range) == family)
    }

    /// Whether there is a range of each family.
    #[must_use]
    pub fn is_dual_stack(self) -> bool {
        self.secondary.is_some()
    }

    /// Whether one of the ranges contains an address or a range.
    pub fn contains(self, network: impl Into<IpNet>) -> bool {
        let network = network.into();
        self.iter().any(|range| range.contains(&network))
    }

    /// The ranges without host bits.
    #[must_use]
    pub fn trunc(self) -> Self {
        Self { primary: self.primary.trunc(), secondary: self.secondary.as_ref().map(IpNet::trunc) }
    }
}

impl From<IpNet> for Ranges {
    fn from(primary: IpNet) -> Self {
        Self { primary, secondary: None }
    }
}

impl FromStr for Ranges {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = |part: &str| {
            let why = format!("{part:?} is not a CIDR, expected for example 10.96.0.0/12 or fd00:96::/112");
            part.trim().parse::<IpNet>().map_err(|_| why)
        };
        match text.split(',').map(parse).collect::<Result<Vec<_>, _>>()?[..] {
            [primary] => Ok(primary.into()),
            [primary, other] if Family::of(primary) != Family::of(other) => {
                Ok(Self { primary, secondary: Some(other) })
            }
            _ => Err(format!(
                "{text:?} has several ranges of one IP family: give one range, or one of IPv4 and one of IPv6"
            )),
        }
    }
}

impl fmt::Display for Ranges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.primary)?;
        self.secondary.map_or(Ok(()), |range| write!(f, ",{range}"))
    }
}

impl From<Ranges> for String {
    fn from(ranges: Ranges) -> Self {
        ranges.to_string()
    }
}

impl TryFrom<String> for Ranges {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

/// The first address of a range plus `offset`.
#[must_use]
pub fn nth(range: IpNet, offset: u128) -> IpAddr {
    match range.network() {
        IpAddr::V4(base) => {
            Ipv4Addr::from_bits(base.to_bits().saturating_add(offset.try_into().unwrap_or(u32::MAX))).into()
        }
        IpAddr::V6(base) => Ipv6Addr::from_bits(base.to_bits().saturating_add(offset)).into(),
    }
}

/// A name or an address as it stands before a port: in brackets if it is of IPv6.
#[must_use]
pub fn bracketed(host: &str) -> String {
    if host.parse::<Ipv6Addr>().is_ok() { format!("[{host}]") } else { host.to_owned() }
}

/// A Node's addresses of one type, such as `InternalIP`, without those that cannot be a host's.
pub fn node_addresses<'a>(node: &'a Node, kind: &'a str) -> impl Iterator<Item = IpAddr> + 'a {
    let all = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    let parsed = all.filter(move |one| one.type_ == kind).filter_map(|one| one.address.parse().ok());
    parsed.filter(|ip: &IpAddr| !ip.is_unspecified() && !ip.is_multicast() && *ip != Ipv4Addr::BROADCAST)
}

/// A Node's `InternalIP` of a family.
#[must_use]
pub fn internal_ip(node: &Node, family: Family) -> Option<IpAddr> {
    node_addresses(node, "InternalIP").find(|address| Family::of(*address) == family)
}

/// A Node's range for pods of a family.
#[must_use]
pub fn pod_cidr(node: &Node, family: Family) -> Option<IpNet> {
    let spec = node.spec.as_ref()?;
    spec.pod_cidrs.iter().flatten().chain(&spec.pod_cidr).find_map(|text| Some(family.network(text)?.trunc()))
}

/// Whether a Node has the annotation [`BEHIND_NAT`].
#[must_use]
pub fn is_behind_nat(node: &Node) -> bool {
    node.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(BEHIND_NAT))
}

/// The address of a Node in a tunnel: the first of its primary range for pods.
#[must_use]
pub fn tunnel_address(node: &Node) -> Option<IpAddr> {
    Some(node.spec.as_ref()?.pod_cidr.as_ref()?.parse::<IpNet>().ok()?.network())
}

/// A Service's families, in order. It has IPv4 if it names none.
#[must_use]
pub fn service_families(service: &Service) -> Vec<Family> {
    let names = service.spec.iter().flat_map(|spec| spec.ip_families.iter().flatten());
    let families: Vec<Family> = names.filter_map(|name| Family::named(name)).collect();
    if families.is_empty() { vec![Family::V4] } else { families }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_read_as_people_write_them() {
        for (text, expect) in [
            ("10.0.0.0/8", "10.0.0.0/8"),
            ("FD00:0:A::/56, 10.0.0.0/8", "fd00:0:a::/56,10.0.0.0/8"),
            ("10.0.0.0/8,11.0.0.0/8", "several ranges of one IP family"),
            ("10.0.0.0/8,fd00::/8,11.0.0.0/8", "several ranges of one IP family"),
            ("[fd00::]/56", "is not a CIDR"),
            ("fe80::%eth0/64", "is not a CIDR"),
            ("10.0.0.0/8,", "\"\" is not a CIDR"),
        ] {
            let found = text.parse().map_or_else(|why| why, |ranges: Ranges| ranges.to_string());
            assert!(found.contains(expect), "{text}: {found}");
        }
    }

    #[test]
    fn one_range_is_stored_as_earlier_releases_stored_it() {
        let ranges: Ranges = serde_json::from_str("\"10.244.0.0/16\"").unwrap();
        assert_eq!(serde_json::to_string(&ranges).unwrap(), "\"10.244.0.0/16\"");
    }
}
