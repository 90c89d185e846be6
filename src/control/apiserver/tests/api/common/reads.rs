//! Reads that do not simply return a stored object: Events in both API groups, and computed statuses.

use serde_json::{Value, json};

use super::{Api, call};

const JSON: &str = "application/json";

async fn names(api: &Api, path: &str) -> Vec<String> {
    let (code, text) = api.call("GET", path, JSON, "").await;
    assert_eq!(code, 200, "{path}: {text}");
    let list: Value = serde_json::from_str(&text).unwrap();
    let name = |item: &Value| item["metadata"]["name"].as_str().unwrap().to_owned();
    list["items"].as_array().unwrap().iter().map(name).collect()
}

pub async fn events_are_selected_in_the_words_of_their_group(api: Api) {
    for (name, pod, source) in [("one", "p", json!({"component": "kubelet"})), ("two", "q", json!({}))] {
        let event = json!({"apiVersion": "v1", "kind": "Event", "metadata": {"name": name},
            "involvedObject": {"kind": "Pod", "namespace": "default", "name": pod},
            "source": source, "reportingComponent": "job", "reportingInstance": "m1"});
        let (code, text) =
            api.call("POST", "/api/v1/namespaces/default/events", JSON, &event.to_string()).await;
        assert_eq!(code, 201, "{text}");
    }
    let (core, group) = ("/api/v1/namespaces/default", "/apis/events.k8s.io/v1/namespaces/default");
    for (path, selector, expect) in [
        (core, "involvedObject.name=p", "one"),
        (core, "source=kubelet", "one"),
        (core, "source=job", "two"),
        (group, "regarding.name=q,reportingController=job", "two"),
    ] {
        let path =
            format!("{path}/events?fieldSelector={}", selector.replace('=', "%3D").replace(',', "%2C"));
        assert_eq!(names(&api, &path).await, [expect], "{selector}");
    }
    let refused = format!("{group}/events?fieldSelector=involvedObject.name%3Dp");
    let (code, text) = api.call("GET", &refused, JSON, "").await;
    assert!(code == 400 && text.contains("field label not supported: involvedObject.name"), "{text}");
    api.stop().await;
}

pub async fn component_statuses_are_computed(api: Api) {
    let path = "/api/v1/componentstatuses";
    assert_eq!(names(&api, path).await, ["controller-manager", "etcd-0", "scheduler"]);
    for (name, healthy) in [("etcd-0", "True"), ("scheduler", "False")] {
        let (_, text) = api.call("GET", &format!("{path}/{name}"), JSON, "").await;
        let status: Value = serde_json::from_str(&text).unwrap();
        assert_eq!(status["conditions"][0]["status"], healthy, "{text}");
    }
    assert_eq!(api.call("GET", &format!("{path}/kubelet"), JSON, "").await.0, 404);
    api.stop().await;
}

/// The first is refused by the store's limit, and the second by that of gRPC.
pub async fn objects_beyond_the_stores_limit_get_413(api: Api) {
    for bytes in [1_800_000, 2_500_000] {
        let revision =
            json!({"metadata": {"name": "large"}, "revision": 1, "data": {"a": "x".repeat(bytes)}});
        let path = "/apis/apps/v1/namespaces/default/controllerrevisions";
        let (code, text) = api.call("POST", path, JSON, &revision.to_string()).await;
        assert_eq!(code, 413, "{bytes}: {text:.300}");
    }
    api.stop().await;
}

/// The objects are larger than a page of the store, and than a chunk of a response.
pub async fn large_objects_are_paged_and_rendered(api: Api) {
    let path = "/api/v1/namespaces/default/configmaps";
    let all: Vec<String> = (10..24).map(|number| format!("large-{number}")).collect();
    for (place, name) in all.iter().enumerate() {
        let metadata =
            json!({"name": name, "labels": {"set": "large", "is-last": (place == 13).to_string()}});
        let map = json!({"metadata": metadata, "data": {"a": "x".repeat(500_000), "b": "two\nlines\n\n"}});
        assert_eq!(api.call("POST", path, JSON, &map.to_string()).await.0, 201);
    }
    let client = api.client("admin");
    let get = async |query: &str, accept: &str| {
        let (code, text) = call(&client, "GET", &format!("{path}?{query}"), &[("accept", accept)], "").await;
        assert_eq!(code, 200, "{query}: {text:.300}");
        text
    };
    let json =
        async |query: &str, accept: &str| serde_json::from_str::<Value>(&get(query, accept).await).unwrap();

    let first = json("limit=1", JSON).await;
    let token = first["metadata"]["continue"].as_str().unwrap();
    let second = json(&format!("limit=11&continue={token}"), JSON).await;
    assert_eq!(
        (second["items"].as_array().unwrap().len(), &second["metadata"]["remainingItemCount"]),
        (11, &json!(2))
    );
    assert_eq!(names(&api, &format!("{path}?continue={token}")).await, all[1..]);
    let last = format!("{path}?limit=1&labelSelector=is-last%3Dtrue&continue={token}");
    assert_eq!(names(&api, &last).await, all[13..]);

    let table = json("", "application/json;as=Table;g=meta.k8s.io;v=v1").await;
    let rows = table["rows"].as_array().unwrap().iter();
    assert_eq!(Vec::from_iter(rows.map(|row| row["cells"][0].as_str().unwrap())), all);
    assert_eq!((&table["kind"], &table["columnDefinitions"][0]["name"]), (&json!("Table"), &json!("Name")));

    let two = "limit=2&labelSelector=set";
    let yaml: Value = serde_saphyr::from_str(&get(two, "application/yaml").await).unwrap();
    assert!(yaml["items"] == json(two, JSON).await["items"] && yaml["kind"] == "ConfigMapList");

    for number in 10..22 {
        let map =
            json!({"metadata": {"name": format!("more-{number}")}, "data": {"a": "x".repeat(1_000_000)}});
        assert_eq!(api.call("POST", path, JSON, &map.to_string()).await.0, 201);
    }
    let metadata = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";
    let cached = json("limit=500&labelSelector=!none", metadata).await;
    let version = cached["metadata"]["resourceVersion"].as_str().unwrap();
    let stored = json(&format!("limit=500&resourceVersion={version}"), metadata).await;
    for page in [&cached, &stored] {
        let token = page["metadata"]["continue"].as_str().unwrap();
        assert_eq!(names(&api, &format!("{path}?continue={token}")).await, ["more-20", "more-21"]);
    }
    api.stop().await;
}
