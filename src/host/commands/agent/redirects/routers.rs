//! The files of Traefik's routers that redirect to HTTPS, from the Ingresses.

use std::{collections::BTreeMap, sync::Arc};

use cluster::sites::{allows_http, is_served_by_traefik};
use k8s_openapi::api::networking::v1::{Ingress, IngressTLS};
use kube::ResourceExt;
use serde_json::{Map, Value, json};

pub(super) const FILES: usize = 4;
/// The most bytes of rules in a file. A ConfigMap holds 1 MiB, and the routers around the rules add less than a fifth.
const FILE_BYTES: usize = 850_000;
const OR: &str = " || ";
const ENTRY_POINTS: &str = "traefik.ingress.kubernetes.io/router.entrypoints";
const ACME_SOLVER: &str = "acme.cert-manager.io/http01-solver";
const HOSTS_PER_ROUTER: usize = 100;
/// Above the priority of any Ingress, which is the length of its rule.
const PRIORITY: u32 = 1_000_000_000;
/// The requests that stay on HTTP: ACME's, and those that came by HTTPS to a proxy. Traefik keeps that header only from the
/// proxies that it trusts.
const EXCEPTIONS: &str =
    "!PathPrefix(`/.well-known/acme-challenge/`) && !HeaderRegexp(`X-Forwarded-Proto`, `(?i)^(https|wss)`)";

/// An Ingress's use of a host. A later variant wins over an earlier one.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
enum Use {
    Any,
    Https,
    Http,
}

pub(super) struct Files {
    pub(super) texts: [String; FILES],
    /// The number of hosts that fit into no file.
    pub(super) left_out: usize,
}

pub(super) fn files(ingresses: &[Arc<Ingress>]) -> Files {
    let mut parts: [(usize, Vec<String>); FILES] = Default::default();
    let mut left_out = 0;
    for rule in rules(ingresses) {
        let length = rule.len() + OR.len();
        match parts.iter_mut().find(|(bytes, _)| bytes + length <= FILE_BYTES) {
            Some((bytes, rules)) => {
                *bytes += length;
                rules.push(rule);
            }
            None => left_out += 1,
        }
    }
    Files { texts: std::array::from_fn(|index| file(index, &parts[index].1)), left_out }
}

/// Traefik's rules for the hosts to redirect. A host stays on HTTP if any of its Ingresses asks for that, and a wildcard
/// leaves out the hosts that have their own Ingress. The API server has validated the hosts, so they need no quoting.
///
/// The namespaces take turns, so that one with too many hosts loses only its own redirects.
fn rules(ingresses: &[Arc<Ingress>]) -> Vec<String> {
    let mut uses: BTreeMap<&str, (Use, Option<&str>)> = BTreeMap::new();
    for ingress in ingresses {
        for (host, one) in hosts(ingress) {
            let one = (one, ingress.metadata.namespace.as_deref());
            uses.entry(host).and_modify(|known| *known = one.max(*known)).or_insert(one);
        }
    }
    let mut plain: BTreeMap<&str, String> = BTreeMap::new();
    for (host, _) in uses.iter().filter(|(_, (one, _))| *one != Use::Https) {
        *plain.entry(domain(host)).or_default() += &format!(" && !Host(`{host}`)");
    }
    let mut bytes: BTreeMap<Option<&str>, usize> = BTreeMap::new();
    let mut rules = Vec::new();
    for (host, (_, namespace)) in uses.iter().filter(|(_, (one, _))| *one == Use::Https) {
        let exceptions = host.strip_prefix("*.").and_then(|domain| plain.get(domain));
        let rule = format!("Host(`{host}`){}", exceptions.map_or("", String::as_str));
        let so_far = bytes.entry(*namespace).or_default();
        *so_far += rule.len();
        rules.push((*so_far, rule));
    }
    rules.sort();
    rules.into_iter().map(|(_, rule)| rule).collect()
}

/// The hosts of an Ingress's rules, if Traefik serves it. cert-manager's solvers need only ACME's path.
fn hosts(ingress: &Ingress) -> Vec<(&str, Use)> {
    let Some(spec) = &ingress.spec else { return Vec::new() };
    if !is_served_by_traefik(ingress) || ingress.labels().contains_key(ACME_SOLVER) {
        return Vec::new();
    }
    let entry_points = ingress.annotations().get(ENTRY_POINTS);
    let needs_http = allows_http(ingress) || entry_points.is_some_and(|all| !all.contains("websecure"));
    let use_of = |host| match (needs_http, spec.tls.iter().flatten().any(|tls| certifies(tls, host))) {
        (true, _) => Use::Http,
        (false, true) => Use::Https,
        (false, false) => Use::Any,
    };
    let hosts = spec.rules.iter().flatten().filter_map(|rule| rule.host.as_deref());
    hosts.map(|host| (host, use_of(host))).collect()
}

