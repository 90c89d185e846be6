//! A permission ends where its rule ends, and admission has no way around it. `tests/security.md` lists the cases.

use crate::common::{
    Api, call,
    custom::{define, definition, done},
    grants::let_jane,
    nobody,
    wait::until,
};
use apiserver::store::memory::Memory;
use kube::Client;
use serde_json::{Value, json};
use std::sync::Arc;

const DEFAULT: &str = "/api/v1/namespaces/default";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";

async fn start() -> Api {
    Api::start(Arc::new(Memory::new()), &[]).await
}

async fn send(client: &Client, method: &str, path: &str, body: &Value) -> (u16, String) {
    let kind = if method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
    let body = if body.is_null() { String::new() } else { body.to_string() };
    call(client, method, path, &[("content-type", kind)], &body).await
}

/// Asserts the status code of a request, and returns the response.
async fn check(client: &Client, method: &str, path: &str, body: &Value, expect: u16) -> String {
    let (code, text) = send(client, method, path, body).await;
    assert_eq!(code, expect, "{method} {path} {body}: {text}");
    text
}

fn named(name: &str) -> Value {
    json!({"metadata": {"name": name}})
}

fn binding(role: &str) -> Value {
    json!({"metadata": {"name": role}, "subjects": [{"kind": "User", "name": "jane"}],
        "roleRef": {"kind": "ClusterRole", "name": role}})
}

/// Gives jane a role in the namespace `default`.
async fn bind(api: &Api, role: &str) {
    done(api, "POST", &format!("{RBAC}/namespaces/default/rolebindings"), &binding(role)).await;
    api.cached().await;
}

#[tokio::test]
async fn granting_more_needs_escalate_or_bind() {
    let api = start().await;
    bind(&api, "admin").await;
    let role = json!({"metadata": {"name": "r"}, "rules": [{"apiGroups": ["*"], "resources": ["*"], "verbs": ["*"]}]});
    for (verb, plural, object) in
        [("escalate", "roles", role), ("bind", "rolebindings", binding("cluster-admin"))]
    {
        let path = format!("{RBAC}/namespaces/default/{plural}");
        check(&api.client("jane"), "POST", &path, &object, 403).await;
        let_jane(
            &api,
            verb,
            json!([{"apiGroups": ["*"], "resources": ["roles", "clusterroles"], "verbs": [verb]}]),
        )
        .await;
        check(&api.client("jane"), "POST", &path, &object, 201).await;
    }
    api.stop().await;
}

#[tokio::test]
async fn each_part_of_an_impersonation_needs_its_permission() {
    let api = start().await;
    let jane = api.client("jane");
    let mut headers = Vec::new();
    for (header, resource) in [
        ("impersonate-user", "users"),
        ("impersonate-group", "groups"),
        ("impersonate-uid", "uids"),
        ("impersonate-extra-team", "userextras/team"),
    ] {
        headers.push((header, "x"));
        assert_eq!(call(&jane, "GET", "/version", &headers, "").await.0, 403, "{header}");
        let_jane(
            &api,
            header,
            json!([{"apiGroups": ["*"], "resources": [resource], "verbs": ["impersonate"]}]),
        )
        .await;
        assert_eq!(call(&jane, "GET", "/version", &headers, "").await.0, 200, "{header}");
    }
    api.stop().await;
}

#[tokio::test]
async fn no_spelling_reaches_a_subresource_or_all_namespaces() {
    let api = start().await;
    done(&api, "POST", &format!("{DEFAULT}/serviceaccounts"), &named("default")).await;
    let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    done(&api, "POST", &format!("{DEFAULT}/pods"), &pod).await;
    let_jane(&api, "pods", json!([{"apiGroups": [""], "resources": ["pods", "pods/EXEC"], "verbs": ["*"]}]))
        .await;
    let jane = api.client("jane");
    for (path, code) in [
        ("p", 200),
        ("p/exec", 403),
        ("p/exec/", 403),
        ("p/%65xec", 403),
        ("p/./exec", 403),
        ("p/%2e%2e/p/exec", 403),
        ("p/EXEC", 404),
        ("p//exec", 404),
        ("p%2fexec", 400),
    ] {
        check(&jane, "GET", &format!("{DEFAULT}/pods/{path}"), &Value::Null, code).await;
    }
    for namespace in ["..", ".", "%2e%2e", "default%2f", "%2f"] {
        for rest in ["pods", "pods/p", "pods?watch=1&timeoutSeconds=1"] {
            check(&jane, "GET", &format!("/api/v1/namespaces/{namespace}/{rest}"), &Value::Null, 400).await;
        }
    }
    check(&jane, "GET", "/api/v1/namespaces/default%00/pods/p", &Value::Null, 404).await;
    api.stop().await;
}

