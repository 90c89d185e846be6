//! The uses of names that a tenant could not add: an administrator's, and those from before the check.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use super::{By, Claim, Claims, has_certificate, wildcard};
use crate::sites::{
    certificates::{Certificate, is_public_wildcard},
    objects::{ANY, DEFAULT_BACKEND},
    served::held_names,
};

/// Only administrators write there.
const SYSTEM: &str = "kube-system";

#[derive(Serialize)]
pub(crate) struct Report<'a> {
    /// The names that several namespaces use, or that another namespace has or requests a certificate for.
    overlaps: Vec<Uses<'a>>,
    /// The names outside [`SYSTEM`] that can match other namespaces' sites, also later ones.
    wildcards: Vec<Uses<'a>>,
}

#[derive(Default, Serialize)]
struct Uses<'a> {
    name: &'a str,
    /// The namespaces with sites.
    namespaces: BTreeSet<&'a str>,
    /// Secrets, as `NAMESPACE/NAME`.
    certificates: BTreeSet<String>,
}

/// Certificates by each of their names.
type Index<'a> = BTreeMap<&'a str, Vec<&'a Certificate>>;

impl Claims<'_> {
    /// `unserved` are the certificates of cert-manager that nothing names. Their holders still get them renewed.
    pub(crate) fn report<'s>(&'s self, unserved: &'s [Certificate]) -> Report<'s> {
        let served = self.sites.served;
        let mut requested = Index::new();
        for one in unserved.iter().filter(|one| !served.all().any(|other| one.is_copy_of(other))) {
            held_names(one).for_each(|name| requested.entry(name).or_default().push(one));
        }
        let certified = served.all().chain(unserved).flat_map(held_names);
        let names: BTreeSet<&String> = self.by_name.keys().chain(certified).collect();
        Report {
            overlaps: names.iter().filter_map(|name| self.overlap(name, &requested)).collect(),
            wildcards: names.iter().filter_map(|name| self.wildcard_uses(name)).collect(),
        }
    }

    fn wildcard_uses<'s>(&'s self, name: &'s str) -> Option<Uses<'s>> {
        if !name.starts_with('*') && name != DEFAULT_BACKEND {
            return None;
        }
        let mut uses = Uses { name, ..Uses::default() };
        for claim in self.of(name).filter(|claim| claim.namespace != SYSTEM) {
            match claim.by {
                By::Certificate(one) => {
                    uses.certificates.extend(is_public_wildcard(name, claim.namespace).then(|| key(one)));
                }
                _ => _ = uses.namespaces.insert(claim.namespace),
            }
        }
        (!uses.namespaces.is_empty() || !uses.certificates.is_empty()).then_some(uses)
    }

    fn overlap<'s>(&'s self, name: &'s str, requested: &Index<'_>) -> Option<Uses<'s>> {
        let mut namespaces: BTreeSet<&str> = self.sites_of(name).iter().map(|one| one.namespace).collect();
        if name == ANY || name == DEFAULT_BACKEND {
            let has_rival = namespaces.len() > 1 || name == ANY && self.is_any_outside(&namespaces);
            return has_rival.then(|| Uses { name, namespaces, ..Uses::default() });
        }
        let sites = self.matching(name).map(|(_, claim)| claim).filter(Claim::is_site);
        let owners: BTreeSet<&str> = sites.map(|claim| claim.namespace).collect();
        if owners.is_empty() {
            return None;
        }
        let asked = [requested.get(name), requested.get(&*wildcard(name))].into_iter().flatten().flatten();
        let certificates = self.contesting(name, &owners).into_iter().chain(asked.copied());
        let certificates: BTreeSet<String> =
            certificates.filter(|one| !owners.contains(&*one.namespace)).map(key).collect();
        let rivals = self.rival_sites(name);
        if rivals.is_empty() && certificates.is_empty() {
            return None;
        }
        namespaces.extend(if namespaces.is_empty() { owners } else { rivals });
        Some(Uses { name, namespaces, certificates })
    }

    /// Whether a further namespace has a site or a certificate.
    fn is_any_outside(&self, namespaces: &BTreeSet<&str>) -> bool {
        let certificates = self.sites.served.all().filter(|one| held_names(one).next().is_some());
        let mut all = self.by_name.values().flatten().copied().chain(certificates.map(Claim::of));
        all.any(|one| !namespaces.contains(one.namespace))
    }

    /// The namespaces whose sites can get the requests of another namespace's site with this name.
    fn rival_sites<'s>(&'s self, name: &'s str) -> BTreeSet<&'s str> {
        let leaves = |claimed: &str, claim: &Claim<'_>, other: &Claim<'_>| {
            matches!(other.by, By::Route) && self.is_offered(claimed, claim, other.namespace)
        };
        let rivals = self.matching(name).filter(|(claimed, rival)| {
            let contests = |site: &Claim<'_>| {
                site.namespace != rival.namespace
                    && !leaves(claimed, rival, site)
                    && !leaves(name, site, rival)
            };
            rival.is_site() && self.sites_of(name).iter().any(contests)
        });
        rivals.map(|(_, rival)| rival.namespace).collect()
    }

    /// The served certificates for a name, if Traefik has a choice or none of them is meant for the sites of `owners`. An
    /// only wildcard is listed once, and not with each site.
    fn contesting(&self, name: &str, owners: &BTreeSet<&str>) -> Vec<&Certificate> {
        let served = self.sites.served;
        let all: Vec<&Certificate> = served.of(name).chain(served.of(&wildcard(name))).collect();
        if !all.windows(2).all(|pair| std::ptr::eq(pair[0], pair[1]) || pair[0].is_copy_of(pair[1])) {
            return all;
        }
        let is_meant = |one: &&Certificate| owners.iter().any(|owner| self.is_meant_for(one, name, owner));
        if all.iter().any(is_meant) { Vec::new() } else { served.of(name).collect() }
    }

    /// Whether a namespace has the certificate, or a listener with it, or routes that such a listener accepts.
    fn is_meant_for(&self, certificate: &Certificate, name: &str, namespace: &str) -> bool {
        let mut own_listeners = self.sites.listeners().filter(|(home, _)| *home == namespace);
        certificate.namespace == namespace
            || own_listeners.any(|(home, listener)| has_certificate(home, listener, certificate))
            || self.is_offered(name, &Claim::of(certificate), namespace)
    }
}

fn key(certificate: &Certificate) -> String {
    format!("{}/{}", certificate.namespace, certificate.name)
}
