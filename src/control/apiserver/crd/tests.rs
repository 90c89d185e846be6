//! Tests, on a server without a listener, that a deleted CRD leaves no objects, watches or memory behind.

use super::*;
use crate::{
    flags::{Config, tests::flags},
    store::memory::Memory,
};
use serde_json::json;
use tokio::task::JoinHandle;

async fn until(what: &str, holds: impl Fn() -> bool) {
    for _ in 0..500 {
        if holds() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("never: {what}");
}

/// Starts a server with its CRD controller, and defines `things`. Returns the server, the resource of CRDs, and the task
/// that ends after `stop`.
async fn start(stop: &CancellationToken) -> (Arc<Server>, Arc<Resource>, JoinHandle<((), ())>) {
    let config = Config::try_from(flags(&[])).unwrap();
    let server = Server::new(config, Arc::new(Memory::new()), None, stop.clone()).unwrap();
    let (feed, follow) = (server.cache().clone().feed(stop.clone()), run(server.clone(), stop.clone()));
    let task = tokio::spawn(futures::future::join(feed, follow));
    server.cache().wait_until_fresh().await.unwrap();
    let definitions = server.resource("apiextensions.k8s.io", "customresourcedefinitions");
    let definition = json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "things.example.com"},
        "spec": {"group": "example.com", "scope": "Cluster", "names": {"plural": "things", "kind": "Thing"},
            "versions": [{"name": "v1", "served": true, "storage": true,
                "schema": {"openAPIV3Schema": {"type": "object"}}}]}});
    server.create(&definitions, Object::try_from(definition).unwrap()).await.unwrap();
    until("it is served", || things(&server).is_some()).await;
    (server, definitions, task)
}

fn things(server: &Server) -> Option<Arc<Resource>> {
    server.catalog().find("example.com", "v1", "things").cloned()
}

fn one_thing() -> Object {
    Object::try_from(json!({"apiVersion": "example.com/v1", "kind": "Thing", "metadata": {"name": "t"}}))
        .unwrap()
}

#[tokio::test]
async fn the_late_cleanup_of_a_crd_spares_a_later_one_of_the_same_name() {
    let stop = CancellationToken::new();
    let (server, definitions, _task) = start(&stop).await;
    let thing = things(&server).unwrap();
    server.create(&thing, one_thing()).await.unwrap();
    let (later, revision) = registry::read(&server, &definitions, "", "things.example.com").await.unwrap();
    let earlier = CrdState { uid: "earlier".into(), ..CrdState::read(&later, revision, None) };
    let lagging = Controller::new(server.clone()).unwrap();
    lagging.clean_up(&earlier).await.unwrap();
    registry::read(&server, &thing, "", "t").await.unwrap();
    stop.cancel();
}

#[tokio::test]
async fn a_deleted_crd_leaves_no_state_behind() {
    let stop = CancellationToken::new();
    let (server, definitions, task) = start(&stop).await;
    let thing = things(&server).unwrap();
    let mut watcher = server.cache().shard(&thing).unwrap().follow();
    server.create(&thing, one_thing()).await.unwrap();
    server.cache().wait_until_fresh().await.unwrap();
    assert_eq!(watcher.read(9).unwrap().len(), 1);
    let (resource, shard) = (Arc::downgrade(&thing), Arc::downgrade(&server.cache().shard(&thing).unwrap()));
    drop(thing);
    server.delete(&definitions, "", "things.example.com", Preconditions::default()).await.unwrap();
    until("the definition is gone", || server.cached_list(&definitions, None).is_empty()).await;
    until("it is not served", || things(&server).is_none()).await;
    watcher.wait().await;
    assert!(watcher.read(9).is_err(), "its watches end");
    drop(watcher);
    until("its memory is free", || resource.upgrade().is_none() && shard.upgrade().is_none()).await;
    assert!(server.cache().others("example.com/").is_empty(), "its objects are deleted");
    stop.cancel();
    task.await.unwrap();
}

#[test]
fn only_changed_schemas_are_compiled_again() {
    let read = |generation: i64, kind: &str, before: Option<&CrdState>| {
        let schema = json!({"type": "object", "properties": {"size": {"type": kind}}});
        let names = json!({"plural": "widgets", "kind": "Widget"});
        let definition = json!({
            "metadata": {"name": "widgets.example.com", "generation": generation},
            "spec": {"group": "example.com", "names": names, "versions": [
                {"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}]},
            "status": {"acceptedNames": names, "conditions": [{"type": "Established", "status": "True"}]},
        });
        CrdState::read(&Object::try_from(definition).unwrap(), 1, before)
    };
    let first = read(1, "integer", None);
    let unchanged = read(1, "integer", Some(&first));
    let schema = |known: &CrdState| known.resources[0].schema.clone().unwrap();
    assert!(Arc::ptr_eq(&schema(&first), &schema(&read(2, "integer", Some(&unchanged)))));
    assert!(!Arc::ptr_eq(&schema(&first), &schema(&read(2, "string", Some(&unchanged)))));
}
