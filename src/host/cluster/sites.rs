//! The sites that an upgrade leaves as they are: those that answer over plain HTTP, host names in several namespaces, and
//! wildcards.

use host_base::{Error, Result, manual, printable};
use host_config::{
    settings::{self, Hardening, Settings},
    setup::Setup,
};
use k8s_openapi::api::{apps::v1::DaemonSet, networking::v1::Ingress};
use kube::{
    Api, Client, ResourceExt,
    api::{ListParams, Patch, PatchParams},
};
use serde::Deserialize;
use serde_json::json;

use crate::api::{connect_locally, within_timeout};

/// The annotation of an Ingress whose hosts also answer over plain HTTP.
const ALLOW_HTTP: &str = "trireme.io/allow-http";
/// The value of [`ALLOW_HTTP`] from an upgrade. It counts as "true", and is listed until the operator has decided.
const UNDECIDED: &str = "upgrade";
/// The volume with the redirects in Traefik's pods.
const VOLUME: &str = "redirects";
const OVERLAPS: &str = "/trireme/host-names";
/// The most entries of a list that are shown.
const MAX_LINES: usize = 20;

/// The answer of [`OVERLAPS`].
#[derive(Default, Deserialize)]
struct Report {
    overlaps: Vec<Uses>,
    wildcards: Vec<Uses>,
}

#[derive(Deserialize)]
struct Uses {
    name: String,
    namespaces: Vec<String>,
    certificates: Vec<String>,
}

pub fn is_served_by_traefik(ingress: &Ingress) -> bool {
    let class = ingress.spec.as_ref().and_then(|spec| spec.ingress_class_name.as_ref());
    class.or(ingress.annotations().get("kubernetes.io/ingress.class")).is_none_or(|class| class == "traefik")
}

pub fn allows_http(ingress: &Ingress) -> bool {
    ingress.annotations().get(ALLOW_HTTP).is_some_and(|value| value == "true" || value == UNDECIDED)
}

/// Exempts the present Ingresses from the redirect to HTTPS, if Traefik has no redirects yet. Behind a proxy that ends TLS
/// a redirect would loop, and Traefik cannot tell: it removes the headers of a proxy that it does not trust.
pub async fn keep_http(setup: &Setup) -> Result<()> {
    if !setup.host.is_server() || setup.cluster.settings.ingress != settings::Ingress::Traefik {
        return Ok(());
    }
    annotate(&connect_locally(&setup.host).await?).await
}

async fn annotate(client: &Client) -> Result<()> {
    let sets = Api::<DaemonSet>::namespaced(client.clone(), "kube-system");
    let read = async { sets.get_opt("traefik").await.map_err(Error::api("keep Traefik's sites on HTTP")) };
    let Some(pod) = within_timeout(read).await?.and_then(|set| set.spec?.template.spec) else {
        return Ok(());
    };
    if pod.volumes.iter().flatten().any(|volume| volume.name == VOLUME) {
        return Ok(());
    }
    let patch = Patch::Merge(json!({"metadata": {"annotations": {ALLOW_HTTP: UNDECIDED}}}));
    let mut done = Ok(());
    for ingress in within_timeout(ingresses(client)).await?.iter().filter(|one| needs_annotation(one)) {
        let api = Api::<Ingress>::namespaced(client.clone(), &ingress.namespace().unwrap_or_default());
        let write = async {
            let patched = api.patch(&ingress.name_any(), &PatchParams::default(), &patch).await;
            patched
                .map(drop)
                .map_err(Error::api(format!("annotate the Ingress {} with {ALLOW_HTTP}", key(ingress))))
        };
        // A webhook that refuses one Ingress must not cost the others their annotation.
        done = done.and(within_timeout(Box::pin(write)).await);
    }
    done
}

fn needs_annotation(ingress: &Ingress) -> bool {
    let has_tls = ingress.spec.iter().flat_map(|spec| &spec.tls).any(|tls| !tls.is_empty());
    has_tls && is_served_by_traefik(ingress) && !ingress.annotations().contains_key(ALLOW_HTTP)
}

/// The [`notes`] at the end of a master's upgrade, which they never fail.
pub async fn after_upgrade(setup: &Setup) -> String {
    if setup.host.is_worker() {
        return String::new();
    }
    let read = async { notes(&connect_locally(&setup.host).await?, &setup.cluster.settings).await };
    let notes = within_timeout(Box::pin(read)).await;
    notes.unwrap_or_else(|error| {
        format!("\nwarning: {error}. To list the overlaps of host names, run trireme doctor\n")
    })
}

/// Lists these sites. They are no faults, because an administrator may want them.
pub async fn notes(client: &Client, settings: &Settings) -> Result<String> {
    let mut text = String::new();
    if settings.hardening != Hardening::None {
        let Report { overlaps, wildcards } = report(client).await?;
        for (entries, effect) in [
            (
                overlaps,
                "These host names overlap, so one namespace can get another's requests, or a certificate for them",
            ),
            (wildcards, "These wildcards can match other namespaces' sites, also later ones"),
        ] {
            let title = format!("{effect}. See the manual: {}", manual::page("admission.md"));
            text += &list(&title, &entries.iter().map(describe).collect::<Vec<_>>());
        }
    }
    if settings.ingress == settings::Ingress::Traefik {
        let is_undecided =
            |one: &&Ingress| one.annotations().get(ALLOW_HTTP).is_some_and(|it| it == UNDECIDED);
        let title = format!(
            "These Ingresses still answer over plain HTTP, as before the upgrade. To redirect one to HTTPS, run kubectl \
             annotate ingress --namespace NAMESPACE NAME {ALLOW_HTTP}-. Behind a proxy that ends TLS, set that annotation \
             to true instead"
        );
        text +=
            &list(&title, &ingresses(client).await?.iter().filter(is_undecided).map(key).collect::<Vec<_>>());
    }
    Ok(text)
}

