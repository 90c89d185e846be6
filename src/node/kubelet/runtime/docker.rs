//! Where Docker with cri-dockerd differs from other runtimes. Its log format is in `logs`.

use std::path::{Path, PathBuf};

use super::cri;

/// The runtime name that cri-dockerd reports.
pub(crate) const NAME: &str = "docker";

/// Docker's log file, if the log path is a symlink to one.
pub(crate) fn log_path(path: &Path) -> Option<PathBuf> {
    std::fs::read_link(path).ok().filter(|target| target.to_string_lossy().ends_with("-json.log"))
}

/// Whether an error means that the container does not exist. cri-dockerd reports this with the gRPC code `Unknown`.
pub(super) fn is_not_found(message: &str) -> bool {
    let id = message.split(": No such container: ").nth(1);
    id.is_some_and(|id| !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

/// Refuses paths with a colon. cri-dockerd joins both paths of a mount and its options with colons, so the mount path
/// `/data:rshared` would get bidirectional propagation, which only privileged containers may have.
pub(crate) fn check_mounts(mounts: &[cri::Mount]) -> Result<(), String> {
    let mut paths = mounts.iter().flat_map(|mount| [&mount.container_path, &mount.host_path]);
    match paths.find(|path| path.contains(':')) {
        Some(path) => Err(format!("Docker cannot mount {path:?}: the path must not contain a colon")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_container_is_recognized() {
        for (message, expect) in [
            ("Error response from daemon: No such container: 3f2a", true),
            ("failed to inspect container \"3f2a\": Error: No such container: 3f2a", true),
            ("[Error: No such container: 3f2a, failed to remove the checkpoint]", false),
            ("Error response from daemon: No such image: web:1", false),
        ] {
            assert_eq!(is_not_found(message), expect, "{message}");
        }
    }

    #[test]
    fn a_path_cannot_add_mount_options() {
        let check = |host: &str, inside: &str| {
            check_mounts(&[cri::Mount {
                host_path: host.into(),
                container_path: inside.into(),
                ..Default::default()
            }])
        };
        assert_eq!(check("/srv", "/data"), Ok(()));
        assert!(check("/srv", "/data:rshared").unwrap_err().contains("\"/data:rshared\""));
        assert!(check("/etc:/data", "rw").is_err());
    }
}
