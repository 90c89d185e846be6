//! The containerd instance of each node: its configuration, and image imports.

use std::path::Path;

use machine::runtime::{cni_plugin_directory, import_into_containerd};

use crate::layout::Layout;
use crate::{Host, Result, exec, gateway::config::REGISTRIES, images};

/// containerd's configuration. `restrict_oom_score_adj` is set because some machines do not let root lower an OOM
/// score, which makes runc fail. Pods' network namespaces are mounted in the state folder, so that they are removed
/// with the host.
pub(crate) fn config(layout: &Layout, host: &Host) -> String {
    format!(
        r#"version = 2
root = "{root}"
state = "{state}"
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.btrfs", "io.containerd.snapshotter.v1.zfs", "io.containerd.snapshotter.v1.aufs", "io.containerd.snapshotter.v1.devmapper", "io.containerd.internal.v1.tracing", "io.containerd.tracing.processor.v1.otlp"]
[grpc]
  address = "{socket}"
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "{pause}"
  restrict_oom_score_adj = true
  netns_mounts_under_state_dir = true
  stream_server_address = "127.0.0.1"
  stream_server_port = "0"
  [plugins."io.containerd.grpc.v1.cri".registry]
    config_path = "{registries}"
  [plugins."io.containerd.grpc.v1.cri".cni]
    bin_dir = "{plugins}"
    conf_dir = "{cni}"
    max_conf_num = 1
  [plugins."io.containerd.grpc.v1.cri".containerd]
    snapshotter = "overlayfs"
    default_runtime_name = "runc"
    [plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
      runtime_type = "io.containerd.runc.v2"
      [plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc.options]
        SystemdCgroup = false
        Root = "{runc}"
"#,
        root = host.path("containerd/root"),
        state = host.path("containerd/state"),
        socket = host.path("containerd.sock"),
        cni = host.path("cni/net.d"),
        plugins = cni_plugin_directory(),
        runc = host.path("containerd/state/runc"),
        registries = layout.balancer().path(REGISTRIES),
        pause = images::PAUSE,
    )
}

/// The state that a real host keeps in memory or in `/run`, and loses in a reboot.
pub(crate) const RUN_STATE: [&str; 4] =
    ["containerd/state", "containerd.sock", "containerd.sock.ttrpc", "network-policy"];

/// Whether containerd responds on its socket.
pub(crate) fn ready(host: &Host) -> bool {
    Path::new(&host.path("containerd.sock")).exists()
        && exec::output("ctr", &["-a", &host.path("containerd.sock"), "version"])
            .is_ok_and(|o| o.status.success())
}

/// Imports an archive into containerd's namespace `k8s.io`, which the kubelet uses.
pub(crate) fn import(host: &Host, archive: &Path) -> Result<()> {
    Ok(import_into_containerd(&host.folder.join("containerd.sock"), archive)?)
}

/// The images in containerd's namespace `k8s.io`.
pub(crate) fn images(host: &Host) -> Result<Vec<String>> {
    let socket = host.path("containerd.sock");
    let list = exec::run("ctr", &["-a", &socket, "-n", "k8s.io", "images", "list", "-q"])?;
    Ok(list.lines().map(str::to_string).collect())
}
