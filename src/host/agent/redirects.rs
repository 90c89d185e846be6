//! Makes Traefik redirect plain HTTP to HTTPS for the hosts that Ingresses have certificates for. Traefik has no such
//! setting for single hosts, so the masters keep a file of routers in a ConfigMap that its pods mount.

use std::{collections::BTreeSet, pin::pin, time::Duration};

use futures::{StreamExt, TryStreamExt, stream};
use host_base::{Error, Result};
use k8s_openapi::api::{core::v1::ConfigMap, networking::v1::Ingress};
use kube::{
    Api, Client, ResourceExt,
    api::{Patch, PatchParams},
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
        let text = file(&ingresses.state().iter().flat_map(|one| redirected_hosts(one)).collect());
        if is_listed && written.as_ref().is_some_and(|present| present.as_ref() != Some(&text)) {
            let patch = Patch::Merge(json!({"data": {FILE: text}}));
            let patched = maps.patch_metadata(CONFIG_MAP, &PatchParams::default(), &patch).await;
            patched.map_err(Error::api("write Traefik's redirects to HTTPS"))?;
            tokio::time::sleep(PAUSE).await;
        }
    }
    Ok(())
}

/// The hosts of an Ingress's rules that its `tls` covers.
fn redirected_hosts(ingress: &Ingress) -> Vec<String> {
    let note = |key: &str| ingress.annotations().get(key).map(String::as_str);
    let Some(spec) = &ingress.spec else { return Vec::new() };
    let class = spec.ingress_class_name.as_deref().or(note("kubernetes.io/ingress.class"));
    let has_https = class.is_none_or(|class| class == "traefik")
        && note(ENTRY_POINTS).is_none_or(|all| all.contains("websecure"));
    if !has_https || note(ALLOW_HTTP) == Some("true") {
        return Vec::new();
    }
    let certified = || spec.tls.iter().flatten().flat_map(|tls| tls.hosts.iter().flatten());
    let is_certified = |host: &String| {
        let wildcard = host.split_once('.').map(|(_, domain)| format!("*.{domain}"));
        certified().any(|name| name == host || Some(name) == wildcard.as_ref())
    };
    spec.rules.iter().flatten().filter_map(|rule| rule.host.clone()).filter(is_certified).collect()
}

/// Traefik's dynamic configuration. The API server has validated the hosts, so they need no quoting.
fn file(hosts: &BTreeSet<String>) -> String {
    if hosts.is_empty() {
        return "{}".into();
    }
    let router = |(number, rules): (usize, &[String])| {
        let rule = format!("({}) && !PathPrefix(`/.well-known/acme-challenge/`)", rules.join(" || "));
        let router = json!({"entryPoints": ["web"], "rule": rule, "priority": PRIORITY, "middlewares": ["https"],
            "service": "noop@internal"});
        (format!("https-{number}"), router)
    };
    let rules: Vec<String> = hosts.iter().map(|host| format!("Host(`{host}`)")).collect();
    let routers: Map<String, Value> = rules.chunks(HOSTS_PER_ROUTER).enumerate().map(router).collect();
    let redirect = json!({"redirectScheme": {"scheme": "https", "permanent": true}});
    json!({"http": {"routers": routers, "middlewares": {"https": redirect}}}).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_hosts_that_traefik_serves_with_a_certificate_are_redirected() {
        let check = |annotations: Value, expect: &[&str]| {
            let rules = ["a.test", "b.test", "c.apps.test", "d.c.apps.test", "*.apps.test"]
                .map(|host| json!({"host": host}));
            let spec = json!({"rules": rules, "tls": [{"hosts": ["a.test", "unused.test"]}, {"hosts": ["*.apps.test"]}, {}]});
            let ingress =
                serde_json::from_value(json!({"metadata": {"annotations": annotations}, "spec": spec}));
            assert_eq!(redirected_hosts(&ingress.unwrap()), expect, "{annotations}");
        };
        check(json!({}), &["a.test", "c.apps.test", "*.apps.test"]);
        check(json!({ALLOW_HTTP: "true"}), &[]);
        check(json!({ENTRY_POINTS: "web"}), &[]);
        check(json!({"kubernetes.io/ingress.class": "nginx"}), &[]);
    }
}
