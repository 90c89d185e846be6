//! Reads the files and devices of this machine that the pure functions of `host_config` need to know.

use std::fs;

use host_base::os::{address, exec};
use host_config::{
    components::{Cluster, Component, Host, Inventory},
    paths::KUBELET_CA_BUNDLE,
    runtime::{NVIDIA_PROGRAM, Runtime},
};
use serde_json::{Map, Value};

pub fn read(cluster: &Cluster, host: &Host) -> Inventory {
    let has = |file| host.paths.pki().join(file).exists();
    let is_dual_stack = cluster.settings.pod_network.is_dual_stack();
    Inventory {
        has_rotated_token_keys: has(pki::TOKEN_KEYS_FILE),
        has_encryption_config: has(pki::ENCRYPTION_CONFIG_FILE),
        has_kubelet_ca: has(KUBELET_CA_BUNDLE),
        has_proxy_conf: host.paths.proxy_conf().exists(),
        has_nvidia: has_nvidia(host.runtime),
        second_address: if is_dual_stack { address::of_other_family(host.address) } else { None },
    }
}

/// The flags that the table of components gives a component on this machine.
pub fn flags(component: &Component, cluster: &Cluster, host: &Host) -> Vec<String> {
    (component.flags)(cluster, host, &read(cluster, host))
}

/// Whether a host with this runtime gets NVIDIA's.
pub(crate) fn has_nvidia(runtime: Runtime) -> bool {
    runtime == Runtime::Containerd && exec::is_installed(NVIDIA_PROGRAM)
}

/// The settings in the kubelet's file; none if it cannot be read.
pub fn kubelet_settings(host: &Host) -> Map<String, Value> {
    let text = fs::read_to_string(host.paths.kubelet_yaml()).unwrap_or_default();
    serde_saphyr::from_str(&text).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use host_config::{
        components::{COMPONENTS, Role},
        paths::HostPaths,
        setup::Setup,
    };

    use super::*;
    use crate::keys;

    #[test]
    fn the_flags_follow_the_files_that_a_master_has() {
        let folder = tempfile::tempdir().unwrap();
        let Setup { cluster, mut host } = Setup::example(Role::Master);
        host.paths = HostPaths::with_config(folder.path());
        let line = || COMPONENTS.iter().flat_map(|one| flags(one, &cluster, &host)).collect::<String>();
        for file in [pki::TOKEN_KEYS_FILE, pki::ENCRYPTION_CONFIG_FILE, KUBELET_CA_BUNDLE] {
            assert!(!line().contains(file), "{file}");
            keys::write(&host.paths.pki(), file, "").unwrap();
            assert!(line().contains(file), "{file}");
        }
    }
}
