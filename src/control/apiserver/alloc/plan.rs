//! Plans the allocations of a Service write, without I/O. From the old and new Service and the values known
//! to be taken, it fills in the new Service and returns the claims to make and to release.

use std::cell::OnceCell;
use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;

use api::Object;
use api::meta::field::{FieldError, Path};
use api::meta::network::Family;
use api::meta::phrase::Phrase;
use ipnet::IpNet;
use serde_json::{Value, json};

use super::{Claim, families, ports, range};
use crate::flags::Config;
use strategy::parse_address;

const ADDRESSES: &str = "spec.clusterIPs";

/// The addresses and ports known to be allocated.
pub(super) trait Taken {
    /// Whether the address is taken.
    fn address(&self, ip: IpAddr) -> bool;
    /// All taken node ports.
    fn ports(&self) -> BTreeSet<u16>;
}

/// A claim to make.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ClaimRequest {
    pub(super) claim: Claim,
    /// Whether the user requested this exact value.
    pub(super) explicit: bool,
    /// The field path for error messages.
    pub(super) path: Path,
}

/// The claims that a write makes and releases.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Plan {
    pub(super) claim: Vec<ClaimRequest>,
    pub(super) release: Vec<Claim>,
}

/// All addresses and ports allocated to a Service.
pub(super) fn claims_of(service: &Object) -> Vec<Claim> {
    let addresses = addresses(service).into_iter().map(Claim::Address);
    addresses.chain(ports::of(service).into_iter().map(Claim::Port)).collect()
}

fn addresses(service: &Object) -> Vec<IpAddr> {
    if service.str_at("spec.type") == "ExternalName" {
        return Vec::new();
    }
    let list = service.list_at("spec.clusterIPs").iter().filter_map(Value::as_str);
    let mut all: Vec<IpAddr> = list.filter_map(parse_address).collect();
    if let Some(ip) = parse_address(service.str_at("spec.clusterIP"))
        && !all.contains(&ip)
    {
        all.insert(0, ip);
    }
    all
}

/// The reason why a write cannot be planned.
#[derive(Debug)]
pub(super) enum PlanError {
    /// The Service requests something that it cannot have.
    Invalid(Vec<FieldError>),
    /// No value of this sort is free.
    Full(&'static str),
}

impl From<FieldError> for PlanError {
    fn from(error: FieldError) -> Self {
        PlanError::Invalid(vec![error])
    }
}

/// The circumstances of a write.
pub(super) struct Request<'a> {
    pub(super) old: Option<&'a Object>,
    pub(super) config: &'a Config,
    /// The ranges of the ServiceCIDRs that are in service.
    pub(super) more_ranges: &'a [IpNet],
    pub(super) taken: &'a dyn Taken,
    pub(super) dry_run: bool,
}

/// Plans a write. The Service strategy has already copied the retained values from `old` into `new`.
pub(super) fn plan(new: &mut Object, request: &Request<'_>) -> Result<Plan, PlanError> {
    let held = request.old.map(claims_of).unwrap_or_default();
    let mut planner = Planner { request, held, claims: Vec::new(), others: OnceCell::new() };
    if new.str_at("spec.type") == "ExternalName" {
        for field in ["clusterIP", "clusterIPs", "ipFamilies", "ipFamilyPolicy", "internalTrafficPolicy"] {
            new.remove(&format!("spec.{field}"));
        }
    } else {
        families::choose(new, request.old, request.config.service_cidr).map_err(PlanError::Invalid)?;
        planner.cluster_ips(new)?;
        planner.node_ports(new)?;
    }
    let kept = claims_of(new);
    let release = planner.held.into_iter().filter(|claim| !kept.contains(claim)).collect();
    Ok(Plan { claim: planner.claims, release })
}

struct Planner<'a> {
    request: &'a Request<'a>,
    /// The claims of the old Service.
    held: Vec<Claim>,
    claims: Vec<ClaimRequest>,
    /// The node ports of all Services, listed only when a free port is needed.
    others: OnceCell<BTreeSet<u16>>,
}

