//! Encryption at rest: enabling it, rotating keys and losing a key.

use crate::common::{Api, call};
use apiserver::store::{Kv, Op, Txn, get, memory::Memory};
use base64::{Engine, prelude::BASE64_STANDARD};
use http_body_util::{BodyExt, StreamBody};
use serde_json::{Value, json};
use std::{
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

const JSON: &str = "application/json";
const SECRETS: &str = "/api/v1/namespaces/default/secrets";
const KEY: &str = "/registry/secrets/default/s";

/// A configuration that encrypts Secrets, with the providers in this order.
fn configure(folder: &Path, providers: &[&str]) -> String {
    let path = folder.join("encryption.yaml");
    let text = format!(
        "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\nresources:\n\
         - {{resources: [secrets], providers: [{}]}}\n",
        providers.join(", ")
    );
    std::fs::write(&path, text).unwrap();
    format!("--encryption-provider-config={}", path.display())
}

fn provider(kind: &str, name: &str, key: u8) -> String {
    let secret = BASE64_STANDARD.encode([key; 32]);
    format!("{{{kind}: {{keys: [{{name: {name}, secret: {secret}}}]}}}}")
}

async fn post(api: &Api, path: &str, body: Value) {
    let (code, text) = api.call("POST", path, JSON, &body.to_string()).await;
    assert_eq!(code, 201, "{text}");
}

async fn stored(kv: &Arc<Memory>, key: &str) -> Vec<u8> {
    let kv: &dyn Kv = &**kv;
    get(kv, key).await.unwrap().0.unwrap().value.to_vec()
}

fn secret(name: &str) -> Value {
    json!({"metadata": {"name": name}, "data": {"password": "aHVudGVyMg=="}})
}

/// Rewrites every Secret, as `kubectl get secrets -A -o json | kubectl replace -f -` does.
async fn write_again(api: &Api) {
    let (_, text) = api.call("GET", "/api/v1/secrets", "", "").await;
    let list: Value = serde_json::from_str(&text).unwrap();
    for item in list["items"].as_array().unwrap() {
        let metadata = &item["metadata"];
        let path = format!(
            "/api/v1/namespaces/{}/secrets/{}",
            metadata["namespace"].as_str().unwrap(),
            metadata["name"].as_str().unwrap()
        );
        let (code, text) = api.call("PUT", &path, JSON, &item.to_string()).await;
        assert_eq!(code, 200, "{text}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_rotate() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let kv = Arc::new(Memory::new());
    let start = async |providers: &[&str]| Api::start(kv.clone(), &[&configure(folder, providers)]).await;
    let has = async |prefix: &str| {
        let value = stored(&kv, KEY).await;
        assert!(value.starts_with(prefix.as_bytes()), "{prefix}: {}", String::from_utf8_lossy(&value));
        value
    };
    let (one, two) = (provider("aesgcm", "one", 1), provider("secretbox", "two", 2));

    // Enable encryption on a cluster that had none.
    let api = Api::start(kv.clone(), &[]).await;
    post(&api, SECRETS, secret("s")).await;
    api.stop().await;
    has("{").await;
    let api = start(&[&one, "{identity: {}}"]).await;
    has("{").await;
    write_again(&api).await;
    let first = has("k8s:enc:aesgcm:v1:one:").await;
    assert!(!first.windows(8).any(|part| part == b"aHVudGVy"));
    post(&api, "/api/v1/namespaces/default/configmaps", json!({"metadata": {"name": "m"}})).await;
    assert!(stored(&kv, "/registry/configmaps/default/m").await.starts_with(b"{"));
    // A value that the current key has encrypted stays as it is.
    write_again(&api).await;
    assert_eq!(has("k8s:enc:aesgcm:v1:one:").await, first);
    api.stop().await;

    // Writes use the new key. The old key still decrypts until everything is rewritten.
    let api = start(&[&two, &one]).await;
    has("k8s:enc:aesgcm:v1:one:").await;
    let (code, text) = api.call("GET", &format!("{SECRETS}/s"), "", "").await;
    assert!(code == 200 && text.contains("aHVudGVyMg=="), "{text}");
    write_again(&api).await;
    has("k8s:enc:secretbox:v1:two:").await;
    let (_, metrics) = api.call("GET", "/metrics", "", "").await;
    let line = "apiserver_storage_transformation_operations_total{resource=\"secrets\",status=\"success\",transformation_type=\"to_storage\",transformer_prefix=\"k8s:enc:secretbox:v1:\"}";
    assert!(metrics.contains(line), "{metrics}");
    api.stop().await;
    let api = start(&[&two]).await;
    let (code, text) = api.call("GET", &format!("{SECRETS}/s"), "", "").await;
    assert!(code == 200 && text.contains("aHVudGVyMg=="), "{text}");
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_key_affects_only_the_objects_encrypted_with_it() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let kv = Arc::new(Memory::new());
    let (one, two) = (provider("aesgcm", "one", 1), provider("aesgcm", "two", 2));
    let api = Api::start(kv.clone(), &[&configure(folder, &[&one])]).await;
    post(&api, SECRETS, secret("s")).await;
    api.stop().await;
    let api = Api::start(kv.clone(), &[&configure(folder, &[&two, "{identity: {}}"])]).await;
    post(&api, SECRETS, secret("t")).await;
    post(&api, "/api/v1/namespaces/kube-system/secrets", secret("u")).await;
    let why = "Internal error occurred: unable to transform key \"/registry/secrets/default/s\": identity transformer tried to read encrypted data";
    let body = secret("s").to_string();
    for (method, path, body) in [
        ("GET", format!("{SECRETS}/s"), ""),
        ("GET", SECRETS.to_owned(), ""),
        ("PUT", format!("{SECRETS}/s"), &body),
        ("DELETE", format!("{SECRETS}/s"), ""),
    ] {
        let (code, text) = api.call(method, &path, JSON, body).await;
        let status: Value = serde_json::from_str(&text).unwrap();
        assert_eq!((code, status["message"].as_str()), (500, Some(why)), "{method} {path}");
    }
    for path in [format!("{SECRETS}/t"), "/api/v1/namespaces/kube-system/secrets".into()] {
        assert_eq!(api.call("GET", &path, "", "").await.0, 200, "{path}");
    }
    let (code, text) = api.call("GET", &format!("{SECRETS}?watch=true&timeoutSeconds=1"), "", "").await;
    assert!(code == 200 && text.contains("\"name\":\"t\"") && text.lines().count() == 1, "{text}");
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unreadable_quota_is_not_skipped() {
    let folder = tempfile::tempdir().unwrap();
    let kv = Arc::new(Memory::new());
    let api = Api::start(kv.clone(), &[&configure(folder.path(), &[&provider("aesgcm", "one", 1)])]).await;
    let put = Op::Put {
        key: "/registry/resourcequotas/default/q".into(),
        value: "k8s:enc:kms:v2:x:".into(),
        lease: 0,
    };
    kv.txn(Txn { then: vec![put], ..Txn::default() }).await.unwrap();
    api.cached().await;
    let (code, text) = api.call("POST", SECRETS, JSON, &secret("s").to_string()).await;
    assert!(code == 500 && text.contains("/registry/resourcequotas/default/q"), "{text}");
    post(&api, "/api/v1/namespaces/kube-system/secrets", secret("s")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_file_is_read_again() {
    let folder = tempfile::tempdir().unwrap();
    let kv = Arc::new(Memory::new());
    let (one, two) = (provider("aescbc", "one", 1), provider("aesgcm", "two", 2));
    let flags = [&*configure(folder.path(), &[&one]), "--encryption-provider-config-automatic-reload"];
    let api = Api::start(kv.clone(), &flags).await;
    post(&api, SECRETS, secret("s")).await;
    assert!(stored(&kv, KEY).await.starts_with(b"k8s:enc:aescbc:v1:one:"));
    configure(folder.path(), &[&two, &one]);
    let begun = Instant::now();
    while !stored(&kv, KEY).await.starts_with(b"k8s:enc:aesgcm:v1:two:") {
        assert!(begun.elapsed() < Duration::from_secs(30));
        tokio::time::sleep(Duration::from_millis(500)).await;
        write_again(&api).await;
    }
    let (_, metrics) = api.call("GET", "/metrics", "", "").await;
    let count = |metric: &str| {
        let start = format!("apiserver_encryption_config_controller_{metric}");
        metrics.lines().filter(|line| line.starts_with(&start)).count()
    };
    assert_eq!(count("automatic_reloads_total{status=\"success\"} 1"), 1, "{metrics}");
    assert_eq!(count("last_config_info{hash=\"sha256:"), 1, "{metrics}");
    api.stop().await;
}

#[tokio::test]
async fn an_invalid_configuration_fails_startup() {
    let folder = tempfile::tempdir().unwrap();
    let flag = configure(folder.path(), &["{aesgcm: {keys: [{name: a, secret: c2VjcmV0}]}}"]);
    let found = Api::refusal(Arc::new(Memory::new()), &[&flag]).await;
    let why = "resources[0].providers[0].aesgcm.keys[0].secret: Invalid value: \"REDACTED\": secret is not of the expected length";
    assert!(
        found.contains(&format!("encryption.yaml is not a valid EncryptionConfiguration: {why}")),
        "{found}"
    );
    assert!(!found.contains("c2VjcmV0"));
}

/// A KMS plugin that "encrypts" by reversing the bytes.
#[derive(Clone)]
struct Plugin(Arc<Mutex<String>>);

#[derive(Clone, PartialEq, prost::Message)]
struct Status {
    #[prost(string, tag = "1")]
    version: String,
    #[prost(string, tag = "2")]
    healthz: String,
    #[prost(string, tag = "3")]
    key_id: String,
}

/// The fields of EncryptRequest, DecryptRequest and DecryptResponse that the test needs.
#[derive(Clone, PartialEq, prost::Message)]
struct Data {
    #[prost(bytes = "vec", tag = "1")]
    data: Vec<u8>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Encrypted {
    #[prost(bytes = "vec", tag = "1")]
    ciphertext: Vec<u8>,
    #[prost(string, tag = "2")]
    key_id: String,
}

impl Plugin {
    fn answer(&self, path: &str, message: &[u8]) -> Vec<u8> {
        use prost::Message;
        let key_id = self.0.lock().clone();
        let turned = || Data::decode(message).unwrap().data.into_iter().rev().collect();
        match path.rsplit('/').next().unwrap() {
            "Status" => Status { version: "v2".into(), healthz: "ok".into(), key_id }.encode_to_vec(),
            "Encrypt" => Encrypted { ciphertext: turned(), key_id }.encode_to_vec(),
            "Decrypt" => Data { data: turned() }.encode_to_vec(),
            other => panic!("{other}"),
        }
    }

    /// Serves gRPC on a socket.
    fn serve(self, socket: &Path) -> tokio::task::JoinHandle<std::io::Result<()>> {
        let listener = tokio::net::UnixListener::bind(socket).unwrap();
        let answer = move |request: axum::extract::Request| async move {
            let path = request.uri().path().to_owned();
            assert!(path.starts_with("/v2.KeyManagementService/"), "{path}");
            let body = request.into_body().collect().await.unwrap().to_bytes();
            let message = self.answer(&path, &body[5..]);
            let framed = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
            let trailers = http::HeaderMap::from_iter([(
                http::HeaderName::from_static("grpc-status"),
                "0".parse().unwrap(),
            )]);
            let frames =
                [http_body::Frame::data(bytes::Bytes::from(framed)), http_body::Frame::trailers(trailers)];
            let frames = frames.map(Ok::<_, std::convert::Infallible>);
            let body = axum::body::Body::new(StreamBody::new(futures::stream::iter(frames)));
            http::Response::builder().header("content-type", "application/grpc").body(body).unwrap()
        };
        tokio::spawn(async move { axum::serve(listener, axum::Router::new().fallback(answer)).await })
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_management_service() {
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("kms.sock");
    let kms = format!("{{kms: {{apiVersion: v2, name: vault, endpoint: 'unix://{}'}}}}", socket.display());
    let flag = configure(folder.path(), &[&kms]);
    let plugin = Plugin(Arc::new(Mutex::new("first".into())));
    let served = plugin.clone().serve(&socket);
    let kv = Arc::new(Memory::new());
    let api = Api::start(kv.clone(), &[&flag]).await;
    post(&api, SECRETS, secret("s")).await;
    let value = stored(&kv, KEY).await;
    assert!(value.starts_with(b"k8s:enc:kms:v2:vault:"));
    assert!(value.windows(5).any(|part| part == b"first"), "the key's ID is stored");
    let (_, text) = api.call("GET", "/readyz?verbose", "", "").await;
    assert!(text.contains("[+]kms-providers ok"), "{text}");
    api.stop().await;

    // Another server reads the Secret and re-encrypts it with the plugin's new key.
    *plugin.0.lock() = "second".into();
    let api = Api::start(kv.clone(), &[&flag]).await;
    let (code, text) = call(&api.admin, "GET", &format!("{SECRETS}/s"), &[], "").await;
    assert!(code == 200 && text.contains("aHVudGVyMg=="), "{text}");
    write_again(&api).await;
    assert!(stored(&kv, KEY).await.windows(6).any(|part| part == b"second"));
    api.stop().await;
    served.abort();
}

/// The events of a watch on Secrets that lasts a second.
async fn watch(api: &Api, query: &str) -> Vec<Value> {
    let path = format!("{SECRETS}?watch=true&timeoutSeconds=1&allowWatchBookmarks=true&{query}");
    api.call("GET", &path, "", "").await.1.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn from(object: &Value) -> String {
    format!("resourceVersion={}", object["metadata"]["resourceVersion"].as_str().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_watch_misses_a_value_that_becomes_decryptable() {
    let (folder, kv) = (tempfile::tempdir().unwrap(), Arc::new(Memory::new()));
    let (one, two) = (provider("aesgcm", "one", 1), provider("aesgcm", "two", 2));
    let flags = [&*configure(folder.path(), &[&one]), "--encryption-provider-config-automatic-reload"];
    let api = Api::start(kv.clone(), &flags).await;
    let list = async || serde_json::from_str::<Value>(&api.call("GET", SECRETS, "", "").await.1).unwrap();
    let before = from(&list().await);
    post(&api, SECRETS, secret("t")).await;
    // Another server has a new key already.
    let elsewhere = tempfile::tempdir().unwrap();
    let other = Api::start(kv.clone(), &[&configure(elsewhere.path(), &[&two, &one])]).await;
    post(&other, SECRETS, secret("s")).await;
    other.stop().await;
    api.cached().await;

    let types = |events: &[Value]| events.iter().map(|event| event["type"].to_string()).collect::<String>();
    let running = watch(&api, &before).await;
    assert_eq!((types(&running), &running[1]["object"]["code"]), (r#""ADDED""ERROR""#.into(), &json!(410)));
    let by_name = watch(&api, &format!("{before}&fieldSelector=metadata.name%3Dt")).await;
    assert_eq!(types(&by_name), r#""ADDED""BOOKMARK""#);
    let without_s = watch(&api, "").await;
    assert_eq!(types(&without_s), r#""ADDED""BOOKMARK""#);

    configure(folder.path(), &[&one, &two]);
    let begun = Instant::now();
    while watch(&api, &from(&without_s[1]["object"])).await.iter().all(|event| event["object"]["code"] != 410)
    {
        assert!(begun.elapsed() < Duration::from_secs(40), "the watch resumes, and never gets s");
    }
    loop {
        let all = list().await;
        assert_eq!(all["items"].as_array().unwrap().len(), 2);
        if types(&watch(&api, &from(&all)).await) == r#""BOOKMARK""# {
            break;
        }
        assert!(begun.elapsed() < Duration::from_secs(40), "a watch from a new list is refused");
    }
    api.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_values_that_become_decryptable_end_the_watches_once() {
    let (folder, kv) = (tempfile::tempdir().unwrap(), Arc::new(Memory::new()));
    let (one, two) = (provider("aesgcm", "one", 1), provider("aesgcm", "two", 2));
    let api = Api::start(kv.clone(), &[&configure(folder.path(), &[&two])]).await;
    for number in 0..250 {
        post(&api, SECRETS, secret(&format!("s{number}"))).await;
    }
    api.stop().await;
    let flags = [&*configure(folder.path(), &[&one]), "--encryption-provider-config-automatic-reload"];
    let api = Api::start(kv.clone(), &flags).await;

    configure(folder.path(), &[&one, &two]);
    let begun = Instant::now();
    let added = loop {
        match watch(&api, "").await.iter().filter(|event| event["type"] == "ADDED").count() {
            0 => assert!(begun.elapsed() < Duration::from_secs(40), "nothing is repaired"),
            added => break added,
        }
    };
    assert_eq!(added, 250);
    api.stop().await;
}
