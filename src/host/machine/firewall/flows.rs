//! The traffic that a host must accept, and the commands that allow it in each firewall. Pure.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use host_config::{
    components::API_PORT,
    settings::{NetworkPlugin, Tunnel},
    setup::Setup,
};
use ipnet::IpNet;
use meta::network::{Family, Ranges, VXLAN_PORT, WIREGUARD_PORT};
use meta::rules::hosts::{KUBELET, STORE, STORE_PEERS};
use serde::{Deserialize, Serialize};

use super::rules::{Addresses, Hook, Packet};

/// The bridge of Trireme's pod network.
const BRIDGE: &str = "cni0";
/// A port that stands for any port of a pod.
const POD_PORT: u16 = 8080;

/// A kind of traffic.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Flow {
    /// From pods to the API server of their own host.
    PodsToApi,
    FromPods,
    ToPods,
    Tcp(u16),
    Udp(u16),
    Vrrp,
}

/// The program that manages a set of rules.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Manager {
    /// `has_denials` means that the operator has rules that deny, which an appended rule would not override.
    Ufw {
        has_denials: bool,
    },
    Firewalld {
        zone: Option<String>,
    },
    Iptables,
    /// The family, the table and the name of a base chain.
    Nftables([String; 3]),
}

/// The flows that one firewall of a host blocks.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Blocked {
    pub(super) manager: Manager,
    pub(super) flows: Vec<Flow>,
    #[serde(default, rename = "ipv6", skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_ipv6: bool,
}

/// The destination of VRRP advertisements in the family of a network.
fn vrrp_group(network: IpNet) -> IpAddr {
    match network {
        IpNet::V4(_) => Ipv4Addr::new(224, 0, 0, 18).into(),
        IpNet::V6(_) => Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0x12).into(),
    }
}

/// The flows that a host needs. `is_new` adds those for masters that may join later.
pub(super) fn needed(Setup { cluster, host }: &Setup, is_new: bool, has_overlay: bool) -> Vec<Flow> {
    let (is_master, is_node) = (host.is_master(), host.is_node());
    let has_peers = is_master && (is_new || cluster.masters.len() > 1);
    // A new master does not know yet whether the endpoint is a virtual IP.
    let has_virtual_ip = is_new || !cluster.virtual_addresses().is_empty();
    let all = [
        (Flow::Tcp(API_PORT), host.is_server()),
        (Flow::Tcp(STORE.number), has_peers),
        (Flow::Tcp(STORE_PEERS.number), has_peers),
        (Flow::Tcp(KUBELET.number), is_node && (has_peers || !is_master)),
        (Flow::Udp(VXLAN_PORT), has_overlay || is_node && cluster.settings.has_tunnel(Tunnel::Vxlan)),
        (Flow::Udp(WIREGUARD_PORT), !host.is_witness() && cluster.settings.has_tunnel(Tunnel::Wireguard)),
        (Flow::Vrrp, has_peers && has_virtual_ip && !host.is_witness()),
        (Flow::PodsToApi, is_master && is_node),
        (Flow::FromPods, is_node),
        (Flow::ToPods, is_node),
    ];
    all.into_iter().filter_map(|(flow, is_needed)| is_needed.then_some(flow)).collect()
}

