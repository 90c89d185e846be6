//! The names in a single Ingress, Gateway or route.

use api::Object;
use serde_json::Value;

use super::Names;

/// The name of a rule that has no host.
pub(crate) const ANY: &str = "*";
/// The name of a `defaultBackend`, which gets only the requests that no rule matches.
pub(crate) const DEFAULT_BACKEND: &str = "";

const ACME_SOLVER: &str = "acme.cert-manager.io/http01-solver";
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

/// The host names that an object holds for its namespace. cert-manager's solvers hold none, because they are temporary.
pub(crate) fn names(object: &Object) -> Names {
    if is_solver(object) { Names::new() } else { written_names(object) }
}

/// The host names in an object. A listener without a name has none, because only its routes get requests.
pub(crate) fn written_names(object: &Object) -> Names {
    let list = |path: &str| object.list_at(path).iter();
    let name = |value: &Value| host(value).unwrap_or_else(|| ANY.into());
    match Kind::of(object) {
        Kind::Ingress => {
            let certified = list("spec.tls").flat_map(|tls| items(&tls["hosts"]));
            let default = object.map_at("spec.defaultBackend").map(|_| DEFAULT_BACKEND.to_owned());
            list("spec.rules").map(|rule| &rule["host"]).chain(certified).map(name).chain(default).collect()
        }
        Kind::Gateway => list("spec.listeners").filter_map(listener_name).collect(),
        Kind::Route if object.list_at("spec.hostnames").is_empty() => Names::from([ANY.into()]),
        Kind::Route => list("spec.hostnames").map(name).collect(),
    }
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

/// Whether an object only answers single challenges of ACME. The label is not enough, because a tenant can set it.
fn is_solver(object: &Object) -> bool {
    let is_challenge = |path: &Value| {
        let token = path.as_str().and_then(|path| path.strip_prefix(ACME_PATH)).unwrap_or_default();
        token.len() >= MIN_TOKEN && token.chars().all(|one| one.is_ascii_alphanumeric() || "-_".contains(one))
    };
    let has_only_challenges = |rule: &Value| {
        let paths = items(&rule["http"]["paths"]).iter().map(|one| &one["path"]);
        let matches = items(&rule["matches"]).iter().map(|one| &one["path"]["value"]);
        let mut all = paths.chain(matches).peekable();
        all.peek().is_some() && all.all(is_challenge)
    };
    let rules = object.list_at("spec.rules");
    object.label(ACME_SOLVER).is_some()
        && object.map_at("spec.defaultBackend").is_none()
        && !rules.is_empty()
        && rules.iter().all(has_only_challenges)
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
