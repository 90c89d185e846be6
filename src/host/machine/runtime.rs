//! The container runtime of a node: preflight checks, setup, image import and removal of pods.

pub(crate) mod cni_plugins;
pub(crate) mod containerd;
pub(crate) mod containerd_config;
pub mod devices;
mod docker;
pub(crate) mod docker_logs;
mod findings;
mod layers;
mod socket;

use std::{fs, path::Path};

use host_base::{Error, Result, Steps, os::exec};
use host_config::{components::Host, paths::BUILT_IN_IMAGES_DIR, runtime::Runtime};

use crate::{image_archive, images};
pub use cni_plugins::installed as cni_plugin_directory;
pub use containerd::import as import_into_containerd;
pub use findings::Findings;
pub(crate) use findings::Preparation;

/// The names of those images, and of their archives.
const BUILT_IN: [(&str, &str); 2] = [(images::PAUSE, "pause.tar"), (images::DNS, "dns.tar")];

/// A host's container runtime.
#[derive(Clone, Copy)]
pub struct NodeRuntime<'a> {
    kind: Runtime,
    socket: &'a Path,
    /// The kubelet's folder, which has the record of unsynced images.
    kubelet: &'a Path,
}

impl<'a> NodeRuntime<'a> {
    pub fn of(host: &'a Host) -> Self {
        Self { kind: host.runtime, socket: &host.paths.runtime, kubelet: &host.paths.kubelet }
    }

    /// Checks whether the runtime can run pods. Changes nothing.
    pub fn problems(self) -> Findings {
        match self.kind {
            Runtime::Containerd => containerd::check(self.socket),
            Runtime::Docker => {
                let mut found = docker::check(self.socket);
                found.changes.extend(docker_logs::change());
                found
            }
            Runtime::Other => {
                let advice = "start it, or correct --container-runtime-endpoint";
                let problem =
                    socket::name(self.socket).err().map(|error| format!("{}: {advice}", error.with_cause()));
                Findings { problems: problem.into_iter().collect(), ..Findings::default() }
            }
        }
    }

    /// The changes that the runtime of a host needs when that becomes a node.
    pub(crate) fn preparation(self) -> Preparation {
        match self.kind {
            Runtime::Containerd => containerd::preparation(self.socket),
            Runtime::Docker => docker::preparation(),
            Runtime::Other => Preparation::default(),
        }
    }

    /// Imports the pause and DNS images of this program. The pause image is also tagged with the name that the runtime
    /// expects, so that pods start without a registry.
    pub fn update_images(self, steps: &Steps) -> Result<()> {
        steps.step("images", |progress| {
            // A packaged binary has its build time as mtime, so an archive of the replaced program may look
            // newer.
            for (_, archive) in BUILT_IN {
                let _ = fs::remove_file(Path::new(BUILT_IN_IMAGES_DIR).join(archive));
            }
            let runtime = self.identify()?;
            let is_update = runtime.has_image(images::PAUSE)?;
            runtime.import_built_in()?;
            if is_update {
                runtime.repair_files(&BUILT_IN.map(|(name, _)| name))?;
            }
            match runtime.kind {
                Runtime::Containerd => {
                    let name = containerd::pause_name(socket::sandbox_image(self.socket).ok().flatten());
                    name.map_or(Ok(()), |name| containerd::tag_pause(self.socket, &name))
                }
                Runtime::Docker => docker::tag_pause(socket::sandbox_image(self.socket)?),
                Runtime::Other => {
                    progress.note(&format!(
                        "warning: {}",
                        unsupported(&Path::new(BUILT_IN_IMAGES_DIR).join("dns.tar"))
                    ));
                    Ok(())
                }
            }
        })
    }

