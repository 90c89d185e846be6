//! Records the serving certificates of the old cluster's kubelets.
//!
//! These kubelets usually sign their own certificates, which Kubernetes' API server does not verify. Trireme's
//! API server verifies every kubelet, and accepts the certificate that is recorded for its node.

use std::{collections::BTreeMap, time::Duration};

use cluster::api::apply;
use futures::{StreamExt, stream};
use host_base::{Error, Result};
use k8s_openapi::api::core::v1::Node;
use kube::{Api, Client, ResourceExt, api::ListParams};
use rustls::pki_types::ServerName;
use serde_json::json;
use sha2::{Digest, Sha256};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// The ConfigMap in kube-system that the API server reads.
const CONFIG_MAP_NAME: &str = "trireme-kubelet-certificates";
/// The timeout for one kubelet.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const CONCURRENCY: usize = 64;

/// Records the certificates of all nodes but `own`. Returns the nodes that did not respond.
pub(crate) async fn record(client: &Client, own: Option<&str>) -> Result<Vec<String>> {
    let nodes = Api::<Node>::all(client.clone()).list(&ListParams::default()).await;
    let nodes = nodes.map_err(Error::api("list nodes"))?.items;
    let ask = |node: Node| async move {
        (node.name_any(), tokio::time::timeout(CONNECT_TIMEOUT, fingerprint(&node)).await.ok().flatten())
    };
    let others = nodes.into_iter().filter(|node| node.metadata.name.as_deref() != own);
    let found: BTreeMap<_, _> = stream::iter(others).map(ask).buffer_unordered(CONCURRENCY).collect().await;
    let (data, silent): (BTreeMap<_, _>, BTreeMap<_, _>) =
        found.into_iter().partition(|(_, sum)| sum.is_some());
    let metadata = json!({"name": CONFIG_MAP_NAME, "namespace": "kube-system"});
    let manifest = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data});
    apply(client, &manifest.to_string()).await?;
    Ok(silent.into_keys().collect())
}

/// The SHA-256 of the certificate that a node's kubelet presents.
async fn fingerprint(node: &Node) -> Option<String> {
    let status = node.status.as_ref()?;
    let addresses = status.addresses.as_ref()?;
    let of_type = |wanted: &str| addresses.iter().find(|address| address.type_ == wanted);
    let host = ["InternalIP", "Hostname", "ExternalIP"].into_iter().find_map(of_type)?.address.clone();
    let port = u16::try_from(status.daemon_endpoints.as_ref()?.kubelet_endpoint.as_ref()?.port).ok()?;
    let stream = TcpStream::connect((host.as_str(), port)).await.ok()?;
    let stream = TlsConnector::from(serve::unverified()).connect(ServerName::try_from(host).ok()?, stream);
    let stream = stream.await.ok()?;
    Some(hex::encode(Sha256::digest(stream.get_ref().1.peer_certificates()?.first()?)))
}
