//! Connections to a node's kubelet: its address, this server's client certificate, and the CA that verifies
//! the kubelet.

use std::sync::Arc;

use api::{Object, Resource, meta::status::Status};
use axum::{body::Body, extract::Request};
use bytes::Bytes;
use http::StatusCode;
use rustls::ClientConfig;

use crate::{
    flags::Flags,
    registry::Reads,
    resource_metrics::{self, Kubelets, Subject},
    server::Server,
    tunnel::{address, dial::Target, forward},
    watchcache::Entry,
};

/// The kubelet's Summary API, without network and file systems.
const SUMMARY: &str = "/stats/summary?only_cpu_and_memory=true";
/// Maximum size of a summary in bytes. A pod takes about 1 kB.
const LARGEST: usize = 8 << 20;
/// Maximum bytes of a kubelet's error message that are passed on.
const ERROR_LIMIT: usize = 1024;

/// The kubelet of a node.
pub(crate) async fn target(server: &Server, node: &str) -> api::Result<Target> {
    let object = server.get(&server.resource("", "nodes"), "", node).await?;
    let preferred = &server.config().flags.kubelet_preferred_address_types;
    let Some((host, port)) = address::of_kubelet(&object, preferred) else {
        let known = serde_json::Value::from(object.list_at("status.addresses").to_vec());
        return Err(Status::internal(format!("no preferred addresses found; known addresses: {known}")));
    };
    let tls = config(&server.config().flags)
        .map_err(|why| forward::failed(format!("error dialing backend: {why}")))?;
    Ok(Target { host, port, tls: Some(Arc::new(tls)), node: Some(node.to_owned()), ..Target::default() })
}

/// The resource usage of nodes or pods, as reported by their kubelets.
pub(crate) async fn usage(server: &Server, resource: &Resource, of: &[Arc<Entry>]) -> Vec<Object> {
    let subjects: Vec<Subject<'_>> = of
        .iter()
        .filter_map(|of| Subject::new(resource, &of.key, &of.uid, of.labels(), |name| of.field(name)))
        .collect();
    let ask = |node: String| async move { summary(server, &node).await };
    resource_metrics::figures(server.extension::<Kubelets>(), resource, &subjects, ask).await
}

async fn summary(server: &Server, node: &str) -> api::Result<Bytes> {
    let target = target(server, node).await?;
    let request = Request::new(Body::empty());
    let answer = forward::forward(&target, SUMMARY, request, server.stopping()).await?;
    let code = answer.status();
    let body = axum::body::to_bytes(answer.into_body(), LARGEST).await;
    let body =
        body.map_err(|error| forward::failed(format!("cannot read the kubelet's response: {error}")))?;
    match code {
        StatusCode::OK => Ok(body),
        code => {
            let text = String::from_utf8_lossy(&body[..body.len().min(ERROR_LIMIT)]);
            Err(forward::failed(format!("the kubelet returned {code}: {}", text.trim())))
        }
    }
}

/// The TLS configuration. The files are read for every connection, so renewed certificates are used at once.
fn config(flags: &Flags) -> Result<ClientConfig, String> {
    let Some(ca) = &flags.kubelet_certificate_authority else {
        return Err("--kubelet-certificate-authority is not set, kubelets cannot be verified".into());
    };
    let say = |error: serve::Error| error.to_string();
    let builder = ClientConfig::builder().with_root_certificates(serve::pem::roots(ca).map_err(say)?);
    let (Some(certificate), Some(key)) = (&flags.kubelet_client_certificate, &flags.kubelet_client_key)
    else {
        return Ok(builder.with_no_client_auth());
    };
    let (chain, key) = (serve::pem::certs(certificate).map_err(say)?, serve::pem::key(key).map_err(say)?);
    builder.with_client_auth_cert(chain, key).map_err(|error| error.to_string())
}
