//! The list-and-watch loop for all kinds. It yields raw JSON, so kube-rs's watcher is compiled here and not
//! once per kind.

use crate::{
    RawObject, RequestError,
    backoff::{Cause, WatchBackoff},
};
use futures::{
    StreamExt, TryStreamExt,
    stream::{self, BoxStream},
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::{
    Api,
    api::{ApiResource, DynamicObject, PartialObjectMeta},
    runtime::watcher::{self, Event, watcher},
};

/// The events of a list and the watch that follows it. After an error, the next poll resumes or relists.
pub type WatchStream<T> = BoxStream<'static, watcher::Result<Event<T>>>;

/// Lists and watches `api` with the selectors of `config`, without backoff.
pub(crate) fn watch(api: Api<RawObject>, config: watcher::Config) -> WatchStream<RawObject> {
    watcher(api, config).boxed()
}

/// Pauses `events` after each error.
pub(crate) fn with_backoff<T: Send + 'static>(events: WatchStream<T>) -> WatchStream<T> {
    let start = (events, WatchBackoff::default(), None);
    let paced = stream::unfold(start, |(mut events, mut backoff, pause)| async move {
        if let Some(pause) = pause {
            tokio::time::sleep(pause).await;
        }
        let event = events.next().await?;
        let pause = event.as_ref().err().map(|error| backoff.after(Cause::of(error)));
        Some((event, (events, backoff, pause)))
    });
    paced.boxed()
}

/// Lists and watches the metadata of a resource's objects in all namespaces, with backoff after errors. Invalid
/// metadata fields are omitted.
pub fn watch_metadata(client: kube::Client, resource: &ApiResource) -> WatchStream<ObjectMeta> {
    let metadata = |raw: RawObject<true>| match raw.decode::<PartialObjectMeta<DynamicObject>>() {
        crate::Decoded::Object(object) => object.metadata,
        crate::Decoded::Undecodable(undecodable) => undecodable.meta,
    };
    let events = watcher(Api::all_with(client, resource), watcher::Config::default());
    with_backoff(events.boxed()).map_ok(move |event| map_event(event, metadata)).boxed()
}

/// Converts the object of an event.
pub(crate) fn map_event<A, B>(event: Event<A>, convert: impl FnOnce(A) -> B) -> Event<B> {
    match event {
        Event::Init => Event::Init,
        Event::InitApply(object) => Event::InitApply(convert(object)),
        Event::InitDone => Event::InitDone,
        Event::Apply(object) => Event::Apply(convert(object)),
        Event::Delete(object) => Event::Delete(convert(object)),
    }
}

/// Describes a watch error without quoting the response.
pub(crate) fn describe_error(error: watcher::Error) -> String {
    use watcher::Error::{InitialListFailed, WatchFailed, WatchStartFailed};
    match error {
        InitialListFailed(error) | WatchStartFailed(error) | WatchFailed(error) => {
            RequestError::from(error).to_string()
        }
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Change, Informer};
    use http::{Request, Response, header::ACCEPT};
    use k8s_openapi::api::core::v1::ConfigMap;
    use kube::client::Body;
    use serde_json::{Value, json};
    use tokio::{sync::mpsc, task::JoinSet};

    /// A server that sends these bodies in order and then hangs, and the URI and `Accept` header of each
    /// request.
    fn server(bodies: Vec<String>) -> (kube::Client, mpsc::UnboundedReceiver<String>) {
        let ((log, requests), mut bodies) = (mpsc::unbounded_channel(), bodies.into_iter());
        let service = tower::service_fn(move |request: Request<Body>| {
            log.send(format!("{} {:?}", request.uri(), request.headers().get(ACCEPT))).unwrap();
            let body = bodies.next();
            async move {
                let Some(body) = body else { return std::future::pending().await };
                Ok::<_, tower::BoxError>(Response::new(Body::from(body.into_bytes())))
            }
        });
        (kube::Client::new(service, "default"), requests)
    }

    fn object(name: &str, version: &str, label: &Value) -> Value {
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name, "namespace": "ns", "uid": name,
            "resourceVersion": version, "labels": {"a": label}, "managedFields": [{"manager": "m"}]}})
    }

    fn event(kind: &str, object: &Value) -> String {
        format!("{{\"type\":\"{kind}\",\"object\":{object}}}\n")
    }

    #[tokio::test(start_paused = true)]
    async fn an_informer_pages_resumes_and_relists() {
        let (valid, invalid) = (json!("x"), json!(1));
        let page = |metadata: Value, item: Value| json!({"metadata": metadata, "items": [item]}).to_string();
        let (client, mut requests) = server(vec![
            page(json!({"resourceVersion": "2", "continue": "next"}), object("a", "1", &valid)),
            page(json!({"resourceVersion": "2"}), object("b", "2", &valid)),
            event("MODIFIED", &object("a", "3", &valid)) + &event("MODIFIED", &object("b", "4", &invalid)),
            event("BOOKMARK", &object("", "5", &valid)),
            event("ERROR", &json!({"status": "Failure", "reason": "Expired", "code": 410})),
            page(json!({"resourceVersion": "9"}), object("a", "3", &valid)),
        ]);
        let ((sink, mut changes), mut tasks) = (mpsc::unbounded_channel(), JoinSet::new());
        let on_change = move |change: Change<ConfigMap>| {
            let version = change.new.as_ref().map(|new| crate::version(&new.metadata));
            sink.send(format!("{} {version:?}", change.key())).unwrap();
        };
        let config = watcher::Config::default().fields("a=b");
        let informer = Informer::start(Api::namespaced(client, "ns"), config, &mut tasks, on_change);
        for expect in
            ["limit=500", "continue=next", "Version=2", "Version=4", "Version=5", "limit=500", "Version=9"]
        {
            let request = requests.recv().await.unwrap();
            assert!(request.starts_with("/api/v1/namespaces/ns/configmaps?"), "{request}");
            assert!(request.contains(expect) && request.contains("fieldSelector=a%3Db"), "{request}");
            assert!(!request.contains("PartialObjectMetadata"), "{request}");
        }
        let changes: Vec<String> = std::iter::from_fn(|| changes.try_recv().ok()).collect();
        assert_eq!(changes, ["ns/a Some(1)", "ns/b Some(2)", "ns/a Some(3)", "ns/b None"]);
        assert!(informer.is_synced());
        assert_eq!(informer.get("ns", "a").unwrap().metadata.managed_fields, None);
    }

    #[tokio::test]
    async fn a_metadata_watch_requests_metadata_and_keeps_the_valid_fields() {
        let list = json!({"metadata": {"resourceVersion": "2"}, "items": [object("a", "1", &json!(1))]});
        let (client, mut requests) = server(vec![list.to_string()]);
        let mut events = watch_metadata(client, &ApiResource::erase::<ConfigMap>(&()));
        assert!(matches!(events.next().await, Some(Ok(Event::Init))));
        let Some(Ok(Event::InitApply(meta))) = events.next().await else { panic!("no object") };
        assert_eq!((meta.name.as_deref(), meta.labels), (Some("a"), None));
        let request = requests.recv().await.unwrap();
        assert!(request.starts_with("/api/v1/configmaps?") && request.contains("PartialObjectMetadataList"));
    }
}
