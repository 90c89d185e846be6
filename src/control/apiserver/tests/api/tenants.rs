//! A namespace's editor takes over no node, and an Ingress controller reads only its Secrets.

use crate::common::{Api, call, custom::done, grants::let_jane, socket::Socket};
use apiserver::store::{Kv, memory::Memory};
use serde_json::{Value, json};
use std::sync::Arc;

const PODS: &str = "/api/v1/namespaces/default/pods";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const LABEL: &str = "pod-security.kubernetes.io/enforce";
pub(crate) const FLAGS: [&str; 2] = [
    "--enable-admission-plugins=RestrictHostNames,RestrictPodAuthors",
    "--disable-admission-plugins=ServiceAccount",
];

/// A server on which jane may do anything in the namespace `default`.
pub(crate) async fn start() -> Api {
    start_on(Arc::new(Memory::new())).await
}

pub(crate) async fn start_on(store: Arc<dyn Kv>) -> Api {
    let api = Api::start(store, &FLAGS).await;
    let binding = json!({"metadata": {"name": "jane"}, "subjects": [{"kind": "User", "name": "jane"}],
        "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"}});
    done(&api, "POST", "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings", &binding).await;
    api.cached().await;
    api
}

/// Sends jane's request. Returns the text of a refusal.
pub(crate) async fn refusal(api: &Api, method: &str, path: &str, body: &Value) -> Option<String> {
    let kind = if method == "PATCH" { "application/strategic-merge-patch+json" } else { "application/json" };
    let (code, text) =
        call(&api.client("jane"), method, path, &[("content-type", kind)], &body.to_string()).await;
    assert!(code < 300 || code == 403, "{method} {path} {body}: {code} {text}");
    (code == 403).then_some(text)
}

pub(crate) fn object(spec: &Value) -> Value {
    json!({"metadata": {"generateName": "x-"}, "spec": spec})
}

fn template(is_privileged: bool, restart: &str) -> Value {
    let spec = json!({"hostPID": is_privileged, "restartPolicy": restart, "containers": [{"name": "a", "image": "b"}]});
    json!({"metadata": {"labels": {"app": "x"}}, "spec": spec})
}

fn workload(is_privileged: bool) -> Value {
    object(&json!({"selector": {"matchLabels": {"app": "x"}}, "template": template(is_privileged, "Always")}))
}

/// An object of each kind that has a pod's spec, with its path.
fn workloads(is_privileged: bool) -> Vec<(String, Value)> {
    let (always, job) =
        (template(is_privileged, "Always"), json!({"template": template(is_privileged, "Never")}));
    let apps = ["daemonsets", "deployments", "replicasets", "statefulsets"];
    let others = [
        ("api/v1", "pods", object(&always["spec"])),
        ("api/v1", "podtemplates", json!({"metadata": {"generateName": "x-"}, "template": always})),
        ("api/v1", "replicationcontrollers", object(&json!({"template": always}))),
        ("apis/batch/v1", "jobs", object(&job)),
        ("apis/batch/v1", "cronjobs", object(&json!({"schedule": "@daily", "jobTemplate": {"spec": job}}))),
    ];
    let all = apps.map(|plural| ("apis/apps/v1", plural, workload(is_privileged))).into_iter().chain(others);
    all.map(|(api, plural, object)| (format!("/{api}/namespaces/default/{plural}"), object)).collect()
}

#[tokio::test]
async fn an_editor_needs_a_label_for_pods_that_reach_their_node() {
    let api = start().await;
    for (path, object) in workloads(false) {
        assert_eq!(refusal(&api, "POST", &path, &object).await, None);
    }
    for (path, object) in workloads(true) {
        let text = refusal(&api, "POST", &path, &object).await.expect(&path);
        assert!(
            text.contains("hostPID=true") && text.contains(&format!("default {LABEL}=privileged")),
            "{text}"
        );
        done(&api, "POST", &path, &object).await;
    }
    done(
        &api,
        "PATCH",
        "/api/v1/namespaces/default",
        &json!({"metadata": {"labels": {LABEL: "privileged"}}}),
    )
    .await;
    api.cached().await;
    for (path, object) in workloads(true) {
        assert_eq!(refusal(&api, "POST", &path, &object).await, None);
    }
}

