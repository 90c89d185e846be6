//! Rules for pods, metadata, Services and workloads, tested through the whole request path.

use super::{Api, call, send, wait::eventually};
use kube::client::Body;
use serde_json::{Value, json};
use std::time::Duration;

const JSON: &str = "application/json";
const PATCH: &str = "application/json-patch+json";
const MERGE: &str = "application/merge-patch+json";
const STRATEGIC: &str = "application/strategic-merge-patch+json";
const CORE: &str = "/api/v1/namespaces/default";

/// Sends a body and returns status code and answer.
async fn ask(api: &Api, method: &str, path: &str, content: &str, body: &Value) -> (u16, Value) {
    let body = if body.is_null() { String::new() } else { body.to_string() };
    let (code, text) = api.call(method, path, content, &body).await;
    (code, serde_json::from_str(&text).unwrap_or_else(|e| panic!("{method} {path}: {e}: {text}")))
}

#[track_caller]
fn is((code, answer): &(u16, Value), expect: u16) -> &Value {
    assert_eq!(*code, expect, "{answer}");
    answer
}

async fn make(api: &Api, path: &str, object: &Value) -> Value {
    is(&ask(api, "POST", path, JSON, object).await, 201).clone()
}

/// Creates the default service account, which a controller creates in a real cluster.
async fn account(api: &Api) {
    let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default"}});
    make(api, &format!("{CORE}/serviceaccounts"), &account).await;
}

fn pod(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"app": "web"}},
        "spec": {"containers": [
            {"name": "c", "image": "i:1", "resources": {"limits": {"cpu": "1", "memory": "1Gi"}}}]}})
}

pub async fn the_first_pod_waits_for_its_account(api: Api) {
    let late = async {
        tokio::time::sleep(Duration::from_millis(250)).await;
        account(&api).await;
    };
    let pods = format!("{CORE}/pods");
    let first = pod("first");
    let (made, ()) = tokio::join!(make(&api, &pods, &first), late);
    assert_eq!(made["spec"]["serviceAccountName"], "default");
    let mut other = pod("other");
    other["spec"]["serviceAccountName"] = json!("nobody");
    is(&ask(&api, "POST", &pods, JSON, &other).await, 403);
    api.stop().await;
}

