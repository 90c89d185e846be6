//! Releases the pod addresses that a power loss has left reserved. The CNI plugin host-local keeps an unsynced file for
//! each address, with the ID of its sandbox, and releases it only when that sandbox is stopped.
//!
//! Invariant: an address that an interface may have stays reserved.

use std::{
    collections::HashSet,
    fs::{self, File},
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use super::cni;
use crate::{
    Config,
    runtime::{self, Runtime, cri},
};

/// A time longer than the creation of a sandbox, during which it has an address and is not listed.
pub(super) const CREATION_TIME: Duration = Duration::from_secs(300);
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(20);
const LOCK_ATTEMPTS: u32 = 100;

#[derive(Debug, PartialEq)]
pub(crate) struct Reservation {
    file: PathBuf,
    pub(super) address: IpAddr,
    /// The sandbox's ID; empty if it was lost.
    pub(super) owner: String,
}

impl Reservation {
    fn read(file: PathBuf) -> Option<Self> {
        let address = file.file_name()?.to_str()?.parse().ok()?;
        let text = fs::read_to_string(&file).ok()?;
        Some(Self { file, address, owner: text.split(['\r', '\n', '\0']).next()?.to_owned() })
    }

    /// Removes the file under the plugin's lock, unless it has changed since it was read.
    async fn release(&self) {
        let Some(_lock) = lock(&self.file.with_file_name("lock")).await else { return };
        if Self::read(self.file.clone()).as_ref() != Some(self) {
            return;
        }
        let file = self.file.display();
        match fs::remove_file(&self.file) {
            Ok(()) => tracing::info!(%file, "released an address that no pod has"),
            Err(error) => tracing::warn!(%file, %error, "cannot release an address that no pod has"),
        }
    }
}

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|one| one.path())
}

pub(super) fn of_network(folder: &Path) -> Vec<Reservation> {
    entries(folder).filter_map(Reservation::read).collect()
}

async fn lock(path: &Path) -> Option<File> {
    let file = File::options().append(true).create(true).open(path).ok()?;
    for _ in 0..LOCK_ATTEMPTS {
        if file.try_lock().is_ok() {
            return Some(file);
        }
        tokio::time::sleep(LOCK_RETRY_INTERVAL).await;
    }
    None
}

/// Releases the addresses that are certainly unused, and returns those in doubt. Call it before pods start.
pub(crate) async fn repair(config: &Config, runtime: &dyn Runtime) -> Vec<Reservation> {
    let own = config.cni_conf.as_ref().map(|_| config.cni_data.join(cni::NETWORK));
    release_unused(&config.cni_data, own.as_deref(), runtime, cni::is_bridge_unused).await
}

/// Networks other than `own` may belong to another runtime, so only their damaged files are removed.
async fn release_unused(
    networks: &Path,
    own: Option<&Path>,
    runtime: &dyn Runtime,
    is_bridge_unused: impl FnOnce() -> bool,
) -> Vec<Reservation> {
    let mut found: Vec<_> = entries(networks).flat_map(|network| of_network(&network)).collect();
    found.retain(|one| one.owner.is_empty() || one.file.parent() == own);
    let Ok(live) = live_sandboxes(runtime).await else { return found };
    found.retain(|one| !live.contains(&one.owner));
    // A sandbox is connected to the bridge before it gets its address.
    let is_certain = found.is_empty() || is_bridge_unused();
    let (unused, doubtful): (Vec<_>, _) =
        found.into_iter().partition(|one| is_certain || one.owner.is_empty());
    for one in unused {
        one.release().await;
    }
    doubtful
}

/// Releases those of the addresses whose sandboxes do not appear.
pub(crate) async fn release_later(mut doubtful: Vec<Reservation>, runtime: Arc<dyn Runtime>) {
    while !doubtful.is_empty() {
        tokio::time::sleep(CREATION_TIME).await;
        doubtful = release_dead(doubtful, runtime.as_ref()).await;
    }
}

/// Returns the addresses that are still in doubt.
async fn release_dead(mut doubtful: Vec<Reservation>, runtime: &dyn Runtime) -> Vec<Reservation> {
    let Ok(live) = live_sandboxes(runtime).await else { return doubtful };
    doubtful.retain(|one| !live.contains(&one.owner));
    let mut left = Vec::new();
    for one in doubtful {
        // A dead sandbox keeps its interface until it is stopped.
        if one.owner.is_empty() || runtime.stop_sandbox(&one.owner).await.is_ok() {
            one.release().await;
        } else {
            left.push(one);
        }
    }
    left
}

pub(super) async fn live_sandboxes(runtime: &dyn Runtime) -> runtime::Result<HashSet<String>> {
    let (mut sandboxes, mut containers) =
        tokio::try_join!(runtime.list_sandboxes(None), runtime.list_containers(None))?;
    sandboxes.retain(|one| one.state() == cri::PodSandboxState::SandboxReady);
    containers.retain(|one| one.state() == cri::ContainerState::ContainerRunning);
    Ok(sandboxes
        .into_iter()
        .map(|one| one.id)
        .chain(containers.into_iter().map(|one| one.pod_sandbox_id))
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_runtime::{Fake, Fault};

    /// Each file with its content, and whether it stays: after a boot, beside running pods, and some minutes later.
    const FILES: [(&str, &str, [bool; 3]); 9] = [
        ("own/10.0.0.2", "sandbox-1\r\neth0", [true, true, true]),
        ("own/10.0.0.3", "", [false, false, false]),
        ("own/fd00::3", "\0\0\0", [false, false, false]),
        ("own/10.0.0.4", "forgotten\r\neth0", [false, true, false]),
        ("own/10.0.0.5", "sandbox-2\r\neth0", [false, true, true]),
        ("own/10.0.0.6", "jammed\r\neth0", [false, true, true]),
        ("own/last_reserved_ip.0", "", [true, true, true]),
        ("other/10.1.0.2", "foreign\r\neth0", [true, true, true]),
        ("other/10.1.0.3", "", [false, false, false]),
    ];

    #[tokio::test]
    async fn only_addresses_without_an_interface_are_released() {
        for case in 0..3 {
            let place = tempfile::tempdir().unwrap();
            let path = |name: &str| place.path().join(name);
            for (name, content, _) in FILES {
                fs::create_dir_all(path(name).parent().unwrap()).unwrap();
                fs::write(path(name), content).unwrap();
            }
            let runtime = Fake::default();
            runtime.inject_fault("jammed", Fault::Fails);
            runtime.run_sandbox(Default::default(), "").await.unwrap();
            let doubtful = release_unused(place.path(), Some(&path("own")), &runtime, || case == 0).await;
            if case == 2 {
                runtime.run_sandbox(Default::default(), "").await.unwrap();
                assert_eq!(release_dead(doubtful, &runtime).await.len(), 1);
            }
            for (name, _, stays) in FILES {
                assert_eq!(path(name).exists(), stays[case], "{name} in case {case}");
            }
        }
    }
}
