//! Pauses pods for an instant. A separate process lets them go on if the kubelet dies or hangs meanwhile.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    pin::pin,
    process::Stdio,
    sync::{Arc, Weak},
    time::Duration,
};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::{
    process::{Child, Command},
    sync::{OwnedRwLockWriteGuard, RwLock},
    time::{sleep, timeout},
};
use volume_node::{
    Error, Result,
    replication::{Freezer, Resume},
};

use super::{Cgroups, QOS_CLASSES};

const MAX_PAUSE: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Waits for the end of its input or for `$1` seconds, and writes `$2` to the other arguments.
const GUARD: &str =
    r#"trap '' TERM; timeout "$1" cat; value=$2; shift 2; for file; do echo "$value" >"$file"; done"#;

/// The longest time for which other work on a pod delays its pause. It covers a probe with the default timeout.
const MAX_DELAY: Duration = Duration::from_secs(2);

/// The locks that keep pauses and other work apart, by the UIDs of pods.
static GATES: Mutex<BTreeMap<String, Weak<RwLock<()>>>> = Mutex::new(BTreeMap::new());

fn gate(uid: &str) -> Arc<RwLock<()>> {
    let mut gates = GATES.lock();
    gates.retain(|_, gate| gate.strong_count() > 0);
    let gate = gates.get(uid).and_then(Weak::upgrade).unwrap_or_default();
    gates.insert(uid.into(), Arc::downgrade(&gate));
    gate
}

/// Begins `work` between two pauses of a pod. A runtime starts no process in a paused pod, and a probe would time out.
pub(crate) async fn unpaused<T>(uid: &str, work: impl Future<Output = T>) -> T {
    let turn = gate(uid).read_owned().await;
    let mut work = pin!(work);
    if let Ok(done) = timeout(MAX_DELAY, &mut work).await {
        return done;
    }
    drop(turn);
    work.await
}

/// As [`unpaused`], for a process that the runtime is about to start by itself.
pub(crate) async fn delay_pause(uid: &str) {
    let turn = gate(uid).read_owned().await;
    tokio::spawn(async move {
        sleep(MAX_DELAY / 2).await;
        drop(turn);
    });
}

/// The files and values of one version of cgroups.
struct Interface {
    hierarchy: &'static str,
    control: &'static str,
    freeze: &'static str,
    thaw: &'static str,
    /// The file that has the line `frozen` once all processes have stopped.
    state: &'static str,
    frozen: &'static str,
}

const V1: Interface = Interface {
    hierarchy: "freezer",
    control: "freezer.state",
    freeze: "FROZEN",
    thaw: "THAWED",
    state: "freezer.state",
    frozen: "FROZEN",
};
const V2: Interface = Interface {
    hierarchy: "",
    control: "cgroup.freeze",
    freeze: "1",
    thaw: "0",
    state: "cgroup.events",
    frozen: "frozen 1",
};

/// Pods that go on when this is dropped.
pub(crate) struct Pause {
    interface: &'static Interface,
    directories: Vec<PathBuf>,
    guard: Option<Child>,
    turns: Vec<OwnedRwLockWriteGuard<()>>,
}

impl Freezer for Cgroups {
    fn pause(&self, uids: BTreeSet<String>) -> BoxFuture<'_, Result<Resume>> {
        Box::pin(async move {
            let pause = self.freeze(&uids).await?;
            Ok(Box::new(move || pause.end()) as Resume)
        })
    }
}

