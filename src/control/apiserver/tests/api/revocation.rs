//! Revoked credentials, and the node names that a bootstrap token can take.

use crate::common::{Api, call, custom::done, nobody};
use apiserver::store::memory::Memory;
use base64::{Engine, prelude::BASE64_STANDARD};
use kube::{Client, client::Body};
use rcgen::{CertificateParams, DnType, KeyPair};
use serde_json::{Value, json};
use std::{sync::Arc, time::Duration};

const JSON: (&str, &str) = ("content-type", "application/json");
const BASE: &str = "/api/v1/namespaces/default";

/// A server on which every user may do anything.
async fn open() -> Api {
    Api::start(Arc::new(Memory::new()), &["--authorization-mode=AlwaysAllow"]).await
}

async fn revoke(api: &Api, data: Value) {
    let list = json!({"metadata": {"name": "trireme-revocations"}, "data": data});
    done(api, "POST", "/api/v1/namespaces/kube-system/configmaps", &list).await;
    api.cached().await;
}

async fn watch(client: &Client, authorization: &str) -> Body {
    let request =
        http::Request::get(format!("{BASE}/secrets?watch=1")).header("authorization", authorization);
    let response = client.send(request.body(Body::empty()).unwrap()).await.unwrap();
    assert_eq!(response.status(), 200);
    response.into_body()
}

async fn assert_reset(watch: Body) {
    tokio::time::timeout(Duration::from_secs(30), watch.collect_bytes()).await.unwrap().unwrap_err();
}

/// The `Authorization` header of a new pod on a new node.
async fn pod_on(api: &Api, node: &str) -> String {
    done(api, "POST", "/api/v1/nodes", &json!({"metadata": {"name": node}})).await;
    let spec = json!({"nodeName": node, "containers": [{"name": "c", "image": "i"}]});
    done(api, "POST", &format!("{BASE}/pods"), &json!({"metadata": {"name": node}, "spec": spec})).await;
    let request = json!({"spec": {"boundObjectRef": {"apiVersion": "v1", "kind": "Pod", "name": node}}});
    let answer = done(api, "POST", &format!("{BASE}/serviceaccounts/default/token"), &request).await;
    format!("Bearer {}", answer["status"]["token"].as_str().unwrap())
}

#[tokio::test]
async fn a_removed_node_loses_its_requests_and_watches() {
    let api = open().await;
    done(&api, "POST", &format!("{BASE}/serviceaccounts"), &json!({"metadata": {"name": "default"}})).await;
    let stolen = pod_on(&api, "w1").await;
    let other = pod_on(&api, "w2").await;
    let watches = [watch(&api.client("node"), "").await, watch(&nobody(&api), &stolen).await];
    let mut other_watch = watch(&nobody(&api), &other).await;
    let users =
        format!("{:.0} system:node:w1\n2020-01-01T00:00:00Z system:node:w2\n", jiff::Timestamp::now());
    revoke(&api, json!({"users": users})).await;

    assert_eq!(call(&api.client("node"), "GET", "/api", &[], "").await.0, 401);
    for (token, expect) in [(&stolen, 401), (&other, 200)] {
        assert_eq!(call(&nobody(&api), "GET", "/api", &[("authorization", token)], "").await.0, expect);
    }
    for watch in watches {
        assert_reset(watch).await;
    }
    done(&api, "POST", &format!("{BASE}/secrets"), &json!({"metadata": {"name": "new"}})).await;
    assert!(http_body_util::BodyExt::frame(&mut other_watch).await.unwrap().unwrap().is_data());
}

#[tokio::test]
async fn a_revoked_certificate_is_refused_also_when_a_kubelet_asks() {
    let api = open().await;
    let jane = api.client("jane");
    let certificate = serve::pem::certs(&api.folder().join("jane.crt")).unwrap();
    let identity = serve::Identity::of(&certificate[0]).unwrap();
    let mut resigned = certificate[0].to_vec();
    *resigned.last_mut().unwrap() ^= 1;
    assert_eq!(serve::Identity::of(&resigned).unwrap().content_hash, identity.content_hash);
    let hash = &*hex::encode(identity.content_hash);
    let open = watch(&jane, "").await;
    revoke(&api, json!({"certificates": format!("2026-01-01T00:00:00Z {hash}\n")})).await;

    assert_reset(open).await;
    let list = "/api/v1/namespaces/kube-system/configmaps/trireme-revocations";
    assert_eq!(api.call("DELETE", list, "", "").await.0, 200);
    api.cached().await;
    assert_eq!(call(&api.client("jane"), "GET", "/api", &[], "").await.0, 401);
    for (hash, expect) in [(hash, false), ("another", true)] {
        let review = json!({"spec": {"user": "jane", "groups": ["system:masters"],
            "extra": {"authentication.trireme.io/certificate": [hash, "0"]},
            "resourceAttributes": {"verb": "create", "resource": "nodes", "subresource": "proxy"}}});
        let answer = done(&api, "POST", "/apis/authorization.k8s.io/v1/subjectaccessreviews", &review).await;
        assert_eq!(answer["status"]["allowed"], expect);
    }
}