pub async fn a_pod_changes_by_its_subresources(api: Api) {
    account(&api).await;
    let made = make(&api, &format!("{CORE}/pods"), &pod("p")).await;
    assert_eq!(made["status"], json!({"phase": "Pending", "qosClass": "Guaranteed"}));
    let path = format!("{CORE}/pods/p");
    let debugger = json!({"spec": {"ephemeralContainers": [{"name": "d", "image": "i"}]}});
    let size = |cpu: &str| {
        let amounts = json!({"cpu": cpu, "memory": "1Gi"});
        json!({"spec": {"containers": [{"name": "c", "resources": {"limits": amounts, "requests": amounts}}]}})
    };
    for change in [json!({"spec": {"nodeName": "w1"}}), debugger.clone(), size("2")] {
        let answer = ask(&api, "PATCH", &path, STRATEGIC, &change).await;
        let message = is(&answer, 422)["message"].as_str().unwrap();
        assert!(message.contains("pod updates may not change fields other than"), "{message}");
    }
    let binding = json!({"metadata": {"name": "p"}, "target": {"kind": "Node", "name": "w1"}});
    is(&ask(&api, "POST", &format!("{path}/binding"), JSON, &binding).await, 201);

    // Each subresource changes only its own fields and increments the generation.
    let resized = ask(&api, "PATCH", &format!("{path}/resize"), STRATEGIC, &size("2")).await;
    assert_eq!(is(&resized, 200)["spec"]["containers"][0]["resources"]["limits"]["cpu"], "2");
    assert_eq!(resized.1["metadata"]["generation"], 2);
    let debugged = ask(&api, "PATCH", &format!("{path}/ephemeralcontainers"), STRATEGIC, &debugger).await;
    assert_eq!(is(&debugged, 200)["metadata"]["generation"], 3);
    let unlimited = json!([{"op": "remove", "path": "/spec/containers/0/resources/limits"}]);
    let refused = ask(&api, "PATCH", &format!("{path}/resize"), PATCH, &unlimited).await;
    assert!(is(&refused, 422)["message"].as_str().unwrap().contains("Pod QOS Class may not change"));

    // A status update cannot set owner references, and may omit the QoS class.
    let mut status = debugged.1.clone();
    status["metadata"]["ownerReferences"] =
        json!([{"apiVersion": "v1", "kind": "Node", "name": "n", "uid": "u"}]);
    status["status"] = json!({"phase": "Running"});
    let written = ask(&api, "PUT", &format!("{path}/status"), JSON, &status).await;
    assert_eq!(is(&written, 200)["status"], json!({"phase": "Running", "qosClass": "Guaranteed"}));
    assert_eq!(written.1["metadata"].get("ownerReferences"), None);

    // A status patch never changes the spec, but is refused for a wrong type in any part that it names.
    let status_path = format!("{path}/status");
    for (patch, code) in [
        (json!({"status": {"podIP": "10.0.0.1"}}), 200),
        (json!({"status": {"message": "m"}, "spec": {"nodeName": "w2"}}), 200),
        (json!({"status": {"podIP": 1}}), 422),
        (json!({"spec": {"nodeName": 1}}), 422),
    ] {
        let answer = ask(&api, "PATCH", &status_path, STRATEGIC, &patch).await;
        let (answer, stored) = (is(&answer, code), ask(&api, "GET", &path, JSON, &Value::Null).await.1);
        assert_eq!(stored["spec"], written.1["spec"], "{patch}");
        assert_eq!(stored["status"]["podIPs"], json!([{"ip": "10.0.0.1"}]), "{patch}");
        assert!(code != 200 || *answer == stored, "{answer} is not {stored}");
    }
    api.stop().await;
}

pub async fn budgets_hold_evictions_back(api: Api) {
    account(&api).await;
    let budgets = "/apis/policy/v1/namespaces/default/poddisruptionbudgets";
    let budget = json!({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": {"name": "b"},
        "spec": {"minAvailable": 1, "selector": {"matchLabels": {"app": "web"}}}});
    make(&api, budgets, &budget).await;
    for name in ["a", "b"] {
        make(&api, &format!("{CORE}/pods"), &pod(name)).await;
        let binding = json!({"target": {"kind": "Node", "name": "w1"}});
        is(&ask(&api, "POST", &format!("{CORE}/pods/{name}/binding"), JSON, &binding).await, 201);
        let running =
            json!({"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}});
        is(&ask(&api, "PATCH", &format!("{CORE}/pods/{name}/status"), MERGE, &running).await, 200);
    }
    let evict = async |name: &str, query: &str| {
        let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}});
        ask(&api, "POST", &format!("{CORE}/pods/{name}/eviction{query}"), JSON, &eviction).await
    };
    let answer = evict("a", "").await;
    let cause = &is(&answer, 429)["details"]["causes"][0]["message"];
    assert_eq!(*cause, "The disruption budget b is still being processed by the server.");

    let counted = json!({"status": {
        "observedGeneration": 1, "disruptionsAllowed": 1, "desiredHealthy": 1, "currentHealthy": 2}});
    is(&ask(&api, "PATCH", &format!("{budgets}/b/status"), MERGE, &counted).await, 200);
    is(&evict("a", "?dryRun=All").await, 201);
    is(&evict("a", "").await, 201);
    let gone = ask(&api, "GET", &format!("{CORE}/pods/a"), JSON, &Value::Null).await.1;
    assert!(gone["metadata"]["deletionTimestamp"].is_string(), "{gone}");
    let conditions = gone["status"]["conditions"].as_array().unwrap();
    assert!(conditions.iter().any(|c| c["reason"] == "EvictionByEvictionAPI"), "{gone}");
    let spent = ask(&api, "GET", &format!("{budgets}/b"), JSON, &Value::Null).await.1;
    assert_eq!(spent["status"]["disruptionsAllowed"], 0);
    assert!(spent["status"]["disruptedPods"]["a"].is_string(), "{spent}");
    is(&evict("b", "").await, 429);

    // An unready pod can be evicted while the budget has enough healthy pods.
    let unready = json!({"status": {"conditions": [{"type": "Ready", "status": "False"}]}});
    is(&ask(&api, "PATCH", &format!("{CORE}/pods/b/status"), MERGE, &unready).await, 200);
    is(&evict("b", "").await, 201);
    api.stop().await;
}

