//! The container runtime behind a trait, and its CRI client.

mod cni_results;
mod cri_client;
pub(crate) mod docker;
mod files;
mod journal;
pub(crate) mod samples;

use async_trait::async_trait;
use jiff::Timestamp;
use tokio::sync::mpsc;

use crate::os::cgroup::names::Driver;
pub use ::cri;
pub use cri_client::Cri;
pub use files::Files;
pub(crate) use journal::Journal;

/// Labels and annotations by which a restarted kubelet identifies its sandboxes and containers.
pub mod label {
    /// The pod's name.
    pub const POD_NAME: &str = "io.kubernetes.pod.name";
    /// The pod's namespace.
    pub const POD_NAMESPACE: &str = "io.kubernetes.pod.namespace";
    /// The pod's UID.
    pub const POD_UID: &str = "io.kubernetes.pod.uid";
    /// The container's name in the pod spec.
    pub const CONTAINER_NAME: &str = "io.kubernetes.container.name";
    /// Annotation: hash of the container spec.
    pub const CONTAINER_HASH: &str = "io.kubernetes.container.hash";
    /// Annotation: the restart count.
    pub const RESTART_COUNT: &str = "io.kubernetes.container.restartCount";
    /// Annotation: the path of the termination message in the container.
    pub const TERMINATION_PATH: &str = "io.kubernetes.container.terminationMessagePath";
    /// Annotation: `File` or `FallbackToLogsOnError`.
    pub const TERMINATION_POLICY: &str = "io.kubernetes.container.terminationMessagePolicy";
    /// Annotation: the termination grace period in seconds, used when the pod's API object no longer exists.
    pub const POD_GRACE: &str = "io.kubernetes.pod.terminationGracePeriod";
    /// Annotation: the container's ports as JSON, which CRI-O and monitoring agents read.
    pub const PORTS: &str = "io.kubernetes.container.ports";
    /// Annotation: the preStop hook as JSON.
    pub const PRE_STOP: &str = "io.kubernetes.container.preStopHandler";
    /// Annotation: a sidecar's index among the init containers, used when the pod's API object no longer exists.
    pub const SIDECAR_INDEX: &str = "io.trireme.container.sidecarIndex";
    /// Annotation: comma-separated IDs of the images that a container mounts. Lists of containers show no mounts.
    pub const VOLUME_IMAGES: &str = "io.trireme.container.volumeImages";
}

/// A call to the container runtime that failed.
#[derive(Debug, thiserror::Error, Clone)]
pub enum RuntimeError {
    /// The runtime does not know the sandbox, container or image.
    #[error("{call}: {message}")]
    NotFound {
        /// The CRI call.
        call: &'static str,
        /// The runtime's message.
        message: String,
    },
    /// The runtime does not implement the call.
    #[error("the container runtime does not implement {call}")]
    Unimplemented {
        /// The CRI call.
        call: &'static str,
    },
    /// The runtime's socket is unreachable.
    #[error("{call}: cannot reach the container runtime: {message}; is it running?")]
    Unavailable {
        /// The CRI call.
        call: &'static str,
        /// The transport error.
        message: String,
    },
    /// The call timed out.
    #[error("{call}: {message}")]
    Deadline {
        /// The CRI call.
        call: &'static str,
        /// The runtime's message.
        message: String,
    },
    /// The runtime returned any other error.
    #[error("rpc error: code = {code} desc = {message}")]
    Failed {
        /// The CRI call.
        call: &'static str,
        /// The name of the gRPC status code.
        code: &'static str,
        /// The runtime's message.
        message: String,
    },
}

impl RuntimeError {
    /// Whether the sandbox, container or image does not exist.
    #[must_use]
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::NotFound { .. })
    }

    /// The runtime's own message without the call and the gRPC code, as a container's status has it.
    #[must_use]
    pub fn description(&self) -> String {
        match self {
            Self::Failed { message, .. } | Self::NotFound { message, .. } => message.clone(),
            other => other.to_string(),
        }
    }
}

/// Optional features of a runtime.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Features {
    /// Whether it supports `supplementalGroupsPolicy`.
    pub supplemental_groups_policy: bool,
    /// The features of each runtime handler; the default one has no name.
    pub handlers: Vec<cri::RuntimeHandler>,
}

impl Features {
    /// The features of a handler; one that the runtime does not list has none.
    #[must_use]
    pub fn of(&self, handler: &str) -> cri::RuntimeHandlerFeatures {
        let found = self.handlers.iter().find(|one| one.name == handler);
        found.and_then(|one| one.features).unwrap_or_default()
    }
}

/// Result of a runtime call.
pub type Result<T> = std::result::Result<T, RuntimeError>;

