//! Allocates ClusterIPs and NodePorts. No value is allocated twice, even by concurrent API servers.
//!
//! An address is an IPAddress object (as in upstream since 1.33); a port is the key
//! `/registry/trireme/nodeports/PORT`. The Service's own transaction creates the key if it does not exist, so
//! the loser of a race picks again and a failed write leaks nothing. [`prepare`] and [`release`] return the
//! operations for that transaction; `repair.rs` fixes allocations after manual changes.

mod families;
mod plan;
mod ports;
mod range;
pub(crate) mod repair;

use api::Object;
use api::meta::field::{FieldError, Path};
use api::meta::phrase::Phrase;
use api::meta::status::Status;
use bytes::Bytes;
use serde_json::{Value, json};

pub(crate) use range::first_address;

use crate::flags::Config;
use crate::registry;
use crate::server::Server;
use crate::store::keys;
use crate::store::{self, Compare, Extra, KeyValue, Op};

/// Maximum number of allocation attempts. Each failed attempt excludes one more value.
const MAX_ATTEMPTS: usize = 64;

/// An allocated address or port. Each has one key in the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Claim {
    Address(std::net::IpAddr),
    Port(u16),
}

impl Claim {
    fn key(&self, server: &Server) -> String {
        match self {
            Claim::Address(ip) => {
                let resource = server.resource("networking.k8s.io", "ipaddresses");
                keys::key(server.config(), &resource, "", &ip.to_string())
            }
            Claim::Port(port) => format!("{}{port}", ports_prefix(server.config())),
        }
    }

    fn value(&self, server: &Server, service: &Object) -> Bytes {
        match self {
            Claim::Address(ip) => {
                let mut address = address_object(*ip, service);
                registry::record_server_write(
                    &server.resource("networking.k8s.io", "ipaddresses"),
                    &mut address,
                    None,
                );
                address.to_bytes()
            }
            Claim::Port(_) => Bytes::from(owner(service)),
        }
    }

    /// Whether the key's stored value names this Service as its owner.
    fn belongs_to(&self, value: &[u8], service: &Object) -> bool {
        match self {
            Claim::Address(_) => {
                Object::from_slice(value).is_ok_and(|address| parent(&address) == owner(service))
            }
            Claim::Port(_) => value == owner(service).as_bytes(),
        }
    }
}

/// The key prefix of allocated NodePorts.
pub(crate) fn ports_prefix(config: &Config) -> String {
    format!("{}/trireme/nodeports/", config.prefix)
}

fn owner(service: &Object) -> String {
    format!("{}/{}", service.namespace(), service.name())
}

/// `NAMESPACE/NAME` of the service an IPAddress belongs to.
fn parent(address: &Object) -> String {
    format!("{}/{}", address.str_at("spec.parentRef.namespace"), address.str_at("spec.parentRef.name"))
}

fn address_object(ip: std::net::IpAddr, service: &Object) -> Object {
    let object = json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "IPAddress",
        "metadata": {
            "name": ip.to_string(),
            "uid": uuid::Uuid::new_v4().to_string(),
            "creationTimestamp": api::meta::time::now_text(),
            "labels": {
                "ipaddress.kubernetes.io/ip-family": if ip.is_ipv6() { "IPv6" } else { "IPv4" },
                "ipaddress.kubernetes.io/managed-by": "ipallocator.k8s.io",
            },
        },
        "spec": {"parentRef": {
            "resource": "services",
            "namespace": service.namespace(),
            "name": service.name(),
        }},
    });
    Object::try_from(object).unwrap_or_default()
}

/// Allocates addresses and ports for a created or updated Service and sets them in `new`. Returns the
/// operations to add to the Service's transaction.
///
/// # Errors
/// 422 with upstream's messages when a requested address or port is taken or out of range; 500 when the range
/// is full.
pub(crate) async fn prepare(
    server: &Server,
    new: &mut Object,
    old: Option<&Object>,
    dry_run: bool,
) -> api::Result<Extra> {
    let (mut taken, more_ranges) = (Taken { server, seen: Vec::new() }, &service_cidrs(server));
    for _ in 0..MAX_ATTEMPTS {
        let mut filled = new.clone();
        let plan = plan::plan(
            &mut filled,
            &plan::Request { old, config: server.config(), more_ranges, taken: &taken, dry_run },
        );
        let plan = plan.map_err(|refusal| to_status(new, refusal))?;
        let mut extra = Extra::default();
        if let Some(claim) = claim_all(server, &plan, &filled, &mut extra).await? {
            // The cache was stale and the value is taken: exclude it and choose again.
            taken.seen.push(claim);
            continue;
        }
        for claim in &plan.release {
            release_claims(server, claim, old.unwrap_or(&filled), &mut extra).await?;
        }
        *new = filled;
        return Ok(extra);
    }
    Err(Status::server_timeout(&server.resource("", "services").group_resource(), "allocate", 1))
}

