//! The checks, through the API, that a cluster has started or recovered. Each returns what is still missing.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use http::Method;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::api::{Query, has_condition, is_terminating, items, name, revision};
use super::apps::{covers_nodes, is_complete};
use super::client::{APPS, Client, JOBS, PODS};
use super::{keys, observers};
use crate::history::{Outcome, Request};

/// Success, or what is still missing.
pub(crate) type GoalResult = Result<(), String>;

/// How long no object may change.
const QUIET_PERIOD: Duration = Duration::from_secs(3);

async fn read(client: &Client, path: &str) -> Result<Value, String> {
    client.api.object(path).await.map_err(|failure| format!("cannot read {path}: {failure}"))
}

/// Creates the objects of `apps.yaml` that do not exist yet. Their volumes lie in the folder `volumes`.
pub(crate) async fn applications_exist(client: &Client, volumes: &Path) -> GoalResult {
    let manifests = include_str!("apps.yaml").replace("VOLUMES", &volumes.to_string_lossy());
    let objects: Vec<Value> = serde_saphyr::from_multiple(&manifests).map_err(|error| error.to_string())?;
    for object in objects {
        let path = collection(&object);
        match client.api.json(&Query::new(Method::POST, &path, &object)).await {
            Ok((201 | 409, _)) => {}
            Ok((code, status)) => return Err(format!("cannot create an object in {path}: {code} {status}")),
            Err(failure) => return Err(format!("cannot create an object in {path}: {failure}")),
        }
    }
    Ok(())
}

/// The path of an object's collection, for a kind with a regular plural.
fn collection(object: &Value) -> String {
    let (version, kind) =
        (object["apiVersion"].as_str().unwrap_or_default(), object["kind"].as_str().unwrap_or_default());
    let root = if version == "v1" { "api" } else { "apis" };
    let namespace = object["metadata"]["namespace"].as_str().map(|name| format!("namespaces/{name}/"));
    let ending = if kind.ends_with('s') { "es" } else { "s" };
    format!("/{root}/{version}/{}{}{ending}", namespace.unwrap_or_default(), kind.to_lowercase())
}

pub(crate) async fn api_servers_are_ready(client: &Client) -> GoalResult {
    for master in client.shared.masters() {
        match client.shared.connect(master).exchange(&Query::get("/readyz")).await {
            Ok((200, _)) => {}
            Ok((code, _)) => return Err(format!("/readyz on {master} returns {code}")),
            Err(failure) => return Err(format!("the API server on {master}: {failure}")),
        }
    }
    Ok(())
}

pub(crate) async fn desired_state(client: &Client) -> GoalResult {
    api_servers_are_ready(client).await?;
    if let Some(node) = observers::unready(&read(client, "/api/v1/nodes").await?).first() {
        return Err(format!("node {node} is not Ready"));
    }
    for app in ["deployments/web", "statefulsets/db"] {
        let object = read(client, &format!("{APPS}/{app}")).await?;
        if !is_complete(&object) {
            return Err(format!("{app} is not complete: {}", object["status"]));
        }
    }
    let (set, nodes) =
        (read(client, &format!("{APPS}/daemonsets/agent")).await?, client.shared.nodes().count());
    let pods = items(&read(client, &format!("{PODS}?labelSelector=app%3Dagent")).await?).len();
    if !covers_nodes(&set) || pods != nodes {
        return Err(format!("daemonsets/agent has {pods} pods on {nodes} nodes: {}", set["status"]));
    }
    for node in client.shared.nodes() {
        let fetched =
            client.shared.runtime.spawn(observers::fetch_page(node.address, observers::NODE_PORT)).await;
        let fetched = fetched.map_err(|error| error.to_string())?;
        fetched.map_err(|failure| format!("the Service on {}: {failure}", node.name))?;
    }
    Ok(())
}

pub(crate) async fn deploy_avoiding(client: &Client, name: &str, node: &str) -> GoalResult {
    let labels = json!({"probe": name});
    let elsewhere = json!({"key": "kubernetes.io/hostname", "operator": "NotIn", "values": [node]});
    let required = json!({"nodeSelectorTerms": [{"matchExpressions": [elsewhere]}]});
    let template = json!({"metadata": {"labels": labels}, "spec": {
        "terminationGracePeriodSeconds": 1,
        "affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": required}},
        "containers": [{"name": "web", "image": "demo.local/web:1"}],
    }});
    let spec = json!({"replicas": 1, "selector": {"matchLabels": labels}, "template": template});
    let deployment = json!({"metadata": {"name": name}, "spec": spec});
    let created =
        client.api.json(&Query::new(Method::POST, format!("{APPS}/deployments"), &deployment)).await;
    created.map_err(|failure| format!("cannot create a Deployment: {failure}"))?;
    let object = read(client, &format!("{APPS}/deployments/{name}")).await?;
    if is_complete(&object) {
        Ok(())
    } else {
        Err(format!("a new Deployment is not complete: {}", object["status"]))
    }
}

