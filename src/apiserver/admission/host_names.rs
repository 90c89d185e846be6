//! RestrictHostNames: a host name belongs to the namespace that first uses it, in an Ingress, a Gateway or a route.
//! Otherwise a tenant's longer path would take another site's requests, under that site's certificate.
//!
//! Only the names that a write adds are checked, so existing overlaps stay. A user who may create the resource in all
//! namespaces may add any name.

use std::collections::BTreeSet;

use api::{Object, meta::name::dns1123_subdomain};
use serde_json::Value;

use super::review::{Plugin, Review};
use crate::attributes::Attributes;

const GATEWAY_API: &str = "gateway.networking.k8s.io";
const INGRESSES: &str = "ingresses";
const GATEWAYS: &str = "gateways";
/// The label of cert-manager's Ingresses and routes. It makes them for any name that a tenant asks for, so they own none.
const ACME_SOLVER: &str = "acme.cert-manager.io/http01-solver";
/// The name of a rule that has no host.
const ANY: &str = "*";

/// The resources that publish host names: group and plural.
const RESOURCES: [(&str, &str); 5] = [
    ("networking.k8s.io", INGRESSES),
    (GATEWAY_API, GATEWAYS),
    (GATEWAY_API, "grpcroutes"),
    (GATEWAY_API, "httproutes"),
    (GATEWAY_API, "tlsroutes"),
];

pub(crate) struct Restrict;

impl Plugin for Restrict {
    async fn validate(&self, review: &Review<'_>) -> api::Result<()> {
        let Some(&(group, plural)) = RESOURCES.iter().find(|(group, plural)| review.is(group, plural)) else {
            return Ok(());
        };
        let of = |object: Option<&Object>| object.map(|one| names(plural, one, true)).unwrap_or_default();
        let added = &of(review.object.as_deref()) - &of(review.old);
        if added.is_empty() || review.allows(&Attributes::resource("create", group, plural)).await {
            return Ok(());
        }
        let (own, others) = names_in_use(review, ![INGRESSES, GATEWAYS].contains(&plural)).await?;
        match added.iter().find_map(|name| objection(name, &own, &others)) {
            Some(why) => {
                Err(review.forbidden(format!("{why}. Name a host of your own, or ask an administrator")))
            }
            None => Ok(()),
        }
    }
}

type Names = BTreeSet<String>;

/// The names in the request's namespace, and those in all others. A listener that accepts the routes of other
/// namespaces does not keep its name from a route.
async fn names_in_use(review: &Review<'_>, is_route: bool) -> api::Result<(Names, Names)> {
    let (server, catalog) = (review.scope.server, review.scope.server.catalog());
    server.cache().wait_until_fresh().await?;
    let (mut own, mut others) = (Names::new(), Names::new());
    for resource in RESOURCES.iter().filter_map(|(group, plural)| catalog.stored(group, plural)) {
        for object in server.cached_list(resource, None).iter().filter(|one| one.label(ACME_SOLVER).is_none())
        {
            let all = if object.namespace() == review.scope.namespace { &mut own } else { &mut others };
            all.extend(names(&resource.plural, object, !is_route));
        }
    }
    Ok((own, others))
}

/// The host names of an object. A listener without a name has none, because only its routes get requests.
fn names(plural: &str, object: &Object, with_shared_listeners: bool) -> Names {
    let list = |path: &str| object.list_at(path).iter();
    let found: Vec<&Value> = match plural {
        INGRESSES => {
            let certified = list("spec.tls").filter_map(|tls| tls["hosts"].as_array()).flatten();
            let default = object.map_at("spec.defaultBackend").map(|_| &Value::Null);
            list("spec.rules").map(|rule| &rule["host"]).chain(certified).chain(default).collect()
        }
        GATEWAYS => {
            let is_shared = |listener: &Value| {
                matches!(listener["allowedRoutes"]["namespaces"]["from"].as_str(), Some("All" | "Selector"))
            };
            let counted =
                list("spec.listeners").filter(|listener| with_shared_listeners || !is_shared(listener));
            counted.filter_map(|listener| listener.get("hostname")).collect()
        }
        _ if list("spec.hostnames").len() == 0 => vec![&Value::Null],
        _ => list("spec.hostnames").collect(),
    };
    let name =
        |value: &Value| value.as_str().filter(|name| !name.is_empty()).unwrap_or(ANY).to_ascii_lowercase();
    found.into_iter().map(name).collect()
}

/// Why a tenant may not add a name. The other namespace is not named, because the tenant may not see it.
fn objection(name: &str, own: &Names, others: &Names) -> Option<String> {
    let covers = |other: &String| match other.strip_prefix('*') {
        Some(suffix) => other != ANY && name.ends_with(suffix),
        None => other == name,
    };
    if name == ANY {
        Some("a rule without a host name would get the requests of other namespaces' sites".into())
    } else if own.contains(name) {
        None
    } else if !dns1123_subdomain(name).is_empty() {
        Some(format!(
            "the host name {name:?} is a wildcard or no DNS name, and could match other namespaces' sites"
        ))
    } else {
        others.iter().any(covers).then(|| format!("the host name {name:?} belongs to another namespace"))
    }
}
