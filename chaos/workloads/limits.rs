//! Requests at all API servers at once for more than there is: objects under a quota, evictions under a disruption
//! budget, and claims for volumes and devices. No pod of theirs runs.

use std::time::Duration;

use futures::future::join_all;
use http::Method;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::api::{Api, Query, items, name};
use super::apps::{POLL_INTERVAL, is_observed, pod_spec};
use super::client::{Client, PODS};
use crate::history::{Count, Holdings, Limit};

const QUOTA_SERVICES: &str = "/api/v1/namespaces/chaos-quota/services";
const QUOTA: &str = "/api/v1/namespaces/chaos-quota/resourcequotas/services";
/// The limit of that quota in `apps.yaml`.
const QUOTA_LIMIT: usize = 2;
const BUDGETS: &str = "/apis/policy/v1/namespaces/chaos/poddisruptionbudgets";
const VOLUMES: &str = "/api/v1/persistentvolumes";
const CLAIMS: &str = "/api/v1/namespaces/chaos/persistentvolumeclaims";
const DEVICE_CLAIMS: &str = "/apis/resource.k8s.io/v1/namespaces/chaos/resourceclaims";
/// The pause after each attempt of a race, in milliseconds. Later attempts meet controllers that have seen part of its result.
const PAUSES: [u64; 5] = [40, 80, 160, 320, 400];

/// Sends one request to each API server at once, several times. `query` gets the server's index.
async fn race(client: &Client, query: impl Fn(usize) -> Query) {
    let rivals = client.rivals();
    // The first request of a connection takes longer, so it is not part of the race.
    join_all(rivals.iter().map(|api| api.object("/version"))).await;
    // No rival waits for another, so a slow request meets the others' next ones.
    let send = async |(index, api): (usize, &Api)| {
        for pause in PAUSES {
            let _ = api.json(&query(index)).await;
            sleep(Duration::from_millis(pause)).await;
        }
    };
    join_all(rivals.iter().enumerate().map(send)).await;
}

/// Creates more Services than a quota allows, counts them, deletes them, and waits until the quota is free again.
pub(super) async fn exceed_quota(client: &Client) -> Option<()> {
    race(client, |_| {
        let metadata =
            json!({"name": format!("counted-{}", client.unique()), "labels": {"workload": "quota"}});
        let spec = json!({"type": "ExternalName", "externalName": "example.test"});
        Query::new(Method::POST, QUOTA_SERVICES, &json!({"metadata": metadata, "spec": spec}))
    })
    .await;
    let count = items(&client.api.send_with_retry(&Query::get(QUOTA_SERVICES)).await?).len();
    let subject = "Services in the namespace chaos-quota".into();
    client.record(Count { at: client.now(), limit: Limit::Quota, subject, count, allowed: QUOTA_LIMIT });
    loop {
        // A create that timed out may take effect late.
        client.delete_leftovers(QUOTA_SERVICES, "quota").await?;
        sleep(POLL_INTERVAL).await;
        if client.api.send_with_retry(&Query::get(QUOTA)).await?["status"]["used"]["services"] == "0" {
            return Some(());
        }
    }
}

/// Evicts three pods at once whose budget allows one disruption, and counts the evicted ones. The client itself
/// reports the pods as ready, so no fault of a node changes the budget.
pub(super) async fn exceed_budget(client: &Client) -> Option<()> {
    client.delete_leftovers(BUDGETS, "evictions").await?;
    client.delete_leftovers(PODS, "evictions").await?;
    let budget = format!("guarded-{}", client.unique());
    let (labels, pods) =
        (json!({"workload": "evictions", "budget": budget}), [0, 1, 2].map(|n| format!("{budget}-{n}")));
    for pod in &pods {
        let spec = pod_spec(json!({"schedulerName": "none"}));
        client.api.create(PODS, &json!({"metadata": {"name": pod, "labels": labels}, "spec": spec})).await?;
        let status =
            json!({"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}});
        client
            .api
            .send_with_retry(&Query::new(Method::PATCH, format!("{PODS}/{pod}/status"), &status))
            .await?;
    }
    let spec = json!({"minAvailable": 2, "selector": {"matchLabels": labels}});
    client
        .api
        .create(BUDGETS, &json!({"metadata": {"name": budget, "labels": labels}, "spec": spec}))
        .await?;
    let allows_one = |budget: &Value| is_observed(budget) && budget["status"]["disruptionsAllowed"] == 1;
    client.api.poll_until(&format!("{BUDGETS}/{budget}"), POLL_INTERVAL, allows_one).await?;
    race(client, |index| {
        let pod = &pods[index % pods.len()];
        let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}});
        Query::new(Method::POST, format!("{PODS}/{pod}/eviction"), &eviction)
    })
    .await;
    let left =
        client.api.send_with_retry(&Query::get(format!("{PODS}?labelSelector=budget%3D{budget}"))).await?;
    let (subject, count) =
        (format!("evicted pods under the budget {budget}"), pods.len() - items(&left).len());
    client.record(Count { at: client.now(), limit: Limit::DisruptionBudget, subject, count, allowed: 1 });
    Some(())
}

