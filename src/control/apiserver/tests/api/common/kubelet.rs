//! Fake kubelets and webhooks: certificates, mutual TLS, and an address that the API server is allowed to
//! dial.
//!
//! The API server never dials loopback addresses, so such a test reruns its binary in a new network namespace
//! with another address on `lo`. This needs root, `unshare` and `ip`.

use super::Api;
use axum::Router;
use base64::{Engine, prelude::BASE64_STANDARD};
use rcgen::{BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair};
use serde_json::json;
use serve::{ServerTls, Tls};
use std::{process::Command, time::Duration};
use tokio_util::sync::CancellationToken;

/// Where kubelets listen, inside the test's namespace.
pub const ADDRESS: &str = "10.99.0.1";

/// DNS name of a Service in front of the fake servers.
pub const SERVICE: &str = "behind.default.svc";

/// Runs an ignored test of this program in a network namespace.
pub fn in_a_namespace(test: &str) {
    let itself = std::env::current_exe().unwrap();
    let script = format!(
        "ip link set lo up && ip address add {ADDRESS}/32 dev lo && exec '{}' --ignored --exact {test} --nocapture",
        itself.display()
    );
    let done = Command::new("unshare").args(["--net", "sh", "-c", &script]).output().expect("unshare runs");
    let text = String::from_utf8_lossy(&done.stdout).into_owned() + &String::from_utf8_lossy(&done.stderr);
    assert!(done.status.success() && text.contains("1 passed"), "needs root for a network namespace: {text}");
}

/// Serves a webhook until `stop`. Returns its URL and caBundle.
pub async fn webhook(answers: Router, stop: &CancellationToken) -> (String, String) {
    let (url, pem) = https(ADDRESS, answers, stop).await;
    (url, BASE64_STANDARD.encode(pem))
}

/// Serves a router with a self-signed certificate until `stop`. Returns the URL and the certificate.
pub async fn https(address: &str, answers: Router, stop: &CancellationToken) -> (String, String) {
    let folder = tempfile::tempdir().unwrap();
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut params = CertificateParams::new(vec![address.to_owned()]).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let pem = params.self_signed(&key).unwrap().pem();
    let at = |name: &str| folder.path().join(name);
    std::fs::write(at("crt"), &pem).unwrap();
    std::fs::write(at("key"), key.serialize_pem()).unwrap();
    let tls = Tls::server(ServerTls::new(at("crt"), at("key"))).unwrap();
    let listener = tokio::net::TcpListener::bind((address, 0)).await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    tokio::spawn(serve::https(listener, tls, answers, stop.clone(), Duration::from_secs(1)));
    (url, pem)
}

/// The CA that signs the kubelets' certificates and the API server's client certificates.
pub struct Pki {
    folder: tempfile::TempDir,
    ca: Issuer<'static, KeyPair>,
}

impl Pki {
    pub fn new() -> Self {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "kubelets");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("ca.crt"), params.self_signed(&key).unwrap().pem()).unwrap();
        Self { folder, ca: Issuer::new(params, key) }
    }

    /// The API server's flags.
    pub fn flags(&self) -> [String; 5] {
        self.issue("kube-apiserver-kubelet-client");
        self.issue("front-proxy-client");
        [
            format!("--proxy-client-cert-file={}", self.path("front-proxy-client.crt")),
            format!("--proxy-client-key-file={}", self.path("front-proxy-client.key")),
            format!("--kubelet-certificate-authority={}", self.path("ca.crt")),
            format!("--kubelet-client-certificate={}", self.path("kube-apiserver-kubelet-client.crt")),
            format!("--kubelet-client-key={}", self.path("kube-apiserver-kubelet-client.key")),
        ]
    }

    /// The CA in the form of a `caBundle`.
    pub fn bundle(&self) -> String {
        BASE64_STANDARD.encode(std::fs::read(self.path("ca.crt")).unwrap())
    }

    fn path(&self, name: &str) -> String {
        self.folder.path().join(name).display().to_string()
    }

    /// Makes a certificate and its key, in files of the same name.
    fn issue(&self, name: &str) {
        let mut params = CertificateParams::new(vec![ADDRESS.to_owned(), SERVICE.to_owned()]).unwrap();
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, name);
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let certificate = params.signed_by(&key, &self.ca).unwrap();
        std::fs::write(self.path(&format!("{name}.crt")), certificate.pem()).unwrap();
        std::fs::write(self.path(&format!("{name}.key")), key.serialize_pem()).unwrap();
    }

    /// Serves a router with a certificate of this name (`system:node:NODE`) until `stop`. Returns the port.
    pub async fn kubelet(&self, name: &str, answers: Router, stop: &CancellationToken) -> u16 {
        self.issue(name);
        let mut tls = ServerTls::new(self.path(&format!("{name}.crt")), self.path(&format!("{name}.key")));
        tls.client_ca_files = vec![self.path("ca.crt").into()];
        tls.require_client_cert = true;
        let tls = Tls::server(tls).unwrap();
        let listener = tokio::net::TcpListener::bind((ADDRESS, 0)).await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(serve::https(listener, tls, answers, stop.clone(), Duration::from_secs(1)));
        port
    }
}

/// Sets the kubelet's address and port in a node's status.
pub async fn point_node(api: &Api, node: &str, port: u16) {
    let status = json!({"status": {
        "addresses": [{"type": "InternalIP", "address": ADDRESS}],
        "daemonEndpoints": {"kubeletEndpoint": {"Port": port}},
    }});
    let (path, merge) = (format!("/api/v1/nodes/{node}/status"), "application/merge-patch+json");
    let (code, text) = api.call("PATCH", &path, merge, &status.to_string()).await;
    assert_eq!(code, 200, "{text}");
}