#[tokio::test]
async fn an_editor_changes_no_program_of_an_administrators_privileged_pod() {
    let api = start().await;
    let create = async |path: &str, object: Value| {
        format!("{path}/{}", done(&api, "POST", path, &object).await["metadata"]["name"].as_str().unwrap())
    };
    let is_refused = async |path: &str, patch: Value| refusal(&api, "PATCH", path, &patch).await.is_some();
    let (plain, privileged) =
        (create(DEPLOYMENTS, workload(false)).await, create(DEPLOYMENTS, workload(true)).await);
    let of_template = |change: Value| json!({"spec": {"template": change}});
    let image = json!({"spec": {"containers": [{"name": "a", "image": "other"}]}});
    assert!(!is_refused(&plain, of_template(image.clone())).await);
    assert!(is_refused(&plain, of_template(json!({"spec": {"hostNetwork": true}}))).await);
    let unconfined = json!({"container.apparmor.security.beta.kubernetes.io/a": "unconfined"});
    assert!(is_refused(&plain, of_template(json!({"metadata": {"annotations": unconfined}}))).await);
    assert!(is_refused(&privileged, of_template(image.clone())).await);
    assert!(!is_refused(&privileged, json!({"spec": {"replicas": 3}})).await);
    assert!(
        !is_refused(&privileged, of_template(json!({"metadata": {"annotations": {"restartedAt": "now"}}})))
            .await
    );

    let pod = async |is_privileged| create(PODS, object(&template(is_privileged, "Always")["spec"])).await;
    let (plain_pod, privileged_pod) = (pod(false).await, pod(true).await);
    let debugger = |is_privileged: bool| {
        let container =
            json!({"name": "debug", "image": "b", "securityContext": {"privileged": is_privileged}});
        json!({"spec": {"ephemeralContainers": [container]}})
    };
    assert!(is_refused(&privileged_pod, image.clone()).await);
    assert!(is_refused(&format!("{privileged_pod}/ephemeralcontainers"), debugger(false)).await);
    assert!(is_refused(&format!("{plain_pod}/ephemeralcontainers"), debugger(true)).await);
    assert!(!is_refused(&format!("{plain_pod}/ephemeralcontainers"), debugger(false)).await);
    for way in ["exec?command=sh&stdout=1", "attach?stdout=1", "portforward?ports=80"] {
        let enter =
            async |pod: &str| call(&api.client("jane"), "POST", &format!("{pod}/{way}"), &[], "").await;
        let (code, text) = enter(&privileged_pod).await;
        assert!(code == 403 && text.contains("hostPID=true"), "{way}: {text}");
        assert_ne!(enter(&plain_pod).await.0, 403, "{way}");
    }

    // As a program that updates images in all namespaces.
    let_jane(
        &api,
        "images",
        json!([{"apiGroups": ["apps"], "resources": ["deployments"], "verbs": ["patch"]}]),
    )
    .await;
    assert!(!is_refused(&privileged, of_template(image.clone())).await);
    assert!(is_refused(&privileged_pod, image).await);
}

pub(crate) fn ingress(host: &str) -> Value {
    let path = json!({"path": "/", "pathType": "Prefix", "backend": {"service": {"name": "a", "port": {"number": 80}}}});
    object(&json!({"rules": [{"host": host, "http": {"paths": [path]}}]}))
}

