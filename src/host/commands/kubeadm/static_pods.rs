//! Stops kubeadm's control plane on this host. etcd's data directory is never opened.

use std::path::PathBuf;

use host_base::{Result, StepProgress, os::files, waiting::wait};
use host_config::{components::API_PORT, paths::HostPaths};
use machine::preflight::is_port_in_use;

/// A static pod's name, and those of its ports that Trireme needs.
pub(crate) type StaticPod = (&'static str, &'static [u16]);

/// The programs that write to etcd.
pub(crate) const ETCD_CLIENTS: &[StaticPod] =
    &[("kube-controller-manager", &[10257]), ("kube-scheduler", &[10259]), ("kube-apiserver", &[API_PORT])];
pub(crate) const ETCD: &[StaticPod] = &[("etcd", &[2379, 2380, 2381])];

fn manifest(name: &str) -> PathBuf {
    HostPaths::standard().manifests().join(format!("{name}.yaml"))
}

/// The ports of those of these pods that this host has a manifest for.
pub(crate) fn ports(pods: &[StaticPod]) -> Vec<u16> {
    pods.iter().filter(|(name, _)| manifest(name).exists()).flat_map(|(_, ports)| *ports).copied().collect()
}

/// Whether this host has a kubelet that Trireme did not set up.
pub(crate) fn has_kubelet() -> bool {
    HostPaths::standard().kubelet_yaml().exists() || is_port_in_use(&10250)
}

/// Removes the manifests of these pods, and waits until the kubelet has stopped them.
pub(crate) async fn stop(pods: &[StaticPod], progress: &mut StepProgress) -> Result<()> {
    let ports = ports(pods);
    pods.iter().try_for_each(|(name, _)| files::remove(&manifest(name)))?;
    let look = async || match ports.iter().copied().find(is_port_in_use) {
        Some(port) => Err(format!("port {port} is still in use")),
        None => Ok(()),
    };
    wait("the kubelet to stop the static pods", "journalctl -u kubelet has details", progress, look).await
}
