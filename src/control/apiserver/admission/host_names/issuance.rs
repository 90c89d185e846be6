//! The writes of cert-manager for a tenant. It may write in all namespaces, and copies the answers of the issuer's server,
//! which may be the tenant's.
//!
//! Solvers follow from Challenges, so the Challenges are checked instead.

use std::net::IpAddr;

use api::{Object, meta::name::dns1123_subdomain};

use crate::{
    server::Server,
    sites::{self, CERT_MANAGER, Names, certificates, objects},
};

/// The annotation of a Certificate whose names no administrator has chosen. Such names were free when they were written,
/// and may be another namespace's at a renewal.
const TENANTS: &str = "trireme.io/requested-by-tenant";

/// The names that a Secret or a Challenge adds, although no Certificate asks for it.
#[derive(Default)]
pub(super) struct Unrequested {
    pub(super) names: Names,
    /// Whether a Challenge's solver would have no single host name, as for an IP address.
    pub(super) is_for_any_host: bool,
}

impl Unrequested {
    /// The names of a user who is not trusted are left to the checks of all its writes.
    pub(super) fn of(server: &Server, new: &Object, old: Option<&Object>, is_trusted: bool) -> Self {
        let is_secret = new.kind() == "Secret";
        if !is_secret && new.kind() != "Challenge" {
            return Self::default();
        }
        let is_for_any_host = lacks_host(new) && !old.is_some_and(lacks_host);
        if !is_trusted {
            return Self { names: Names::new(), is_for_any_host };
        }
        let mut orders = sites::list(server, CERT_MANAGER, "certificates", Some(new.namespace()));
        orders.retain(|one| {
            if is_secret {
                one.str_at("spec.secretName") == new.name()
            } else {
                one.annotation(TENANTS).is_none()
            }
        });
        if is_secret && orders.is_empty() {
            return Self::default();
        }
        let mut addresses = orders.iter().flat_map(|one| one.list_at("spec.ipAddresses"));
        let is_granted = addresses.any(|address| *address == new.str_at("spec.dnsName"));
        let names = if is_secret { certificates::in_secret } else { certificates::requested };
        let mut known: Names = orders.iter().flat_map(|one| certificates::requested(one)).collect();
        known.extend(old.map(names).unwrap_or_default());
        Self { names: &names(new) - &known, is_for_any_host: is_for_any_host && !is_granted }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.names.is_empty() && !self.is_for_any_host
    }
}

/// Gives a Certificate the annotation [`TENANTS`], which only a trusted user can remove. The Certificate of an Ingress or
/// a Gateway gets it too, because a tenant can make it outlive its owner.
pub(super) fn mark(new: &mut Object, old: Option<&Object>, is_trusted: bool) {
    let is_site = |kind: &str| ["Gateway", "Ingress", "ListenerSet"].contains(&kind);
    let is_tenants = match old {
        Some(old) => !is_trusted && (old.annotation(TENANTS).is_some() || old.get("spec") != new.get("spec")),
        None => {
            let mut owners = new.list_at("metadata.ownerReferences").iter();
            !is_trusted || owners.any(|owner| owner["kind"].as_str().is_some_and(is_site))
        }
    };
    if is_tenants {
        new.set_annotation(TENANTS, "true");
    }
}

/// Whether a Challenge gets a token that is no single path, such as an empty one or a pattern.
pub(super) fn adds_invalid_token(new: &Object, old: Option<&Object>) -> bool {
    let is_invalid = |one: &Object| has_solver(one) && !objects::is_token(one.str_at("spec.token"));
    is_invalid(new) && old.is_none_or(|old| old.get("spec") != new.get("spec"))
}

fn has_solver(object: &Object) -> bool {
    object.kind() == "Challenge" && object.str_at("spec.type") == "HTTP-01"
}

fn lacks_host(object: &Object) -> bool {
    let name = object.str_at("spec.dnsName").to_ascii_lowercase();
    has_solver(object) && (name.parse::<IpAddr>().is_ok() || !dns1123_subdomain(&name).is_empty())
}