impl Planner<'_> {
    /// Gives the Service an address of each of its families, unless it is headless.
    fn cluster_ips(&mut self, new: &mut Object) -> Result<(), PlanError> {
        if new.list_at(ADDRESSES).is_empty() && !new.str_at("spec.clusterIP").is_empty() {
            new.set(ADDRESSES, json!([new.str_at("spec.clusterIP")]));
        }
        if new.str_at("spec.clusterIP") == "None" {
            return Ok(());
        }
        let families = new.list_at("spec.ipFamilies").iter().filter_map(|name| Family::named(name.as_str()?));
        let missing: Vec<Family> = families.skip(new.list_at(ADDRESSES).len()).collect();
        for ip in addresses(new) {
            self.explicit_address(ip, new)?;
        }
        for family in missing {
            new.push(ADDRESSES, self.free_address(family)?.to_string().into());
        }
        if let Some(first) = new.list_at(ADDRESSES).first().cloned() {
            new.set("spec.clusterIP", first);
        }
        Ok(())
    }

    fn ranges(&self) -> impl Iterator<Item = IpNet> {
        self.request.config.service_cidr.iter().chain(self.request.more_ranges.iter().copied())
    }

    /// Claims a free address from the first range of the family that has one.
    fn free_address(&mut self, family: Family) -> Result<IpAddr, PlanError> {
        let free =
            |net: IpNet| range::choose_address(&net, rand::random(), |ip| self.request.taken.address(ip));
        let ip = self.ranges().filter(|net| Family::of(*net) == family).find_map(free);
        let ip = ip.ok_or(PlanError::Full("serviceIP"))?;
        self.claims.push(ClaimRequest {
            claim: Claim::Address(ip),
            explicit: false,
            path: Path::new(ADDRESSES),
        });
        Ok(ip)
    }

    /// Claims a requested address, unless the Service has it already.
    fn explicit_address(&mut self, ip: IpAddr, new: &Object) -> Result<(), FieldError> {
        let path = Path::new(ADDRESSES);
        if self.has(&Claim::Address(ip)) {
            return Ok(());
        }
        if !self.ranges().any(|net| range::contains(&net, ip)) {
            let why =
                format!("failed to allocate IP {ip}: the provided network does not match the current range");
            return Err(FieldError::invalid(&path, new.list_at(ADDRESSES).to_vec(), why));
        }
        // As in Kubernetes, a dry run does not check whether the address is free.
        if !self.request.dry_run {
            self.claims.push(ClaimRequest { claim: Claim::Address(ip), explicit: true, path });
        }
        Ok(())
    }

    fn has(&self, claim: &Claim) -> bool {
        self.held.contains(claim) || self.claims.iter().any(|wanted| wanted.claim == *claim)
    }

    /// In a new Service, the protocols of one port number share a node port, and other ports may not. An
    /// update may give any ports the same node port, but gets a separate one for each port that has none.
    fn node_ports(&mut self, new: &mut Object) -> Result<(), PlanError> {
        if !ports::allowed(new) {
            return Ok(());
        }
        let at = |index: usize| Path::new("spec").child("ports").index(index).child("nodePort");
        let is_new = self.request.old.is_none();
        let mut shared = HashMap::new();
        for (index, port) in new.list_at("spec.ports").iter().enumerate() {
            let Some(number) = port["nodePort"].as_i64().filter(|number| *number != 0) else { continue };
            let is_shared = shared.get(&port["port"].as_i64()) == Some(&number);
            shared.entry(port["port"].as_i64()).or_insert(number);
            self.explicit_port(number, at(index), !is_new || is_shared)?;
        }
        let mut used = ports::of(new);
        let wanted = ports::wanted(new);
        let list = new.get_mut("spec.ports").and_then(Value::as_array_mut).filter(|_| wanted);
        for (index, port) in list.into_iter().flatten().enumerate() {
            if port["nodePort"].as_i64().unwrap_or(0) != 0 {
                continue;
            }
            let number = match shared.get(&port["port"].as_i64()).filter(|_| is_new) {
                Some(number) => *number,
                None => self.free_port(&mut used, at(index))?.into(),
            };
            shared.insert(port["port"].as_i64(), number);
            port["nodePort"] = number.into();
        }
        self.health_check(new, &mut used)
    }

    fn health_check(&mut self, new: &mut Object, used: &mut BTreeSet<u16>) -> Result<(), PlanError> {
        const FIELD: &str = "spec.healthCheckNodePort";
        if !ports::wants_health_check(new) {
            return Ok(());
        }
        match new.i64_at(FIELD).filter(|number| *number != 0) {
            Some(number) => {
                let stays = self.request.old.is_some_and(|old| old.i64_at(FIELD) == Some(number));
                self.explicit_port(number, Path::new(FIELD), stays)?;
            }
            None => new.set(FIELD, self.free_port(used, Path::new(FIELD))?),
        }
        Ok(())
    }

    /// Claims a requested port. With `reuse`, the Service may have that port already.
    fn explicit_port(&mut self, number: i64, path: Path, reuse: bool) -> Result<(), FieldError> {
        let (first, last) = self.request.config.node_ports;
        let why = match u16::try_from(number) {
            Ok(port) if self.has(&Claim::Port(port)) && reuse => return Ok(()),
            Ok(port) if self.has(&Claim::Port(port)) => Phrase::PortAllocated.to_string(),
            Ok(port) if (first..=last).contains(&port) => {
                self.claims.push(ClaimRequest { claim: Claim::Port(port), explicit: true, path });
                return Ok(());
            }
            // As in Kubernetes, a dry run does not check the range.
            _ if self.request.dry_run => return Ok(()),
            _ => {
                format!("provided port is not in the valid range. The range of valid ports is {first}-{last}")
            }
        };
        Err(FieldError::invalid(&path, number, why))
    }

    /// Claims a free port that is not among `used`, and adds it there.
    fn free_port(&mut self, used: &mut BTreeSet<u16>, path: Path) -> Result<u16, PlanError> {
        let others = self.others.get_or_init(|| self.request.taken.ports());
        let taken = |port: u16| used.contains(&port) || others.contains(&port);
        let free = range::choose_port(self.request.config.node_ports, rand::random(), taken);
        let port = free.ok_or(PlanError::Full("nodePort"))?;
        used.insert(port);
        self.claims.push(ClaimRequest { claim: Claim::Port(port), explicit: false, path });
        Ok(port)
    }
}

#[cfg(test)]
mod tests;
