//! The host names that each namespace uses, in Ingresses, listeners, routes and the certificates that those name.
//!
//! `RestrictHostNames` keeps a tenant from another namespace's names, and `/trireme/host-names` lists overlaps and wildcards.

pub(crate) mod certificates;
pub(crate) mod claims;
pub(crate) mod limits;
pub(crate) mod objects;
pub(crate) mod served;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use api::{Object, meta::selector::LabelSelector};
use serde_json::Value;

use crate::server::Server;
use claims::{By, Claim, Claims};
use objects::{ANY, Kind};
use served::Served;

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
pub(crate) struct Sites<'a> {
    /// The objects of [`RESOURCES`].
    objects: Vec<Arc<Object>>,
    namespaces: BTreeMap<String, Arc<Object>>,
    pub(crate) served: &'a Served,
}

/// A name that a route without names of its own has from a listener.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Inherited<'a> {
    pub(crate) name: String,
    pub(crate) namespace: &'a str,
    has_backends: bool,
}

impl Sites<'_> {
    /// Calls `reader` with the present sites. It must not call this again, because the certificates are locked.
    pub(crate) fn read<T>(server: &Server, reader: impl FnOnce(&Sites<'_>) -> T) -> T {
        let objects =
            RESOURCES.iter().flat_map(|(group, plural)| list(server, group, plural, None)).collect();
        let namespaces =
            list(server, "", "namespaces", None).into_iter().map(|one| (one.name().to_owned(), one));
        let served = Served::current(server);
        reader(&Sites { objects, namespaces: namespaces.collect(), served: &served })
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

    /// The sum of [`limits::entries`] in a namespace.
    pub(crate) fn entries(&self, namespace: &str) -> usize {
        self.objects.iter().filter(|one| one.namespace() == namespace).map(|one| limits::entries(one)).sum()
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

/// The objects of a resource, which may have no definition.
pub(crate) fn list(server: &Server, group: &str, plural: &str, namespace: Option<&str>) -> Vec<Arc<Object>> {
    server.catalog().stored(group, plural).map(|one| server.cached_list(one, namespace)).unwrap_or_default()
}

fn identity(object: &Object) -> (&str, &str, &str) {
    (object.kind(), object.namespace(), object.name())
}
