//! The flags of the kubelet and of kube-proxy.

use super::{Cluster, Host, Inventory, flags, text, wildcard};
use crate::{
    paths::{CLUSTER_IPS_FILE, SharedMachine},
    runtime,
    settings::{NetworkPlugin, Tunnel},
};

pub(super) fn kubelet(cluster: &Cluster, host: &Host, found: &Inventory) -> Vec<String> {
    let paths = &host.paths;
    let is_our_network = cluster.settings.network_plugin == NetworkPlugin::Trireme;
    let mut words = flags(&[
        ("kubeconfig", text(&host.paths.kubelet_conf())),
        ("bootstrap-kubeconfig", text(&host.paths.bootstrap_conf())),
        ("config", text(&paths.kubelet_yaml())),
        ("container-runtime-endpoint", format!("unix://{}", paths.runtime.display())),
        ("hostname-override", host.name.clone()),
        ("node-ip", node_addresses(host, found)),
        ("root-dir", text(&paths.kubelet)),
        ("cert-dir", text(&paths.kubelet_pki())),
        ("cni-conf-dir", if is_our_network { text(&paths.cni) } else { String::new() }),
        ("cni-data-dir", text(&paths.cni_data)),
    ]);
    words.extend(wildcard("address", host));
    if let Some(SharedMachine { cgroup, boot_id, .. }) = &paths.shared_machine {
        words.extend(flags(&[("cgroup-root", cgroup.clone()), ("boot-id-file", text(boot_id))]));
    } else if found.has_nvidia {
        words.push(format!("--node-labels={}=true", runtime::NVIDIA_LABEL));
    }
    words
        .extend(is_our_network.then(|| format!("--network-policy-gate-file={}", text(&paths.policy_gate()))));
    words
}

/// The host's address and, in a dual-stack cluster, one of the other family if its interface has one.
fn node_addresses(host: &Host, found: &Inventory) -> String {
    found
        .second_address
        .map_or_else(|| host.address.to_string(), |second| format!("{},{second}", host.address))
}

pub(super) fn proxy(cluster: &Cluster, host: &Host, found: &Inventory) -> Vec<String> {
    let kubeconfig = if found.has_proxy_conf { host.paths.proxy_conf() } else { host.paths.kubelet_conf() };
    let mut words = flags(&[
        ("kubeconfig", text(&kubeconfig)),
        ("hostname-override", host.name.clone()),
        ("cluster-cidr", cluster.settings.pod_network.to_string()),
        ("service-cluster-ip-range", cluster.settings.service_network.to_string()),
        ("network-policy-gate-file", text(&host.paths.policy_gate())),
    ]);
    let is_our_network = cluster.settings.network_plugin == NetworkPlugin::Trireme;
    if !is_our_network {
        words.extend(["--manage-routes=false", "--enforce-network-policy=false"].map(String::from));
    } else if host.paths.shared_machine.is_none() {
        // Pod addresses are not routable outside the cluster.
        words.push("--masquerade-pods=true".into());
        words.push(format!("--cluster-ips-file={CLUSTER_IPS_FILE}"));
    }
    if !cluster.settings.pod_tunnel.is_none() {
        words.push(format!("--pod-tunnel={}", cluster.settings.pod_tunnel.name()));
    }
    words.extend(
        cluster.settings.standby_tunnel().map(|tunnel| format!("--standby-pod-tunnel={}", tunnel.name())),
    );
    if cluster.settings.has_tunnel(Tunnel::Wireguard) {
        let folder = if host.is_node() { host.paths.kubelet_pki() } else { host.paths.pki() };
        words.extend(flags(&[("wireguard-key-file", text(&folder.join("wireguard.key")))]));
        words.extend(
            host.is_node().then(|| format!("--node-kubeconfig={}", text(&host.paths.kubelet_conf()))),
        );
    }
    // A sandbox has no cluster-info.
    if !host.is_node() && is_our_network && host.paths.shared_machine.is_none() {
        words.extend(flags(&[
            ("master-addresses", node_addresses(host, found)),
            ("node-kubeconfig", text(&host.paths.admin_conf())),
        ]));
    }
    if !cluster.settings.service_proxy {
        words.push("--proxy-services=false".into());
    }
    words
}