/// The ranges of the ServiceCIDRs that are not being deleted.
fn service_cidrs(server: &Server) -> Vec<ipnet::IpNet> {
    let all = server.cached_list(&server.resource("networking.k8s.io", "servicecidrs"), None);
    let usable = all.iter().filter(|cidr| cidr.get("metadata.deletionTimestamp").is_none());
    usable
        .flat_map(|cidr| cidr.list_at("spec.cidrs"))
        .filter_map(|range| range.as_str()?.parse().ok())
        .collect()
}

/// Adds the operations for all claims of `plan` to `extra`. If a value that the allocator chose turns out to
/// be taken, stops and returns that claim.
async fn claim_all(
    server: &Server,
    plan: &plan::Plan,
    service: &Object,
    extra: &mut Extra,
) -> api::Result<Option<Claim>> {
    for wanted in &plan.claim {
        let key = wanted.claim.key(server);
        let (found, _) = store::get(server.kv(), &key).await?;
        match found {
            // A repair pass or an earlier attempt has already allocated the value to this Service.
            Some(kv) if wanted.claim.belongs_to(&kv.value, service) => {
                extra.compare.push(Compare::ModRevision { key, revision: kv.mod_revision });
            }
            Some(_) if wanted.explicit => {
                return Err(to_status(service, taken_error(&wanted.claim, &wanted.path, service).into()));
            }
            Some(_) => return Ok(Some(wanted.claim.clone())),
            None => {
                extra.compare.push(Compare::ModRevision { key: key.clone(), revision: 0 });
                extra.then.push(Op::Put { key, value: wanted.claim.value(server, service), lease: 0 });
            }
        }
    }
    Ok(None)
}

/// The operations that release a deleted Service's allocations, to add to its transaction.
pub(crate) async fn release(server: &Server, old: &Object) -> api::Result<Extra> {
    let mut extra = Extra::default();
    for claim in plan::claims_of(old) {
        release_claims(server, &claim, old, &mut extra).await?;
    }
    Ok(extra)
}

async fn release_claims(
    server: &Server,
    claim: &Claim,
    service: &Object,
    extra: &mut Extra,
) -> api::Result<()> {
    let key = claim.key(server);
    let (found, _): (Option<KeyValue>, _) = store::get(server.kv(), &key).await?;
    if let Some(kv) = found.filter(|kv| claim.belongs_to(&kv.value, service)) {
        extra.compare.push(Compare::ModRevision { key: key.clone(), revision: kv.mod_revision });
        extra.then.push(Op::Delete { key });
    }
    Ok(())
}

/// The values known to be allocated: from the watch cache, which may be stale, and from failed attempts.
struct Taken<'a> {
    server: &'a Server,
    seen: Vec<Claim>,
}

impl plan::Taken for Taken<'_> {
    fn address(&self, ip: std::net::IpAddr) -> bool {
        let resource = self.server.resource("networking.k8s.io", "ipaddresses");
        self.seen.contains(&Claim::Address(ip))
            || self.server.cached_get(&resource, "", &ip.to_string()).is_some()
    }

    fn ports(&self) -> std::collections::BTreeSet<u16> {
        let services = self.server.cached_list(&self.server.resource("", "services"), None);
        let seen = self.seen.iter().filter_map(|claim| match claim {
            Claim::Port(port) => Some(*port),
            Claim::Address(_) => None,
        });
        services.iter().flat_map(|service| ports::of(service)).chain(seen).collect()
    }
}

fn taken_error(claim: &Claim, path: &Path, service: &Object) -> FieldError {
    match claim {
        Claim::Address(ip) => FieldError::invalid(
            path,
            json!(addresses(service)),
            format!("failed to allocate IP {ip}: {}", Phrase::IpAllocated),
        ),
        Claim::Port(port) => FieldError::invalid(path, json!(port), Phrase::PortAllocated.to_string()),
    }
}

fn addresses(service: &Object) -> Vec<Value> {
    service.list_at("spec.clusterIPs").to_vec()
}

fn to_status(service: &Object, refusal: plan::PlanError) -> Status {
    match refusal {
        plan::PlanError::Invalid(errors) => {
            Status::invalid(&api::catalog::GroupKind::new("", "Service"), service.name(), errors)
        }
        plan::PlanError::Full(sort) => {
            Status::internal(format!("failed to allocate a {sort}: range is full"))
        }
    }
}
