//! Makes Traefik redirect plain HTTP to HTTPS for the hosts that Ingresses have certificates for. Traefik has no such
//! setting for single hosts, so the masters keep a file of routers in a ConfigMap that its pods mount.

use std::{collections::BTreeMap, pin::pin, sync::Arc, time::Duration};

use futures::{StreamExt, TryStreamExt, stream};
use host_base::{Error, Result};
use k8s_openapi::api::{
    core::v1::{ConfigMap, Pod},
    networking::v1::Ingress,
};
use kube::{
    Api, Client, ResourceExt,
    api::{ListParams, Patch, PatchParams},
    runtime::{
        reflector,
        watcher::{self, Event, watch_object, watcher},
    },
};
use serde_json::{Map, Value, json};

/// The ConfigMap in kube-system. It is one of the add-on's objects.
const CONFIG_MAP: &str = "traefik-redirects";
const FILE: &str = "redirects.yaml";
/// The annotation of an Ingress whose hosts also answer over plain HTTP.
const ALLOW_HTTP: &str = "trireme.io/allow-http";
const ENTRY_POINTS: &str = "traefik.ingress.kubernetes.io/router.entrypoints";
const HOSTS_PER_ROUTER: usize = 100;
/// Above the priority of any Ingress, which is the length of its rule.
const PRIORITY: u32 = 1_000_000_000;
/// The pause after a write. It bounds the writes of masters whose views differ for a moment.
const PAUSE: Duration = Duration::from_secs(1);

/// What an Ingress asks for a host. A later variant wins over an earlier one.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
enum Use {
    Any,
    Https,
    Http,
}

enum Change {
    /// Whether the store has all Ingresses.
    Ingresses(bool),
    Map(Option<Box<ConfigMap>>),
}

/// Keeps the ConfigMap current until the API fails.
pub(super) async fn follow(client: &Client) -> Result<()> {
    let maps = Api::<ConfigMap>::namespaced(client.clone(), "kube-system");
    let (ingresses, writer) = reflector::store();
    let of_ingresses =
        reflector(writer, watcher(Api::<Ingress>::all(client.clone()), watcher::Config::default()))
            .map_ok(|event| Change::Ingresses(!matches!(event, Event::Init | Event::InitApply(_))));
    let of_map = watch_object(maps.clone(), CONFIG_MAP).map_ok(|map| Change::Map(map.map(Box::new)));
    let mut batches = pin!(stream::select(of_ingresses, of_map).ready_chunks(1024));
    let mut is_listed = false;
    let mut written = None;
    while let Some(batch) = batches.next().await {
        for change in batch {
            match change {
                Ok(Change::Ingresses(is_whole)) => is_listed = is_whole,
                Ok(Change::Map(map)) => written = map.map(|map| map.data.unwrap_or_default().remove(FILE)),
                // Other loops log an API that does not answer.
                Err(_) => return Ok(()),
            }
        }
        let text = file(&rules(&ingresses.state()));
        if is_listed && written.as_ref().is_some_and(|present| present.as_ref() != Some(&text)) {
            let patch = Patch::Merge(json!({"data": {FILE: text}}));
            let patched = maps.patch_metadata(CONFIG_MAP, &PatchParams::default(), &patch).await;
            let version =
                patched.map_err(Error::api("write Traefik's redirects to HTTPS"))?.resource_version();
            refresh_pods(client, version).await?;
            tokio::time::sleep(PAUSE).await;
        }
    }
    Ok(())
}

/// A kubelet reads a pod's ConfigMaps at once when its annotations change, and otherwise only every 30 s.
async fn refresh_pods(client: &Client, version: Option<String>) -> Result<()> {
    let pods = Api::<Pod>::namespaced(client.clone(), "kube-system");
    let listed = pods.list_metadata(&ListParams::default().labels("app.kubernetes.io/name=traefik")).await;
    let patch = Patch::Merge(json!({"metadata": {"annotations": {"trireme.io/redirects": version}}}));
    for pod in listed.map_err(Error::api("list Traefik's pods"))? {
        // A pod that this misses follows by itself.
        _ = pods.patch_metadata(&pod.name_any(), &PatchParams::default(), &patch).await;
    }
    Ok(())
}

