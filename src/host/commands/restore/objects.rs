//! Brings the objects of a restored cluster in line with its new master.

use std::{net::IpAddr, time::Duration};

use cluster::nodes;
use futures::future::join_all;
use host_base::{Error, Result, os::address};
use host_config::components::Host;
use k8s_openapi::api::{
    apps::v1::DaemonSet,
    core::v1::{ConfigMap, Node},
};
use kube::{
    Api, Client, ResourceExt,
    api::{ListParams, Patch, PatchParams},
};
use meta::rules::hosts::MASTER_LABEL;
use serde_json::json;
use tokio::{net::TcpStream, time::timeout};

const KUBELET_PORT: u16 = 10250;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The name of kubeadm's ConfigMap and DaemonSet in kube-system, and the ConfigMap's key that names the API.
const KUBE_PROXY: &str = "kube-proxy";
const KUBECONFIG_KEY: &str = "kubeconfig.conf";
/// The annotation with the endpoint that a restore has given kube-proxy. A new value restarts its pods.
const ENDPOINT_ANNOTATION: &str = "trireme.io/endpoint";

/// Deletes the Nodes of former masters, so that their pods are replaced at once. A Node whose kubelet runs is kept,
/// because its pods run too. Returns the names of the deleted Nodes.
pub(super) async fn delete_dead_masters(client: &Client, host: &Host) -> Result<Vec<String>> {
    let selector = ListParams::default().labels(MASTER_LABEL);
    let all = Api::<Node>::all(client.clone()).list(&selector).await.map_err(Error::api("list the nodes"))?;
    let others = all.iter().filter(|node| node.name_any() != host.name);
    let dead = join_all(others.map(async |node| (!has_kubelet(node, host).await).then(|| node.name_any())));
    let dead: Vec<String> = dead.await.into_iter().flatten().collect();
    for name in &dead {
        nodes::delete(client, name, nodes::Containers::MayRun).await?;
    }
    Ok(dead)
}

async fn has_kubelet(node: &Node, host: &Host) -> bool {
    let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
    for address in addresses.filter_map(|one| one.address.parse::<IpAddr>().ok()) {
        // This host's own kubelet serves another Node.
        let is_replaced = host.is_master_node() && address::is_local(address);
        let connect = timeout(CONNECT_TIMEOUT, TcpStream::connect((address, KUBELET_PORT)));
        if !is_replaced && matches!(connect.await, Ok(Ok(_))) {
            return true;
        }
    }
    false
}

/// Points the kube-proxy of a cluster that was taken over to `endpoint` if it names one of the `former` URLs, and
/// restarts its pods.
pub(super) async fn redirect_kube_proxy(client: &Client, former: &[String], endpoint: &str) -> Result<()> {
    let failed = || Error::api("point the ConfigMap kube-system/kube-proxy to the new endpoint");
    let maps: Api<ConfigMap> = Api::namespaced(client.clone(), "kube-system");
    let Some(map) = maps.get_opt(KUBE_PROXY).await.map_err(failed())? else { return Ok(()) };
    let Some(text) = map.data.as_ref().and_then(|data| data.get(KUBECONFIG_KEY)) else { return Ok(()) };
    let metadata = json!({"annotations": {ENDPOINT_ANNOTATION: endpoint}});
    if let Some(text) = with_server(text, former, endpoint) {
        let patch = Patch::Merge(json!({"metadata": metadata, "data": {KUBECONFIG_KEY: text}}));
        maps.patch(KUBE_PROXY, &PatchParams::default(), &patch).await.map_err(failed())?;
    } else if map.annotations().get(ENDPOINT_ANNOTATION).is_none_or(|url| url != endpoint) {
        return Ok(());
    }
    let patch = Patch::Merge(json!({"spec": {"template": {"metadata": metadata}}}));
    let sets: Api<DaemonSet> = Api::namespaced(client.clone(), "kube-system");
    match sets.patch(KUBE_PROXY, &PatchParams::default(), &patch).await {
        Err(kube::Error::Api(status)) if status.is_not_found() => Ok(()),
        patched => patched.map(drop).map_err(failed()),
    }
}

/// A kubeconfig as kubeadm writes it, with `server` in place of one of the `former` ones; `None` if it has another.
fn with_server(kubeconfig: &str, former: &[String], server: &str) -> Option<String> {
    let old = kubeconfig.lines().find_map(|line| line.trim().strip_prefix("server:"))?.trim();
    (old != server && former.iter().any(|url| url == old)).then(|| kubeconfig.replace(old, server))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_former_server_is_replaced() {
        let text =
            |host: &str| format!("clusters:\n- cluster:\n    server: https://{host}:6443\n  name: default\n");
        let former = ["https://m1:6443", "https://m2:6443"].map(String::from);
        let moved = |host| with_server(&text(host), &former, "https://m2:6443");
        assert_eq!([moved("m1"), moved("m2"), moved("balancer")], [Some(text("m2")), None, None]);
    }
}
