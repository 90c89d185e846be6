//! Watches over WebSocket. Frames and status codes are those of kube-apiserver 1.34.3.

use crate::common::{
    Api, call,
    custom::{define, definition, done},
    send,
    socket::{Socket, TOKEN_PROTOCOL},
    wait::until,
};
use api::codec::protobuf;
use apiserver::store::memory::Memory;
use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use futures::SinkExt;
use serde_json::{Value, json};
use std::sync::Arc;
use tokio_tungstenite::tungstenite::Message;

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const WATCH: &str = "/api/v1/namespaces/default/configmaps?watch=1";
const ADMIN: Option<&str> = Some("admin");

/// Starts a server that has the ConfigMaps `a` and `b`.
async fn api() -> Api {
    let api = Api::start(Arc::new(Memory::new()), &[]).await;
    for name in ["a", "b"] {
        done(&api, "POST", MAPS, &json!({"metadata": {"name": name}, "data": {"k": "1\n2"}})).await;
    }
    api
}

/// The type and kind of the event in a text message.
fn event(message: &Message) -> String {
    assert!(message.is_text() && message.to_text().unwrap().ends_with('\n'), "{message:?}");
    let event: Value = serde_json::from_str(message.to_text().unwrap()).unwrap();
    format!("{} {}", event["type"].as_str().unwrap(), event["object"]["kind"].as_str().unwrap())
}

#[tokio::test]
async fn each_event_is_one_message() {
    let api = api().await;
    let custom = define(&api, &definition("example.com", json!({}))).await;
    done(
        &api,
        "POST",
        &custom,
        &json!({"apiVersion": "example.com/v1", "kind": "Thing", "metadata": {"name": "a"}}),
    )
    .await;
    let check = async |path: &str, accept: &str, expect: Result<&[&str], u16>| {
        let path = format!("{path}&timeoutSeconds=1");
        let found = match Socket::open(&api, ADMIN, &path, &[("accept", accept)]).await {
            Ok(socket) => Ok(socket.rest().await.iter().map(event).collect::<Vec<_>>().join(", ")),
            Err(code) => Err(code),
        };
        assert_eq!(found, expect.map(|events| events.join(", ")), "{path} {accept}");
    };
    let shape = |kind: &str| format!("application/json;as={kind};g=meta.k8s.io;v=v1");
    let query = |rest: &str| format!("{WATCH}&{rest}");
    let (table, metadata, custom) =
        (shape("Table"), shape("PartialObjectMetadata"), format!("{custom}?watch=1"));
    let streaming_list =
        query("sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=1");
    let (future, malformed) = (query("resourceVersion=99999999"), query("labelSelector=(("));
    let (added, bookmark) = ("ADDED ConfigMap", "BOOKMARK ConfigMap");
    let (both, listed, one) = ([added; 2], [added, added, bookmark, bookmark], [added]);
    tokio::join!(
        check(WATCH, "*/*", Ok(&both)),
        check(WATCH, "application/json;stream=watch", Ok(&both)),
        check(WATCH, &table, Ok(&["ADDED Table"; 2])),
        check(WATCH, &metadata, Ok(&["ADDED PartialObjectMetadata"; 2])),
        check(&streaming_list, "*/*", Ok(&listed)),
        check("/api/v1/watch/namespaces/default/configmaps/a?", "*/*", Ok(&one)),
        check(&custom, "*/*", Ok(&["ADDED Thing"])),
        check(&future, "*/*", Ok(&["ERROR Status"])),
        check(&custom, protobuf::TYPE, Err(406)),
        check(WATCH, "application/yaml", Err(406)),
        check(WATCH, "application/cbor-seq", Err(406)),
        check(&malformed, "*/*", Err(400)),
    );
    api.stop().await;
}

#[tokio::test]
async fn protobuf_events_are_binary_messages_without_a_length() {
    let api = api().await;
    let mut socket = Socket::open(&api, ADMIN, WATCH, &[("accept", protobuf::STREAM_TYPE)]).await.unwrap();
    for name in ["a", "b"] {
        let request = http::Request::get(format!("{MAPS}/{name}")).header("accept", protobuf::TYPE);
        let object = send(&api.admin, request.body(Vec::new().into()).unwrap()).await.into_body();
        assert_eq!(
            socket.next().await,
            Some(Message::binary(protobuf::event("ADDED", &object).split_off(4)))
        );
    }
    api.stop().await;
}

#[tokio::test]
async fn a_watch_lasts_until_either_side_closes_it() {
    let api = api().await;
    let path = format!("{WATCH}&fieldSelector=metadata.name%3Dc");
    let open = async || Socket::open(&api, ADMIN, &path, &[]).await.unwrap();
    let (mut socket, mut closed, dropped) = (open().await, open().await, open().await);
    socket.stream.send(Message::text("ignored")).await.unwrap();
    socket.stream.send(Message::Ping("hi".into())).await.unwrap();
    assert_eq!(socket.next().await, Some(Message::Pong("hi".into())));

    let has_watchers = async |count: u32| {
        let page = call(&api.admin, "GET", "/metrics", &[], "").await.1;
        page.lines().any(|line| {
            line.starts_with("apiserver_longrunning_requests") && line.ends_with(&format!(" {count}"))
        })
    };
    assert!(has_watchers(3).await);
    closed.stream.close(None).await.unwrap();
    drop(dropped);
    until(async || has_watchers(1).await).await;

    done(&api, "POST", MAPS, &json!({"metadata": {"name": "c"}})).await;
    assert_eq!(event(&socket.next().await.unwrap()), "ADDED ConfigMap");
    assert_eq!(api.call("DELETE", &format!("{MAPS}/c"), "", "").await.0, 200);
    assert_eq!(event(&socket.next().await.unwrap()), "DELETED ConfigMap");
    api.begin_stop();
    assert_eq!(socket.next().await, None);
    api.stop().await;
}

#[tokio::test]
async fn a_token_in_the_subprotocols_authenticates_and_is_never_selected() {
    let api = api().await;
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    done(&api, "POST", accounts, &json!({"metadata": {"name": "a"}})).await;
    let binding = json!({"metadata": {"name": "a"}, "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"kind": "ServiceAccount", "namespace": "default", "name": "a"}]});
    done(&api, "POST", "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", &binding).await;
    let issued = done(&api, "POST", &format!("{accounts}/a/token"), &json!({"spec": {}})).await;
    let encoded = BASE64_URL_SAFE_NO_PAD.encode(issued["status"]["token"].as_str().unwrap());
    api.cached().await;
    for (user, offers, header, expect) in [
        (None, "~GOOD,x", "", Ok("x")),
        (None, "~GOOD,x", "Bearer bad", Ok("x")),
        (ADMIN, "~GOOD,x", "", Ok("x")),
        (ADMIN, "y,x", "", Ok("y")),
        (Some("jane"), "~GOOD,x", "", Err(403)),
        (None, "~GOOD", "", Err(401)),
        (None, "~GOOD,~GOOD,x", "", Err(401)),
        (None, "~YQ,x", "", Err(401)),
        (None, "~,x", "", Err(403)),
    ] {
        let offered = offers.replace("GOOD", &encoded).replace('~', TOKEN_PROTOCOL);
        let headers = [("sec-websocket-protocol", offered.as_str()), ("authorization", header)];
        let found = Socket::open(&api, user, WATCH, &headers).await.map(|socket| socket.protocol.unwrap());
        assert_eq!(found, expect.map(str::to_owned), "{user:?} {offers} {header}");
    }
    api.stop().await;
}
