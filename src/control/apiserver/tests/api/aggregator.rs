//! The aggregation layer: user headers, discovery, and an extension API server that is not available.

use crate::common::{
    Api, call,
    custom::until,
    kubelet::{ADDRESS, Pki, in_a_namespace},
    socket::{Socket, TOKEN_PROTOCOL},
    wait::eventually,
};
use apiserver::store::memory::Memory;
use axum::{
    Router,
    extract::{Request, WebSocketUpgrade},
    response::Response,
    routing,
};
use http::{HeaderMap, header};
use serde_json::{Value, json};
use serve::Peer;
use std::{sync::Arc, time::Duration};
use tokio_util::sync::CancellationToken;

const JSON: &str = "application/json";
const SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
const CUPS: &str = "/apis/tea.example.com/v1/namespaces/default/cups";
const MOVED: &str = "/apis/tea.example.com/v1/moved";
const WATCH: &str = "/apis/tea.example.com/v1/watch/cups";

#[test]
#[ignore = "needs root"]
fn other_servers_answer_for_their_groups() {
    in_a_namespace("aggregator::inside");
}

/// The extension API server. It serves discovery and OpenAPI, and otherwise echoes the request's path and
/// user.
async fn behind(request: Request) -> String {
    let peer = request.extensions().get::<Peer>().and_then(Peer::identity).unwrap().common_name.clone();
    assert_eq!(peer, "front-proxy-client");
    assert!(!request.headers().contains_key(header::AUTHORIZATION));
    let path = request.uri().to_string();
    let answer = match path.as_str() {
        "/apis/tea.example.com/v1" => json!({"kind": "APIResourceList", "groupVersion": "tea.example.com/v1",
            "resources": [{"name": "cups", "singularName": "cup", "namespaced": true, "kind": "Cup", "verbs": ["list"]}]}),
        "/apis/coffee.example.com/v1" => {
            json!({"resources": [{"name": "mugs", "kind": "Mug", "verbs": ["list"]}]})
        }
        "/openapi/v3" => json!({"paths": {"apis/tea.example.com/v1":
            {"serverRelativeURL": "/openapi/v3/apis/tea.example.com/v1?hash=1"}}}),
        "/openapi/v2" => {
            let item = |name: &str| json!({"get": {"responses": {"200": {"schema": {"$ref": name}}}}});
            json!({"definitions": {"Cup": {"type": "object"}}, "paths": {
                "/apis/tea.example.com/v1/cups": item("#/definitions/Cup"),
                "/apis/broken.example.com/v1/pots": item("#/definitions/Missing")}})
        }
        _ => {
            let value = |name: &str| {
                let all = request.headers().get_all(name).iter();
                all.map(|value| value.to_str().unwrap().to_owned()).collect::<Vec<_>>()
            };
            json!({"path": path, "user": value("x-remote-user"), "groups": value("x-remote-group")})
        }
    };
    answer.to_string()
}

/// A watch of the extension API server, whose one message is the headers that it has received.
async fn watch_behind(headers: HeaderMap, upgrade: WebSocketUpgrade) -> Response {
    let names = ["x-remote-user", "x-forwarded-for", "sec-websocket-protocol"];
    let text = names.map(|name| headers[name].to_str().unwrap()).join(" ");
    upgrade.protocols(["x"]).on_upgrade(async move |mut socket| socket.send(text.into()).await.unwrap())
}

async fn get(api: &Api, path: &str) -> (u16, Value) {
    let (code, text) = api.call("GET", path, JSON, "").await;
    (code, serde_json::from_str(&text).unwrap_or(Value::String(text)))
}

async fn create(api: &Api, path: &str, object: Value) {
    let (code, text) = api.call("POST", path, JSON, &object.to_string()).await;
    assert_eq!(code, 201, "{text}");
}

fn service(version: &str, group: &str, name: &str, bundle: &str) -> Value {
    json!({"apiVersion": "apiregistration.k8s.io/v1", "kind": "APIService", "metadata": {"name": format!("{version}.{group}")},
        "spec": {"group": group, "version": version, "groupPriorityMinimum": 100, "versionPriority": 100,
            "caBundle": bundle, "service": {"name": name, "namespace": "default"}}})
}

