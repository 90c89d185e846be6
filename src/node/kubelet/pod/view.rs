//! A pod's sandboxes and containers as the runtime reports them.
//!
//! Instances are ordered by attempt number, not by time, because the clock may have been set back between two of
//! them.

use std::path::Path;

use jiff::Timestamp;

use crate::{
    os::blocking,
    runtime::{self, Runtime, cri, label, time_of},
};

/// A pod sandbox.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Sandbox {
    /// The sandbox ID.
    pub id: String,
    /// The number of earlier sandboxes of the pod.
    pub attempt: u32,
    /// Whether containers can run in it.
    pub ready: bool,
    /// Creation time.
    pub created_at: Option<Timestamp>,
    /// The pod's addresses; empty on the host network.
    pub ips: Vec<String>,
}

/// The state of a container instance.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum InstanceState {
    /// Created but not started.
    #[default]
    Created,
    /// The process is running.
    Running,
    /// The process has exited.
    Exited,
    /// The runtime cannot tell.
    Unknown,
}

/// A container instance: one run of a container of the spec.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Instance {
    /// The container ID.
    pub id: String,
    /// The container's name in the pod spec.
    pub name: String,
    /// The ID of its sandbox.
    pub sandbox: String,
    /// The restart count.
    pub restarts: u32,
    /// The state of its process.
    pub state: InstanceState,
    /// Creation time.
    pub created_at: Option<Timestamp>,
    /// Start time.
    pub started_at: Option<Timestamp>,
    /// Exit time.
    pub finished_at: Option<Timestamp>,
    /// The exit code, once it has exited.
    pub exit_code: i32,
    /// `Completed`, `Error`, `OOMKilled`, …
    pub reason: String,
    /// The termination message.
    pub message: String,
    /// The image reference that it was created with.
    pub image: String,
    /// The image by digest.
    pub image_id: String,
    /// Hash of the container spec that it was created from.
    pub hash: String,
    /// The user and groups of its first process, if the runtime reports them.
    pub user: Option<cri::LinuxContainerUser>,
    /// The paths in the container that are mounted recursively read-only.
    pub recursive_mounts: Vec<String>,
}

/// All sandboxes and containers of one pod, newest first.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct View {
    /// Its sandboxes.
    pub sandboxes: Vec<Sandbox>,
    /// Its containers; the order is meaningful only among instances of the same name.
    pub containers: Vec<Instance>,
}

impl View {
    /// Sorts newest first, by attempt number.
    fn sort(&mut self) {
        self.sandboxes.sort_by_key(|one| std::cmp::Reverse((one.attempt, one.created_at)));
        self.containers.sort_by_key(|one| std::cmp::Reverse((one.restarts, one.created_at)));
    }

    /// The newest sandbox.
    #[must_use]
    pub fn sandbox(&self) -> Option<&Sandbox> {
        self.sandboxes.first()
    }

    /// The newest sandbox, if it is ready.
    #[must_use]
    pub fn ready_sandbox(&self) -> Option<&Sandbox> {
        self.sandbox().filter(|sandbox| sandbox.ready)
    }

    /// The newest instance of a container.
    #[must_use]
    pub fn newest(&self, name: &str) -> Option<&Instance> {
        self.containers.iter().find(|instance| instance.name == name)
    }

    /// The ID of a container's running instance.
    ///
    /// # Errors
    /// When none is running; the text goes into the status of the waiting ephemeral container.
    pub fn target(&self, name: &str) -> Result<String, String> {
        let running = self.newest(name).filter(|instance| instance.state == InstanceState::Running);
        running.map(|one| one.id.clone()).ok_or_else(|| format!("unable to find target container {name}"))
    }

    /// All instances of a container, newest first.
    pub fn of<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Instance> {
        self.containers.iter().filter(move |instance| instance.name == name)
    }

    /// Instances whose process may be alive.
    pub fn alive(&self) -> impl Iterator<Item = &Instance> {
        self.containers
            .iter()
            .filter(|one| matches!(one.state, InstanceState::Running | InstanceState::Unknown))
    }
}

/// Reads a pod's view from the runtime.
///
/// # Errors
/// When the runtime cannot be queried.
pub async fn inspect(runtime: &dyn Runtime, uid: &str, host_network: bool) -> runtime::Result<View> {
    let (sandboxes, containers) =
        tokio::try_join!(runtime.list_sandboxes(Some(uid)), runtime.list_containers(Some(uid)))?;
    let mut view = View::default();
    for sandbox in sandboxes {
        view.sandboxes.push(inspect_sandbox(runtime, sandbox, host_network).await?);
    }
    for container in containers {
        match runtime.container_status(&container.id).await {
            Ok(status) => {
                let is_over = status.state() == cri::ContainerState::ContainerExited;
                let message = if is_over { termination_message(uid, &status).await } else { String::new() };
                view.containers.push(instance(&container.pod_sandbox_id, status, message));
            }
            Err(error) if error.is_not_found() => {}
            Err(error) => return Err(error),
        }
    }
    view.sort();
    Ok(view)
}

async fn inspect_sandbox(
    runtime: &dyn Runtime,
    sandbox: cri::PodSandbox,
    host_network: bool,
) -> runtime::Result<Sandbox> {
    let mut ready = sandbox.state == i32::from(cri::PodSandboxState::SandboxReady);
    let mut ips = Vec::new();
    if ready && !host_network {
        match runtime.sandbox_status(&sandbox.id).await {
            Ok(status) => {
                let network = status.network.unwrap_or_default();
                ips.push(network.ip);
                ips.extend(network.additional_ips.into_iter().map(|one| one.ip));
                ips.retain(|ip| !ip.is_empty());
                // cri-dockerd reports a sandbox as ready before its network is set up, and after it was torn down.
                ready = status.state == i32::from(cri::PodSandboxState::SandboxReady) && !ips.is_empty();
            }
            Err(error) if error.is_not_found() => ready = false,
            Err(error) => return Err(error),
        }
    }
    let attempt = sandbox.metadata.unwrap_or_default().attempt;
    Ok(Sandbox { id: sandbox.id, attempt, ready, created_at: time_of(sandbox.created_at), ips })
}

