//! Answers queries for cluster names, following the Kubernetes DNS specification 1.1. Pure.
//!
//! | name | answers |
//! |---|---|
//! | `SVC.NS.svc.DOMAIN` | addresses of the service or of its endpoints, or an alias |
//! | `_PORT._PROTO.SVC.NS.svc.DOMAIN` | SRV |
//! | `HOST.SVC.NS.svc.DOMAIN` | address of one endpoint |
//! | `A-B-C-D.NS.pod.DOMAIN` | that address |
//! | `NODE.node.DOMAIN`, and `NODE` if it has no dot | addresses of the node |
//! | own names outside the domain | addresses, or an alias |
//! | reverse names | services, endpoints of headless services |
//!
//! Invariants: a name that exists but has no record of the requested type gets NODATA. A name that does not
//! exist and has no subdomains gets NXDOMAIN, and so does a headless Service without ready endpoints.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use hickory_server::proto::rr::rdata::{CNAME, NS, PTR, SOA, SRV, TXT};
use hickory_server::proto::rr::{Name, RData, Record, RecordType};

use crate::index::{Endpoints, Index, Port, Target};
use crate::records::Own;

/// TTL of answers, including negative ones, in seconds.
pub(crate) const TTL: u32 = 5;
/// Version of the Kubernetes DNS specification.
const SCHEMA_VERSION: &str = "1.1.0";
const SRV_WEIGHT: u16 = 100;
/// Maximum number of aliases that are followed within the cluster; they may form a loop.
const MAX_ALIASES: u8 = 8;

/// The question section of a DNS query.
#[derive(Clone, Debug)]
pub struct Question {
    /// The name as the client wrote it.
    pub name: Name,
    /// The record type.
    pub kind: RecordType,
}

/// The result of a lookup.
#[derive(Clone, Debug, PartialEq)]
pub enum Answer {
    /// The name has records of the requested type.
    Found {
        /// The answer section.
        records: Vec<Record>,
        /// The additional section: addresses of the names in the answer.
        additional: Vec<Record>,
    },
    /// The name exists, but has no such record.
    NoData,
    /// The name does not exist.
    NoName,
    /// The name is outside the cluster's zones.
    Foreign,
}

/// Answers from the index. `domain` is the cluster's domain in lower case, without a final dot.
#[must_use]
pub fn answer(index: &Index, domain: &str, question: &Question) -> Answer {
    resolve(&Zone { index, domain, question }, MAX_ALIASES)
}

/// The zone's SOA record, which is sent with [`Answer::NoData`] and [`Answer::NoName`].
#[must_use]
pub fn authority(domain: &str) -> Option<Record> {
    let zone = name(domain)?;
    let server = name(&format!("ns.dns.{domain}"))?;
    let soa = SOA::new(server, name(&format!("hostmaster.{domain}"))?, 1, 7200, 1800, 86400, TTL);
    Some(Record::from_rdata(zone, TTL, RData::SOA(soa)))
}

struct Zone<'a> {
    index: &'a Index,
    domain: &'a str,
    question: &'a Question,
}

fn name(text: &str) -> Option<Name> {
    Name::from_ascii(format!("{text}.")).ok()
}

fn resolve(zone: &Zone<'_>, aliases: u8) -> Answer {
    let text = zone.question.name.to_ascii().to_ascii_lowercase();
    let text = text.trim_end_matches('.');
    if let Some(address) = reverse_address(text) {
        return zone.reverse(address);
    }
    let Some(inside) = text.strip_suffix(zone.domain).filter(|i| i.is_empty() || i.ends_with('.')) else {
        return zone.outside(text, aliases);
    };
    let mut labels: Vec<&str> = inside.trim_end_matches('.').split('.').filter(|l| !l.is_empty()).collect();
    labels.reverse();
    match labels.as_slice() {
        [] => zone.apex(),
        ["dns-version"] => zone.text(SCHEMA_VERSION),
        ["svc" | "pod" | "node"] => Answer::NoData,
        ["node", ..] => {
            inside.strip_suffix(".node.").and_then(|name| zone.node(name)).unwrap_or(Answer::NoName)
        }
        ["svc" | "pod", namespace] => exists(zone.index.has_namespace(namespace)),
        ["pod", _, address] => zone.pod(address),
        ["svc", namespace, service, rest @ ..] => zone.service(namespace, service, rest, aliases),
        ["dns"] => Answer::NoData,
        ["dns", "ns"] => zone.server(),
        _ => Answer::NoName,
    }
}

fn exists(there: bool) -> Answer {
    if there { Answer::NoData } else { Answer::NoName }
}