#[tokio::test]
async fn a_masters_copy_counts_from_the_start_in_its_own_cluster() {
    let store = Arc::new(Memory::new());
    let first = Api::start(store.clone(), &[]).await;
    let (_, namespace) = first.call("GET", "/api/v1/namespaces/kube-system", "", "").await;
    let own = serde_json::from_str::<Value>(&namespace).unwrap()["metadata"]["uid"].take();
    for (cluster, expect) in [(own, 401), (json!("another"), 200)] {
        let file = first.folder().join("revocations.json");
        let copy = json!({"cluster": cluster, "data": {"users": "2026-01-01T00:00:00Z jane\n"}});
        std::fs::write(&file, copy.to_string()).unwrap();
        let api = Api::start(store.clone(), &[&format!("--revocations-file={}", file.display())]).await;
        assert_eq!(call(&api.client("jane"), "GET", "/api", &[], "").await.0, expect);
    }
}

#[tokio::test]
async fn a_revoked_join_token_is_refused_until_its_secret_is_created_again() {
    let api = open().await;
    let secrets = "/api/v1/namespaces/kube-system/secrets";
    let data = json!({"token-id": "abcdef", "token-secret": "0123456789abcdef", "usage-bootstrap-authentication": "true"});
    let secret = json!({"metadata": {"name": "bootstrap-token-abcdef"},
        "type": "bootstrap.kubernetes.io/token", "stringData": data});
    let headers = [("authorization", "Bearer abcdef.0123456789abcdef")];
    let created = done(&api, "POST", secrets, &secret).await;
    let uid = created["metadata"]["uid"].as_str().unwrap();
    revoke(&api, json!({"tokens": format!("2026-01-01T00:00:00Z {uid}\n")})).await;
    assert_eq!(call(&nobody(&api), "GET", "/api", &headers, "").await.0, 401);

    assert_eq!(api.call("DELETE", &format!("{secrets}/bootstrap-token-abcdef"), "", "").await.0, 200);
    done(&api, "POST", secrets, &secret).await;
    assert_eq!(call(&nobody(&api), "GET", "/api", &headers, "").await.0, 200);
}

#[tokio::test]
async fn a_token_takes_only_a_free_node_name() {
    let api = open().await;
    let trusted = json!({"node-restriction.kubernetes.io/ingress": "true"});
    let master = json!({"node-role.kubernetes.io/control-plane": ""});
    for (name, labels, ready) in [
        ("ready", json!({}), "True"),
        ("down", json!({}), "Unknown"),
        ("master", master, "Unknown"),
        ("trusted", trusted, "Unknown"),
    ] {
        let status = json!({"conditions": [{"type": "Ready", "status": ready}]});
        let node = json!({"metadata": {"name": name, "labels": labels}, "status": status});
        done(&api, "POST", "/api/v1/nodes", &node).await;
    }
    let info = json!({"metadata": {"name": "cluster-info"}, "data": {"masterNames": "m1,witness"}});
    done(&api, "POST", "/api/v1/namespaces/kube-public/configmaps", &info).await;

    for (id, mut data, expect) in
        [("anyone", json!({}), &["down", "new"][..]), ("single", json!({"node-name": "ready"}), &["ready"])]
    {
        data["token-id"] = id.into();
        data["token-secret"] = "0123456789abcdef".into();
        data["usage-bootstrap-authentication"] = "true".into();
        let secret = json!({"metadata": {"name": format!("bootstrap-token-{id}")},
            "type": "bootstrap.kubernetes.io/token", "stringData": data});
        done(&api, "POST", "/api/v1/namespaces/kube-system/secrets", &secret).await;
        let token = format!("Bearer {id}.0123456789abcdef");
        for name in ["ready", "down", "master", "trusted", "witness", "master new", "new"] {
            let path = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
            let (code, text) =
                call(&nobody(&api), "POST", path, &[JSON, ("authorization", &token)], &request_for(name))
                    .await;
            assert_eq!(code, if expect.contains(&name) { 201 } else { 403 }, "{id} {name}: {text}");
        }
    }
}

/// A request with a PEM block for each name. All but the last are labelled as certificates.
fn request_for(names: &str) -> String {
    let pem = names.split(' ').fold(String::new(), |before, node| {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, format!("system:node:{node}"));
        params.distinguished_name.push(DnType::OrganizationName, "system:nodes");
        let request = params
            .serialize_request(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
            .unwrap();
        before.replace(" REQUEST", "") + &request.pem().unwrap()
    });
    let spec = json!({"signerName": "kubernetes.io/kube-apiserver-client-kubelet",
        "usages": ["digital signature", "client auth"], "request": BASE64_STANDARD.encode(pem)});
    json!({"metadata": {"generateName": "csr-"}, "spec": spec}).to_string()
}