async fn ingresses(client: &Client) -> Result<Vec<Ingress>> {
    let listed = Api::<Ingress>::all(client.clone()).list(&ListParams::default()).await;
    Ok(listed.map_err(Error::api("list the Ingresses"))?.items)
}

/// An API server of 1.0.0 lacks the path.
async fn report(client: &Client) -> Result<Report> {
    let request = http::Request::get(OVERLAPS).body(Vec::new()).map_err(Error::api("build a request"))?;
    match client.request::<Report>(request).await {
        Err(kube::Error::Api(status)) if status.is_not_found() => Ok(Report::default()),
        answer => answer.map_err(Error::api(format!("get {OVERLAPS}"))),
    }
}

fn describe(Uses { name, namespaces, certificates }: &Uses) -> String {
    let name = match name.as_str() {
        "*" => "any host (a rule without a name)",
        "" => "any other request (a defaultBackend)",
        name => name,
    };
    let places = [("in", namespaces), ("in the certificates", certificates)];
    let places = places.iter().filter(|(_, all)| !all.is_empty());
    let places: Vec<String> = places.map(|(words, all)| format!("{words} {}", all.join(", "))).collect();
    format!("{name}: {}", places.join("; also "))
}

fn key(ingress: &Ingress) -> String {
    format!("{}/{}", ingress.namespace().unwrap_or_default(), ingress.name_any())
}

fn list(title: &str, entries: &[String]) -> String {
    if entries.is_empty() {
        return String::new();
    }
    let (shown, others) = entries.split_at(entries.len().min(MAX_LINES));
    let mut lines: Vec<String> = shown.iter().map(|entry| printable(entry)).collect();
    if !others.is_empty() {
        lines.push(format!("and {} more", others.len()));
    }
    format!("\n{title}:\n- {}\n", lines.join("\n- "))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use axum::{
        Json, Router,
        extract::{Path, State},
        routing::{get, patch},
    };
    use parking_lot::Mutex;
    use serde_json::Value;

    use super::*;

    type Ingresses = Arc<Mutex<Vec<Value>>>;

    async fn merge(
        State(all): State<Ingresses>,
        Path(name): Path<String>,
        Json(patch): Json<Value>,
    ) -> Json<Value> {
        let mut all = all.lock();
        let found = all.iter_mut().find(|one| one["metadata"]["name"] == name).unwrap();
        found["metadata"]["annotations"] = patch["metadata"]["annotations"].clone();
        Json(found.clone())
    }

    /// The notes after an upgrade of a cluster in which Traefik's pods have these volumes.
    async fn upgraded(volumes: Value) -> String {
        let ingress = |name: &str, annotations: Value, spec: Value| json!({"metadata": {"namespace": "a", "name": name, "annotations": annotations}, "spec": spec});
        let all = vec![
            ingress("shop", json!({}), json!({"tls": [{}]})),
            ingress("plain", json!({}), json!({})),
            ingress("decided", json!({ALLOW_HTTP: "false"}), json!({"tls": [{}]})),
            ingress("foreign", json!({}), json!({"tls": [{}], "ingressClassName": "nginx"})),
        ];
        let set = json!({"metadata": {}, "spec": {"selector": {}, "template": {"spec": {"containers": [], "volumes": volumes}}}});
        let overlap = json!({"name": "shop.test", "namespaces": ["a", "b"], "certificates": ["c/tls"]});
        let wildcard = json!({"name": "*.test", "namespaces": [], "certificates": ["c/all"]});
        let list =
            async |State(all): State<Ingresses>| Json(json!({"metadata": {}, "items": all.lock().clone()}));
        let api: Router = Router::new()
            .route("/apis/apps/v1/namespaces/kube-system/daemonsets/traefik", get(Json(set)))
            .route("/apis/networking.k8s.io/v1/ingresses", get(list))
            .route("/apis/networking.k8s.io/v1/namespaces/a/ingresses/{name}", patch(merge))
            .route(OVERLAPS, get(Json(json!({"overlaps": [overlap], "wildcards": [wildcard]}))))
            .with_state(Arc::new(Mutex::new(all)));
        let client = Client::new(api, "default");
        annotate(&client).await.unwrap();
        let settings = Settings {
            ingress: settings::Ingress::Traefik,
            hardening: Hardening::Default,
            ..Settings::default()
        };
        notes(&client, &settings).await.unwrap()
    }

    #[tokio::test]
    async fn only_the_upgrade_that_brings_the_redirects_keeps_sites_on_http() {
        let entries = |text: String| text.lines().filter(|line| line.starts_with('-')).collect::<String>();
        let overlap =
            "- shop.test: in a, b; also in the certificates c/tls- *.test: in the certificates c/all";
        assert_eq!(entries(upgraded(json!([])).await), format!("{overlap}- a/shop"));
        assert_eq!(entries(upgraded(json!([{"name": VOLUME}])).await), overlap);
        assert!(
            include_str!("../../../deploy/ingress/traefik.yaml").contains(&format!("- name: {VOLUME}\n"))
        );
    }
}
