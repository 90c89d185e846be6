//! The CRI v1 client, over a Unix socket. Every call has a deadline and is repeated here only after a repair. The client
//! reconnects after a restart of the runtime.

use std::{
    collections::HashMap,
    path::{Path, PathBuf},
    time::Duration,
};

use async_trait::async_trait;
use tokio::sync::mpsc;
use tonic::{Code, Request, Status, transport::Channel};

use super::{Features, Files, Journal, Result, Runtime, RuntimeError, cni_results, cri, docker, label};
use crate::{metrics, os::cgroup::names::Driver};
use ::cri::{image_service_client::ImageServiceClient, runtime_service_client::RuntimeServiceClient};

/// The default deadline (upstream's `runtimeRequestTimeout`).
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// Creating a sandbox includes running the CNI plugins.
const SANDBOX_TIMEOUT: Duration = Duration::from_secs(240);
/// The runtime itself cancels a pull that makes no progress.
const PULL_TIMEOUT: Duration = Duration::from_secs(3600);
/// List responses on a full node exceed gRPC's default of 4 MiB.
const MAX_MESSAGE_BYTES: usize = 16 << 20;

/// A client of a CRI runtime's unix socket.
#[derive(Clone)]
pub struct Cri {
    runtime: RuntimeServiceClient<Channel>,
    images: ImageServiceClient<Channel>,
    pub(crate) journal: Journal,
}

impl Cri {
    /// A client of `endpoint` (`unix:///run/containerd/containerd.sock` or a plain path). Connects lazily.
    /// Pulls are recorded below the kubelet's directory `root`.
    ///
    /// # Errors
    /// When the endpoint is not a unix socket's address.
    pub fn new(endpoint: &str, root: &Path) -> std::result::Result<Self, crate::Error> {
        let path = socket_path(endpoint)?;
        let channel = crate::os::socket::channel(&path);
        let runtime = RuntimeServiceClient::new(channel.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let images = ImageServiceClient::new(channel).max_decoding_message_size(MAX_MESSAGE_BYTES);
        Ok(Self { runtime, images, journal: Journal { socket: path, root: root.to_owned() } })
    }
}

fn socket_path(endpoint: &str) -> std::result::Result<PathBuf, crate::Error> {
    let path = endpoint.strip_prefix("unix://").unwrap_or(endpoint);
    if Path::new(path).is_absolute() {
        return Ok(path.into());
    }
    Err(crate::Error::Config(format!(
        "--container-runtime-endpoint={endpoint}: only unix sockets are supported, as unix:///path"
    )))
}

fn timed_request<T>(message: T, limit: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(limit);
    request
}

fn failure(call: &'static str) -> impl Fn(Status) -> RuntimeError {
    move |status| {
        let message = status.message().to_owned();
        match status.code() {
            Code::NotFound => RuntimeError::NotFound { call, message },
            Code::Unknown if docker::is_not_found(&message) => RuntimeError::NotFound { call, message },
            Code::Unimplemented => RuntimeError::Unimplemented { call },
            Code::Unavailable => RuntimeError::Unavailable { call, message },
            Code::DeadlineExceeded | Code::Cancelled => RuntimeError::Deadline { call, message },
            code => RuntimeError::Failed { call, code: code_name(code), message },
        }
    }
}

fn code_name(code: Code) -> &'static str {
    match code {
        Code::InvalidArgument => "InvalidArgument",
        Code::AlreadyExists => "AlreadyExists",
        Code::PermissionDenied => "PermissionDenied",
        Code::ResourceExhausted => "ResourceExhausted",
        Code::FailedPrecondition => "FailedPrecondition",
        Code::Aborted => "Aborted",
        Code::Internal => "Internal",
        Code::Unauthenticated => "Unauthenticated",
        _ => "Unknown",
    }
}

fn ignore_not_found(result: Result<()>) -> Result<()> {
    match result {
        Err(error) if error.is_not_found() => Ok(()),
        other => other,
    }
}

fn pod_selector(uid: Option<&str>) -> HashMap<String, String> {
    uid.map(|uid| (label::POD_UID.to_owned(), uid.to_owned())).into_iter().collect()
}

/// The cgroup driver in containerd's configuration.
fn configured_driver(config: &serde_json::Value) -> Option<Driver> {
    let containerd = &config["containerd"];
    let runtime = containerd["defaultRuntimeName"].as_str()?;
    let systemd = containerd["runtimes"][runtime]["options"]["SystemdCgroup"].as_bool().unwrap_or(false);
    Some(if systemd { Driver::Systemd } else { Driver::Cgroupfs })
}

