//! Work for the controllers and kubelets: rollouts, StatefulSet replacements, Jobs and garbage collection.

use std::time::Duration;

use http::Method;
use serde_json::{Value, json};

use super::api::{Query, has_condition, is_terminating, items};
use super::client::{APPS, CONFIG_MAPS, Client, JOBS, PODS};
use crate::history::{DeletionState, Dependent, JobCount};

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(400);
/// A finalizer that keeps objects in the API until the workload has inspected them.
const FINALIZER: &str = "chaos.trireme.io/witness";

/// The spec of a pod that exits at once, with additional fields.
pub(super) fn pod_spec(mut fields: Value) -> Value {
    fields["containers"] =
        json!([{"name": "main", "image": "demo.local/web:1", "command": ["sh", "-c", ":"]}]);
    fields
}

/// Whether a controller has seen the latest spec of its object.
pub(super) fn is_observed(object: &Value) -> bool {
    object["status"]["observedGeneration"] == object["metadata"]["generation"]
}

/// Whether a Deployment or StatefulSet has exactly its replicas, all of them updated and ready.
pub(super) fn is_complete(object: &Value) -> bool {
    let is_desired = |field: &&str| object["status"][field] == object["spec"]["replicas"];
    is_observed(object) && ["replicas", "updatedReplicas", "readyReplicas"].iter().all(is_desired)
}

/// Whether a DaemonSet has an updated and ready pod on each of its nodes.
pub(super) fn covers_nodes(set: &Value) -> bool {
    let is_desired = |field: &&str| set["status"][field] == set["status"]["desiredNumberScheduled"];
    is_observed(set) && ["updatedNumberScheduled", "numberReady"].iter().all(is_desired)
}

/// Triggers a rolling update of the Deployment, and waits until it is complete.
pub(super) async fn roll(client: &Client) -> Option<()> {
    roll_out(client, "deployments/web", is_complete).await
}

/// The same for a DaemonSet.
pub(super) async fn roll_daemons(client: &Client) -> Option<()> {
    roll_out(client, "daemonsets/agent", covers_nodes).await
}

async fn roll_out(client: &Client, app: &str, is_done: fn(&Value) -> bool) -> Option<()> {
    let (path, metadata) =
        (format!("{APPS}/{app}"), json!({"annotations": {"rollout": client.unique().to_string()}}));
    let patch = json!({"spec": {"template": {"metadata": metadata}}});
    client.api.send_with_retry(&Query::new(Method::PATCH, &path, &patch)).await?;
    client.api.poll_until(&path, POLL_INTERVAL, is_done).await.map(drop)
}

/// Deletes a pod of the StatefulSet and waits for its replacement.
pub(super) async fn replace_ordinal(client: &Client) -> Option<()> {
    let path = format!("{PODS}/db-{}", client.unique() % 2);
    client.api.send_with_retry(&Query::new(Method::DELETE, &path, &json!({}))).await?;
    let is_replaced = |pod: &Value| !is_terminating(pod) && has_condition(pod, "Ready");
    while client.api.poll_until(&path, POLL_INTERVAL, is_replaced).await.is_none() {}
    Some(())
}

/// Runs a Job to completion, and records both the pod counts in its status and the actual counts of its pods.
pub(super) async fn count_job(client: &Client) -> Option<()> {
    client.delete_leftovers(JOBS, "job").await?;
    client.delete_leftovers(PODS, "job").await?;
    let (name, labels) = (format!("job-{}", client.unique()), json!({"workload": "job"}));
    let template = json!({
        "metadata": {"labels": labels, "finalizers": [FINALIZER]},
        "spec": pod_spec(json!({"restartPolicy": "Never", "terminationGracePeriodSeconds": 1})),
    });
    let spec = json!({"completions": 2, "parallelism": 2, "backoffLimit": 100, "template": template});
    let job = json!({"metadata": {"name": name, "labels": labels}, "spec": spec});
    client.api.send_with_retry(&Query::new(Method::POST, JOBS, &job)).await;
    let job = client
        .api
        .poll_until(&format!("{JOBS}/{name}"), POLL_INTERVAL, |job| has_condition(job, "Complete"))
        .await?;
    let pods =
        client.api.send_with_retry(&Query::get(format!("{PODS}?labelSelector=job-name%3D{name}"))).await?;
    let succeeded = || items(&pods).iter().filter(|pod| pod["status"]["phase"] == "Succeeded");
    client.record(JobCount {
        at: client.now(),
        name,
        succeeded: job["status"]["succeeded"].as_u64().unwrap_or(0),
        failed: job["status"]["failed"].as_u64().unwrap_or(0),
        pods: items(&pods).len() as u64,
        succeeded_pods: succeeded().count() as u64,
        succeeded_while_deleted: succeeded().filter(|pod| is_terminating(pod)).count() as u64,
    });
    Some(())
}

/// Creates an owner and a dependent, and records a few times whether the dependent still exists. Then deletes
/// the owner and waits for the garbage collector to delete the dependent.
pub(super) async fn collect_dependent(client: &Client) -> Option<()> {
    client.delete_leftovers(CONFIG_MAPS, "owners").await?;
    let (number, labels) = (client.unique(), json!({"workload": "owners"}));
    let (owner, name) = (format!("owner-{number}"), format!("dependent-{number}"));
    let create = async |metadata: Value| {
        client
            .api
            .send_with_retry(&Query::new(Method::POST, CONFIG_MAPS, &json!({"metadata": metadata})))
            .await
    };
    let uid = create(json!({"name": owner, "labels": labels})).await?["metadata"]["uid"].take();
    let owners = json!([{"apiVersion": "v1", "kind": "ConfigMap", "name": owner, "uid": uid}]);
    create(json!({"name": name, "labels": labels, "ownerReferences": owners, "finalizers": [FINALIZER]}))
        .await?;
    for _ in 0..5 {
        observe_dependent(client, &name, false).await;
    }
    client
        .api
        .send_with_retry(&Query::new(Method::DELETE, format!("{CONFIG_MAPS}/{owner}"), &json!({})))
        .await;
    while observe_dependent(client, &name, true).await == DeletionState::Alive {}
    Some(())
}

async fn observe_dependent(client: &Client, name: &str, orphaned: bool) -> DeletionState {
    tokio::time::sleep(POLL_INTERVAL).await;
    let life = match client.api.send_with_retry(&Query::get(format!("{CONFIG_MAPS}/{name}"))).await {
        Some(object) if is_terminating(&object) => DeletionState::Terminating,
        Some(_) => DeletionState::Alive,
        None => DeletionState::Gone,
    };
    client.record(Dependent { at: client.now(), name: name.into(), orphaned, life });
    life
}
