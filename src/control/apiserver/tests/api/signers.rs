//! Permissions for writing ClusterTrustBundles, and for creating and signing PodCertificateRequests.

use crate::common::{Api, call, custom::done, grants::let_jane};
use apiserver::store::memory::Memory;
use base64::{Engine, prelude::BASE64_STANDARD};
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
use serde_json::{Value, json};
use std::sync::Arc;

const JSON: (&str, &str) = ("content-type", "application/json");
const MERGE: (&str, &str) = ("content-type", "application/merge-patch+json");
const BUNDLES: &str = "/apis/certificates.k8s.io/v1/clustertrustbundles";
const REQUESTS: &str = "/apis/certificates.k8s.io/v1/namespaces/default/podcertificaterequests";

fn rule(verb: &str, resource: &str) -> Value {
    json!([{"apiGroups": ["certificates.k8s.io"], "resources": [resource], "verbs": [verb]}])
}

#[tokio::test]
async fn a_bundle_of_a_signer_needs_the_permission_to_attest() {
    let api = Api::start(Arc::new(Memory::new()), &[]).await;
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let spec = json!({"signerName": "a.io/b", "trustBundle": params.self_signed(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()).unwrap().pem()});
    let (jane, bundle) =
        (api.client("jane"), json!({"metadata": {"name": "a.io:b:c"}, "spec": spec}).to_string());
    let_jane(&api, "bundles", rule("*", "clustertrustbundles")).await;
    let (code, text) = call(&jane, "POST", BUNDLES, &[JSON], &bundle).await;
    assert!(code == 403 && text.contains("not permitted to attest"), "{text}");
    let_jane(&api, "attest", rule("attest", "signers")).await;
    assert_eq!(call(&jane, "POST", BUNDLES, &[JSON], &bundle).await.0, 201);

    let account = ("impersonate-user", "system:serviceaccount:default:any");
    let (code, text) = call(
        &api.admin,
        "GET",
        &format!("{BUNDLES}?fieldSelector=spec.signerName%3Da.io%2Fb"),
        &[account],
        "",
    )
    .await;
    assert!(code == 200 && text.contains("a.io:b:c") && !text.contains("v1beta1"), "{text}");
    for path in [&BUNDLES.replace("/v1/", "/v1beta1/"), "/apis/certificates.k8s.io/v1beta1"] {
        assert_eq!(api.call("GET", path, JSON.1, "").await.0, 404, "the storage version is not served");
    }
    api.stop().await;
}

#[tokio::test]
async fn a_node_requests_for_its_own_pods_and_only_the_signer_answers() {
    let api = Api::start(Arc::new(Memory::new()), &[]).await;
    let uid =
        async |path: &str, object: Value| done(&api, "POST", path, &object).await["metadata"]["uid"].clone();
    let account =
        uid("/api/v1/namespaces/default/serviceaccounts", json!({"metadata": {"name": "default"}})).await;
    let node = uid("/api/v1/nodes", json!({"metadata": {"name": "w1"}})).await;
    uid("/api/v1/nodes", json!({"metadata": {"name": "w2"}})).await;
    let source = json!({"podCertificate": {"signerName": "a.io/b", "keyType": "ED25519", "keyPath": "key"}});
    let spec = json!({"nodeName": "w1", "containers": [{"name": "c", "image": "i"}], "volumes": [{"name": "v", "projected": {"sources": [source]}}]});
    let pod = uid("/api/v1/namespaces/default/pods", json!({"metadata": {"name": "p"}, "spec": spec})).await;

    let as_node = async |name: &str, method: &str, path: &str, body: &str| {
        let user = format!("system:node:{name}");
        let headers = [
            ("impersonate-user", user.as_str()),
            ("impersonate-group", "system:nodes"),
            if method == "PATCH" { MERGE } else { JSON },
        ];
        call(&api.admin, method, path, &headers, body).await.0
    };
    let stub = CertificateParams::default()
        .serialize_request(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
        .unwrap();
    let request =
        json!({"metadata": {"name": "r"}, "spec": {"signerName": "a.io/b", "podName": "p", "podUID": pod,
        "serviceAccountName": "default", "serviceAccountUID": account, "nodeName": "w1", "nodeUID": node,
        "stubPKCS10Request": BASE64_STANDARD.encode(stub.der())}})
        .to_string();
    assert_eq!(as_node("w2", "POST", REQUESTS, &request).await, 403);
    assert_eq!(as_node("w1", "POST", REQUESTS, &request).await, 201);
    api.cached().await;
    let (one, own) = (format!("{REQUESTS}/r"), format!("{REQUESTS}?fieldSelector=spec.nodeName%3Dw1"));
    for (name, path, code) in [
        ("w1", one.as_str(), 200),
        ("w2", &one, 403),
        ("w1", &own, 200),
        ("w2", &own, 403),
        ("w1", REQUESTS, 403),
    ] {
        assert_eq!(as_node(name, "GET", path, "").await, code, "{name} {path}");
    }

    let denied = json!({"type": "Denied", "status": "True", "reason": "No", "message": "", "lastTransitionTime": "2026-01-01T00:00:00Z"});
    let (status, answer) = (format!("{one}/status"), json!({"status": {"conditions": [denied]}}).to_string());
    assert_eq!(as_node("w1", "PATCH", &status, &answer).await, 403);
    let jane = api.client("jane");
    let_jane(&api, "status", rule("patch", "podcertificaterequests/status")).await;
    assert_eq!(call(&jane, "PATCH", &status, &[MERGE], &answer).await.0, 403);
    let_jane(&api, "sign", rule("sign", "signers")).await;
    let (code, text) = call(&jane, "PATCH", &status, &[MERGE], &answer).await;
    assert!(code == 200 && !text.contains("pkixPublicKey"), "{text}");
    api.stop().await;
}
