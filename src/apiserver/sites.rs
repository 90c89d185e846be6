//! The host names that each namespace uses, in Ingresses, listeners, routes and the certificates that those name.
//!
//! `RestrictHostNames` keeps a tenant from another namespace's names, and `/trireme/host-names` lists the overlaps.

pub(crate) mod certificates;
pub(crate) mod claims;
pub(crate) mod objects;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use api::{Object, meta::selector::LabelSelector};
use serde_json::Value;

use crate::{named_secrets, server::Server};
use certificates::Certificate;
use claims::{By, Claim, Claims};
use objects::{ANY, Kind};

const GATEWAY_API: &str = "gateway.networking.k8s.io";
pub(crate) const CERT_MANAGER: &str = "cert-manager.io";

/// The resources that publish host names: group and plural.
pub(crate) const RESOURCES: [(&str, &str); 6] = [
    ("networking.k8s.io", "ingresses"),
    (GATEWAY_API, "gateways"),
    (GATEWAY_API, "grpcroutes"),
    (GATEWAY_API, "httproutes"),
    (GATEWAY_API, "listenersets"),
    (GATEWAY_API, "tlsroutes"),
];

pub(crate) type Names = BTreeSet<String>;

/// A copy of all objects from which the names follow.
#[derive(Clone)]
pub(crate) struct Sites {
    /// The objects of [`RESOURCES`].
    objects: Vec<Arc<Object>>,
    namespaces: BTreeMap<String, Arc<Object>>,
    /// The certificates that an Ingress controller loads.
    pub(crate) certificates: Vec<Certificate>,
}

/// A name that a route without names of its own has from a listener.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Inherited<'a> {
    pub(crate) name: String,
    pub(crate) namespace: &'a str,
    has_backends: bool,
}

impl Sites {
    pub(crate) fn read(server: &Server) -> Self {
        let objects =
            RESOURCES.iter().flat_map(|(group, plural)| list(server, group, plural, None)).collect();
        let namespaces =
            list(server, "", "namespaces", None).into_iter().map(|one| (one.name().to_owned(), one));
        let certificates = certificates_in(server, &named_secrets::named(server));
        Self { objects, namespaces: namespaces.collect(), certificates }
    }

    /// The sites after a write of `object`.
    pub(crate) fn with(&self, object: &Arc<Object>) -> Self {
        let mut sites = self.clone();
        sites.objects.retain(|one| identity(one) != identity(object));
        sites.objects.push(object.clone());
        sites
    }

    pub(crate) fn of_kind(&self, kind: Kind) -> impl Iterator<Item = &Object> {
        self.objects.iter().map(|one| &**one).filter(move |one| Kind::of(one) == kind)
    }

    pub(crate) fn claims(&self) -> Claims<'_> {
        let mut claims = Claims::new(self);
        for (kind, by) in [(Kind::Ingress, By::Ingress), (Kind::Route, By::Route)] {
            for object in self.of_kind(kind) {
                // A route without names gets only the requests of its listeners.
                let names =
                    objects::names(object).into_iter().filter(|one| kind != Kind::Route || one != ANY);
                names.for_each(|name| claims.add(name, Claim { namespace: object.namespace(), by }));
            }
        }
        for (namespace, listener) in self.listeners() {
            if let Some(name) = objects::listener_name(listener) {
                claims.add(name, Claim { namespace, by: By::Listener(listener) });
            }
        }
        // A route that only redirects to HTTPS is usual on a shared listener, and must not keep the tenants from it.
        for Inherited { name, namespace, .. } in self.inherited().into_iter().filter(|one| one.has_backends) {
            claims.add(name, Claim { namespace, by: By::Route });
        }
        for certificate in &self.certificates {
            let claim = Claim { namespace: &certificate.namespace, by: By::Certificate(certificate) };
            // Names such as "localhost" are in the certificates of many namespaces.
            let names = certificate.names.iter().filter(|name| name.contains('.'));
            names.for_each(|name| claims.add(name.clone(), claim));
        }
        claims
    }

    pub(crate) fn inherited(&self) -> BTreeSet<Inherited<'_>> {
        let gateways: BTreeMap<_, _> = self.of_kind(Kind::Gateway).map(|one| (identity(one), one)).collect();
        let mut found = BTreeSet::new();
        for route in self.of_kind(Kind::Route).filter(|one| one.list_at("spec.hostnames").is_empty()) {
            let namespace = route.namespace();
            let has_backends = objects::has_backends(route);
            for parent in route.list_at("spec.parentRefs") {
                let field = |name: &str| parent[name].as_str();
                let home = field("namespace").unwrap_or(namespace);
                let key = (field("kind").unwrap_or("Gateway"), home, field("name").unwrap_or_default());
                let listeners = gateways.get(&key).into_iter().flat_map(|one| one.list_at("spec.listeners"));
                let attached = listeners
                    .filter(|one| objects::selects(parent, one) && self.accepts(home, one, namespace));
                let names = attached.map(|one| objects::listener_name(one).unwrap_or_else(|| ANY.into()));
                found.extend(names.map(|name| Inherited { name, namespace, has_backends }));
            }
        }
        found
    }

    /// All listeners, each with its namespace.
    fn listeners(&self) -> impl Iterator<Item = (&str, &Value)> {
        let gateways = self.of_kind(Kind::Gateway);
        gateways.flat_map(|one| one.list_at("spec.listeners").iter().map(move |item| (one.namespace(), item)))
    }

    /// Whether a listener in the namespace `home` accepts the routes of `namespace`.
    fn accepts(&self, home: &str, listener: &Value, namespace: &str) -> bool {
        let allowed = &listener["allowedRoutes"]["namespaces"];
        match allowed["from"].as_str() {
            Some("All") => true,
            Some("Selector") => {
                let labels = self.namespaces.get(namespace).and_then(|one| one.labels());
                LabelSelector::from_value(allowed.get("selector")).is_ok_and(|one| one.matches(labels))
            }
            _ => home == namespace,
        }
    }
}

/// The certificates in the Secrets with these keys, and those that cert-manager is to write into them.
pub(crate) fn certificates_in(server: &Server, keys: &Names) -> Vec<Certificate> {
    let secrets = server.resource("", "secrets");
    let mut requested = BTreeMap::<String, Names>::new();
    for one in list(server, CERT_MANAGER, "certificates", None) {
        let key = format!("{}/{}", one.namespace(), one.str_at("spec.secretName"));
        requested.entry(key).or_default().extend(certificates::requested(&one));
    }
    let read = |key: &String| {
        let (namespace, name) = key.split_once('/')?;
        let mut certificate = Certificate::new(namespace, name, server.cached_get(&secrets, namespace, name));
        certificate.names.extend(requested.remove(key).unwrap_or_default());
        Some(certificate)
    };
    keys.iter().filter_map(read).collect()
}

/// The objects of a resource, which may have no definition.
pub(crate) fn list(server: &Server, group: &str, plural: &str, namespace: Option<&str>) -> Vec<Arc<Object>> {
    server.catalog().stored(group, plural).map(|one| server.cached_list(one, namespace)).unwrap_or_default()
}

fn identity(object: &Object) -> (&str, &str, &str) {
    (object.kind(), object.namespace(), object.name())
}
