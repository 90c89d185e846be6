//! RestrictHostNames: a host name belongs to the namespace that first uses it, in an Ingress, a Gateway, a route or one of
//! their certificates. Otherwise a tenant's longer path would take another site's requests, or its certificate be served
//! for that site.
//!
//! Only the names that a write adds are checked, so existing overlaps stay. A user who may create the resource in all
//! namespaces may add any name.

use std::sync::Arc;

use api::{Object, catalog::Resource, meta::name::dns1123_subdomain};

use super::review::{Plugin, Review};
use crate::{
    attributes::Attributes,
    blocking, named_secrets,
    server::Server,
    sites::{
        self, CERT_MANAGER, Names, RESOURCES, Sites,
        certificates::{self, Certificate, UNREADABLE},
        claims::Claims,
        limits,
        objects::{self, ANY, DEFAULT_BACKEND, Kind},
        served,
    },
};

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
        let server = review.scope.server;
        let is_trusted =
            review.allows(&Attributes::resource("create", &resource.group, &resource.plural)).await;
        let unrequested = if is_trusted { unrequested(server, role, new, review.old) } else { Names::new() };
        if is_trusted && unrequested.is_empty() {
            return Ok(());
        }
        server.cache().wait_until_fresh().await?;
        let check = |sites: &Sites<'_>| {
            let write =
                Write { server, sites, claims: sites.claims(), new: Arc::new(new.clone()), old: review.old };
            if is_trusted { write.against_issued(&unrequested) } else { write.objection(role) }
        };
        blocking::run(true, || Sites::read(server, check)).map_or(Ok(()), |why| Err(review.forbidden(why)))
    }
}

/// The names that cert-manager adds to a Secret or a Challenge, although no Certificate asks for them. It has them from
/// the issuer's server, which may be a tenant's.
fn unrequested(server: &Server, role: Role, new: &Object, old: Option<&Object>) -> Names {
    let is_secret = role == Role::Secret;
    if !is_secret && new.kind() != "Challenge" {
        return Names::new();
    }
    let mut orders = sites::list(server, CERT_MANAGER, "certificates", Some(new.namespace()));
    orders.retain(|one| !is_secret || one.str_at("spec.secretName") == new.name());
    if is_secret && orders.is_empty() {
        return Names::new();
    }
    let names = if is_secret { certificates::in_secret } else { certificates::requested };
    let mut known: Names = orders.iter().flat_map(|one| certificates::requested(one)).collect();
    known.extend(old.map(names).unwrap_or_default());
    &names(new) - &known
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
        self.against_certificate(&certificate, &kept)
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
            names
                .difference(&kept)
                .find_map(|name| self.against_certified(name, self.new.namespace(), subject))
        })
    }

    fn against_issued(&self, names: &Names) -> Option<String> {
        let subject = "the issuer's answer";
        limits::excess(subject, names, &Names::new()).or_else(|| {
            names.iter().find_map(|name| self.against_certified(name, self.new.namespace(), subject))
        })
    }

    /// A Secret may be older than the site whose name it has.
    fn against_references(&self) -> Option<String> {
        let added =
            &named_secrets::named_through(self.server, &self.new) - &*named_secrets::named(self.server);
        if added.len() > limits::NAMES {
            return Some(format!("it names more than {} further Secrets. Split it", limits::NAMES));
        }
        served::certificates_in(self.server, &added)
            .find_map(|one| self.against_certificate(&one, &Names::new()))
    }

    fn against_certificate(&self, certificate: &Certificate, kept: &Names) -> Option<String> {
        let subject = format!("the certificate for the Secret {:?}", certificate.name);
        if let Some(why) = limits::excess(&subject, &certificate.names, kept) {
            return Some(why);
        }
        if self.sites.served.all().any(|served| certificate.is_copy_of(served)) {
            return None;
        }
        let mut added = certificate.names.difference(kept);
        added.find_map(|name| self.against_certified(name, &certificate.namespace, &subject))
    }

    /// `home` is the namespace of the Secret, which a ReferenceGrant may lend to the writer's.
    fn against_certified(&self, name: &str, home: &str, subject: &str) -> Option<String> {
        if name == UNREADABLE {
            return Some(format!(
                "{subject} is not well-formed PEM and X.509, so its names cannot be checked"
            ));
        }
        let is_foreign = [home, self.new.namespace()].iter().all(|one| self.claims.would_displace(one, name));
        is_foreign.then(|| {
            format!(
                "{subject} is for {name:?}, which matches a host name that belongs to another namespace. Leave that name \
                 out, or ask an administrator"
            )
        })
    }
}
