//! The encoding of responses: the format of errors, indentation and gzip, as kube-apiserver 1.34.3 answers.

use crate::common::{Api, custom::done, send};
use api::codec::protobuf;
use apiserver::store::memory::Memory;
use serde_json::{Value, json};
use std::{io::Read, sync::Arc};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";

async fn ask(
    api: &Api,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> http::Response<Vec<u8>> {
    let request = http::Request::builder().method(method).uri(path.replace('~', MAPS));
    let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
    send(&api.admin, request.body(body.as_bytes().to_vec().into()).unwrap()).await
}

#[tokio::test]
async fn errors_have_the_format_that_the_client_prefers() {
    let api = Api::start(Arc::new(Memory::new()), &[]).await;
    let refuse = async |accept: &str| {
        let answer = ask(&api, "POST", "~", &[("accept", accept)], r#"{"metadata": {"name": "A"}}"#).await;
        assert_eq!(answer.status(), 422, "{accept}");
        assert!(accept.starts_with(answer.headers()["content-type"].to_str().unwrap()), "{accept}");
        answer.into_body()
    };
    let status: Value = serde_json::from_slice(&refuse("application/json").await).unwrap();
    let yaml = String::from_utf8(refuse("application/yaml").await).unwrap();
    assert_eq!(serde_saphyr::from_str::<Value>(&yaml).unwrap(), status);
    let binary =
        protobuf::read(&refuse("application/vnd.kubernetes.protobuf, */*").await).unwrap().into_value();
    for field in ["kind", "status", "code", "reason", "message", "details"] {
        assert_eq!(binary[field], status[field], "{field}");
    }
    api.stop().await;
}

#[tokio::test]
async fn responses_are_indented_and_compressed_on_request() {
    let api = Api::start(Arc::new(Memory::new()), &[]).await;
    for (name, size) in [("small", 1), ("large", 200_000), ("larger", 300_000)] {
        done(&api, "POST", MAPS, &json!({"metadata": {"name": name}, "data": {"k": "v".repeat(size)}})).await;
    }
    let (gzip, curl, other) =
        (("accept-encoding", "br, gzip"), ("user-agent", "curl/8"), ("user-agent", "a"));
    for (path, header, is_indented, is_compressed) in [
        ("~/small", other, false, false),
        ("~/small?pretty=true", other, true, false),
        ("~/small", ("accept", "application/json;pretty=1"), true, false),
        ("~/small", curl, true, false),
        ("~/small?pretty=false", curl, false, false),
        ("~/missing", curl, true, false),
        ("~/large", curl, true, false),
        ("~?watch=1&timeoutSeconds=1&pretty=true&fieldSelector=metadata.name%3Dlarge", gzip, false, false),
        ("/api/v1", curl, true, false),
        ("/version", other, true, false),
        ("~/small", gzip, false, false),
        ("~/large", gzip, false, true),
        ("~/large", ("accept-encoding", "gzip;q=0"), false, false),
        ("~?fieldSelector=metadata.name%3Dsmall", gzip, false, false),
        ("~?", gzip, false, true),
        ("~?pretty=1", gzip, true, true),
    ] {
        let answer = ask(&api, "GET", path, &[header], "").await;
        let encoding = answer.headers().get("content-encoding").map(|name| name.to_str().unwrap());
        assert_eq!(encoding, is_compressed.then_some("gzip"), "{path} {header:?}");
        let mut text = String::new();
        if is_compressed {
            flate2::read::GzDecoder::new(&answer.body()[..]).read_to_string(&mut text).unwrap();
        } else {
            text = String::from_utf8(answer.into_body()).unwrap();
        }
        assert_eq!(text.starts_with("{\n  \""), is_indented, "{path} {header:?}");
        let content = |text: &str| {
            let mut value: Value = serde_json::from_str(text).unwrap();
            // The resourceVersion of a list rises with every write to the store.
            value["metadata"]["resourceVersion"].take();
            value
        };
        let plain = api.call("GET", &path.replace('~', MAPS).replace("pretty", "x"), "", "").await.1;
        assert!(content(&text) == content(&plain), "{path} {header:?}");
    }
    api.stop().await;
}