fn missing(call: &'static str) -> RuntimeError {
    RuntimeError::Failed { call, code: "Internal", message: "the runtime's response has no status".into() }
}

/// Calls a CRI method with a deadline, records metrics, and names the call in the error. Cloning the client is cheap.
macro_rules! call {
    ($client:expr, $method:ident, $limit:expr, $message:expr) => {
        metrics::call(stringify!($method), $client.clone().$method(timed_request($message, $limit)))
            .await
            .map(tonic::Response::into_inner)
            .map_err(failure(stringify!($method)))
    };
}

#[async_trait]
impl Runtime for Cri {
    async fn version(&self) -> Result<cri::VersionResponse> {
        call!(self.runtime, version, REQUEST_TIMEOUT, cri::VersionRequest { version: "v1".into() })
    }

    async fn status(&self) -> Result<Vec<cri::RuntimeCondition>> {
        let answer = call!(self.runtime, status, Duration::from_secs(10), cri::StatusRequest::default())?;
        Ok(answer.status.unwrap_or_default().conditions)
    }

    async fn has_cdi(&self) -> Result<bool> {
        let config =
            call!(self.runtime, status, REQUEST_TIMEOUT, cri::StatusRequest { verbose: true })?.config();
        Ok(config.get("containerd").is_none() || config["enableCDI"] == true)
    }

    async fn features(&self) -> Result<Features> {
        let answer = call!(self.runtime, status, Duration::from_secs(10), cri::StatusRequest::default())?;
        let supplemental_groups_policy = answer.features.is_some_and(|all| all.supplemental_groups_policy);
        Ok(Features { supplemental_groups_policy, handlers: answer.runtime_handlers })
    }

    async fn run_sandbox(&self, config: cri::PodSandboxConfig, handler: &str) -> Result<String> {
        let message = cri::RunPodSandboxRequest { config: Some(config), runtime_handler: handler.to_owned() };
        Ok(call!(self.runtime, run_pod_sandbox, SANDBOX_TIMEOUT, message)?.pod_sandbox_id)
    }

    async fn stop_sandbox(&self, id: &str) -> Result<()> {
        let message = cri::StopPodSandboxRequest { pod_sandbox_id: id.to_owned() };
        let mut stopped = call!(self.runtime, stop_pod_sandbox, REQUEST_TIMEOUT, message.clone());
        if matches!(stopped, Err(RuntimeError::Failed { .. })) && cni_results::remove_damaged(id) {
            stopped = call!(self.runtime, stop_pod_sandbox, REQUEST_TIMEOUT, message);
        }
        ignore_not_found(stopped.map(drop))
    }

    async fn remove_sandbox(&self, id: &str) -> Result<()> {
        let message = cri::RemovePodSandboxRequest { pod_sandbox_id: id.to_owned() };
        ignore_not_found(call!(self.runtime, remove_pod_sandbox, REQUEST_TIMEOUT, message).map(drop))
    }

    async fn sandbox_status(&self, id: &str) -> Result<cri::PodSandboxStatus> {
        let message = cri::PodSandboxStatusRequest { pod_sandbox_id: id.to_owned(), verbose: false };
        let answer = call!(self.runtime, pod_sandbox_status, REQUEST_TIMEOUT, message)?;
        answer.status.ok_or_else(|| missing("pod_sandbox_status"))
    }

    async fn list_sandboxes(&self, pod_uid: Option<&str>) -> Result<Vec<cri::PodSandbox>> {
        let filter = cri::PodSandboxFilter { label_selector: pod_selector(pod_uid), ..Default::default() };
        let message = cri::ListPodSandboxRequest { filter: Some(filter) };
        Ok(call!(self.runtime, list_pod_sandbox, REQUEST_TIMEOUT, message)?.items)
    }

    async fn create_container(
        &self,
        sandbox: &str,
        config: cri::ContainerConfig,
        sandbox_config: cri::PodSandboxConfig,
    ) -> Result<String> {
        let message = cri::CreateContainerRequest {
            pod_sandbox_id: sandbox.to_owned(),
            config: Some(config),
            sandbox_config: Some(sandbox_config),
        };
        Ok(call!(self.runtime, create_container, REQUEST_TIMEOUT, message)?.container_id)
    }