pub(crate) async fn stateful_set_has_left(client: &Client, node: &str) -> GoalResult {
    for ordinal in ["db-0", "db-1"] {
        let pod = read(client, &format!("{PODS}/{ordinal}")).await?;
        if pod["spec"]["nodeName"] == node {
            return Err(format!("pod {ordinal} is still bound to {node}"));
        }
        if is_terminating(&pod) || !has_condition(&pod, "Ready") {
            return Err(format!("pod {ordinal} is not ready: {}", pod["status"]));
        }
    }
    Ok(())
}

pub(crate) async fn delete_deployment(client: &Client, name: &str) -> GoalResult {
    let query = Query::new(Method::DELETE, format!("{APPS}/deployments/{name}"), &json!({}));
    client.api.json(&query).await.map(drop).map_err(|failure| failure.to_string())
}

pub(crate) async fn api_servers_agree(client: &Client) -> GoalResult {
    let mut first = None;
    for master in client.shared.masters() {
        let client = Client::new(client.shared.clone(), master, 0);
        for request in [Request::List, Request::CachedList] {
            let Outcome::List { items, .. } = keys::call(&client, request).await else {
                return Err(format!("the API server on {master} does not list the keys"));
            };
            if *first.get_or_insert_with(|| items.clone()) != items {
                return Err(format!("the API server on {master} lists other keys than the first one"));
            }
        }
    }
    Ok(())
}

pub(crate) async fn watches_catch_up(client: &Client) -> GoalResult {
    let Outcome::List { items, .. } = keys::call(client, Request::List).await else {
        return Err("the keys cannot be listed".into());
    };
    let last = items.iter().map(|version| version.revision).max().unwrap_or(0);
    let watches = client.shared.watches.lock();
    let is_behind = |server: &&str| watches.get(*server).is_none_or(|position| *position < last);
    match client.shared.masters().chain([client.server.as_str()]).find(is_behind) {
        Some(server) => Err(format!("the watch at {server} has not reached version {last}")),
        None => Ok(()),
    }
}

/// Succeeds if no object changes for the duration `QUIET_PERIOD`. Leases and the status of nodes are ignored,
/// because heartbeats change them all the time.
pub(crate) async fn writes_end(client: &Client) -> GoalResult {
    let before = versions(client).await?;
    sleep(QUIET_PERIOD).await;
    match versions(client).await?.symmetric_difference(&before).next() {
        Some((object, _)) => Err(format!("{object} still changes")),
        None => Ok(()),
    }
}

async fn versions(client: &Client) -> Result<BTreeSet<(String, Option<u64>)>, String> {
    let version = |(path, object): &(String, Value)| (format!("{path}/{}", name(object)), revision(object));
    Ok(objects(client).await?.iter().map(version).collect())
}

/// The objects of the kinds that the workloads use, each with the path of its collection.
pub(crate) async fn objects(client: &Client) -> Result<Vec<(String, Value)>, String> {
    let groups = [
        (
            "/api/v1",
            "namespaces pods services endpoints configmaps resourcequotas persistentvolumeclaims persistentvolumes",
        ),
        (APPS, "deployments replicasets statefulsets daemonsets"),
        ("/apis/policy/v1", "poddisruptionbudgets"),
        ("/apis/discovery.k8s.io/v1", "endpointslices"),
        ("/apis/apiextensions.k8s.io/v1", "customresourcedefinitions"),
    ];
    let paths =
        groups.iter().flat_map(|(group, kinds)| kinds.split(' ').map(move |kind| format!("{group}/{kind}")));
    let mut objects = Vec::new();
    // The CronJob keeps creating Jobs.
    for path in paths.chain([format!("{JOBS}?labelSelector=workload%21%3Dcron")]) {
        objects
            .extend(items(&read(client, &path).await?).iter().map(|object| (path.clone(), object.clone())));
    }
    Ok(objects)
}