impl Zone<'_> {
    fn record(&self, data: RData) -> Record {
        Record::from_rdata(self.question.name.clone(), TTL, data)
    }

    fn wants(&self, kind: RecordType) -> bool {
        self.question.kind == kind || self.question.kind == RecordType::ANY
    }

    fn found(records: Vec<Record>) -> Answer {
        if records.is_empty() { Answer::NoData } else { Answer::Found { records, additional: Vec::new() } }
    }

    fn apex(&self) -> Answer {
        let mut records = Vec::new();
        if self.wants(RecordType::SOA) {
            records.extend(authority(self.domain));
        }
        if self.wants(RecordType::NS) {
            let server = name(&format!("ns.dns.{}", self.domain));
            records.extend(server.map(|n| self.record(RData::NS(NS(n)))));
        }
        Self::found(records)
    }

    fn text(&self, text: &str) -> Answer {
        let text = TXT::try_new([text.as_bytes()].into_iter()).ok().filter(|_| self.wants(RecordType::TXT));
        Self::found(Vec::from_iter(text.map(|text| self.record(RData::TXT(text)))))
    }

    /// The records of the zone's name server: those of the Service `kube-system/kube-dns`.
    fn server(&self) -> Answer {
        match self.index.target("kube-system", "kube-dns") {
            Some(Target::Addresses(addresses, _)) => self.addresses(addresses.iter().copied()),
            _ => Answer::NoData,
        }
    }

    /// One record for each address, although several EndpointSlices may list it with different ports.
    fn addresses(&self, addresses: impl Iterator<Item = IpAddr>) -> Answer {
        let all = addresses.collect::<BTreeSet<_>>().into_iter().map(address_data);
        let wanted = all.filter(|data| self.wants(data.record_type()));
        Self::found(wanted.map(|data| self.record(data)).collect())
    }

    fn outside(&self, name: &str, aliases: u8) -> Answer {
        match self.index.records.find(name) {
            Some(Own::Addresses(addresses)) => self.addresses(addresses.iter().copied()),
            Some(Own::Alias(target)) if target != name => self.alias(target, aliases),
            // A node chooses its name and its address, and must not take the name of another server.
            _ if name.contains('.') || name == "localhost" => Answer::Foreign,
            _ => self.node(name).unwrap_or(Answer::Foreign),
        }
    }

    fn node(&self, name: &str) -> Option<Answer> {
        Some(self.addresses(self.index.nodes.get(name)?.iter().copied()))
    }

    fn pod(&self, label: &str) -> Answer {
        let v4 = label.replace('-', ".").parse::<Ipv4Addr>().map(IpAddr::V4);
        let address = v4.or_else(|_| label.replace('-', ":").parse::<Ipv6Addr>().map(IpAddr::V6));
        match address {
            Ok(address) => self.addresses(std::iter::once(address)),
            Err(_) => Answer::NoName,
        }
    }

    fn service(&self, namespace: &str, service: &str, rest: &[&str], aliases: u8) -> Answer {
        let Some(target) = self.index.target(namespace, service) else { return Answer::NoName };
        let base = format!("{service}.{namespace}.svc.{}", self.domain);
        match (target, rest) {
            (Target::External(other), []) => self.alias(other, aliases),
            (Target::Addresses(addresses, ports), []) => {
                if self.question.kind == RecordType::SRV {
                    return self.services(&base, addresses, ports.iter().collect());
                }
                self.addresses(addresses.iter().copied())
            }
            (Target::Headless(endpoints), []) if endpoints.is_empty() => Answer::NoName,
            (Target::Headless(endpoints), []) => {
                if self.question.kind == RecordType::SRV {
                    return self.endpoint_services(&base, endpoints, &|_| true);
                }
                self.addresses(endpoints.iter().map(|e| e.address))
            }
            (_, [label]) if !label.starts_with('_') => {
                let mine = self.index.endpoint(namespace, service, label);
                if mine.is_empty() { Answer::NoName } else { self.addresses(mine.into_iter()) }
            }
            (target, [protocol, port]) => self.port(&base, target, protocol, port),
            (target, rest) => self.below(target, rest),
        }
    }

    /// Answers for a name of the form `_PROTO.SVC…`, which exists if the Service has a port with that
    /// protocol.
    fn below(&self, target: &Target, rest: &[&str]) -> Answer {
        let [protocol] = rest else { return Answer::NoName };
        let has = |ports: &[Port]| ports.iter().any(|p| protocol.strip_prefix('_') == Some(&p.protocol));
        exists(match target {
            Target::Addresses(_, ports) => has(ports),
            Target::Headless(endpoints) => endpoints.iter().any(|e| has(&e.ports)),
            Target::External(_) => false,
        })
    }

    fn port(&self, base: &str, target: &Target, protocol: &str, port: &str) -> Answer {
        let (Some(protocol), Some(port)) = (protocol.strip_prefix('_'), port.strip_prefix('_')) else {
            return Answer::NoName;
        };
        let wanted = |p: &Port| p.protocol == protocol && p.name == port && !port.is_empty();
        let (there, found) = match target {
            Target::Addresses(addresses, ports) => {
                let ports: Vec<&Port> = ports.iter().filter(|p| wanted(p)).collect();
                (!ports.is_empty(), self.services(base, addresses, ports))
            }
            Target::Headless(endpoints) => {
                let there = endpoints.iter().any(|e| e.ports.iter().any(wanted));
                (there, self.endpoint_services(base, endpoints, &wanted))
            }
            Target::External(_) => (false, Answer::NoName),
        };
        match (there, self.wants(RecordType::SRV)) {
            (false, _) => Answer::NoName,
            (true, false) => Answer::NoData,
            (true, true) => found,
        }
    }

    fn services(&self, base: &str, addresses: &[IpAddr], ports: Vec<&Port>) -> Answer {
        let Some(target) = name(base) else { return Answer::NoName };
        let srv = |p: &Port| self.record(RData::SRV(SRV::new(0, SRV_WEIGHT, p.number, target.clone())));
        let records: Vec<Record> = ports.into_iter().map(srv).collect();
        if records.is_empty() {
            return Answer::NoData;
        }
        let additional = addresses.iter().map(|a| Record::from_rdata(target.clone(), TTL, address_data(*a)));
        Answer::Found { records, additional: additional.collect() }
    }

    fn endpoint_services(&self, base: &str, endpoints: &Endpoints, wanted: &dyn Fn(&Port) -> bool) -> Answer {
        let mut records = Vec::new();
        let mut additional = Vec::new();
        let mut ports = BTreeSet::new();
        let mut addresses = BTreeSet::new();
        for endpoint in endpoints.iter() {
            let Some(target) = name(&format!("{}.{base}", endpoint.label)) else { continue };
            for port in endpoint.ports.iter().filter(|p| wanted(p)) {
                if ports.insert((&endpoint.label, port.number)) {
                    records.push(self.record(RData::SRV(SRV::new(
                        0,
                        SRV_WEIGHT,
                        port.number,
                        target.clone(),
                    ))));
                }
                if addresses.insert((&endpoint.label, endpoint.address)) {
                    additional.push(Record::from_rdata(target.clone(), TTL, address_data(endpoint.address)));
                }
            }
        }
        if records.is_empty() { Answer::NoData } else { Answer::Found { records, additional } }
    }

    /// A CNAME record and, if its target is another cluster name, the target's records.
    fn alias(&self, other: &str, aliases: u8) -> Answer {
        let Some(target) = name(other.trim_end_matches('.')) else { return Answer::NoData };
        let mut records = vec![self.record(RData::CNAME(CNAME(target.clone())))];
        if aliases > 0 && self.question.kind != RecordType::CNAME {
            let question = Question { name: target, kind: self.question.kind };
            if let Answer::Found { records: more, .. } =
                resolve(&Zone { question: &question, ..*self }, aliases - 1)
            {
                records.extend(more);
            }
        }
        Self::found(records)
    }

    fn reverse(&self, address: IpAddr) -> Answer {
        let mut known = false;
        let mut records = Vec::new();
        for ((namespace, service), label) in self.index.names_of(address) {
            known = true;
            let label = label.as_ref().map(|l| format!("{l}.")).unwrap_or_default();
            let target = name(&format!("{label}{service}.{namespace}.svc.{}", self.domain));
            if self.wants(RecordType::PTR)
                && let Some(target) = target
            {
                records.push(self.record(RData::PTR(PTR(target))));
            }
        }
        if known { Self::found(records) } else { Answer::Foreign }
    }
}

fn address_data(address: IpAddr) -> RData {
    match address {
        IpAddr::V4(a) => RData::A(a.into()),
        IpAddr::V6(a) => RData::AAAA(a.into()),
    }
}

/// Parses the address of a complete reverse-lookup name.
fn reverse_address(text: &str) -> Option<IpAddr> {
    if let Some(octets) = text.strip_suffix(".in-addr.arpa") {
        let parts: Vec<&str> = octets.rsplit('.').collect();
        return parts.join(".").parse::<Ipv4Addr>().ok().map(IpAddr::V4);
    }
    let nibbles: String = text.strip_suffix(".ip6.arpa")?.rsplit('.').collect();
    if nibbles.len() != 32 {
        return None;
    }
    let value = u128::from_str_radix(&nibbles, 16).ok()?;
    Some(IpAddr::V6(Ipv6Addr::from(value)))
}

#[cfg(test)]
mod tests;