#[tokio::test]
async fn custom_resources_stay_within_their_scope_kind_and_names() {
    let api = start().await;
    let base = "/apis/a.test/v1";
    for (plural, kind, names) in [("foo", "Foo", ["mine", "other"]), ("foobar", "Foobar", ["hidden", "mine"])]
    {
        let mut wanted = definition("a.test", json!({}));
        wanted["metadata"]["name"] = json!(format!("{plural}.a.test"));
        wanted["spec"]["names"] = json!({"plural": plural, "singular": format!("a{plural}"), "kind": kind});
        wanted["spec"]["scope"] = json!("Cluster");
        define(&api, &wanted).await;
        for name in names {
            let object = json!({"apiVersion": "a.test/v1", "kind": kind, "metadata": {"name": name}});
            done(&api, "POST", &format!("{base}/{plural}"), &object).await;
        }
    }
    let rule =
        json!({"apiGroups": ["a.test"], "resources": ["foo"], "resourceNames": ["mine"], "verbs": ["*"]});
    let_jane(&api, "mine", json!([rule])).await;
    bind(&api, "cluster-admin").await;
    let jane = api.client("jane");
    for query in ["", "limit=9", "resourceVersion=0", "watch=1&timeoutSeconds=1"] {
        let own = format!("{base}/foo?{query}&fieldSelector=metadata.name%3Dmine&fieldSelector=");
        let all = format!("{base}/foo?{query}");
        for (client, path, count) in [(&jane, own, 1), (&api.admin, all, 2)] {
            let text = check(client, "GET", &path, &Value::Null, 200).await;
            assert_eq!(text.matches("\"uid\"").count(), count, "{path}: {text}");
        }
    }
    for (path, code) in [
        ("namespaces/default/foo", 404),
        ("namespaces/default/foo/other", 404),
        ("foo", 403),
        ("foobar/mine", 403),
        ("foo?fieldSelector=metadata.name!%3Dmine", 403),
        ("foo?labelSelector=metadata.name%3Dmine", 403),
        ("foo/other?fieldSelector=metadata.name%3Dmine", 403),
    ] {
        for method in ["GET", "DELETE"] {
            check(&jane, method, &format!("{base}/{path}"), &Value::Null, code).await;
        }
    }
    api.stop().await;
}

#[tokio::test]
async fn a_policy_sees_the_stored_node_as_the_old_object() {
    let api = start().await;
    done(&api, "POST", "/api/v1/nodes", &json!({"metadata": {"name": "w1", "labels": {"a": "1"}}})).await;
    let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["UPDATE"], "resources": ["nodes", "nodes/status"]});
    let same = "object.metadata.labels == oldObject.metadata.labels && object.spec == oldObject.spec";
    for (plural, spec) in [
        (
            "policies",
            json!({"matchConstraints": {"resourceRules": [rule]}, "validations": [{"expression": same}]}),
        ),
        ("policybindings", json!({"policyName": "p", "validationActions": ["Deny"]})),
    ] {
        let path = format!("/apis/admissionregistration.k8s.io/v1/validatingadmission{plural}");
        done(&api, "POST", &path, &json!({"metadata": {"name": "p"}, "spec": spec})).await;
    }
    api.cached().await;
    let label = json!({"metadata": {"labels": {"a": "2"}}});
    let cordon = json!({"spec": {"unschedulable": true}});
    for (path, patch) in [("w1", &label), ("w1/status", &label), ("w1", &cordon)] {
        let text = check(&api.admin, "PATCH", &format!("/api/v1/nodes/{path}"), patch, 422).await;
        assert!(text.contains("ValidatingAdmissionPolicy"), "{text}");
    }
    assert_eq!(
        done(&api, "PATCH", "/api/v1/nodes/w1/status", &cordon).await["spec"].get("unschedulable"),
        None
    );
    let status = json!({"status": {"capacity": {"cpu": "9"}}});
    assert_eq!(done(&api, "PATCH", "/api/v1/nodes/w1", &status).await["status"].get("capacity"), None);
    api.stop().await;
}

#[tokio::test]
async fn a_restricted_namespace_checks_every_kind_of_container() {
    let api = start().await;
    let labels = json!({"metadata": {"labels": {"pod-security.kubernetes.io/enforce": "restricted"}}});
    done(&api, "PATCH", DEFAULT, &labels).await;
    done(&api, "POST", &format!("{DEFAULT}/serviceaccounts"), &named("default")).await;
    api.cached().await;
    let safe = json!({"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}, "runAsNonRoot": true,
        "seccompProfile": {"type": "RuntimeDefault"}});
    let list =
        |name: &str, context: &Value| json!([{"name": name, "image": "i", "securityContext": context}]);
    let good = json!({"metadata": {"name": "p"}, "spec": {"containers": list("c", &safe)}});
    let privileged = list("x", &json!({"privileged": true}));
    let pods = format!("{DEFAULT}/pods");
    for (field, value, why) in [
        ("hostNetwork", json!(true), "hostNetwork=true"),
        ("hostPID", json!(true), "hostPID=true"),
        ("volumes", json!([{"name": "v", "hostPath": {"path": "/"}}]), "hostPath"),
        ("containers", list("x", &json!({"capabilities": {"add": ["SYS_ADMIN"]}})), "SYS_ADMIN"),
        ("initContainers", privileged.clone(), "privileged"),
    ] {
        let mut pod = good.clone();
        pod["spec"][field] = value;
        assert!(check(&api.admin, "POST", &pods, &pod, 403).await.contains(why), "{field}");
    }
    done(&api, "POST", &pods, &good).await;
    for (containers, code) in [(privileged, 403), (list("x", &safe), 200)] {
        let patch = json!({"spec": {"ephemeralContainers": containers}});
        check(&api.admin, "PATCH", &format!("{pods}/p/ephemeralcontainers"), &patch, code).await;
    }
    api.stop().await;
}