impl Flow {
    /// A packet of this flow in the family of `network`, that of pods. `interface` has the host's address.
    pub(super) fn packet<'a>(self, setup: &Setup, network: IpNet, interface: Option<&'a str>) -> Packet<'a> {
        let settings = &setup.cluster.settings;
        let (pods, hosts) = (Addresses::Within(network), Addresses::Outside(network));
        let bridge = (settings.network_plugin == NetworkPlugin::Trireme).then_some(BRIDGE);
        let inbound = Packet {
            family: Family::of(network),
            hook: Hook::Input,
            source: hosts,
            destination: interface
                .filter(|_| Family::of(setup.host.address) == Family::of(network))
                .map_or(hosts, |_| Addresses::Within(setup.host.address.into())),
            protocol: ["tcp", "6"],
            port: Some(API_PORT),
            input: interface,
            output: None,
            is_translated: false,
        };
        let forwarded =
            Packet { hook: Hook::Forward, destination: pods, port: Some(POD_PORT), ..inbound.clone() };
        match self {
            Self::PodsToApi => Packet { source: pods, input: bridge, is_translated: true, ..inbound },
            Self::FromPods => Packet { source: pods, input: bridge, output: interface, ..forwarded },
            Self::ToPods => Packet { output: bridge, ..forwarded },
            Self::Tcp(port) => Packet { port: Some(port), ..inbound },
            Self::Udp(port) => Packet { protocol: ["udp", "17"], port: Some(port), ..inbound },
            Self::Vrrp => {
                let destination = Addresses::Within(vrrp_group(network).into());
                Packet { destination, protocol: ["vrrp", "112"], port: None, ..inbound }
            }
        }
    }

    fn name(self) -> String {
        match self {
            Self::PodsToApi => "connections from pods to the API".into(),
            Self::FromPods => "forwarded packets from pods".into(),
            Self::ToPods => "forwarded packets to pods".into(),
            Self::Tcp(port) => format!("TCP port {port}"),
            Self::Udp(port) => format!("UDP port {port}"),
            Self::Vrrp => "VRRP (for a virtual IP)".into(),
        }
    }

    fn ufw(self, pods: IpNet, allow: &str) -> String {
        match self {
            Self::PodsToApi => format!("{allow} from {pods}"),
            Self::FromPods => format!("route {allow} from {pods}"),
            Self::ToPods => format!("route {allow} to {pods}"),
            Self::Tcp(port) => format!("{allow} {port}/tcp"),
            Self::Udp(port) => format!("{allow} {port}/udp"),
            // Only recent versions of ufw have a name for the protocol.
            Self::Vrrp => format!("{allow} to {}", vrrp_group(pods)),
        }
    }

    /// The arguments of `firewall-cmd --permanent`. `zone` is the option that selects the interface's zone.
    fn firewalld(self, pods: IpNet, zone: &str) -> Vec<String> {
        let trust = format!("--zone=trusted --add-source={pods}");
        let policy = |setting: &str| format!("--policy=trireme-pods {setting}");
        match self {
            Self::PodsToApi | Self::FromPods => vec![trust],
            Self::ToPods => vec![
                trust,
                "--new-policy=trireme-pods".into(),
                policy("--add-ingress-zone=ANY"),
                policy("--add-egress-zone=trusted"),
                policy("--set-target=ACCEPT"),
            ],
            Self::Tcp(port) => vec![format!("{zone}--add-port={port}/tcp")],
            Self::Udp(port) => vec![format!("{zone}--add-port={port}/udp")],
            Self::Vrrp => vec![format!("{zone}--add-protocol=vrrp")],
        }
    }

    fn iptables(self, pods: IpNet) -> String {
        match self {
            Self::PodsToApi => format!("INPUT -s {pods}"),
            Self::FromPods => format!("FORWARD -s {pods}"),
            Self::ToPods => format!("FORWARD -d {pods}"),
            Self::Tcp(port) => format!("INPUT -p tcp --dport {port}"),
            Self::Udp(port) => format!("INPUT -p udp --dport {port}"),
            Self::Vrrp => "INPUT -p 112".into(),
        }
    }

    fn nftables(self, pods: IpNet) -> String {
        match self {
            Self::PodsToApi | Self::FromPods => format!("{} saddr {pods}", Family::of(pods).keyword()),
            Self::ToPods => format!("{} daddr {pods}", Family::of(pods).keyword()),
            Self::Tcp(port) => format!("tcp dport {port}"),
            Self::Udp(port) => format!("udp dport {port}"),
            Self::Vrrp => "meta l4proto 112".into(),
        }
    }
}

impl Blocked {
    /// The firewall's name and what it blocks.
    pub fn description(&self) -> String {
        let name = match &self.manager {
            Manager::Ufw { .. } => "ufw".into(),
            Manager::Firewalld { .. } => "firewalld".into(),
            Manager::Iptables => "iptables".into(),
            Manager::Nftables(chain) => format!("nftables' chain {}", words(chain)),
        };
        let family = if self.is_ipv6 { " in IPv6" } else { "" };
        format!(
            "{name} blocks {}{family}",
            self.flows.iter().map(|flow| flow.name()).collect::<Vec<_>>().join(", ")
        )
    }

    /// An instruction, followed by the commands that allow the flows, each on a line of its own.
    pub fn remedy(&self, pods: Ranges) -> String {
        let pods = pods.of(if self.is_ipv6 { Family::V6 } else { Family::V4 }).unwrap_or(pods.primary());
        let keep = match self.manager {
            Manager::Ufw { .. } | Manager::Firewalld { .. } => "",
            Manager::Iptables => ", and save the rules for the next boot",
            Manager::Nftables(_) => ", and put the rules into /etc/nftables.conf for the next boot",
        };
        format!("run these commands on that host{keep}:\n  {}", self.commands(pods).join("\n  "))
    }

    pub(super) fn commands(&self, pods: IpNet) -> Vec<String> {
        let flows = self.flows.iter();
        match &self.manager {
            Manager::Ufw { has_denials } => {
                let allow = if *has_denials { "prepend allow" } else { "allow" };
                flows.map(|flow| format!("ufw {}", flow.ufw(pods, allow))).collect()
            }
            Manager::Iptables => flows
                .map(|flow| {
                    format!("{}tables -I {} -j ACCEPT", Family::of(pods).keyword(), flow.iptables(pods))
                })
                .collect(),
            Manager::Nftables(chain) => flows
                .map(|flow| format!("nft insert rule {} {} accept", words(chain), flow.nftables(pods)))
                .collect(),
            Manager::Firewalld { zone } => {
                let zone = zone.as_ref().map(|zone| format!("--zone={} ", word(zone))).unwrap_or_default();
                let mut settings: Vec<String> = flows.flat_map(|flow| flow.firewalld(pods, &zone)).collect();
                settings.dedup();
                let commands = settings.iter().map(|setting| format!("firewall-cmd --permanent {setting}"));
                commands.chain(["firewall-cmd --reload".into()]).collect()
            }
        }
    }
}

fn words(names: &[String]) -> String {
    names.iter().map(|name| word(name)).collect::<Vec<_>>().join(" ")
}

/// A name without the characters that a shell or nft would interpret, because another host may have sent it.
fn word(name: &str) -> String {
    name.replace(|letter: char| !letter.is_ascii_alphanumeric() && !"-_./".contains(letter), "_")
}