pub async fn metadata_of_updates(api: Api) {
    let maps = format!("{CORE}/configmaps");
    let map = |metadata: Value| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata});
    let made = make(&api, &maps, &map(json!({"name": "m", "finalizers": ["a.io/x", "a.io/y"]}))).await;
    let path = format!("{maps}/m");

    // Replace the object as a restore from a backup would: the same name, but another creation time.
    let backup = map(json!({"name": "m", "creationTimestamp": "2020-01-01T00:00:00Z",
        "finalizers": ["a.io/x", "a.io/y"]}));
    let replaced = ask(&api, "PUT", &path, JSON, &backup).await;
    assert_eq!(is(&replaced, 200)["metadata"]["creationTimestamp"], made["metadata"]["creationTimestamp"]);
    let begun = map(json!({"name": "m", "deletionTimestamp": "2020-01-01T00:00:00Z"}));
    is(&ask(&api, "PUT", &path, JSON, &begun).await, 422);
    let other = map(json!({"name": "n", "resourceVersion": "5"}));
    is(&ask(&api, "POST", &maps, JSON, &other).await, 400);
    is(&ask(&api, "POST", &format!("{maps}?dryRun=All"), JSON, &other).await, 201);
    is(&ask(&api, "POST", &maps, JSON, &map(json!({"name": "n", "finalizers": ["foo"]}))).await, 422);

    is(&ask(&api, "DELETE", &path, JSON, &Value::Null).await, 200);
    let finalizers = |list: Value| json!({"metadata": {"finalizers": list}});
    let added = ask(&api, "PATCH", &path, MERGE, &finalizers(json!(["a.io/x", "a.io/y", "c.io/z"]))).await;
    let text = r#"ConfigMap "m" is invalid: metadata.finalizers: Forbidden: no new finalizers can be added if the object is being deleted, found new finalizers []string{"c.io/z"}"#;
    assert_eq!(is(&added, 422)["message"], text);
    is(&ask(&api, "PATCH", &path, MERGE, &finalizers(json!(["a.io/y"]))).await, 200);
    is(&ask(&api, "PATCH", &path, MERGE, &finalizers(json!([]))).await, 200);
    is(&ask(&api, "GET", &path, JSON, &Value::Null).await, 404);
    api.stop().await;
}