#[tokio::test]
async fn endpoints_are_not_for_tenants_or_special_addresses() {
    let api = start().await;
    bind(&api, "admin").await;
    bind(&api, "edit").await;
    let jane = api.client("jane");
    let special = ["127.0.0.1", "169.254.0.1", "224.0.0.1", "0.0.0.0", "::1", "fe80::1", "::ffff:127.0.0.1"];
    let rows = special.map(|ip| (&api.admin, ip, 422));
    for (client, ip, code) in
        rows.into_iter().chain([(&jane, "192.0.2.1", 403), (&api.admin, "192.0.2.1", 201)])
    {
        let endpoints = json!({"metadata": {"name": "e"}, "subsets": [{"addresses": [{"ip": ip}]}]});
        check(client, "POST", &format!("{DEFAULT}/endpoints?dryRun=All"), &endpoints, code).await;
        let family = if ip.contains(':') { "IPv6" } else { "IPv4" };
        let slice =
            json!({"metadata": {"name": "e"}, "addressType": family, "endpoints": [{"addresses": [ip]}]});
        let path = "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices?dryRun=All";
        check(client, "POST", path, &slice, code).await;
    }
    api.stop().await;
}

#[tokio::test]
async fn a_token_lasts_an_hour_and_ends_with_its_secret_or_node() {
    let api = start().await;
    done(&api, "POST", &format!("{DEFAULT}/serviceaccounts"), &named("a")).await;
    for (kind, path) in [("Secret", format!("{DEFAULT}/secrets")), ("Node", "/api/v1/nodes".into())] {
        done(&api, "POST", &path, &named("b")).await;
        let request = json!({"spec": {"boundObjectRef": {"apiVersion": "v1", "kind": kind, "name": "b"}}});
        let issued = done(&api, "POST", &format!("{DEFAULT}/serviceaccounts/a/token"), &request).await;
        assert_eq!(issued["spec"]["expirationSeconds"], 3600);
        let bearer = format!("Bearer {}", issued["status"]["token"].as_str().unwrap());
        let code = async || call(&nobody(&api), "GET", "/api", &[("authorization", &bearer)], "").await.0;
        assert_eq!(code().await, 200, "{kind}");
        check(&api.admin, "DELETE", &format!("{path}/b"), &Value::Null, 200).await;
        until(async || code().await == 401).await;
    }
    api.stop().await;
}

#[tokio::test]
async fn clients_choose_no_metric_labels_and_get_no_profiles() {
    let api = start().await;
    for client in [&api.admin, &nobody(&api)] {
        for (method, path) in [
            ("MARKER", "/api/v1/pods"),
            ("GET", "/marker"),
            ("GET", "/healthz/marker"),
            ("GET", "/api/marker/pods"),
            ("GET", "/apis/marker/v1/pods"),
            ("GET", "/api/v1/marker"),
            ("GET", "/api/v1/nodes/marker/marker"),
            ("GET", "/api/v1/namespaces/marker/pods"),
            ("DELETE", "/api/v1/nodes/marker?dryRun=marker"),
        ] {
            assert!(call(client, method, path, &[("user-agent", "marker")], "").await.0 < 500, "{path}");
        }
    }
    let metrics = check(&api.admin, "GET", "/metrics", &Value::Null, 200).await.to_lowercase();
    assert_eq!(metrics.lines().find(|line| line.contains("marker")), None);
    for path in ["/debug/pprof/", "/debug/pprof/heap", "/debug/flags/v"] {
        check(&api.admin, "GET", path, &Value::Null, 404).await;
    }
    api.stop().await;
}

#[tokio::test]
async fn a_start_gives_administrators_their_role_back() {
    let store = Arc::new(Memory::new());
    let code = async |api: &Api| {
        api.cached().await;
        let headers = [("impersonate-user", "a"), ("impersonate-group", "kubeadm:cluster-admins")];
        call(&api.admin, "GET", "/api/v1/secrets", &headers, "").await.0
    };
    let api = Api::start(store.clone(), &[]).await;
    done(&api, "PATCH", &format!("{RBAC}/clusterroles/cluster-admin"), &json!({"rules": []})).await;
    check(
        &api.admin,
        "DELETE",
        &format!("{RBAC}/clusterrolebindings/kubeadm:cluster-admins"),
        &Value::Null,
        200,
    )
    .await;
    assert_eq!(code(&api).await, 403);
    check(&api.admin, "GET", "/api/v1/secrets", &Value::Null, 200).await;
    api.stop().await;
    let api = Api::start(store, &[]).await;
    assert_eq!(code(&api).await, 200);
    api.stop().await;
}
