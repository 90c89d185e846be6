//! Reads that do not simply return a stored object: Events in both API groups, and computed statuses.

use serde_json::{Value, json};

use super::Api;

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
