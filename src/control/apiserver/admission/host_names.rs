//! RestrictHostNames: a host name belongs to the namespace that first uses it, in an Ingress, a Gateway, a route or one of
//! their certificates. Otherwise a tenant's longer path would take another site's requests, or its certificate be served
//! for that site.
//!
//! Only the names that a write adds are checked, so existing overlaps stay. A user who may create the resource in all
//! namespaces may add any name.
//!
//! Invariant: of two checked writes, the later one has seen the earlier one, also on another API server.

mod issuance;

use std::sync::Arc;

use api::{Object, catalog::Resource, meta::name::dns1123_subdomain};

use super::review::{Plugin, Review};
use crate::{
    attributes::Attributes,
    blocking, named_secrets,
    server::Server,
    sites::{
        CERT_MANAGER, Names, RESOURCES, Sites,
        certificates::{self, Certificate, UNREADABLE, is_public_wildcard},
        claims::Claims,
        limits,
        objects::{self, ANY, DEFAULT_BACKEND, Kind},
        served,
    },
    store::{self, Compare, Extra, Op},
};
use issuance::Unrequested;

/// The resources with which a tenant asks cert-manager for a certificate: group and plural.
const REQUESTS: [(&str, &str); 4] = [
    (CERT_MANAGER, "certificaterequests"),
    (CERT_MANAGER, "certificates"),
    ("acme.cert-manager.io", "challenges"),
    ("acme.cert-manager.io", "orders"),
];
/// Traefik pastes this annotation into its rule, in which `||` ends the condition on the host.
const PATH_MATCHER: &str = "traefik.ingress.kubernetes.io/router.pathmatcher";

pub(crate) struct Restrict;

/// The way in which an object can add names.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Role {
    Site,
    Secret,
    Request,
    /// A kind that only makes Traefik load Secrets, such as a ReferenceGrant.
    Reference,
}

impl Role {
    fn of(resource: &Resource) -> Option<Self> {
        match (resource.group.as_str(), resource.plural.as_str()) {
            ("", "secrets") => Some(Self::Secret),
            ("", _) => None,
            key if RESOURCES.contains(&key) => Some(Self::Site),
            key if REQUESTS.contains(&key) => Some(Self::Request),
            _ => named_secrets::is_source(resource).then_some(Self::Reference),
        }
    }

    /// Whether a write changes a field that the checks read.
    fn is_changed(self, new: &Object, old: Option<&Object>) -> bool {
        if self == Self::Secret {
            let chain = certificates::chain(new);
            return !chain.is_empty() && old.map(certificates::chain) != Some(chain);
        }
        let paths = ["spec", "metadata.annotations", "metadata.labels"];
        old.is_none_or(|old| paths.iter().any(|path| old.get(path) != new.get(path)))
    }
}

impl Plugin for Restrict {
    async fn admit(&self, review: &mut Review<'_>) -> api::Result<()> {
        if review.is(CERT_MANAGER, "certificates") {
            let is_trusted = is_trusted(review).await;
            if let Some(new) = review.object.as_deref_mut() {
                issuance::mark(new, review.old, is_trusted);
            }
        }
        Ok(())
    }

    async fn validate(&self, review: &Review<'_>) -> api::Result<()> {
        let resource = review.scope.resource;
        let (Some(role), Some(new)) = (Role::of(resource), review.object.as_deref()) else { return Ok(()) };
        if !review.scope.subresource.is_empty() || !role.is_changed(new, review.old) {
            return Ok(());
        }
        // For all users, because cert-manager copies annotations from a tenant's Issuer into its Ingresses.
        if role == Role::Site && adds_rule_as_matcher(new, review.old) {
            let why = format!("the annotation {PATH_MATCHER} must name one matcher, such as PathPrefix");
            return Err(review.forbidden(why));
        }
        if issuance::adds_invalid_token(new, review.old) {
            return Err(review.forbidden(
                "spec.token is not as ACME prescribes, so its solver could get other requests. Check the issuer's server",
            ));
        }
        let server = review.scope.server;
        let is_trusted = is_trusted(review).await;
        let unrequested = Unrequested::of(server, new, review.old, is_trusted);
        if is_trusted && unrequested.is_empty() {
            warn_of_overlaps(review, role, new).await;
            return Ok(());
        }
        let conditions = take_turn(server).await?;
        server.cache().wait_until_fresh().await?;
        let check = |sites: &Sites<'_>| {
            let write =
                Write { server, sites, claims: sites.claims(), new: Arc::new(new.clone()), old: review.old };
            write
                .against_issued(&unrequested)
                .or_else(|| if is_trusted { None } else { write.objection(role) })
        };
        if let Some(why) = blocking::run(true, || Sites::read(server, check)) {
            return Err(review.forbidden(why));
        }
        if let Some(record) = review.scope.record {
            *record.conditions.lock() = conditions;
        }
        Ok(())
    }
}