impl Cgroups {
    /// Returns when all processes of the pods with these UIDs have stopped.
    pub(crate) async fn freeze(&self, uids: &BTreeSet<String>) -> Result<Pause> {
        let mut pause = self.pause_of(uids);
        if !uids.is_empty() && !self.mount.join(pause.interface.hierarchy).exists() {
            return Err(Error::Volume(
                "a pod with several claims needs the cgroup controller freezer: mount it".into(),
            ));
        }
        if pause.directories.is_empty() {
            return Ok(pause);
        }
        for uid in uids {
            pause.turns.push(gate(uid).write_owned().await);
        }
        let mut guard = Command::new("sh");
        guard
            .args(["-c", GUARD, "thaw", &MAX_PAUSE.as_secs().to_string(), pause.interface.thaw])
            .args(pause.controls());
        guard.stdin(Stdio::piped()).stderr(Stdio::null()).process_group(0).kill_on_drop(true);
        pause.guard = Some(guard.spawn().map_err(Error::file("run", Path::new("sh")))?);
        let stopped = async {
            // With cgroup v1, a process that forks can escape one request.
            while !pause.is_frozen() {
                for file in pause.controls().filter(|file| file.exists()) {
                    fs::write(&file, pause.interface.freeze).map_err(Error::file("write", &file))?;
                }
                sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        timeout(MAX_PAUSE / 2, stopped).await.unwrap_or_else(|_| Err(too_long()))?;
        Ok(pause)
    }

    /// Lets pods go on that a kubelet has left paused, because it was killed together with its guard.
    /// `pods` has a directory for each.
    pub(crate) fn thaw(&self, pods: &Path) {
        let uids = fs::read_dir(pods)
            .into_iter()
            .flatten()
            .filter_map(|entry| entry.ok()?.file_name().into_string().ok());
        drop(self.pause_of(&uids.collect()));
    }

    fn pause_of(&self, uids: &BTreeSet<String>) -> Pause {
        let interface = if self.unified { &V2 } else { &V1 };
        let paths = uids.iter().flat_map(|uid| QOS_CLASSES.map(|qos| self.names.pod(qos, uid)));
        let directories =
            paths.map(|path| self.mount.join(interface.hierarchy).join(path.trim_start_matches('/')));
        Pause {
            interface,
            directories: directories.filter(|directory| directory.exists()).collect(),
            guard: None,
            turns: Vec::new(),
        }
    }
}

impl Pause {
    fn controls(&self) -> impl Iterator<Item = PathBuf> {
        self.directories.iter().map(|directory| directory.join(self.interface.control))
    }

    /// A pod whose cgroup was removed has no processes.
    fn is_frozen(&self) -> bool {
        self.directories.iter().all(|directory| {
            match fs::read_to_string(directory.join(self.interface.state)) {
                Ok(state) => state.lines().any(|line| line == self.interface.frozen),
                Err(_) => !directory.exists(),
            }
        })
    }

    /// Fails if the pods have gone on already.
    pub(crate) fn end(self) -> Result<()> {
        if self.is_frozen() { Ok(()) } else { Err(too_long()) }
    }
}

impl Drop for Pause {
    fn drop(&mut self) {
        for file in self.controls() {
            // This fails only for a cgroup that was removed.
            let _ = fs::write(file, self.interface.thaw);
        }
    }
}

fn too_long() -> Error {
    let limit = MAX_PAUSE.as_secs();
    Error::Volume(format!(
        "the snapshots of a pod's claims take more than the {limit} s for which it may be paused"
    ))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::{Names, podspec::resources::Qos};

    /// An ordinary file behaves as `freezer.state` does for a cgroup without processes.
    #[tokio::test]
    async fn a_pod_goes_on_when_its_kubelet_dies_and_other_work_waits_for_the_pause() {
        let mount = tempfile::tempdir().unwrap();
        let cgroups = Cgroups::at(mount.path(), &Names::default());
        let directory = mount.path().join(format!("freezer/{}", cgroups.names.pod(Qos::Burstable, "paused")));
        fs::create_dir_all(&directory).unwrap();
        fs::write(directory.join(V1.control), V1.thaw).unwrap();
        let mut pause = cgroups.freeze(&["paused".into()].into()).await.unwrap();
        assert_eq!(unpaused("paused", async {}).now_or_never(), None);
        assert_eq!(unpaused("other", async {}).now_or_never(), Some(()));
        // This closes the guard's input.
        pause.guard.as_mut().unwrap().wait().await.unwrap();
        assert_eq!(fs::read_to_string(directory.join(V1.control)).unwrap().trim(), V1.thaw);
        assert!(pause.end().is_err());
        assert_eq!(unpaused("paused", async {}).now_or_never(), Some(()));
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn the_kernel_stops_the_containers_of_a_paused_pod() {
        let root = format!("/trireme-pause-{}", std::process::id());
        let cgroups = Cgroups::detect(&Names { root, ..Names::default() });
        let hierarchy = cgroups.mount.join(cgroups.pause_of(&BTreeSet::new()).interface.hierarchy);
        let container = hierarchy.join(format!(".{}/main", cgroups.names.pod(Qos::Burstable, "real")));
        fs::create_dir_all(&container).expect("this test creates cgroups: run it as root");
        let mut cat = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        fs::write(container.join("cgroup.procs"), cat.id().unwrap().to_string()).unwrap();
        let pause = cgroups.freeze(&["real".into()].into()).await.unwrap();
        // The wait closes the program's input.
        assert!(timeout(Duration::from_millis(100), cat.wait()).await.is_err());
        pause.end().unwrap();
        assert!(cat.wait().await.unwrap().success());
        container.ancestors().take_while(|path| *path != hierarchy).try_for_each(fs::remove_dir).unwrap();
    }
}