/// New objects have a status, so that a JSON patch can add to it.
pub async fn new_objects_have_a_status(api: Api) {
    let template =
        json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let job = json!({"template": {"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]}}});
    let workload = json!({"selector": {"matchLabels": {"a": "b"}}, "template": template});
    let storage = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let volume =
        json!({"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/x"}});
    let rows = [
        ("apps/v1", "Deployment", "deployments", workload.clone(), json!({})),
        ("apps/v1", "ReplicaSet", "replicasets", workload, json!({"replicas": 0})),
        (
            "batch/v1",
            "CronJob",
            "cronjobs",
            json!({"schedule": "* * * * *", "jobTemplate": {"spec": job}}),
            json!({}),
        ),
        ("v1", "ResourceQuota", "resourcequotas", json!({"hard": {"pods": "1"}}), json!({})),
        (
            "v1",
            "ReplicationController",
            "replicationcontrollers",
            json!({"template": template}),
            json!({"replicas": 0}),
        ),
        ("v1", "PersistentVolumeClaim", "persistentvolumeclaims", storage, json!({"phase": "Pending"})),
        ("v1", "PersistentVolume", "persistentvolumes", volume, json!({"phase": "Pending"})),
        ("v1", "Node", "nodes", json!({}), json!({"daemonEndpoints": {"kubeletEndpoint": {"Port": 0}}})),
    ];
    for (version, kind, plural, spec, expect) in rows {
        let base = if version == "v1" { "/api/v1".to_string() } else { format!("/apis/{version}") };
        let path = match kind {
            "PersistentVolume" | "Node" => format!("{base}/{plural}"),
            _ => format!("{base}/namespaces/default/{plural}"),
        };
        let object = json!({"apiVersion": version, "kind": kind, "metadata": {"name": "x"}, "spec": spec});
        let made = make(&api, &path, &object).await;
        for (field, value) in expect.as_object().unwrap() {
            assert_eq!(made["status"][field], *value, "{made}");
        }
        assert!(made["status"].is_object(), "{made}");
        let add = json!([{"op": "add", "path": "/status/conditions", "value": []}]);
        is(&ask(&api, "PATCH", &format!("{path}/x/status"), PATCH, &add).await, 200);
    }
    // The metadata that a status update may change depends on the kind.
    let label = json!({"metadata": {"labels": {"step": "status"}, "annotations": {"a": "b"}}});
    for (path, labelled) in [
        ("/apis/apps/v1/namespaces/default/deployments/x", false),
        ("/apis/apps/v1/namespaces/default/replicasets/x", true),
    ] {
        let written = ask(&api, "PATCH", &format!("{path}/status"), MERGE, &label).await;
        assert_eq!(is(&written, 200)["metadata"]["annotations"]["a"], "b");
        assert_eq!(written.1["metadata"]["labels"]["step"] == "status", labelled, "{}", written.1);
    }
    api.stop().await;
}

pub async fn a_service_changes_its_type(api: Api) {
    let services = format!("{CORE}/services");
    let service = |spec: Value| {
        let mut service =
            json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "s"}, "spec": spec});
        service["spec"]["ports"] = json!([{"port": 80}]);
        service
    };
    let path = format!("{services}/s");
    // A Service is one of the few kinds that a PUT can create.
    let made = ask(&api, "PUT", &path, JSON, &service(json!({}))).await;
    let address = is(&made, 201)["spec"]["clusterIP"].clone();
    let mut ports = Vec::new();
    for kind in ["NodePort", "LoadBalancer", "NodePort", "ClusterIP"] {
        let change = json!({"spec": {"type": kind}});
        let changed = ask(&api, "PATCH", &path, MERGE, &change).await;
        assert_eq!(is(&changed, 200)["spec"]["clusterIP"], address);
        ports.push(changed.1["spec"]["ports"][0]["nodePort"].clone());
    }
    assert!(
        ports[0].is_u64() && ports[0] == ports[1] && ports[1] == ports[2] && ports[3].is_null(),
        "{ports:?}"
    );
    let moved = json!({"spec": {"clusterIP": "10.96.0.77", "clusterIPs": ["10.96.0.77"]}});
    let refused = ask(&api, "PATCH", &path, MERGE, &moved).await;
    assert!(is(&refused, 422)["message"].as_str().unwrap().contains("may not change once set"));
    let named = json!({"spec": {"type": "ExternalName", "externalName": "db.example.com"}});
    let named = ask(&api, "PATCH", &path, MERGE, &named).await;
    assert_eq!(is(&named, 200)["spec"].get("clusterIP"), None);
    api.stop().await;
}

