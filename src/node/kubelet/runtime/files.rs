//! The files that a runtime makes for a container outside its writable layer. The runtime's statistics omit them.

use std::path::{Path, PathBuf};

use serde_json::Value;

use super::cri;

/// Paths on the node that a container can write.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Files {
    /// The volumes that its image declares, and with Docker its log.
    pub(crate) own: Vec<PathBuf>,
    /// The files of its sandbox, such as `/etc/resolv.conf` and `/etc/hostname`.
    pub(crate) shared: Vec<PathBuf>,
}

impl Files {
    /// Reads a container's verbose status.
    pub(super) fn of(answer: cri::ContainerStatusResponse, sandbox: &str) -> Self {
        let status = answer.status.unwrap_or_default();
        if let Some(log) = super::docker::log_path(Path::new(&status.log_path)) {
            return Self::of_docker(&status, &log, sandbox).unwrap_or_default();
        }
        let info = answer.info.get("info").and_then(|text| serde_json::from_str::<Value>(text).ok());
        let info = info.unwrap_or_default();
        // containerd and CRI-O name their directories after the IDs.
        let below = |id: &str| {
            let mounts = info["runtimeSpec"]["mounts"].as_array().into_iter().flatten();
            let on_disk = mounts.filter(|mount| mount["destination"] != "/dev/shm");
            let sources = on_disk.filter_map(|mount| mount["source"].as_str()).map(PathBuf::from);
            sources.filter(|source| source.iter().any(|part| part == id)).collect()
        };
        Self { own: below(&status.id), shared: below(sandbox) }
    }

    /// Docker's log is `ROOT/containers/ID/ID-json.log`, and a volume is `ROOT/volumes/NAME/_data`.
    fn of_docker(status: &cri::ContainerStatus, log: &Path, sandbox: &str) -> Option<Self> {
        let container = log.parent()?;
        let volumes = container.parent()?.with_file_name("volumes");
        let mounts = status.mounts.iter().map(|mount| PathBuf::from(&mount.host_path));
        let declared = mounts.filter(|path| path.ancestors().nth(2) == Some(&volumes));
        Some(Self {
            own: declared.chain([container.to_owned()]).collect(),
            shared: vec![container.with_file_name(sandbox)],
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dockers_files_are_found_beside_its_log() {
        let mount = |path: &str| cri::Mount { host_path: path.into(), ..Default::default() };
        let mounts = ["/docker/volumes/9/_data", "/docker/volumes", "/srv"].map(mount).into();
        let status = cri::ContainerStatus { mounts, ..Default::default() };
        let files = Files::of_docker(&status, Path::new("/docker/containers/c/c-json.log"), "s").unwrap();
        assert_eq!(files.own, ["/docker/volumes/9/_data", "/docker/containers/c"].map(PathBuf::from));
        assert_eq!(files.shared, [Path::new("/docker/containers/s")]);
    }
}