/// Traefik's rules for the hosts to redirect. A host stays on HTTP if any of its Ingresses asks for that, and a wildcard
/// leaves out the hosts that have their own Ingress. The API server has validated the hosts, so they need no quoting.
fn rules(ingresses: &[Arc<Ingress>]) -> Vec<String> {
    let mut uses: BTreeMap<&str, Use> = BTreeMap::new();
    for (host, one) in ingresses.iter().flat_map(|ingress| hosts(ingress)) {
        uses.entry(host).and_modify(|known| *known = one.max(*known)).or_insert(one);
    }
    let rule = |host: &str| {
        let is_below = |other: &str| other != host && host.strip_prefix("*.") == Some(domain(other));
        let candidates = host.starts_with('*').then_some(&uses).into_iter().flatten();
        let plain = candidates.filter(|(other, one)| **one != Use::Https && is_below(other));
        plain.fold(format!("Host(`{host}`)"), |rule, (other, _)| format!("{rule} && !Host(`{other}`)"))
    };
    uses.iter().filter(|(_, one)| **one == Use::Https).map(|(host, _)| rule(host)).collect()
}

/// The hosts of an Ingress's rules, if Traefik serves it.
fn hosts(ingress: &Ingress) -> Vec<(&str, Use)> {
    let note = |key: &str| ingress.annotations().get(key).map(String::as_str);
    let Some(spec) = &ingress.spec else { return Vec::new() };
    let class = spec.ingress_class_name.as_deref().or(note("kubernetes.io/ingress.class"));
    if class.is_some_and(|class| class != "traefik") {
        return Vec::new();
    }
    let needs_http =
        note(ALLOW_HTTP) == Some("true") || note(ENTRY_POINTS).is_some_and(|all| !all.contains("websecure"));
    let is_certified = |host: &str| {
        let mut names = spec.tls.iter().flatten().flat_map(|tls| tls.hosts.iter().flatten());
        names.any(|name| name == host || name.strip_prefix("*.") == Some(domain(host)))
    };
    let use_of = |host| match (needs_http, is_certified(host)) {
        (true, _) => Use::Http,
        (false, true) => Use::Https,
        (false, false) => Use::Any,
    };
    spec.rules
        .iter()
        .flatten()
        .filter_map(|rule| rule.host.as_deref())
        .map(|host| (host, use_of(host)))
        .collect()
}

/// A host name without its first label.
fn domain(host: &str) -> &str {
    host.split_once('.').map_or("", |(_, domain)| domain)
}

/// Traefik's dynamic configuration.
fn file(rules: &[String]) -> String {
    if rules.is_empty() {
        return "{}".into();
    }
    let router = |(number, rules): (usize, &[String])| {
        let rule = format!("({}) && !PathPrefix(`/.well-known/acme-challenge/`)", rules.join(" || "));
        let router = json!({"entryPoints": ["web"], "rule": rule, "priority": PRIORITY, "middlewares": ["https"],
            "service": "noop@internal"});
        (format!("https-{number}"), router)
    };
    let routers: Map<String, Value> = rules.chunks(HOSTS_PER_ROUTER).enumerate().map(router).collect();
    let redirect = json!({"redirectScheme": {"scheme": "https", "permanent": true}});
    json!({"http": {"routers": routers, "middlewares": {"https": redirect}}}).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ingress(hosts: &[&str], certified: &[&str], annotations: &Value) -> Arc<Ingress> {
        let rules: Vec<Value> = hosts.iter().map(|host| json!({"host": host})).collect();
        let spec = json!({"rules": rules, "tls": [{"hosts": certified}, {}]});
        Arc::new(
            serde_json::from_value(json!({"metadata": {"annotations": annotations}, "spec": spec})).unwrap(),
        )
    }

    #[test]
    fn only_hosts_with_a_certificate_are_redirected() {
        let hosts = ["a.test", "b.test", "c.apps.test", "d.c.apps.test"];
        let site = ingress(&hosts, &["a.test", "unused.test", "*.apps.test"], &json!({}));
        assert_eq!(rules(&[site]), ["Host(`a.test`)", "Host(`c.apps.test`)"]);
    }

    #[test]
    fn another_ingress_keeps_a_host_on_http() {
        let site = ingress(&["*.apps.test", "a.test"], &["*.apps.test", "a.test"], &json!({}));
        let with =
            |annotations| rules(&[site.clone(), ingress(&["a.test", "b.apps.test"], &[], &annotations)]);
        let wildcard = "Host(`*.apps.test`) && !Host(`b.apps.test`)";
        assert_eq!(with(json!({})), [wildcard, "Host(`a.test`)"]);
        assert_eq!(with(json!({ALLOW_HTTP: "true"})), [wildcard]);
        assert_eq!(with(json!({ENTRY_POINTS: "web"})), [wildcard]);
        assert_eq!(
            with(json!({"kubernetes.io/ingress.class": "nginx"})),
            ["Host(`*.apps.test`)", "Host(`a.test`)"]
        );
    }
}
