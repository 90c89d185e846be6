//! An index of the namespaces that use each name, and the rules for using it too.

mod report;

use std::collections::BTreeMap;

use serde_json::Value;

use super::{
    Sites,
    certificates::Certificate,
    limits,
    objects::{ANY, items},
};

/// A namespace's use of a name.
#[derive(Clone, Copy)]
pub(super) struct Claim<'a> {
    pub(super) namespace: &'a str,
    pub(super) by: By<'a>,
}

#[derive(Clone, Copy)]
pub(super) enum By<'a> {
    Ingress,
    Route,
    Listener(&'a Value),
    Certificate(&'a Certificate),
}

impl<'a> Claim<'a> {
    fn of(certificate: &'a Certificate) -> Self {
        Self { namespace: &certificate.namespace, by: By::Certificate(certificate) }
    }

    /// Whether the namespace can get requests for the name.
    fn is_site(&self) -> bool {
        !matches!(self.by, By::Certificate(_))
    }
}

pub(crate) struct Claims<'a> {
    sites: &'a Sites<'a>,
    /// The claims of sites. Certificates have an index of their own.
    by_name: BTreeMap<String, Vec<Claim<'a>>>,
    /// The same claims, by the wildcard of a certificate that would match their name.
    by_wildcard: BTreeMap<String, Vec<Claim<'a>>>,
}

impl<'a> Claims<'a> {
    pub(super) fn new(sites: &'a Sites<'a>) -> Self {
        Self { sites, by_name: BTreeMap::new(), by_wildcard: BTreeMap::new() }
    }

    pub(super) fn add(&mut self, name: String, claim: Claim<'a>) {
        if name.len() > limits::NAME_BYTES {
            return;
        }
        self.by_wildcard.entry(wildcard(&name)).or_default().push(claim);
        self.by_name.entry(name).or_default().push(claim);
    }

    /// Whether a namespace has an Ingress, a listener or a route for exactly this name.
    pub(crate) fn has_site(&self, namespace: &str, name: &str) -> bool {
        self.sites_of(name).iter().any(|one| one.namespace == namespace)
    }

    /// Whether a namespace has a site or a served certificate with exactly this name.
    pub(crate) fn has_claim(&self, namespace: &str, name: &str) -> bool {
        name != ANY && self.of(name).any(|one| one.namespace == namespace)
    }

    /// Whether a name without a wildcard is another namespace's. A listener leaves its names to the routes that it accepts.
    pub(crate) fn is_taken(&self, namespace: &str, name: &str, is_route: bool) -> bool {
        let keeps = |claimed: &str, claim: &Claim<'_>| {
            claim.namespace != namespace && !(is_route && self.is_offered(claimed, claim, namespace))
        };
        self.matching(name).any(|(claimed, claim)| keeps(claimed, &claim))
    }

    /// Whether a namespace's new certificate with this name could be served for another namespace's site.
    pub(crate) fn would_displace(&self, namespace: &str, name: &str) -> bool {
        if self.has_claim(namespace, name) {
            return false;
        }
        if !name.starts_with('*') {
            return self.is_taken(namespace, name, true);
        }
        let below = self.by_wildcard.get(name).into_iter().flatten().copied();
        let below = below.chain(self.sites.served.below(name).map(Claim::of));
        below.chain(self.matching(name).map(|(_, claim)| claim)).any(|one| one.namespace != namespace)
    }

    fn sites_of(&self, name: &str) -> &[Claim<'a>] {
        self.by_name.get(name).map_or(&[], Vec::as_slice)
    }

    fn of(&self, name: &str) -> impl Iterator<Item = Claim<'a>> {
        self.sites_of(name).iter().copied().chain(self.sites.served.of(name).map(Claim::of))
    }

    /// The claims of a name and of the wildcards above it, each with the name that it claims. A wildcard in a certificate
    /// claims nothing below it, because it is often a company's for all its namespaces.
    fn matching<'s>(&'s self, name: &'s str) -> impl Iterator<Item = (&'s str, Claim<'a>)> {
        // No longer wildcard is in the index.
        let dots = name.rmatch_indices('.').take_while(|(at, _)| name.len() - at < limits::NAME_BYTES);
        let above = dots.filter_map(|(at, _)| self.by_name.get_key_value(&format!("*{}", &name[at..])));
        let above = above.flat_map(|(key, claims)| claims.iter().map(move |claim| (key.as_str(), *claim)));
        self.of(name).map(move |claim| (name, claim)).chain(above)
    }

    /// Whether a claim of `name` is for the routes of another namespace.
    fn is_offered(&self, name: &str, claim: &Claim<'_>, namespace: &str) -> bool {
        match claim.by {
            By::Ingress | By::Route => false,
            // One listener for the name is enough: its twin for plain HTTP often only redirects.
            By::Listener(_) => self.sites_of(name).iter().any(|one| {
                matches!(one.by, By::Listener(listener)
                    if one.namespace == claim.namespace && self.sites.accepts(one.namespace, listener, namespace))
            }),
            By::Certificate(certificate) => self.sites.listeners().any(|(home, listener)| {
                home != namespace
                    && has_certificate(home, listener, certificate)
                    && self.sites.accepts(home, listener, namespace)
            }),
        }
    }
}

fn has_certificate(home: &str, listener: &Value, certificate: &Certificate) -> bool {
    items(&listener["tls"]["certificateRefs"]).iter().any(|one| {
        one["name"] == certificate.name && one["namespace"].as_str().unwrap_or(home) == certificate.namespace
    })
}

/// The wildcard with which a certificate matches a name. It stands for one label.
pub(super) fn wildcard(name: &str) -> String {
    format!("*{}", name.find('.').map_or("", |at| &name[at..]))
}