/// A Secret without hosts is for all hosts of its Ingress.
fn certifies(tls: &IngressTLS, host: &str) -> bool {
    match tls.hosts.as_deref().unwrap_or_default() {
        [] => tls.secret_name.is_some(),
        names => names.iter().any(|name| name == host || name.strip_prefix("*.") == Some(domain(host))),
    }
}

/// A host name without its first label.
fn domain(host: &str) -> &str {
    host.split_once('.').map_or("", |(_, domain)| domain)
}

/// Traefik's dynamic configuration. The names in it must differ from those in the other files.
fn file(index: usize, rules: &[String]) -> String {
    if rules.is_empty() {
        return "{}".into();
    }
    let name = format!("https-{index}");
    let router = |(number, rules): (usize, &[String])| {
        let rule = format!("({}) && {EXCEPTIONS}", rules.join(OR));
        let router = json!({"entryPoints": ["web"], "rule": rule, "priority": PRIORITY, "middlewares": [name],
            "service": "noop@internal"});
        (format!("{name}-{number}"), router)
    };
    let routers: Map<String, Value> = rules.chunks(HOSTS_PER_ROUTER).enumerate().map(router).collect();
    let redirect = json!({"redirectScheme": {"scheme": "https", "permanent": true}});
    json!({"http": {"routers": routers, "middlewares": {name: redirect}}}).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ingress(hosts: &[impl AsRef<str>], tls: Value, metadata: Value) -> Arc<Ingress> {
        let rules: Vec<Value> = hosts.iter().map(|host| json!({"host": host.as_ref()})).collect();
        let spec = json!({"rules": rules, "tls": [tls, {}]});
        Arc::new(serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap())
    }

    fn secured(namespace: &str, hosts: &[impl AsRef<str>]) -> Arc<Ingress> {
        ingress(hosts, json!({"secretName": "tls"}), json!({"namespace": namespace}))
    }

    #[test]
    fn only_hosts_with_a_certificate_are_redirected() {
        let hosts = ["a.test", "b.test", "c.apps.test", "d.c.apps.test"];
        let site = ingress(&hosts, json!({"hosts": ["a.test", "unused.test", "*.apps.test"]}), json!({}));
        assert_eq!(rules(&[site]), ["Host(`a.test`)", "Host(`c.apps.test`)"]);
    }

    #[test]
    fn another_ingress_keeps_a_host_on_http() {
        let site = secured("a", &["*.apps.test", "a.test"]);
        let with =
            |metadata| rules(&[site.clone(), ingress(&["a.test", "b.apps.test"], json!({}), metadata)]);
        let annotated = |key: &str, value: &str| with(json!({"annotations": {key: value}}));
        let wildcard = "Host(`*.apps.test`) && !Host(`b.apps.test`)";
        assert_eq!(with(json!({})), [wildcard, "Host(`a.test`)"]);
        assert_eq!(annotated("trireme.io/allow-http", "true"), [wildcard]);
        assert_eq!(annotated("trireme.io/allow-http", "upgrade"), [wildcard]);
        assert_eq!(annotated(ENTRY_POINTS, "web"), [wildcard]);
        let all = ["Host(`*.apps.test`)", "Host(`a.test`)"];
        assert_eq!(annotated("kubernetes.io/ingress.class", "nginx"), all);
        assert_eq!(with(json!({"labels": {ACME_SOLVER: "true"}, "annotations": {ENTRY_POINTS: "web"}})), all);
    }

    #[test]
    fn a_namespace_with_too_many_hosts_loses_only_its_own_redirects() {
        let check = |count: usize, length: usize, fit: bool| {
            let hosts: Vec<String> = (0..count).map(|number| format!("{number:0length$x}")).collect();
            let Files { texts, left_out } =
                files(&[secured("flood", &hosts), secured("shop", &["shop.test"])]);
            assert!(texts.iter().all(|text| text.len() < 1 << 20) && texts[0].contains("`shop.test`"));
            let written: usize = texts.iter().map(|text| text.matches("Host(").count()).sum();
            assert_eq!((written + left_out, left_out == 0), (count + 1, fit));
        };
        check(12_000, 253, true);
        check(20_000, 253, false);
        check(60_000, 1, true);
    }
}