pub async fn verbs_differ_by_kind(api: Api) {
    // An update of a budget requires a resourceVersion, and a PUT cannot create a ConfigMap.
    let budgets = "/apis/policy/v1/namespaces/default/poddisruptionbudgets";
    let budget = json!({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": {"name": "b"},
        "spec": {"minAvailable": 1, "selector": {"matchLabels": {"app": "web"}}}});
    make(&api, budgets, &budget).await;
    let blind = ask(&api, "PUT", &format!("{budgets}/b"), JSON, &budget).await;
    assert!(is(&blind, 422)["message"].as_str().unwrap().contains("must be specified for an update"));
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "m"}});
    is(&ask(&api, "PUT", &format!("{CORE}/configmaps/m"), JSON, &map).await, 404);
    // The permission to update does not allow creating by PUT.
    let lease = json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": "l"}});
    let leases = "/apis/coordination.k8s.io/v1/namespaces/default/leases";
    let rules = json!([{"apiGroups": ["coordination.k8s.io"], "resources": ["leases"], "verbs": ["update"]}]);
    let rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";
    let role = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role", "metadata": {"name": "r"}, "rules": rules});
    make(&api, &format!("{rbac}/roles"), &role).await;
    let binding = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding", "metadata": {"name": "r"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "r"},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "jane"}]});
    make(&api, &format!("{rbac}/rolebindings"), &binding).await;
    let jane = api.client("jane");
    let headers = [("content-type", JSON)];
    eventually(async || {
        let (code, text) = call(&jane, "PUT", &format!("{leases}/l"), &headers, &lease.to_string()).await;
        if code == 403 && text.contains("cannot create resource") { Ok(()) } else { Err(text) }
    })
    .await;
    is(&ask(&api, "PUT", &format!("{leases}/l"), JSON, &lease).await, 201);

    // Deleting a Job without a propagation policy orphans its pods, with a warning.
    let job = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "j"}, "spec": {"template": {
        "spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]}}}});
    let jobs = "/apis/batch/v1/namespaces/default/jobs";
    make(&api, jobs, &job).await;
    let request = http::Request::builder().method("DELETE").uri(format!("{jobs}/j"));
    let answer = send(&api.admin, request.body(Body::empty()).unwrap()).await;
    let warning = answer.headers()["warning"].to_str().unwrap();
    assert!(warning.contains("child pods are preserved by default"), "{warning}");
    let left: Value = serde_json::from_slice(answer.body()).unwrap();
    assert_eq!(left["metadata"]["finalizers"], json!(["orphan"]), "{left}");

    let review = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectAccessReview",
        "spec": {"nonResourceAttributes": {"path": "/", "verb": "get"}}});
    let path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
    let table = "application/json;as=Table;v=v1;g=meta.k8s.io";
    for (accept, code) in [(table, 406), (&format!("{table},application/json"), 201)] {
        let headers = [("content-type", JSON), ("accept", accept)];
        let answer = call(&api.admin, "POST", path, &headers, &review.to_string()).await;
        assert_eq!(answer.0, code, "{accept}: {}", answer.1);
    }
    api.stop().await;
}

/// A questionable pod spec is accepted with a warning, which is given once.
pub async fn doubtful_pods_are_warned_about(api: Api) {
    account(&api).await;
    let mut doubtful = pod("w");
    doubtful["spec"]["containers"][0]["env"] =
        json!([{"name": "A", "value": "1"}, {"name": "A", "value": "2"}]);
    let request =
        http::Request::builder().method("POST").uri(format!("{CORE}/pods")).header("content-type", JSON);
    let answer = send(&api.admin, request.body(Body::from(doubtful.to_string().into_bytes())).unwrap()).await;
    let warnings: Vec<_> = answer.headers().get_all("warning").iter().map(|w| w.to_str().unwrap()).collect();
    let text = r#"299 - "spec.containers[0].env[1]: hides previous definition of \"A\", which may be dropped when using apply""#;
    assert_eq!((answer.status().as_u16(), warnings), (201, vec![text]));
    api.stop().await;
}
