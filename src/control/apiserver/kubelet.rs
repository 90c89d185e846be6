//! Connections to a node's kubelet: its address, this server's client certificate, and the CA that verifies
//! the kubelet.
//!
//! A kubelet that kubeadm set up signs its own certificate. `trireme takeover` records the SHA-256 of such
//! certificates in a ConfigMap, and a node's recorded certificate is accepted besides those of the CA.

use std::sync::Arc;

use api::{Object, Resource, meta::status::Status};
use axum::{body::Body, extract::Request};
use bytes::Bytes;
use http::StatusCode;
use rustls::{
    ClientConfig,
    client::{WebPkiServerVerifier, danger::ServerCertVerifier},
    sign::{CertifiedKey, SingleCertAndKey},
};

use crate::{
    flags::Flags,
    registry::Reads,
    resource_metrics::{self, Kubelets, Subject},
    server::Server,
    tunnel::{
        address,
        dial::{Target, is_pinned},
        forward,
    },
    watchcache::Entry,
};

/// The ConfigMap in kube-system with the recorded certificate of each node.
const PINS: &str = "trireme-kubelet-certificates";
/// The kubelet's Summary API, without network and file systems.
const SUMMARY: &str = "/stats/summary?only_cpu_and_memory=true";
/// Maximum size of a summary in bytes. A pod takes about 1 kB.
const MAX_SUMMARY_BYTES: usize = 8 << 20;
/// Maximum bytes of a kubelet's error message that are passed on.
const MAX_ERROR_BYTES: usize = 1024;

/// The kubelet of a node.
pub(crate) async fn target(server: &Server, node: &str) -> api::Result<Target> {
    let object = server.get(&server.resource("", "nodes"), "", node).await?;
    if object.label(api::meta::network::SIMULATED_LABEL) == Some("true") {
        return Err(Status::bad_request(format!(
            "node {node} is simulated and runs no containers, so there are no logs, processes or ports to reach"
        )));
    }
    let preferred = &server.config().flags.kubelet_preferred_address_types;
    let Some((host, port)) = address::of_kubelet(&object, preferred) else {
        let known = serde_json::Value::from(object.list_at("status.addresses").to_vec());
        return Err(Status::internal(format!("no preferred addresses found; known addresses: {known}")));
    };
    let pins = server.cached_get(&server.resource("", "configmaps"), "kube-system", PINS);
    let pin = pins.and_then(|pins| Some(pins.map_at("data")?.get(node)?.as_str()?.to_owned()));
    let tls = config(&server.config().flags, pin.clone())
        .map_err(|why| forward::backend_error(format!("error dialing backend: {why}")))?;
    let (server_name, node) = (Some(host.clone()), Some(node.to_owned()));
    let host = address::through_tunnel(&object, &host).unwrap_or(host);
    Ok(Target { host, port, tls: Some(Arc::new(tls)), server_name, node, pin, ..Target::default() })
}

/// The resource usage of nodes or pods, as reported by their kubelets.
pub(crate) async fn usage(server: &Server, resource: &Resource, of: &[Arc<Entry>]) -> Vec<Object> {
    let subjects: Vec<Subject<'_>> = of
        .iter()
        .filter_map(|of| Subject::new(resource, &of.key, &of.uid, of.labels(), |name| of.field(name)))
        .collect();
    let ask = |node: String| async move { summary(server, &node).await };
    resource_metrics::metrics_objects(server.extension::<Kubelets>(), resource, &subjects, ask).await
}

async fn summary(server: &Server, node: &str) -> api::Result<Bytes> {
    let target = target(server, node).await?;
    let request = Request::new(Body::empty());
    let answer = forward::forward(&target, SUMMARY, request, server.stopping()).await?;
    let code = answer.status();
    let body = axum::body::to_bytes(answer.into_body(), MAX_SUMMARY_BYTES).await;
    let body =
        body.map_err(|error| forward::backend_error(format!("cannot read the kubelet's response: {error}")))?;
    match code {
        StatusCode::OK => Ok(body),
        code => {
            let text = String::from_utf8_lossy(&body[..body.len().min(MAX_ERROR_BYTES)]);
            Err(forward::backend_error(format!("the kubelet returned {code}: {}", text.trim())))
        }
    }
}

/// The TLS configuration. The files are read for every connection, so renewed certificates are used at once.
fn config(flags: &Flags, pin: Option<String>) -> Result<ClientConfig, String> {
    let Some(ca) = &flags.kubelet_certificate_authority else {
        return Err("--kubelet-certificate-authority is not set, kubelets cannot be verified".into());
    };
    let say = |error: serve::Error| error.to_string();
    let by_ca = WebPkiServerVerifier::builder_with_provider(
        serve::pem::roots(ca).map_err(say)?.into(),
        serve::crypto::provider(),
    );
    let by_ca = by_ca.build().map_err(|error| error.to_string())?;
    let mut config = serve::with_verifier(move |leaf, chain, name, now| {
        if is_pinned(leaf, pin.as_deref()) {
            Ok(())
        } else {
            by_ca.verify_server_cert(leaf, chain, name, &[], now).map(drop)
        }
    });
    if let (Some(certificate), Some(key)) = (&flags.kubelet_client_certificate, &flags.kubelet_client_key) {
        let (chain, key) = (serve::pem::certs(certificate).map_err(say)?, serve::pem::key(key).map_err(say)?);
        let identity = CertifiedKey::from_der(chain, key, config.crypto_provider());
        let identity = SingleCertAndKey::from(identity.map_err(|error| error.to_string())?);
        config.client_auth_cert_resolver = Arc::new(identity);
    }
    Ok(config)
}