fn instance(sandbox: &str, status: cri::ContainerStatus, message: String) -> Instance {
    let run = match status.state() {
        cri::ContainerState::ContainerCreated => InstanceState::Created,
        cri::ContainerState::ContainerRunning => InstanceState::Running,
        cri::ContainerState::ContainerExited => InstanceState::Exited,
        cri::ContainerState::ContainerUnknown => InstanceState::Unknown,
    };
    let metadata = status.metadata.clone().unwrap_or_default();
    let restarts = status.annotations.get(label::RESTART_COUNT).and_then(|count| count.parse().ok());
    let hash = status.annotations.get(label::CONTAINER_HASH).cloned().unwrap_or_default();
    let recursive = status.mounts.into_iter().filter(|mount| mount.recursive_read_only);
    Instance {
        id: status.id,
        name: status.labels.get(label::CONTAINER_NAME).cloned().unwrap_or(metadata.name),
        sandbox: sandbox.to_owned(),
        restarts: restarts.unwrap_or(metadata.attempt),
        state: run,
        created_at: time_of(status.created_at),
        started_at: time_of(status.started_at),
        finished_at: time_of(status.finished_at),
        exit_code: status.exit_code,
        reason: status.reason,
        message,
        image: status.image.map(|image| image.image).unwrap_or_default(),
        image_id: status.image_ref,
        hash,
        user: status.user.and_then(|user| user.linux),
        recursive_mounts: recursive.map(|mount| mount.container_path).collect(),
    }
}

/// Maximum size of a termination message, as upstream.
const MAX_MESSAGE_BYTES: u64 = 4096;
/// Maximum size of a termination message that is taken from the log.
const MAX_LOG_BYTES: usize = 2048;
const MAX_LOG_LINES: usize = 80;

/// The end of the termination message file. The pod may have mounted a volume in its place, which could hang.
async fn message_file(uid: &str, file: &Path) -> Option<String> {
    if file.ancestors().nth(2).is_some_and(|all| all.ends_with(Path::new(uid).join("containers"))) {
        return tail_of(file, MAX_MESSAGE_BYTES);
    }
    let own = file.to_owned();
    blocking::call(file, uid, blocking::OPTIONAL_TIMEOUT, move |_| tail_of(&own, MAX_MESSAGE_BYTES))
        .await
        .ok()?
}

async fn termination_message(uid: &str, status: &cri::ContainerStatus) -> String {
    let path = status.annotations.get(label::TERMINATION_PATH);
    let file = path.and_then(|path| status.mounts.iter().find(|mount| mount.container_path == *path));
    let text = match file {
        Some(mount) => message_file(uid, Path::new(&mount.host_path)).await,
        None => None,
    };
    let policy = status.annotations.get(label::TERMINATION_POLICY);
    let from_log = policy.is_some_and(|policy| policy == "FallbackToLogsOnError") && status.exit_code != 0;
    let log =
        || from_log.then(|| crate::logs::last_lines(status.log_path.as_ref(), MAX_LOG_LINES, MAX_LOG_BYTES));
    let says_something = |text: &String| !text.is_empty();
    text.filter(says_something)
        .or_else(|| log().filter(says_something))
        .unwrap_or_else(|| status.message.clone())
}

/// The last `limit` bytes of a file.
fn tail_of(path: &Path, limit: u64) -> Option<String> {
    use std::io::{Read, Seek, SeekFrom};
    let mut file = std::fs::File::open(path).ok()?;
    let length = file.metadata().ok()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(limit))).ok()?;
    let mut bytes = Vec::new();
    file.take(limit).read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_runtime::Fake;

    #[tokio::test]
    async fn instance_order_ignores_the_clock() {
        let runtime = Fake::default();
        let sandbox = runtime.run_sandbox(cri::PodSandboxConfig::default(), "").await.unwrap();
        let config = |attempt: u32| cri::ContainerConfig {
            metadata: Some(cri::ContainerMetadata { name: "c".into(), attempt }),
            ..Default::default()
        };
        for attempt in [1, 0] {
            runtime
                .create_container(&sandbox, config(attempt), cri::PodSandboxConfig::default())
                .await
                .unwrap();
        }
        let mut view = View::default();
        for container in runtime.list_containers(None).await.unwrap() {
            let status = runtime.container_status(&container.id).await.unwrap();
            view.containers.push(instance(&sandbox, status, String::new()));
        }
        view.sort();
        assert_eq!(view.newest("c").map(|one| one.restarts), Some(1));
    }

    #[tokio::test]
    async fn the_runtimes_message_stands_in_for_an_empty_log() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let status = cri::ContainerStatus {
            exit_code: 128,
            message: "no such file".into(),
            log_path: log.path().display().to_string(),
            annotations: [(label::TERMINATION_POLICY.into(), "FallbackToLogsOnError".into())].into(),
            ..Default::default()
        };
        assert_eq!(termination_message("u", &status).await, "no such file");
        std::fs::write(log.path(), "2026-11-23T10:00:00Z stdout F why\n").unwrap();
        assert_eq!(termination_message("u", &status).await, "why\n");
    }

    #[test]
    fn termination_messages_keep_their_end() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "first last").unwrap();
        assert_eq!(tail_of(file.path(), 4).as_deref(), Some("last"));
        assert_eq!(tail_of(file.path(), 40).as_deref(), Some("first last"));
    }
}
