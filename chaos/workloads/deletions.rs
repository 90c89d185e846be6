//! Namespaces and CustomResourceDefinitions that are deleted while clients of all API servers create objects in them.

use std::time::Duration;

use futures::future::join_all;
use http::Method;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::api::{Api, Query, has_condition, items};
use super::apps::POLL_INTERVAL;
use super::client::Client;
use crate::history::{Count, Failure, Limit};

const NAMESPACES: &str = "/api/v1/namespaces";
const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
/// The number of creates at one API server, and the time between two.
const CREATES: usize = 6;
const CREATE_INTERVAL: Duration = Duration::from_millis(150);

/// Deletes a namespace, and counts the ConfigMaps that are left in it.
pub(super) async fn namespace(client: &Client) -> Option<()> {
    let name = format!("doomed-{}", client.unique());
    client.api.create(NAMESPACES, &json!({"metadata": {"name": name}})).await?;
    let (path, objects) = (format!("{NAMESPACES}/{name}"), format!("{NAMESPACES}/{name}/configmaps"));
    remove_while_creating(client, &path, &objects, json!({})).await;
    // A create of the namespace that timed out may have brought it back.
    client.api.send_with_retry(&Query::get(&path)).await.is_none().then_some(())?;
    count_leftovers(client, &objects, format!("ConfigMaps in the deleted namespace {name}")).await
}

/// Deletes a definition, creates it again, and counts the objects that reappear.
pub(super) async fn definition(client: &Client) -> Option<()> {
    let group = format!("doomed-{}.chaos.test", client.unique());
    let (name, objects) = (format!("things.{group}"), format!("/apis/{group}/v1/things"));
    let version = json!({"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": {"type": "object"}}});
    let spec = json!({"group": group, "scope": "Cluster", "names": {"plural": "things", "kind": "Thing"}, "versions": [version]});
    let (definition, path) =
        (json!({"metadata": {"name": name}, "spec": spec}), format!("{DEFINITIONS}/{name}"));
    let established = || client.api.poll_until(&path, POLL_INTERVAL, |it| has_condition(it, "Established"));
    client.api.create(DEFINITIONS, &definition).await?;
    established().await?;
    let thing = json!({"apiVersion": format!("{group}/v1"), "kind": "Thing"});
    // An earlier create of the definition that timed out may have brought it back, and then its objects are new.
    if remove_while_creating(client, &path, &objects, thing).await
        && client.api.send_with_retry(&Query::new(Method::POST, DEFINITIONS, &definition)).await.is_some()
    {
        established().await?;
        count_leftovers(client, &objects, format!("objects of the deleted definition {name}")).await;
    }
    client.api.remove(&path, POLL_INTERVAL).await;
    Some(())
}

/// Removes the object at `path`, and meanwhile creates copies of `object` in `collection`. Returns whether every create
/// was answered. One that was not may take effect at any time.
async fn remove_while_creating(client: &Client, path: &str, collection: &str, object: Value) -> bool {
    let create = async |api: &Api| {
        let mut are_answered = true;
        for _ in 0..CREATES {
            let mut object = object.clone();
            object["metadata"] = json!({"name": format!("late-{}", client.unique())});
            let answer = api.json(&Query::new(Method::POST, collection, &object)).await;
            are_answered &= matches!(answer, Ok(_) | Err(Failure::Refused(_)));
            sleep(CREATE_INTERVAL).await;
        }
        are_answered
    };
    let remove = async {
        sleep(2 * CREATE_INTERVAL).await;
        client.api.remove(path, POLL_INTERVAL).await;
    };
    let rivals = client.rivals();
    tokio::join!(join_all(rivals.iter().map(create)), remove).0.into_iter().all(|are_answered| are_answered)
}

async fn count_leftovers(client: &Client, collection: &str, subject: String) -> Option<()> {
    let count = items(&client.api.send_with_retry(&Query::get(collection)).await?).len();
    client.record(Count { at: client.now(), limit: Limit::Deletion, subject, count, allowed: 0 });
    Some(())
}
