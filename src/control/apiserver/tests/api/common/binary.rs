//! Protobuf, which Go clients prefer for built-in kinds.

use super::{Api, send};
use api::codec::protobuf;
use serde_json::{Value, json};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const STREAM: &str = "application/vnd.kubernetes.protobuf;stream=watch";
const METADATA: &str = "application/vnd.kubernetes.protobuf;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1";

/// Sends a request; returns the content type and body of the response.
async fn ask(api: &Api, method: &str, path: &str, accept: &str, body: Vec<u8>) -> (String, Vec<u8>) {
    let request = http::Request::builder().method(method).uri(path).header("accept", accept);
    let request = request.header("content-type", protobuf::TYPE).body(body.into()).unwrap();
    let answer = send(&api.admin, request).await;
    assert!(answer.status().is_success(), "{path}: {}", String::from_utf8_lossy(answer.body()));
    (answer.headers()["content-type"].to_str().unwrap().to_owned(), answer.into_body())
}

async fn json_of(api: &Api, path: &str) -> Value {
    serde_json::from_slice(&ask(api, "GET", path, "application/json", Vec::new()).await.1).unwrap()
}

/// Protobuf and JSON clients read the same object.
pub async fn go_clients_speak_protobuf(api: Api) {
    let read = |(kind, body): (String, Vec<u8>)| {
        assert_eq!(kind, protobuf::TYPE);
        protobuf::read(&body).unwrap().into_value()
    };
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "m", "labels": {"a": "b"}},
        "data": {"k": "v"}, "binaryData": {"b": "AAH/"}});
    let made = read(ask(&api, "POST", MAPS, protobuf::TYPE, protobuf::write(&map).unwrap()).await);
    let path = format!("{MAPS}/m");
    assert_eq!(made, json_of(&api, &path).await);
    assert_eq!(read(ask(&api, "GET", &path, protobuf::TYPE, Vec::new()).await), made);

    let selected = format!("{MAPS}?labelSelector=a%3Db");
    let list = read(ask(&api, "GET", &selected, protobuf::TYPE, Vec::new()).await);
    assert_eq!(list["items"], json_of(&api, &selected).await["items"]);
    assert_eq!(list["items"][0]["data"], map["data"]);

    // A list of several chunks, with kept and with new messages.
    for number in 0..3 {
        let large =
            json!({"metadata": {"name": format!("large-{number}")}, "data": {"k": "v".repeat(40_000)}});
        assert_eq!(api.call("POST", MAPS, "application/json", &large.to_string()).await.0, 201);
    }
    let list = read(ask(&api, "GET", MAPS, protobuf::TYPE, Vec::new()).await);
    assert!(list["items"][3].is_object() && list["items"] == json_of(&api, MAPS).await["items"]);

    let watch = format!("{selected}&watch=true&timeoutSeconds=1");
    let (kind, events) = ask(&api, "GET", &watch, protobuf::TYPE, Vec::new()).await;
    let (_, object) = ask(&api, "GET", &path, protobuf::TYPE, Vec::new()).await;
    assert_eq!((kind.as_str(), events), (STREAM, protobuf::event("ADDED", &object)));

    let (kind, partial) = ask(&api, "GET", &selected, METADATA, Vec::new()).await;
    assert_eq!(kind, protobuf::TYPE);
    let has = |text: &str| partial.windows(text.len()).any(|part| part == text.as_bytes());
    assert!(
        has("PartialObjectMetadataList") && has("default") && !has("AAH/") && !has("\x01v"),
        "{partial:?}"
    );
    api.stop().await;
}
