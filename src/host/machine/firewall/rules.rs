//! Firewall rules in a form that iptables and nftables share, and the fate of a packet under them. Pure.
//!
//! Invariants: a packet counts as blocked only if it is blocked whichever way the unknown conditions turn out.

use std::collections::BTreeMap;

use ipnet::IpNet;
use meta::network::{Family, range_or_address};

/// The kernel's limit on nested jumps.
const MAX_DEPTH: usize = 16;

/// A netfilter hook.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Hook {
    Input,
    Forward,
}

/// The addresses that a packet may have.
#[derive(Clone, Copy, Debug)]
pub(super) enum Addresses {
    Within(IpNet),
    /// Any address of another host: neither in this network, nor a loopback address.
    Outside(IpNet),
}

/// The first packet of a connection.
#[derive(Clone, Debug)]
pub(super) struct Packet<'a> {
    pub(super) family: Family,
    pub(super) hook: Hook,
    pub(super) source: Addresses,
    pub(super) destination: Addresses,
    /// The protocol's name and number.
    pub(super) protocol: [&'static str; 2],
    pub(super) port: Option<u16>,
    /// The interfaces, if they are known.
    pub(super) input: Option<&'a str>,
    pub(super) output: Option<&'a str>,
    /// Whether it was sent to a Service.
    pub(super) is_translated: bool,
}

/// A property of a packet that a rule compares.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Field {
    Family,
    Source,
    Destination,
    /// The type of the destination, such as `local`.
    AddressType,
    Protocol,
    Port,
    Input,
    Output,
    /// The state or status in connection tracking.
    State,
    Unknown,
}

/// Holds if the field has one of the values. A range is written `A-B`, and a wildcard `*`.
#[derive(Clone, Debug)]
pub(super) struct Condition {
    pub(super) field: Field,
    pub(super) values: Vec<String>,
    pub(super) is_negated: bool,
}

#[derive(Clone, Debug)]
pub(super) enum Action {
    Accept,
    /// Drop or reject.
    Drop,
    Return,
    Jump(String),
    Goto(String),
}

#[derive(Clone, Debug)]
pub(super) struct Rule {
    pub(super) conditions: Vec<Condition>,
    pub(super) action: Action,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Chain {
    pub(super) hook: Option<Hook>,
    pub(super) drops_by_policy: bool,
    pub(super) rules: Vec<Rule>,
}

/// The chains of a table, by name.
#[derive(Clone, Debug, Default)]
pub(super) struct Table(pub(super) BTreeMap<String, Chain>);

/// The ways in which a packet may leave a chain, other than being dropped.
#[derive(Clone, Copy, Default)]
struct Exits {
    is_accepted: bool,
    returns: bool,
}

impl Table {
    /// The chains that the packet passes on its way to being dropped, beginning with a base chain. `None` if it
    /// may be accepted.
    pub(super) fn blocks(&self, packet: &Packet<'_>) -> Option<Vec<&str>> {
        self.0.iter().filter(|(_, chain)| chain.hook == Some(packet.hook)).find_map(|(name, chain)| {
            let mut trail = vec![name.as_str()];
            let exits = self.walk(name, packet, 0, &mut trail);
            (!exits.is_accepted && (!exits.returns || chain.drops_by_policy)).then_some(trail)
        })
    }

    fn walk<'a>(&'a self, name: &str, packet: &Packet<'_>, depth: usize, trail: &mut Vec<&'a str>) -> Exits {
        let mut exits = Exits { is_accepted: depth > MAX_DEPTH, returns: false };
        // A target such as LOG has no chain, and the packet goes on.
        for rule in self.0.get(name).filter(|_| depth <= MAX_DEPTH).iter().flat_map(|chain| &chain.rules) {
            let applies = rule.applies(packet);
            let mut goes_on = false;
            match &rule.action {
                _ if applies == Some(false) => continue,
                Action::Accept => exits.is_accepted = true,
                Action::Drop => {}
                Action::Return => exits.returns = true,
                Action::Jump(target) | Action::Goto(target) => {
                    trail.push(target);
                    let passed = trail.len() - 1;
                    let inner = self.walk(target, packet, depth + 1, trail);
                    if applies.is_none() {
                        trail.truncate(passed);
                    }
                    let is_jump = matches!(rule.action, Action::Jump(_));
                    exits.is_accepted |= inner.is_accepted;
                    exits.returns |= inner.returns && !is_jump;
                    goes_on = inner.returns && is_jump;
                }
            }
            // One way to be accepted settles the answer. Following all others can take exponential time.
            if exits.is_accepted || applies == Some(true) && !goes_on {
                return exits;
            }
        }
        Exits { returns: true, ..exits }
    }
}

impl Rule {
    /// Whether all conditions hold; `None` if that is not known.
    fn applies(&self, packet: &Packet<'_>) -> Option<bool> {
        any(self.conditions.iter().map(|one| one.holds(packet).map(|holds| !holds))).map(|fails| !fails)
    }
}

impl Condition {
    pub(super) fn is(field: Field, value: &str) -> Self {
        Self { field, values: vec![value.to_owned()], is_negated: false }
    }

    fn holds(&self, packet: &Packet<'_>) -> Option<bool> {
        any(self.values.iter().map(|value| packet.has(self.field, value))).map(|has| has != self.is_negated)
    }
}

/// Logical "or" with unknown operands.
fn any(mut operands: impl Iterator<Item = Option<bool>>) -> Option<bool> {
    let mut otherwise = Some(false);
    let found = operands.any(|one| {
        otherwise = otherwise.and(one);
        one == Some(true)
    });
    if found { Some(true) } else { otherwise }
}

impl Packet<'_> {
    fn has(&self, field: Field, value: &str) -> Option<bool> {
        let is = |name: &str| value.eq_ignore_ascii_case(name);
        let is_multicast = matches!(self.destination, Addresses::Within(net) if net.addr().is_multicast());
        match field {
            // `@` begins the name of a set, whose elements may change at any time.
            _ if value.starts_with('@') => None,
            Field::Unknown => None,
            Field::Family => Some(is(self.family.name())),
            Field::Source => self.source.are_in(value),
            Field::Destination => self.destination.are_in(value),
            Field::AddressType if is_multicast => Some(is("multicast")),
            Field::AddressType => Some(is(if self.hook == Hook::Input { "local" } else { "unicast" })),
            Field::Protocol => Some(self.protocol.into_iter().any(is)),
            Field::Port => {
                let (first, last) = value.split_once('-').unwrap_or((value, value));
                let range = first.parse::<u16>().ok()?..=last.parse().ok()?;
                Some(self.port.is_some_and(|port| range.contains(&port)))
            }
            Field::Input => is_interface(self.input, value),
            Field::Output => is_interface(self.output, value),
            Field::State => Some(is("new") || self.is_translated && is("dnat")),
        }
    }
}

fn is_interface(name: Option<&str>, pattern: &str) -> Option<bool> {
    let Some(name) = name else { return (pattern == "lo").then_some(false) };
    Some(pattern.strip_suffix('*').map_or(name == pattern, |prefix| name.starts_with(prefix)))
}

impl Addresses {
    fn are_in(self, network: &str) -> Option<bool> {
        let network = range_or_address(network)?;
        match self {
            Self::Within(own) if network.contains(&own) => Some(true),
            Self::Within(own) => (!own.contains(&network)).then_some(false),
            Self::Outside(_) if network.prefix_len() == 0 => Some(true),
            Self::Outside(pods) => (pods.contains(&network) || network.addr().is_loopback()).then_some(false),
        }
    }
}