/// A container runtime, with one method per CRI call that the kubelet uses.
#[async_trait]
pub trait Runtime: Send + Sync + 'static {
    /// Whether the runtime gives containers the devices that CDI names describe. `true` if it does not say.
    async fn has_cdi(&self) -> Result<bool> {
        Ok(true)
    }

    /// The files that the runtime has made for a container of a sandbox, as far as it says.
    async fn container_files(&self, _id: &str, _sandbox: &str) -> Result<Files> {
        Ok(Files::default())
    }

    /// Name and version of the runtime.
    async fn version(&self) -> Result<cri::VersionResponse>;
    /// The runtime's own conditions: `RuntimeReady`, `NetworkReady`.
    async fn status(&self) -> Result<Vec<cri::RuntimeCondition>>;
    /// The optional features of the runtime and its handlers.
    async fn features(&self) -> Result<Features>;
    /// Creates and starts a sandbox with a runtime handler (empty for the default), and returns its ID.
    async fn run_sandbox(&self, config: cri::PodSandboxConfig, handler: &str) -> Result<String>;
    /// Stops a sandbox, kills its containers and releases its IP address. Idempotent.
    async fn stop_sandbox(&self, id: &str) -> Result<()>;
    /// Removes a stopped sandbox with its containers. Idempotent.
    async fn remove_sandbox(&self, id: &str) -> Result<()>;
    /// State and addresses of a sandbox.
    async fn sandbox_status(&self, id: &str) -> Result<cri::PodSandboxStatus>;
    /// All sandboxes, or those of one pod.
    async fn list_sandboxes(&self, pod_uid: Option<&str>) -> Result<Vec<cri::PodSandbox>>;
    /// Creates a container in a sandbox and returns its ID.
    async fn create_container(
        &self,
        sandbox: &str,
        config: cri::ContainerConfig,
        sandbox_config: cri::PodSandboxConfig,
    ) -> Result<String>;
    /// Starts a created container.
    async fn start_container(&self, id: &str) -> Result<()>;
    /// Sends the stop signal, and kills after `timeout` seconds. Returns when the container is dead.
    async fn stop_container(&self, id: &str, timeout: i64) -> Result<()>;
    /// Removes a dead container. Idempotent.
    async fn remove_container(&self, id: &str) -> Result<()>;
    /// All containers, or those of one pod.
    async fn list_containers(&self, pod_uid: Option<&str>) -> Result<Vec<cri::Container>>;
    /// The full status of a container.
    async fn container_status(&self, id: &str) -> Result<cri::ContainerStatus>;
    /// Updates the resources of a running container.
    async fn update_resources(&self, id: &str, resources: cri::LinuxContainerResources) -> Result<()>;
    /// Reopens the container's log file after a rotation.
    async fn reopen_log(&self, id: &str) -> Result<()>;
    /// Runs a command in a container and collects its output. `timeout` in seconds, 0 for none.
    async fn exec_sync(&self, id: &str, command: Vec<String>, timeout: i64) -> Result<cri::ExecSyncResponse>;
    /// URL of a streaming exec session.
    async fn exec(&self, request: cri::ExecRequest) -> Result<String>;
    /// URL of a streaming attach session.
    async fn attach(&self, request: cri::AttachRequest) -> Result<String>;
    /// URL of a port-forward session.
    async fn port_forward(&self, sandbox: &str, ports: Vec<i32>) -> Result<String>;
    /// Resource usage of all containers.
    async fn stats(&self) -> Result<Vec<cri::ContainerStats>>;
    /// All images on the node.
    async fn list_images(&self) -> Result<Vec<cri::Image>>;
    /// The image if it is on the node.
    async fn image_status(&self, image: &str) -> Result<Option<cri::Image>>;
    /// Pulls an image and returns its reference.
    async fn pull_image(
        &self,
        image: &str,
        auth: Option<cri::AuthConfig>,
        sandbox: Option<cri::PodSandboxConfig>,
    ) -> Result<String>;
    /// Removes an image under all its names. Idempotent.
    async fn remove_image(&self, image: &str) -> Result<()>;
    /// The pause image, if the runtime reports it. Other runtimes mark it as pinned.
    async fn sandbox_image(&self) -> Result<Option<String>> {
        Ok(None)
    }
    /// Location and usage of the image file systems.
    async fn image_fs(&self) -> Result<Vec<cri::FilesystemUsage>>;
    /// Subscribes to container events, if the runtime has them, and yields the pod's UID for each event.
    async fn events(&self) -> Result<mpsc::Receiver<String>>;
    /// The runtime's cgroup driver, if it reports one.
    async fn cgroup_driver(&self) -> Result<Option<Driver>> {
        Ok(None)
    }
}

/// Converts a CRI timestamp: nanoseconds since the epoch, or 0 for unset.
#[must_use]
pub fn time_of(nanoseconds: i64) -> Option<Timestamp> {
    (nanoseconds > 0).then(|| Timestamp::from_nanosecond(i128::from(nanoseconds)).ok()).flatten()
}