/// Whether the user may create the resource in all namespaces.
async fn is_trusted(review: &Review<'_>) -> bool {
    let resource = review.scope.resource;
    review.allows(&Attributes::resource("create", &resource.group, &resource.plural)).await
}

/// The operations with which a write fails if another checked one commits from now on.
async fn take_turn(server: &Server) -> api::Result<Extra> {
    let key = format!("{}/trireme/host-names", server.config().prefix);
    let revision = store::get(server.kv(), &key).await?.0.map_or(0, |last| last.mod_revision);
    Ok(Extra {
        compare: vec![Compare::ModRevision { key: key.clone(), revision }],
        then: vec![Op::Put { key, value: "checked".into(), lease: 0 }],
    })
}

/// An administrator may share a name, but may not know that a tenant was first.
async fn warn_of_overlaps(review: &Review<'_>, role: Role, new: &Object) {
    if role != Role::Site {
        return;
    }
    let server = review.scope.server;
    let added = &objects::names(new) - &review.old.map(objects::names).unwrap_or_default();
    if added.is_empty() || server.cache().wait_until_fresh().await.is_err() {
        return;
    }
    let taken = |sites: &Sites<'_>| {
        let claims = sites.claims();
        let is_route = Kind::of(new) == Kind::Route;
        added.iter().find(|name| name.contains('.') && claims.is_taken(new.namespace(), name, is_route))
    };
    if let Some(name) = blocking::run(true, || Sites::read(server, taken)) {
        review.warn(format!(
            "another namespace has the host name {name:?} in a site or a certificate, which can be served in place of \
             this one. To find it, run: kubectl get --raw /trireme/host-names"
        ));
    }
}

fn adds_rule_as_matcher(new: &Object, old: Option<&Object>) -> bool {
    let is_rule = |matcher: &str| !matcher.chars().all(|one| one.is_ascii_alphabetic());
    let matcher = new.annotation(PATH_MATCHER);
    matcher.is_some_and(is_rule) && matcher != old.and_then(|old| old.annotation(PATH_MATCHER))
}

/// A tenant's write, and the names in use before it. No objection names the other namespace, which the tenant may not see.
struct Write<'a> {
    server: &'a Server,
    sites: &'a Sites<'a>,
    claims: Claims<'a>,
    new: Arc<Object>,
    old: Option<&'a Object>,
}

