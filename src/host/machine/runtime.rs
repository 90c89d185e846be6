//! The container runtime of a node: preflight checks, setup, image import and removal of pods.

mod cni_plugins;
mod containerd;
pub(crate) mod containerd_config;
pub(crate) mod devices;
mod docker;
mod findings;
mod layers;
mod socket;

use std::{fs, path::Path};

use crate::{Error, Result, Steps, config::runtime::Runtime, machine::images, os::exec};
pub(crate) use findings::Findings;

/// Where the archives of the pause and DNS images are kept.
pub(crate) const ARCHIVE_DIR: &str = "/var/lib/trireme/images";

/// The names of those images, and of their archives.
const BUILT_IN: [(&str, &str); 2] = [(images::PAUSE, "pause.tar"), (images::DNS, "dns.tar")];

impl Runtime {
    /// Checks whether the runtime at `socket` can run pods. Changes nothing.
    pub(crate) fn problems(self, socket: &Path) -> Findings {
        match self {
            Self::Containerd => containerd::check(socket),
            Self::Docker => docker::check(socket),
            Self::Other => {
                let advice = "start it, or correct --container-runtime-endpoint";
                let problem =
                    socket::name(socket).err().map(|error| format!("{}: {advice}", error.with_cause()));
                Findings { problems: problem.into_iter().collect(), ..Findings::default() }
            }
        }
    }

    /// Configures and starts the runtime of a host that is becoming a node, and imports the pause and DNS images. The
    /// kubelet must not be running: it reads the runtime's cgroup driver only at its start.
    pub(crate) fn prepare(self, socket: &Path, kubelet: &Path, steps: &Steps) -> Result<()> {
        match self {
            Self::Containerd => steps.step("containerd", |progress| containerd::start(socket, progress))?,
            Self::Docker => steps.step("Docker and cri-dockerd", |_| docker::start())?,
            Self::Other => {}
        }
        self.update_images(socket, kubelet, steps)
    }

    /// Imports the pause and DNS images of this program. The pause image is also tagged with the name that the runtime
    /// expects, so that pods start without a registry.
    pub(crate) fn update_images(self, socket: &Path, kubelet: &Path, steps: &Steps) -> Result<()> {
        steps.step("images", |progress| {
            // A packaged binary has its build time as mtime, so an archive of the previous release may look
            // newer.
            for (_, archive) in BUILT_IN {
                let _ = fs::remove_file(Path::new(ARCHIVE_DIR).join(archive));
            }
            let runtime = self.identify(socket)?;
            let is_update = runtime.has_image(socket, images::PAUSE)?;
            runtime.import_built_in(socket, kubelet)?;
            if is_update {
                runtime.repair_files(socket, &BUILT_IN.map(|(name, _)| name))?;
            }
            match runtime {
                Self::Containerd => {
                    let name = containerd::pause_name(socket::sandbox_image(socket).ok().flatten());
                    name.map_or(Ok(()), |name| containerd::tag_pause(socket, &name))
                }
                Self::Docker => docker::tag_pause(socket::sandbox_image(socket)?),
                Self::Other => {
                    progress
                        .note(&format!("warning: {}", unsupported(&Path::new(ARCHIVE_DIR).join("dns.tar"))));
                    Ok(())
                }
            }
        })
    }

    /// Imports the pause and DNS images again if the runtime has lost them, and tags the pause image if the runtime
    /// expects it under a new name, as containerd does after an upgrade.
    pub(crate) fn repair_images(self, socket: &Path, kubelet: &Path) -> Result<()> {
        socket::remove_unsynced_images(socket, kubelet)?;
        let runtime = self.identify(socket)?;
        let has = |name: &str| runtime.has_image(socket, name);
        if !has(images::PAUSE)? || !has(images::DNS)? {
            runtime.import_built_in(socket, kubelet)?;
        }
        match runtime {
            Self::Containerd => match containerd::pause_name(socket::sandbox_image(socket)?) {
                Some(name) if !has(&name)? => containerd::tag_pause(socket, &name),
                _ => Ok(()),
            },
            Self::Docker => docker::tag_pause(socket::sandbox_image(socket)?),
            Self::Other => Ok(()),
        }
    }

    fn import_built_in(self, socket: &Path, kubelet: &Path) -> Result<()> {
        let program = std::env::current_exe().map_err(Error::file("find", "this program"))?;
        images::ensure(Path::new(ARCHIVE_DIR), &program, false, |archive| match self {
            Self::Other => Ok(()),
            _ => self.import(socket, kubelet, archive),
        })
    }

    fn has_image(self, socket: &Path, name: &str) -> Result<bool> {
        match self {
            Self::Containerd => containerd::has_image(socket, name),
            Self::Docker => Ok(docker::has_image(name)),
            Self::Other => Ok(true),
        }
    }

    /// Writes the files of these images again that a power cut has truncated. An import keeps the layers that exist.
    pub(crate) fn repair_files(self, socket: &Path, names: &[impl AsRef<str>]) -> Result<()> {
        if self.identify(socket)? != Self::Containerd {
            return Ok(());
        }
        names.iter().try_for_each(|name| layers::repair(socket, name.as_ref()))
    }

    /// Whether the runtime at `socket` answers.
    pub(crate) fn answers(socket: &Path) -> bool {
        socket::name(socket).is_ok()
    }

    /// Imports the images of an archive, and syncs them. `kubelet` is the kubelet's folder.
    pub(crate) fn import(self, socket: &Path, kubelet: &Path, archive: &Path) -> Result<()> {
        // An absolute path cannot be mistaken for an option.
        let archive = std::path::absolute(archive).map_err(Error::file("find", archive))?;
        match self.identify(socket)? {
            Self::Containerd => {
                socket::write_images(socket, kubelet, || containerd::import(socket, &archive))
            }
            Self::Docker => socket::write_images(socket, kubelet, || docker::import(&archive)),
            Self::Other => Err(unsupported(&archive)),
        }
    }

    /// The directories in which the runtime looks for CNI plugins; empty for a runtime that looks in
    /// `/opt/cni/bin`.
    pub(crate) fn cni_directories(self) -> Vec<String> {
        match self {
            Self::Containerd => containerd::cni_directories(&containerd_config::dump().unwrap_or_default()),
            Self::Docker | Self::Other => Vec::new(),
        }
    }

    /// Removes all pods. Other containers of Docker or containerd keep running.
    pub(crate) fn remove_pods(self, socket: &Path) -> Result<()> {
        // The containers of a stopped containerd keep running, and write to their volumes.
        if self == Self::Containerd && !Self::answers(socket) {
            let _ = exec::run("systemctl", &["start", "containerd"]);
        }
        if !socket.exists() {
            return Ok(());
        }
        // The CRI refuses to remove a pod whose network it cannot release.
        socket::remove_pods(socket).or_else(|error| match self {
            Self::Containerd => containerd::remove_containers(socket),
            Self::Docker => docker::remove_containers(),
            Self::Other => Err(error),
        })
    }

    /// Recognizes containerd and Docker when only their socket was given.
    fn identify(self, socket: &Path) -> Result<Self> {
        if self != Self::Other {
            return Ok(self);
        }
        Ok(match socket::name(socket)?.as_str() {
            "containerd" => Self::Containerd,
            "docker" => Self::Docker,
            _ => Self::Other,
        })
    }
}

fn unsupported(archive: &Path) -> Error {
    let archive = archive.display();
    Error::Refused(format!(
        "the CRI cannot import images: load {archive} with the container runtime's own tool (for CRI-O: podman load \
         --input {archive})"
    ))
}