#[tokio::test]
async fn an_ingress_controller_sees_a_secret_only_while_an_ingress_names_it() {
    const SECRETS: &str = "/api/v1/namespaces/default/secrets";
    const INGRESSES: &str = "/apis/networking.k8s.io/v1/namespaces/default/ingresses";
    let api = start().await;
    let account =
        json!({"metadata": {"name": "proxy", "annotations": {"trireme.io/only-named-secrets": "true"}}});
    done(&api, "POST", "/api/v1/namespaces/default/serviceaccounts", &account).await;
    let binding = json!({"metadata": {"name": "proxy"}, "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"kind": "ServiceAccount", "namespace": "default", "name": "proxy"}]});
    done(&api, "POST", "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", &binding).await;
    let publish = async |name: &str| {
        let mut object = ingress(&format!("{name}.example.com"));
        object["metadata"] = json!({"name": name});
        object["spec"]["tls"] = json!([{"secretName": name}]);
        done(&api, "POST", INGRESSES, &object).await;
    };
    for name in ["blog", "password", "shop"] {
        done(&api, "POST", SECRETS, &json!({"metadata": {"name": name}})).await;
    }
    publish("shop").await;
    api.cached().await;

    let as_proxy = [("impersonate-user", "system:serviceaccount:default:proxy")];
    let get = async |path: &str| call(&api.client("admin"), "GET", path, &as_proxy, "").await;
    assert_eq!(
        [get(&format!("{SECRETS}/shop")).await.0, get(&format!("{SECRETS}/password")).await.0],
        [200, 403]
    );
    let list: Value = serde_json::from_str(&get("/api/v1/secrets").await.1).unwrap();
    let version = list["metadata"]["resourceVersion"].as_str().unwrap();
    for query in ["", "limit=1", &format!("resourceVersion={version}&resourceVersionMatch=Exact")] {
        let text = get(&format!("/api/v1/secrets?{query}")).await.1;
        assert!(
            text.contains("\"shop\"") && !text.contains("password") && !text.contains("\"blog\""),
            "{text}"
        );
    }

    // The Ingress comes between the list and the watch.
    publish("blog").await;
    api.cached().await;
    let path = format!("/api/v1/secrets?watch=1&resourceVersion={version}");
    let mut watch = Socket::open(&api, Some("admin"), &path, &as_proxy).await.unwrap();
    let mut next = async || {
        let event: Value = serde_json::from_slice(&watch.next().await.unwrap().into_data()).unwrap();
        format!("{} {}", event["type"], event["object"]["metadata"]["name"]).replace('"', "")
    };
    assert_eq!([next().await, next().await], ["ADDED blog", "ADDED shop"]);
    for name in ["password", "shop"] {
        done(&api, "PATCH", &format!("{SECRETS}/{name}"), &json!({"stringData": {"a": "b"}})).await;
    }
    assert_eq!(next().await, "MODIFIED shop");
    done(&api, "DELETE", &format!("{INGRESSES}/blog"), &json!({})).await;
    assert_eq!(next().await, "DELETED blog");
    publish("password").await;
    assert_eq!(next().await, "ADDED password");

    // A client that has missed the end of `blog` must list again, and can then resume.
    let first_event = async |path: &str| {
        let mut watch = Socket::open(&api, Some("admin"), path, &as_proxy).await.unwrap();
        serde_json::from_slice::<Value>(&watch.next().await.unwrap().into_data()).unwrap()
    };
    assert_eq!(first_event(&path).await["object"]["code"], 410);
    let list: Value = serde_json::from_str(&get("/api/v1/secrets").await.1).unwrap();
    let version = list["metadata"]["resourceVersion"].as_str().unwrap();
    done(&api, "PATCH", &format!("{INGRESSES}/shop"), &json!({"metadata": {"labels": {"a": "b"}}})).await;
    api.cached().await;
    assert_eq!(
        first_event(&format!("/api/v1/secrets?watch=1&resourceVersion={version}")).await["type"],
        "ADDED"
    );
}

#[tokio::test]
async fn nobody_gets_a_privileged_container_if_the_flag_forbids_it() {
    let store = Arc::new(Memory::new());
    let usual = Api::start(store.clone(), &FLAGS).await;
    let api = Api::start(store, &[FLAGS[1], "--allow-privileged=false"]).await;
    let send = async |method: &str, path: &str, body: &Value| {
        let kind =
            if method == "PATCH" { "application/strategic-merge-patch+json" } else { "application/json" };
        api.call(method, path, kind, &body.to_string()).await
    };
    let privileged = |plain: &Value| -> Value {
        let context = r#""image":"b","securityContext":{"privileged":true}"#;
        serde_json::from_str(&plain.to_string().replace(r#""image":"b""#, context)).unwrap()
    };
    for (path, object) in workloads(false) {
        assert_eq!(send("POST", &path, &object).await.0, 201, "{path}");
        let (code, text) = send("POST", &path, &privileged(&object)).await;
        let why = "containers[0].securityContext.privileged: Forbidden: disallowed by cluster policy";
        assert!(code == 422 && text.contains(why), "{text}");
    }
    let pod = privileged(&object(&template(false, "Always")["spec"]));
    let earlier =
        format!("{PODS}/{}", done(&usual, "POST", PODS, &pod).await["metadata"]["name"].as_str().unwrap());
    assert_eq!(send("PATCH", &earlier, &json!({"metadata": {"labels": {"a": "b"}}})).await.0, 200);
    let debugger = privileged(&json!({"spec": {"ephemeralContainers": [{"name": "debug", "image": "b"}]}}));
    assert_eq!(send("PATCH", &format!("{earlier}/ephemeralcontainers"), &debugger).await.0, 422);
}