impl Write<'_> {
    fn objection(&self, role: Role) -> Option<String> {
        match role {
            Role::Site => self
                .against_size()
                .or_else(|| self.against_hosts())
                .or_else(|| self.against_inherited_hosts())
                .or_else(|| self.against_traefik_names())
                .or_else(|| self.against_request())
                .or_else(|| self.against_references()),
            Role::Secret => self.against_secret(),
            Role::Request => self.against_request(),
            Role::Reference => self.against_references(),
        }
    }

    fn before(&self, names: fn(&Object) -> Names) -> Names {
        self.old.map(names).unwrap_or_default()
    }

    fn against_size(&self) -> Option<String> {
        if !limits::long_paths(&self.new).is_subset(&self.before(limits::long_paths)) {
            return Some(format!("a path has more than {} bytes", limits::PATH_BYTES));
        }
        let added = limits::entries(&self.new).saturating_sub(self.old.map_or(0, limits::entries));
        if added > 0 && self.sites.entries(self.new.namespace()) + added > limits::ENTRIES {
            return Some(format!(
                "this namespace would have more than {} host names, rules, paths, listeners and references in its \
                 Ingresses, Gateways and routes. Remove some, or ask an administrator",
                limits::ENTRIES
            ));
        }
        limits::excess("it", &objects::written_names(&self.new), &self.before(objects::written_names))
    }

    fn against_hosts(&self) -> Option<String> {
        let added = &objects::written_names(&self.new) - &self.before(objects::names);
        let is_route = Kind::of(&self.new) == Kind::Route;
        added.iter().find_map(|name| self.against_host(self.new.namespace(), name, is_route))
    }

    /// A route without names gets others when it changes its listener, or the listener its name.
    fn against_inherited_hosts(&self) -> Option<String> {
        let after = self.sites.with(&self.new);
        let before = self.sites.inherited();
        let mut added = after.inherited().into_iter().filter(|one| !before.contains(one));
        added.find_map(|one| self.against_host(one.namespace, &one.name, true))
    }

    fn against_host(&self, namespace: &str, name: &str, is_route: bool) -> Option<String> {
        let why = if name == ANY || name == DEFAULT_BACKEND {
            "a rule without a host name would get the requests of other namespaces' sites".into()
        } else if self.claims.has_site(namespace, name) {
            return None;
        } else if !dns1123_subdomain(name).is_empty() {
            format!(
                "the host name {name:?} is a wildcard or no DNS name, and could match other namespaces' sites"
            )
        } else if self.claims.is_taken(namespace, name, is_route) {
            format!("the host name {name:?} belongs to another namespace")
        } else {
            return None;
        };
        Some(format!("{why}. Name a host of your own, or ask an administrator"))
    }

    fn against_traefik_names(&self) -> Option<String> {
        let added = &objects::traefik_names(&self.new) - &self.before(objects::traefik_names);
        if added.is_empty() {
            return None;
        }
        let others = self.sites.of_kind(Kind::Ingress).filter(|one| one.namespace() != self.new.namespace());
        let name = others.flat_map(objects::traefik_names).find(|name| added.contains(name))?;
        Some(format!(
            "an Ingress in another namespace also gives Traefik the {name}, so their requests would be mixed up. Rename \
             this Ingress or its Service"
        ))
    }

    /// A Secret is checked even if nothing names it, or a Secret and an Ingress could pass by arriving together.
    fn against_secret(&self) -> Option<String> {
        let certificate = Certificate::new(self.new.namespace(), self.new.name(), Some(self.new.clone()));
        let mut kept = self.before(certificates::in_secret);
        kept.remove(UNREADABLE);
        self.against_certificate(&certificate, &kept, self.is_served_secret())
    }

    /// A request for another Secret is a new one, because that Secret may be served.
    fn against_request(&self) -> Option<String> {
        let has_same_secret = |old: &&Object| old.get("spec.secretName") == self.new.get("spec.secretName");
        let kept = self.old.filter(has_same_secret).map(certificates::requested).unwrap_or_default();
        let names = certificates::requested(&self.new);
        if names.is_subset(&kept) {
            return None;
        }
        let subject = "the requested certificate";
        // Several requests may be for one Secret.
        let held = self.sites.served.get(&served::secret_of(&self.new)).map(|one| &one.names);
        let together = held.and_then(|held| limits::excess(subject, &(held | &names), held));
        together.or_else(|| limits::excess(subject, &names, &kept)).or_else(|| {
            let is_served = held.is_some()
                || RESOURCES.iter().any(|(group, _)| self.new.api_version().starts_with(group));
            names
                .difference(&kept)
                .find_map(|name| self.against_certified(name, self.new.namespace(), subject, is_served))
        })
    }

    fn against_issued(&self, Unrequested { names, is_for_any_host }: &Unrequested) -> Option<String> {
        let namespace = self.new.namespace();
        if *is_for_any_host && !self.claims.has_site(namespace, ANY) {
            return Some(
                "its solver would have no host name, and so answer for other namespaces' sites. Request the certificate \
                 for a DNS name, or ask an administrator"
                    .into(),
            );
        }
        let subject = "the issuer's answer";
        let is_served = self.is_served_secret();
        limits::excess(subject, names, &Names::new()).or_else(|| {
            names.iter().find_map(|name| self.against_certified(name, namespace, subject, is_served))
        })
    }

    fn is_served_secret(&self) -> bool {
        let key = format!("{}/{}", self.new.namespace(), self.new.name());
        self.new.kind() == "Secret" && self.sites.served.get(&key).is_some()
    }

    /// A Secret may be older than the site whose name it has.
    fn against_references(&self) -> Option<String> {
        let added =
            &named_secrets::named_through(self.server, &self.new) - &*named_secrets::named(self.server);
        if added.len() > limits::NAMES {
            return Some(format!("it names more than {} further Secrets. Split it", limits::NAMES));
        }
        served::certificates_in(self.server, &added)
            .find_map(|one| self.against_certificate(&one, &Names::new(), true))
    }

    fn against_certificate(
        &self,
        certificate: &Certificate,
        kept: &Names,
        is_served: bool,
    ) -> Option<String> {
        let subject = format!("the certificate for the Secret {:?}", certificate.name);
        if let Some(why) = limits::excess(&subject, &certificate.names, kept) {
            return Some(why);
        }
        if self.sites.served.all().any(|served| certificate.is_copy_of(served)) {
            return None;
        }
        let mut added = certificate.names.difference(kept);
        added.find_map(|name| self.against_certified(name, &certificate.namespace, &subject, is_served))
    }

    /// `home` is the namespace of the Secret, which a ReferenceGrant may lend to the writer's.
    fn against_certified(&self, name: &str, home: &str, subject: &str, is_served: bool) -> Option<String> {
        if name == UNREADABLE {
            return Some(format!(
                "{subject} is not well-formed PEM and X.509, so its names cannot be checked"
            ));
        }
        let namespaces = [home, self.new.namespace()];
        let why = if namespaces.iter().all(|one| self.claims.would_displace(one, name)) {
            "matches a host name that belongs to another namespace"
        } else if is_served
            && is_public_wildcard(name, home)
            && !namespaces.iter().any(|one| self.claims.has_claim(one, name))
        {
            "is a wildcard, and so could be served for other namespaces' later sites"
        } else {
            return None;
        };
        Some(format!("{subject} is for {name:?}, which {why}. Leave that name out, or ask an administrator"))
    }
}