    async fn start_container(&self, id: &str) -> Result<()> {
        let message = cri::StartContainerRequest { container_id: id.to_owned() };
        call!(self.runtime, start_container, REQUEST_TIMEOUT, message).map(drop)
    }

    async fn stop_container(&self, id: &str, timeout: i64) -> Result<()> {
        // A runtime converts the timeout to nanoseconds, and would kill at once if they overflowed.
        let timeout = timeout.min(meta::time::MAX_SECONDS);
        let limit = REQUEST_TIMEOUT + meta::time::seconds(timeout);
        let message = cri::StopContainerRequest { container_id: id.to_owned(), timeout };
        ignore_not_found(call!(self.runtime, stop_container, limit, message).map(drop))
    }

    async fn remove_container(&self, id: &str) -> Result<()> {
        let message = cri::RemoveContainerRequest { container_id: id.to_owned() };
        ignore_not_found(call!(self.runtime, remove_container, REQUEST_TIMEOUT, message).map(drop))
    }

    async fn list_containers(&self, pod_uid: Option<&str>) -> Result<Vec<cri::Container>> {
        let filter = cri::ContainerFilter { label_selector: pod_selector(pod_uid), ..Default::default() };
        let message = cri::ListContainersRequest { filter: Some(filter) };
        Ok(call!(self.runtime, list_containers, REQUEST_TIMEOUT, message)?.containers)
    }

    async fn container_status(&self, id: &str) -> Result<cri::ContainerStatus> {
        let message = cri::ContainerStatusRequest { container_id: id.to_owned(), verbose: false };
        let answer = call!(self.runtime, container_status, REQUEST_TIMEOUT, message)?;
        answer.status.ok_or_else(|| missing("container_status"))
    }

    async fn container_files(&self, id: &str, sandbox: &str) -> Result<Files> {
        let message = cri::ContainerStatusRequest { container_id: id.to_owned(), verbose: true };
        Ok(Files::of(call!(self.runtime, container_status, REQUEST_TIMEOUT, message)?, sandbox))
    }

    async fn update_resources(&self, id: &str, resources: cri::LinuxContainerResources) -> Result<()> {
        let message =
            cri::UpdateContainerResourcesRequest { container_id: id.to_owned(), linux: Some(resources) };
        call!(self.runtime, update_container_resources, REQUEST_TIMEOUT, message).map(drop)
    }

    async fn reopen_log(&self, id: &str) -> Result<()> {
        let message = cri::ReopenContainerLogRequest { container_id: id.to_owned() };
        call!(self.runtime, reopen_container_log, REQUEST_TIMEOUT, message).map(drop)
    }

    async fn exec_sync(&self, id: &str, command: Vec<String>, timeout: i64) -> Result<cri::ExecSyncResponse> {
        let limit = match timeout {
            0 => PULL_TIMEOUT,
            seconds => REQUEST_TIMEOUT + meta::time::seconds(seconds),
        };
        let message = cri::ExecSyncRequest { container_id: id.to_owned(), cmd: command, timeout };
        call!(self.runtime, exec_sync, limit, message)
    }

    async fn exec(&self, request: cri::ExecRequest) -> Result<String> {
        Ok(call!(self.runtime, exec, REQUEST_TIMEOUT, request)?.url)
    }

    async fn attach(&self, request: cri::AttachRequest) -> Result<String> {
        Ok(call!(self.runtime, attach, REQUEST_TIMEOUT, request)?.url)
    }

    async fn port_forward(&self, sandbox: &str, ports: Vec<i32>) -> Result<String> {
        let message = cri::PortForwardRequest { pod_sandbox_id: sandbox.to_owned(), port: ports };
        Ok(call!(self.runtime, port_forward, REQUEST_TIMEOUT, message)?.url)
    }

    async fn stats(&self) -> Result<Vec<cri::ContainerStats>> {
        let message = cri::ListContainerStatsRequest { filter: None };
        Ok(call!(self.runtime, list_container_stats, Duration::from_secs(10), message)?.stats)
    }

    async fn list_images(&self) -> Result<Vec<cri::Image>> {
        let message = cri::ListImagesRequest { filter: None };
        Ok(call!(self.images, list_images, REQUEST_TIMEOUT, message)?.images)
    }

    async fn image_status(&self, image: &str) -> Result<Option<cri::Image>> {
        let image = Some(cri::ImageSpec { image: image.to_owned(), ..Default::default() });
        let message = cri::ImageStatusRequest { image, verbose: false };
        Ok(call!(self.images, image_status, REQUEST_TIMEOUT, message)?.image)
    }

