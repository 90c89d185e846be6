//! A namespace's editor takes over no node and no other site's requests, and an Ingress controller reads only its Secrets.

use crate::common::{
    Api, call,
    custom::{define, definition, done},
    grants::let_jane,
    socket::Socket,
};
use apiserver::store::memory::Memory;
use serde_json::{Value, json};
use std::sync::Arc;

const PODS: &str = "/api/v1/namespaces/default/pods";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const LABEL: &str = "pod-security.kubernetes.io/enforce";

/// A server on which jane may do anything in the namespace `default`.
async fn start() -> Api {
    let flags = [
        "--enable-admission-plugins=RestrictHostNames,RestrictPodAuthors",
        "--disable-admission-plugins=ServiceAccount",
    ];
    let api = Api::start(Arc::new(Memory::new()), &flags).await;
    let binding = json!({"metadata": {"name": "jane"}, "subjects": [{"kind": "User", "name": "jane"}],
        "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"}});
    done(&api, "POST", "/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings", &binding).await;
    api.cached().await;
    api
}

/// Sends jane's request. Returns the text of a refusal.
async fn refusal(api: &Api, method: &str, path: &str, body: &Value) -> Option<String> {
    let kind = if method == "PATCH" { "application/strategic-merge-patch+json" } else { "application/json" };
    let (code, text) =
        call(&api.client("jane"), method, path, &[("content-type", kind)], &body.to_string()).await;
    assert!(code < 300 || code == 403, "{method} {path} {body}: {code} {text}");
    (code == 403).then_some(text)
}

fn object(spec: &Value) -> Value {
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

fn ingress(host: &str) -> Value {
    let path = json!({"path": "/", "pathType": "Prefix", "backend": {"service": {"name": "a", "port": {"number": 80}}}});
    object(&json!({"rules": [{"host": host, "http": {"paths": [path]}}]}))
}

#[tokio::test]
async fn an_ingress_gets_no_host_name_of_another_namespace() {
    let api = start().await;
    let [own, other] = ["default", "kube-public"]
        .map(|name| format!("/apis/networking.k8s.io/v1/namespaces/{name}/ingresses"));
    for host in ["shop.example.com", "*.apps.example.com", ""] {
        done(&api, "POST", &other, &ingress(host)).await;
    }
    let check = async |object: Value, expect: &str| {
        let text = refusal(&api, "POST", &own, &object).await.unwrap_or("created".into());
        assert!(text.contains(expect) && !text.contains("kube-public"), "{object}: {text}");
    };
    check(ingress("blog.example.com"), "created").await;
    check(ingress("shop.example.com"), "belongs to another namespace").await;
    check(ingress("a.apps.example.com"), "belongs to another namespace").await;
    check(ingress("*.example.com"), "is a wildcard").await;
    check(ingress(""), "without a host name").await;
    let backend = json!({"service": {"name": "a", "port": {"number": 80}}});
    check(object(&json!({"defaultBackend": backend})), "without a host name").await;
    let mut certified = ingress("blog.example.com");
    certified["spec"]["tls"] = json!([{"hosts": ["shop.example.com"]}]);
    check(certified, "belongs to another namespace").await;

    let mut solver = ingress("shop.example.com");
    solver["metadata"]["labels"] = json!({"acme.cert-manager.io/http01-solver": "true"});
    done(&api, "POST", &own, &solver).await;
    check(ingress("shop.example.com"), "belongs to another namespace").await;

    // An administrator shares the name.
    done(&api, "POST", &own, &ingress("shop.example.com")).await;
    check(ingress("shop.example.com"), "created").await;
}

#[tokio::test]
async fn routes_and_listeners_get_no_host_name_of_another_namespace() {
    let api = start().await;
    let group = "gateway.networking.k8s.io";
    let any = json!({"type": "array", "items": {"x-kubernetes-preserve-unknown-fields": true}});
    for (plural, kind) in [("gateways", "Gateway"), ("httproutes", "HTTPRoute")] {
        let mut kinds = definition(group, json!({"hostnames": any, "listeners": any}));
        kinds["metadata"] = json!({"name": format!("{plural}.{group}"), "annotations": {"api-approved.kubernetes.io": "unapproved"}});
        kinds["spec"]["names"] = json!({"plural": plural, "kind": kind});
        define(&api, &kinds).await;
    }
    let request = |namespace: &str, kind: &str, spec: Value| {
        let mut object = object(&spec);
        (object["apiVersion"], object["kind"]) = (json!(format!("{group}/v1")), json!(kind));
        (format!("/apis/{group}/v1/namespaces/{namespace}/{}s", kind.to_lowercase()), object)
    };
    let shared = json!({"hostname": "*.apps.example.com", "allowedRoutes": {"namespaces": {"from": "All"}}});
    for (path, object) in [
        request("kube-public", "Gateway", json!({"listeners": [{"hostname": "shop.example.com"}, shared]})),
        request("kube-public", "HTTPRoute", json!({"hostnames": ["taken.apps.example.com"]})),
    ] {
        done(&api, "POST", &path, &object).await;
    }
    let is_refused = async |kind: &str, spec: Value| {
        let (path, object) = request("default", kind, spec);
        refusal(&api, "POST", &path, &object).await.is_some()
    };
    for host in ["SHOP.example.com", "shop.example.com.", "taken.apps.example.com", "*.example.com"] {
        assert!(is_refused("HTTPRoute", json!({"hostnames": [host]})).await, "{host}");
        assert!(is_refused("Gateway", json!({"listeners": [{"hostname": host}]})).await, "{host}");
    }
    assert!(is_refused("HTTPRoute", json!({})).await);
    assert!(is_refused("Gateway", json!({"listeners": [{"hostname": "free.apps.example.com"}]})).await);
    assert!(!is_refused("HTTPRoute", json!({"hostnames": ["free.apps.example.com"]})).await);
    assert!(!is_refused("Gateway", json!({"listeners": [{"port": 80}]})).await);
    let path = "/apis/networking.k8s.io/v1/namespaces/default/ingresses";
    assert!(refusal(&api, "POST", path, &ingress("shop.example.com")).await.is_some());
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
}