/// Waits until the condition `Available` has this reason, and returns it.
async fn available(api: &Api, name: &str, reason: &str) -> Value {
    eventually(async || {
        let (_, found) = get(api, &format!("{SERVICES}/{name}")).await;
        let condition = &found["status"]["conditions"][0];
        if condition["reason"] == reason { Ok(condition.clone()) } else { Err(format!("{reason}: {found}")) }
    })
    .await
}

#[tokio::test]
#[ignore = "run by other_servers_answer_for_their_groups in a network namespace"]
async fn inside() {
    let (pki, stop) = (Pki::new(), CancellationToken::new());
    let flags = pki.flags();
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    let api = Api::start(Arc::new(Memory::new()), &flags).await;
    let moved = routing::get(async || axum::response::Redirect::temporary(CUPS));
    let routes = Router::new().route(WATCH, routing::get(watch_behind)).route(MOVED, moved);
    let port = pki.kubelet("behind", routes.fallback(behind), &stop).await;
    let bundle = pki.bundle();

    assert_eq!(available(&api, "v1.apps", "Local").await["status"], "True");
    create(&api, SERVICES, service("v1", "tea.example.com", "behind", &bundle)).await;
    let condition = available(&api, "v1.tea.example.com", "ServiceNotFound").await;
    assert_eq!(condition["message"], "service/behind in \"default\" is not present");
    assert_eq!(get(&api, CUPS).await.0, 503);

    let ports = json!([{"port": 443}]);
    let object = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "behind"}, "spec": {"ports": ports}});
    create(&api, "/api/v1/namespaces/default/services", object).await;
    available(&api, "v1.tea.example.com", "MissingEndpoints").await;
    let slice = json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
        "metadata": {"name": "behind", "labels": {"kubernetes.io/service-name": "behind"}},
        "ports": [{"name": "", "port": port}], "endpoints": [{"addresses": [ADDRESS], "conditions": {"ready": true}}]});
    create(&api, "/apis/discovery.k8s.io/v1/namespaces/default/endpointslices", slice).await;
    assert_eq!(available(&api, "v1.tea.example.com", "Passed").await["message"], "all checks passed");

    let (code, answer) = get(&api, &format!("{CUPS}?limit=5")).await;
    assert_eq!((code, &answer["path"]), (200, &json!(format!("{CUPS}?limit=5"))), "{answer}");
    assert_eq!(answer["user"], json!(["kubernetes-admin"]), "{answer}");
    assert!(answer["groups"].as_array().unwrap().contains(&json!("system:masters")), "{answer}");

    let forged = [("X-Remote-User", "root"), ("x-remote-user", "root"), ("X-REMOTE-GROUP", "root")];
    let (code, text) = call(&api.admin, "GET", CUPS, &forged, "").await;
    assert!(code == 200 && !text.contains("root"), "{text}");
    assert_eq!(get(&api, MOVED).await.0, 502);

    let (_, groups) = get(&api, "/apis").await;
    assert!(groups["groups"].as_array().unwrap().iter().any(|group| group["name"] == "tea.example.com"));
    assert_eq!(get(&api, "/apis/tea.example.com/v1").await.1["resources"][0]["name"], "cups");
    let accept = [("accept", "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList")];
    let (_, text) = call(&api.admin, "GET", "/apis", &accept, "").await;
    assert!(text.contains(r#""resource":"cups""#), "{text}");
    let index = get(&api, "/openapi/v3").await.1;
    assert!(
        index["paths"]["apis/tea.example.com/v1"].is_object() && index["paths"]["apis/apps/v1"].is_object()
    );

    a_websocket_is_relayed_without_its_token(&api).await;
    discovery_is_not_behind_routing(&api, &bundle).await;
    openapi_v2_has_the_usable_parts(&api, &bundle).await;
    a_metrics_server_takes_over(&api, &bundle).await;
    an_external_name_is_followed(&api, port).await;
    stop.cancel();
    api.stop().await;
}

async fn a_websocket_is_relayed_without_its_token(api: &Api) {
    let offers = format!("{TOKEN_PROTOCOL}YQ,x");
    let headers = [("sec-websocket-protocol", offers.as_str()), ("x-forwarded-for", "10.1.1.1")];
    let mut socket = Socket::open(api, Some("admin"), WATCH, &headers).await.unwrap();
    assert_eq!(socket.next().await.unwrap().to_text().unwrap(), "kubernetes-admin 10.1.1.1, 127.0.0.1 x");
}

async fn an_external_name_is_followed(api: &Api, port: u16) {
    let (services, merge) = ("/api/v1/namespaces/default/services", "application/merge-patch+json");
    let spec = json!({"type": "ExternalName", "externalName": ADDRESS});
    create(api, services, json!({"metadata": {"name": "outside"}, "spec": spec})).await;
    let mut object = service("v1", "milk.example.com", "outside", "");
    object["spec"]["insecureSkipTLSVerify"] = true.into();
    object["spec"]["service"]["port"] = port.into();
    create(api, SERVICES, object).await;
    available(api, "v1.milk.example.com", "Passed").await;
    let jugs = "/apis/milk.example.com/v1/jugs";
    assert_eq!(get(api, jugs).await.1["path"], jugs);
    assert_eq!(get(api, &format!("{services}/outside:{port}/proxy/")).await.0, 503);

    let local = r#"{"spec": {"externalName": "localhost"}}"#;
    assert_eq!(api.call("PATCH", &format!("{services}/outside"), merge, local).await.0, 200);
    let condition = available(api, "v1.milk.example.com", "FailedDiscoveryCheck").await;
    assert!(condition["message"].as_str().unwrap().ends_with("address not allowed"), "{condition}");
}

/// Another API server may set Available before this one has made its own check.
async fn discovery_is_not_behind_routing(api: &Api, bundle: &str) {
    create(api, SERVICES, service("v1", "coffee.example.com", "behind", bundle)).await;
    let status = json!({"status": {"conditions": [{"type": "Available", "status": "True"}]}}).to_string();
    let path = format!("{SERVICES}/v1.coffee.example.com/status");
    assert_eq!(api.call("PATCH", &path, "application/merge-patch+json", &status).await.0, 200);
    let accept = [("accept", "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList")];
    let (_, text) = call(&api.admin, "GET", "/apis", &accept, "").await;
    assert!(text.contains(r#""resource":"mugs""#), "{text}");
}

async fn openapi_v2_has_the_usable_parts(api: &Api, bundle: &str) {
    create(api, SERVICES, service("v1", "broken.example.com", "behind", bundle)).await;
    available(api, "v1.broken.example.com", "Passed").await;
    until(api, "/apis", |_, groups| groups.to_string().contains("broken.example.com")).await;
    let (_, document) = get(api, "/openapi/v2").await;
    let has = |path: &str| document["paths"][path].is_object();
    assert!(has("/apis/tea.example.com/v1/cups") && has("/apis/apps/v1/deployments"));
    assert!(!has("/apis/broken.example.com/v1/pots"));
    assert_eq!(document["definitions"]["Cup"], json!({"type": "object"}));
}

/// metrics-server serves `metrics.k8s.io` while its APIService exists. Other built-in groups are not delegated.
async fn a_metrics_server_takes_over(api: &Api, bundle: &str) {
    let nodes = "/apis/metrics.k8s.io/v1beta1/nodes";
    assert_eq!(get(api, nodes).await.1["kind"], "NodeMetricsList");
    create(api, SERVICES, service("v1beta1", "metrics.k8s.io", "behind", bundle)).await;
    available(api, "v1beta1.metrics.k8s.io", "Passed").await;
    assert_eq!(get(api, nodes).await.1["path"], nodes);
    assert_eq!(api.call("DELETE", &format!("{SERVICES}/v1beta1.metrics.k8s.io"), JSON, "").await.0, 200);
    assert_eq!(get(api, nodes).await.1["kind"], "NodeMetricsList");

    let spec = json!({"spec": {"caBundle": bundle, "service": {"name": "behind", "namespace": "default"}}})
        .to_string();
    let merge = "application/merge-patch+json";
    assert_eq!(api.call("PATCH", &format!("{SERVICES}/v1.apps"), merge, &spec).await.0, 200);
    assert_eq!(get(api, "/apis/apps/v1/deployments").await.1["kind"], "DeploymentList");
    available(api, "v1.apps", "Passed").await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    let accept = [("accept", "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList")];
    let (_, text) = call(&api.admin, "GET", "/apis", &accept, "").await;
    assert!(text.contains(r#""resource":"deployments""#), "{text}");
}