/// Creates three claims for two volumes, waits until two are bound, records their volumes, and removes all five.
pub(super) async fn claim_volumes(client: &Client) -> Option<()> {
    let class = format!("scarce-{}", client.unique());
    let (mut paths, size) = (Vec::new(), json!({"storage": "1Mi"}));
    let claim = (CLAIMS, json!({"resources": {"requests": size}}));
    let volume = (VOLUMES, json!({"capacity": size, "hostPath": {"path": "/absent"}}));
    for (index, (collection, spec)) in [&claim, &volume, &claim, &claim, &volume].into_iter().enumerate() {
        let (name, mut spec) = (format!("{class}-{index}"), spec.clone());
        (spec["storageClassName"], spec["accessModes"]) = (json!(class), json!(["ReadWriteOnce"]));
        client
            .api
            .create(
                collection,
                &json!({"metadata": {"name": name, "labels": {"class": class}}, "spec": spec}),
            )
            .await?;
        paths.push(format!("{collection}/{name}"));
    }
    let claims = format!("{CLAIMS}?labelSelector=class%3D{class}");
    let claims =
        client.api.poll_until(&claims, POLL_INTERVAL, |claims| bound_volumes(claims).len() >= 2).await?;
    client.record(Holdings { at: client.now(), held: bound_volumes(&claims) });
    join_all(paths.iter().map(|path| client.api.remove(path, POLL_INTERVAL))).await;
    Some(())
}

/// The volume of each bound claim in a list, with that claim.
fn bound_volumes(claims: &Value) -> Vec<(String, String)> {
    let bound = items(claims).iter().filter(|claim| claim["status"]["phase"] == "Bound");
    bound
        .map(|claim| (format!("volume {}", claim["spec"]["volumeName"]), format!("claim {}", name(claim))))
        .collect()
}

/// Creates four pods for the two devices of `apps.yaml`, and deletes each when it has one. Records the devices meanwhile.
pub(super) async fn claim_devices(client: &Client) -> Option<()> {
    client.delete_leftovers(PODS, "devices").await?;
    let round = client.unique();
    let mut waiting = Vec::from([0, 1, 2, 3].map(|index| format!("claiming-{round}-{index}")));
    let spec = pod_spec(json!({"resourceClaims": [{"name": "one", "resourceClaimTemplateName": "scarce"}]}));
    for pod in &waiting {
        client
            .api
            .create(
                PODS,
                &json!({"metadata": {"name": pod, "labels": {"workload": "devices"}}, "spec": spec}),
            )
            .await?;
    }
    while !waiting.is_empty() {
        sleep(POLL_INTERVAL).await;
        let claims = client.api.send_with_retry(&Query::get(DEVICE_CLAIMS)).await?;
        let held = items(&claims).iter().flat_map(|claim| {
            let results = items(&claim["status"]["allocation"]["devices"]["results"]);
            results.iter().map(|one| (format!("device {}", one["device"]), format!("claim {}", name(claim))))
        });
        client.record(Holdings { at: client.now(), held: held.collect() });
        let pods = client
            .api
            .send_with_retry(&Query::get(format!("{PODS}?labelSelector=workload%3Ddevices")))
            .await?;
        waiting.retain(|pod| items(&pods).iter().any(|one| name(one) == pod));
        // One at a time, so that the other device stays in use while the next claim is allocated.
        if let Some(served) = items(&pods).iter().find(|pod| pod["spec"]["nodeName"].is_string()) {
            let options = json!({"gracePeriodSeconds": 0});
            client
                .api
                .send_with_retry(&Query::new(Method::DELETE, format!("{PODS}/{}", name(served)), &options))
                .await;
        }
    }
    Some(())
}