    async fn pull_image(
        &self,
        image: &str,
        auth: Option<cri::AuthConfig>,
        sandbox: Option<cri::PodSandboxConfig>,
    ) -> Result<String> {
        let _pull = self.journal.begin(image).await;
        let image = Some(cri::ImageSpec { image: image.to_owned(), ..Default::default() });
        let message = cri::PullImageRequest { image, auth, sandbox_config: sandbox };
        Ok(call!(self.images, pull_image, PULL_TIMEOUT, message)?.image_ref)
    }

    async fn remove_image(&self, image: &str) -> Result<()> {
        let image = Some(cri::ImageSpec { image: image.to_owned(), ..Default::default() });
        ignore_not_found(
            call!(self.images, remove_image, REQUEST_TIMEOUT, cri::RemoveImageRequest { image }).map(drop),
        )
    }

    async fn sandbox_image(&self) -> Result<Option<String>> {
        let answer = call!(self.runtime, status, REQUEST_TIMEOUT, cri::StatusRequest { verbose: true })?;
        Ok(answer.sandbox_image())
    }

    async fn image_fs(&self) -> Result<Vec<cri::FilesystemUsage>> {
        Ok(call!(self.images, image_fs_info, REQUEST_TIMEOUT, cri::ImageFsInfoRequest {})?.image_filesystems)
    }

    async fn events(&self) -> Result<mpsc::Receiver<String>> {
        let mut client = self.runtime.clone();
        let answer = client.get_container_events(cri::GetEventsRequest {}).await;
        let mut stream = answer.map_err(failure("get_container_events"))?.into_inner();
        // An Unimplemented error arrives with the first message.
        let first = stream.message().await.map_err(failure("get_container_events"))?;
        let (sender, receiver) = mpsc::channel(256);
        tokio::spawn(async move {
            let mut next = first;
            while let Some(event) = next {
                let pod = event.pod_sandbox_status.and_then(|status| status.metadata).unwrap_or_default();
                if sender.send(pod.uid).await.is_err() {
                    return;
                }
                next = tokio::select! {
                    message = stream.message() => message.ok().flatten(),
                    () = sender.closed() => return,
                };
            }
        });
        Ok(receiver)
    }

    async fn cgroup_driver(&self) -> Result<Option<Driver>> {
        match call!(self.runtime, runtime_config, REQUEST_TIMEOUT, cri::RuntimeConfigRequest {}) {
            Ok(answer) => Ok(answer.linux.map(|linux| match linux.cgroup_driver() {
                cri::CgroupDriver::Systemd => Driver::Systemd,
                cri::CgroupDriver::Cgroupfs => Driver::Cgroupfs,
            })),
            // containerd before 2.0 lacks this call, but its verbose status includes the driver.
            Err(RuntimeError::Unimplemented { .. }) => {
                let answer =
                    call!(self.runtime, status, REQUEST_TIMEOUT, cri::StatusRequest { verbose: true })?;
                Ok(configured_driver(&answer.config()))
            }
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Driver, configured_driver, socket_path};

    #[test]
    fn drivers_in_containerds_configuration() {
        let config = |name: &str, options: &str| {
            format!(
                r#"{{"containerd": {{"defaultRuntimeName": "{name}", "runtimes": {{"runc": {{"options": {options}}}}}}}}}"#
            )
        };
        for (text, expect) in [
            (config("runc", r#"{"SystemdCgroup": true}"#), Some(Driver::Systemd)),
            (config("runc", r#"{"SystemdCgroup": false}"#), Some(Driver::Cgroupfs)),
            (config("runc", "null"), Some(Driver::Cgroupfs)),
            ("{}".to_owned(), None),
            ("nonsense".to_owned(), None),
        ] {
            assert_eq!(configured_driver(&serde_json::from_str(&text).unwrap_or_default()), expect, "{text}");
        }
    }

    #[test]
    fn endpoints() {
        for (text, path) in [
            ("unix:///run/containerd/containerd.sock", Some("/run/containerd/containerd.sock")),
            ("/a/b.sock", Some("/a/b.sock")),
            ("tcp://1.2.3.4:5", None),
            ("", None),
        ] {
            assert_eq!(socket_path(text).ok().as_deref(), path.map(std::path::Path::new), "{text}");
        }
    }
}