    /// Imports the pause and DNS images again if the runtime has lost them, and tags the pause image if the runtime
    /// expects it under a new name, as containerd does after an upgrade.
    pub fn repair_images(self) -> Result<()> {
        socket::remove_unsynced_images(self.socket, self.kubelet)?;
        let runtime = self.identify()?;
        let has = |name: &str| runtime.has_image(name);
        if !has(images::PAUSE)? || !has(images::DNS)? {
            runtime.import_built_in()?;
        }
        match runtime.kind {
            Runtime::Containerd => match containerd::pause_name(socket::sandbox_image(self.socket)?) {
                Some(name) if !has(&name)? => containerd::tag_pause(self.socket, &name),
                _ => Ok(()),
            },
            Runtime::Docker => docker::tag_pause(socket::sandbox_image(self.socket)?),
            Runtime::Other => Ok(()),
        }
    }

    fn import_built_in(self) -> Result<()> {
        let program = std::env::current_exe().map_err(Error::file("find", "this program"))?;
        images::ensure(Path::new(BUILT_IN_IMAGES_DIR), &program, false, |archive| match self.kind {
            Runtime::Other => Ok(()),
            _ => self.import(archive),
        })
    }

    fn has_image(self, name: &str) -> Result<bool> {
        match self.kind {
            Runtime::Containerd => containerd::has_image(self.socket, name),
            Runtime::Docker => Ok(docker::has_image(name)),
            Runtime::Other => Ok(true),
        }
    }

    /// Writes the files of these images again that a power cut has truncated. An import keeps the layers that exist.
    pub(crate) fn repair_files(self, names: &[impl AsRef<str>]) -> Result<()> {
        if self.identify()?.kind != Runtime::Containerd {
            return Ok(());
        }
        names.iter().try_for_each(|name| layers::repair(self.socket, name.as_ref()))
    }

    /// Whether the runtime answers.
    pub fn answers(self) -> bool {
        socket::name(self.socket).is_ok()
    }

    /// Imports the images of an archive, and syncs them.
    pub fn import(self, archive: &Path) -> Result<()> {
        // An absolute path cannot be mistaken for an option.
        let archive = std::path::absolute(archive).map_err(Error::file("find", archive))?;
        let names = image_archive::names_in(&archive, &archive)?;
        match self.identify()?.kind {
            Runtime::Containerd => socket::write_images(self.socket, self.kubelet, &names, || {
                containerd::import(self.socket, &archive)
            }),
            Runtime::Docker => {
                socket::write_images(self.socket, self.kubelet, &names, || docker::import(&archive))
            }
            Runtime::Other => Err(unsupported(&archive)),
        }
    }

    /// The directories in which the runtime looks for CNI plugins; empty for a runtime that looks in
    /// `/opt/cni/bin`.
    pub(crate) fn cni_directories(self) -> Vec<String> {
        match self.kind {
            Runtime::Containerd => {
                containerd::cni_directories(&containerd_config::dump().unwrap_or_default())
            }
            Runtime::Docker | Runtime::Other => Vec::new(),
        }
    }

    /// Removes all pods. Other containers of Docker or containerd keep running.
    pub fn remove_pods(self) -> Result<()> {
        // The containers of a stopped containerd keep running, and write to their volumes.
        if self.kind == Runtime::Containerd && !self.answers() {
            let _ = exec::systemctl(&["start", "containerd"]);
        }
        if !self.socket.exists() {
            return Ok(());
        }
        // The CRI refuses to remove a pod whose network it cannot release.
        socket::remove_pods(self.socket).or_else(|error| match self.kind {
            Runtime::Containerd => containerd::remove_containers(self.socket),
            Runtime::Docker => docker::remove_containers(),
            Runtime::Other => Err(error),
        })
    }

    /// Recognizes containerd and Docker when only their socket was given.
    fn identify(self) -> Result<Self> {
        if self.kind != Runtime::Other {
            return Ok(self);
        }
        let kind = match socket::name(self.socket)?.as_str() {
            "containerd" => Runtime::Containerd,
            "docker" => Runtime::Docker,
            _ => Runtime::Other,
        };
        Ok(Self { kind, ..self })
    }
}

fn unsupported(archive: &Path) -> Error {
    let archive = archive.display();
    Error::Refused(format!(
        "the CRI cannot import images: load {archive} with the container runtime's own tool (for CRI-O: podman load \
         --input {archive})"
    ))
}
