//! The names in a single Ingress, Gateway or route.

use api::Object;
use serde_json::Value;

use super::Names;

/// The name of a rule that has no host.
pub(crate) const ANY: &str = "*";
/// The name of a `defaultBackend`, which gets only the requests that no rule matches.
pub(crate) const DEFAULT_BACKEND: &str = "";

const ACME_PATH: &str = "/.well-known/acme-challenge/";
/// The length of the shortest token that ACME allows.
const MIN_TOKEN: usize = 22;

#[derive(Clone, Copy, Eq, PartialEq)]
pub(crate) enum Kind {
    Ingress,
    /// A Gateway or a ListenerSet.
    Gateway,
    Route,
}

impl Kind {
    pub(crate) fn of(object: &Object) -> Self {
        match object.kind() {
            "Ingress" => Self::Ingress,
            "Gateway" | "ListenerSet" => Self::Gateway,
            _ => Self::Route,
        }
    }
}

/// The host names that an object holds for its namespace. Rules that only answer ACME's challenges hold none:
/// cert-manager writes them for a tenant, also into the tenant's own Ingress.
pub(crate) fn names(object: &Object) -> Names {
    let rules = object.list_at("spec.rules");
    match Kind::of(object) {
        Kind::Ingress => ingress_names(object, rules.iter().filter(|rule| !is_solver(rule))),
        Kind::Route if !rules.is_empty() && rules.iter().all(is_solver) => Names::new(),
        _ => written_names(object),
    }
}

/// The host names in an object. A listener without a name has none, because only its routes get requests.
pub(crate) fn written_names(object: &Object) -> Names {
    let list = |path: &str| object.list_at(path).iter();
    match Kind::of(object) {
        Kind::Ingress => ingress_names(object, list("spec.rules")),
        Kind::Gateway => list("spec.listeners").filter_map(listener_name).collect(),
        Kind::Route if object.list_at("spec.hostnames").is_empty() => Names::from([ANY.into()]),
        Kind::Route => list("spec.hostnames").map(host_or_any).collect(),
    }
}

fn ingress_names<'a>(ingress: &'a Object, rules: impl Iterator<Item = &'a Value>) -> Names {
    let certified = ingress.list_at("spec.tls").iter().flat_map(|tls| items(&tls["hosts"]));
    let default = ingress.map_at("spec.defaultBackend").map(|_| DEFAULT_BACKEND.to_owned());
    rules.map(|rule| &rule["host"]).chain(certified).map(host_or_any).chain(default).collect()
}

fn host_or_any(value: &Value) -> String {
    host(value).unwrap_or_else(|| ANY.into())
}

pub(super) fn listener_name(listener: &Value) -> Option<String> {
    host(&listener["hostname"])
}

fn host(value: &Value) -> Option<String> {
    value.as_str().filter(|name| !name.is_empty()).map(str::to_ascii_lowercase)
}

pub(super) fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

/// Whether a route's reference to a Gateway includes one of its listeners.
pub(super) fn selects(parent: &Value, listener: &Value) -> bool {
    let fits = |wanted: &Value, actual: &Value| wanted.is_null() || wanted == actual;
    fits(&parent["sectionName"], &listener["name"]) && fits(&parent["port"], &listener["port"])
}

pub(super) fn has_backends(route: &Object) -> bool {
    route.list_at("spec.rules").iter().any(|rule| !items(&rule["backendRefs"]).is_empty())
}

/// Whether a rule of an Ingress or a route only answers single challenges of ACME.
fn is_solver(rule: &Value) -> bool {
    let is_challenge =
        |path: &Value| path.as_str().and_then(|path| path.strip_prefix(ACME_PATH)).is_some_and(is_token);
    let paths = items(&rule["http"]["paths"]).iter().map(|one| &one["path"]);
    let matches = items(&rule["matches"]).iter().map(|one| &one["path"]["value"]);
    let mut all = paths.chain(matches).peekable();
    all.peek().is_some() && all.all(is_challenge)
}

/// Whether a text is a token of ACME. A path with one matches no other request, also as a prefix or a pattern.
pub(crate) fn is_token(text: &str) -> bool {
    text.len() >= MIN_TOKEN && text.chars().all(|one| one.is_ascii_alphanumeric() || "-_".contains(one))
}

/// Traefik's names for the routers and services of an Ingress. It joins their parts with hyphens, so the Service `a-web` in
/// the namespace `team` and `web` in `team-a` get the same name, and one of them gets the requests of both.
pub(crate) fn traefik_names(ingress: &Object) -> Names {
    let namespace = ingress.namespace();
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let mut names = Names::new();
    for rule in ingress.list_at("spec.rules") {
        for path in items(&rule["http"]["paths"]) {
            let router =
                format!("{namespace}-{}-{}{}", ingress.name(), text(&rule["host"]), text(&path["path"]));
            let words: Vec<&str> =
                router.split(|one: char| !one.is_alphanumeric()).filter(|word| !word.is_empty()).collect();
            names.insert(format!("router {}", words.join("-")));
            let service = &path["backend"]["service"];
            let port = service["port"]["name"].as_str().map(str::to_owned);
            let port = port.unwrap_or_else(|| service["port"]["number"].to_string());
            names.insert(format!("service {namespace}-{}-{port}", text(&service["name"])));
        }
    }
    names
}
