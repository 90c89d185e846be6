//! An in-memory container runtime for tests, with scripted failures. It runs no processes, but enforces a real
//! runtime's rules, such as that a container needs a ready sandbox. The crate's unit tests include this file too.

use std::collections::{BTreeMap, VecDeque};

use async_trait::async_trait;
use jiff::Timestamp;
use kubelet::runtime::{Features, Result, Runtime, RuntimeError, cri, label};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// A scripted runtime.
#[derive(Default)]
pub(crate) struct Fake {
    inner: Mutex<Inner>,
}

/// How a container stop, sandbox stop or image pull fails.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Fault {
    /// The call fails at once.
    Fails,
    /// The call hangs, and runs into its deadline when the runtime recovers.
    Hangs,
    /// The call panics, as a bug in the kubelet would.
    Panics,
}

#[derive(Default)]
struct Inner {
    next: u32,
    sandboxes: BTreeMap<String, cri::PodSandbox>,
    containers: BTreeMap<String, (String, cri::ContainerStatus)>,
    images: Vec<String>,
    failures: VecDeque<(&'static str, String)>,
    events: VecDeque<mpsc::Receiver<String>>,
    hangs: bool,
    exec_answer: cri::ExecSyncResponse,
    faults: BTreeMap<String, Fault>,
    recovered: CancellationToken,
    calls: Vec<String>,
    configs: Vec<cri::ContainerConfig>,
}

fn now() -> i64 {
    i64::try_from(Timestamp::now().as_nanosecond()).unwrap_or(i64::MAX)
}

fn not_found(call: &'static str, id: &str) -> RuntimeError {
    RuntimeError::NotFound { call, message: format!("{id} does not exist") }
}

impl Fake {
    /// A runtime that has these images.
    #[must_use]
    pub(crate) fn with_images(images: &[&str]) -> Self {
        let images = images.iter().map(|image| (*image).to_owned()).collect();
        Self { inner: Mutex::new(Inner { images, ..Inner::default() }) }
    }

    /// Makes the next call of this name fail with the message.
    pub(crate) fn fail(&self, call: &'static str, message: &str) {
        self.inner.lock().failures.push_back((call, message.to_owned()));
    }

    /// Makes every later `exec_sync` hang.
    pub(crate) fn hang(&self) {
        self.inner.lock().hangs = true;
    }

    /// Makes every later `exec_sync` print `out` and `err` to its two streams, and exit with this code.
    pub(crate) fn exit_execs_with(&self, exit_code: i32) {
        let (stdout, stderr) = (b"out\n".to_vec(), b"err\n".to_vec());
        self.inner.lock().exec_answer = cri::ExecSyncResponse { stdout, stderr, exit_code };
    }

    /// Makes every stop of this container or sandbox, or pull of this image, fail until [`Self::recover`]. A
    /// container keeps running. A sandbox becomes not ready, as in containerd when its network cannot be torn down.
    pub(crate) fn inject_fault(&self, id: &str, fault: Fault) {
        self.inner.lock().faults.insert(id.to_owned(), fault);
    }

    /// Clears all failures that [`Self::inject_fault`] and [`Self::hang`] have set.
    pub(crate) fn recover(&self) {
        let mut inner = self.inner.lock();
        inner.faults.clear();
        inner.hangs = false;
        std::mem::take(&mut inner.recovered).cancel();
    }

    /// Queues an event stream for the next call of `events`.
    pub(crate) fn queue_events(&self, events: mpsc::Receiver<String>) {
        self.inner.lock().events.push_back(events);
    }

    /// The mutating calls so far.
    #[must_use]
    pub(crate) fn calls(&self) -> Vec<String> {
        self.inner.lock().calls.clone()
    }

    /// The configurations of the containers that were created for the pod of this name, oldest first.
    pub(crate) fn configs(&self, pod: &str) -> Vec<cri::ContainerConfig> {
        self.inner.lock().configs.iter().filter(|one| one.labels[label::POD_NAME] == pod).cloned().collect()
    }

    fn begin(&self, call: &'static str, on: &str) -> Result<MutexGuard<'_, Inner>> {
        let mut inner = self.inner.lock();
        inner.calls.push(format!("{call} {on}"));
        match inner.failures.iter().position(|(name, _)| *name == call) {
            Some(at) => {
                let message = inner.failures.remove(at).map(|(_, message)| message).unwrap_or_default();
                Err(RuntimeError::Failed { call, code: "Unknown", message })
            }
            None => Ok(inner),
        }
    }
}

impl Inner {
    /// The injected failure of a call, to be awaited without the lock.
    fn injected_fault(&self, call: &'static str, id: &str) -> impl Future<Output = Result<()>> + use<> {
        let (fault, recovered) = (self.faults.get(id).copied(), self.recovered.clone());
        async move {
            match fault {
                None => Ok(()),
                Some(Fault::Panics) => panic!("planted"),
                Some(Fault::Fails) => {
                    Err(RuntimeError::Failed { call, code: "Unknown", message: "jammed".into() })
                }
                Some(Fault::Hangs) => {
                    recovered.cancelled().await;
                    Err(RuntimeError::Deadline { call, message: "jammed".into() })
                }
            }
        }
    }

    fn id(&mut self, kind: &str) -> String {
        self.next += 1;
        format!("{kind}-{}", self.next)
    }

    fn finish(&mut self, id: &str, code: i32) {
        if let Some((_, status)) = self.containers.get_mut(id)
            && status.state != i32::from(cri::ContainerState::ContainerExited)
        {
            status.state = cri::ContainerState::ContainerExited.into();
            status.exit_code = code;
            status.finished_at = now();
        }
    }

    fn inside(&self, sandbox: &str) -> Vec<String> {
        let inside = self.containers.iter().filter(|(_, (of, _))| of == sandbox);
        inside.map(|(id, _)| id.clone()).collect()
    }
}

fn has_uid(labels: &std::collections::HashMap<String, String>, uid: Option<&str>) -> bool {
    uid.is_none_or(|uid| labels.get(label::POD_UID).is_some_and(|of| of == uid))
}

#[async_trait]
impl Runtime for Fake {
    async fn version(&self) -> Result<cri::VersionResponse> {
        Ok(cri::VersionResponse {
            version: "0.1.0".into(),
            runtime_name: "fake".into(),
            runtime_version: "1.0.0".into(),
            runtime_api_version: "v1".into(),
        })
    }

    async fn status(&self) -> Result<Vec<cri::RuntimeCondition>> {
        let ready =
            |kind: &str| cri::RuntimeCondition { r#type: kind.into(), status: true, ..Default::default() };
        Ok(vec![ready("RuntimeReady"), ready("NetworkReady")])
    }

    async fn features(&self) -> Result<Features> {
        Ok(Features::default())
    }

    async fn run_sandbox(&self, config: cri::PodSandboxConfig, handler: &str) -> Result<String> {
        let metadata = config.metadata.clone().unwrap_or_default();
        let mut inner = self.begin("run_sandbox", &metadata.name)?;
        let id = inner.id("sandbox");
        let sandbox = cri::PodSandbox {
            id: id.clone(),
            metadata: config.metadata,
            state: cri::PodSandboxState::SandboxReady.into(),
            created_at: now(),
            labels: config.labels,
            annotations: config.annotations,
            runtime_handler: handler.to_owned(),
        };
        inner.sandboxes.insert(id.clone(), sandbox);
        Ok(id)
    }

    async fn stop_sandbox(&self, id: &str) -> Result<()> {
        let injected_fault = {
            let mut inner = self.begin("stop_sandbox", id)?;
            for container in inner.inside(id) {
                inner.finish(&container, 137);
            }
            if let Some(sandbox) = inner.sandboxes.get_mut(id) {
                sandbox.state = cri::PodSandboxState::SandboxNotready.into();
            }
            inner.injected_fault("stop_sandbox", id)
        };
        injected_fault.await
    }

    async fn remove_sandbox(&self, id: &str) -> Result<()> {
        let mut inner = self.begin("remove_sandbox", id)?;
        for container in inner.inside(id) {
            inner.containers.remove(&container);
        }
        inner.sandboxes.remove(id);
        Ok(())
    }

    async fn sandbox_status(&self, id: &str) -> Result<cri::PodSandboxStatus> {
        let inner = self.inner.lock();
        let sandbox = inner.sandboxes.get(id).ok_or_else(|| not_found("sandbox_status", id))?;
        let network = cri::PodSandboxNetworkStatus { ip: "10.244.0.9".into(), additional_ips: vec![] };
        Ok(cri::PodSandboxStatus {
            id: id.to_owned(),
            metadata: sandbox.metadata.clone(),
            state: sandbox.state,
            created_at: sandbox.created_at,
            network: Some(network),
            labels: sandbox.labels.clone(),
            annotations: sandbox.annotations.clone(),
            runtime_handler: String::new(),
        })
    }

    async fn list_sandboxes(&self, pod_uid: Option<&str>) -> Result<Vec<cri::PodSandbox>> {
        let inner = self.inner.lock();
        Ok(inner.sandboxes.values().filter(|one| has_uid(&one.labels, pod_uid)).cloned().collect())
    }

    async fn create_container(
        &self,
        sandbox: &str,
        config: cri::ContainerConfig,
        _sandbox_config: cri::PodSandboxConfig,
    ) -> Result<String> {
        let metadata = config.metadata.clone().unwrap_or_default();
        let mut inner = self.begin("create_container", &metadata.name)?;
        let ready = |one: &cri::PodSandbox| one.state == i32::from(cri::PodSandboxState::SandboxReady);
        if !inner.sandboxes.get(sandbox).is_some_and(ready) {
            return Err(not_found("create_container", sandbox));
        }
        let id = inner.id("container");
        inner.configs.push(config.clone());
        let status = cri::ContainerStatus {
            id: id.clone(),
            metadata: config.metadata,
            state: cri::ContainerState::ContainerCreated.into(),
            created_at: now(),
            image: config.image.clone(),
            image_ref: config.image.unwrap_or_default().image,
            labels: config.labels,
            annotations: config.annotations,
            log_path: config.log_path,
            ..Default::default()
        };
        inner.containers.insert(id.clone(), (sandbox.to_owned(), status));
        Ok(id)
    }

    async fn start_container(&self, id: &str) -> Result<()> {
        let mut inner = self.begin("start_container", id)?;
        let (_, status) = inner.containers.get_mut(id).ok_or_else(|| not_found("start_container", id))?;
        status.state = cri::ContainerState::ContainerRunning.into();
        status.started_at = now();
        Ok(())
    }

    async fn stop_container(&self, id: &str, timeout: i64) -> Result<()> {
        let injected_fault =
            self.begin("stop_container", &format!("{id} {timeout}"))?.injected_fault("stop_container", id);
        injected_fault.await?;
        self.inner.lock().finish(id, 143);
        Ok(())
    }

    async fn remove_container(&self, id: &str) -> Result<()> {
        self.begin("remove_container", id)?.containers.remove(id);
        Ok(())
    }

    async fn list_containers(&self, pod_uid: Option<&str>) -> Result<Vec<cri::Container>> {
        let inner = self.inner.lock();
        let all = inner.containers.values().filter(|(_, status)| has_uid(&status.labels, pod_uid));
        Ok(all
            .map(|(sandbox, status)| cri::Container {
                id: status.id.clone(),
                pod_sandbox_id: sandbox.clone(),
                metadata: status.metadata.clone(),
                image: status.image.clone(),
                image_ref: status.image_ref.clone(),
                state: status.state,
                created_at: status.created_at,
                labels: status.labels.clone(),
                annotations: status.annotations.clone(),
            })
            .collect())
    }

    async fn container_status(&self, id: &str) -> Result<cri::ContainerStatus> {
        let inner = self.inner.lock();
        let found = inner.containers.get(id).map(|(_, status)| status.clone());
        found.ok_or_else(|| not_found("container_status", id))
    }

    async fn update_resources(&self, id: &str, _resources: cri::LinuxContainerResources) -> Result<()> {
        self.begin("update_resources", id).map(drop)
    }

    async fn reopen_log(&self, id: &str) -> Result<()> {
        self.begin("reopen_log", id).map(drop)
    }

    async fn exec_sync(
        &self,
        id: &str,
        command: Vec<String>,
        _timeout: i64,
    ) -> Result<cri::ExecSyncResponse> {
        self.begin("exec_sync", &format!("{id} {}", command.join(" "))).map(drop)?;
        let hangs = self.inner.lock().hangs;
        if hangs {
            std::future::pending::<()>().await;
        }
        Ok(self.inner.lock().exec_answer.clone())
    }

    async fn exec(&self, request: cri::ExecRequest) -> Result<String> {
        Ok(format!("http://127.0.0.1:1/exec/{}", request.container_id))
    }

    async fn attach(&self, request: cri::AttachRequest) -> Result<String> {
        Ok(format!("http://127.0.0.1:1/attach/{}", request.container_id))
    }

    async fn port_forward(&self, sandbox: &str, _ports: Vec<i32>) -> Result<String> {
        Ok(format!("http://127.0.0.1:1/portforward/{sandbox}"))
    }

    async fn stats(&self) -> Result<Vec<cri::ContainerStats>> {
        Ok(Vec::new())
    }

    async fn list_images(&self) -> Result<Vec<cri::Image>> {
        let images = self.inner.lock().images.clone();
        Ok(images.into_iter().map(|tag| image(&tag)).collect())
    }

    async fn image_status(&self, name: &str) -> Result<Option<cri::Image>> {
        Ok(self.inner.lock().images.iter().any(|tag| tag == name).then(|| image(name)))
    }

    async fn pull_image(
        &self,
        image: &str,
        auth: Option<cri::AuthConfig>,
        _sandbox: Option<cri::PodSandboxConfig>,
    ) -> Result<String> {
        let injected_fault = self.begin("pull_image", image)?.injected_fault("pull_image", image);
        injected_fault.await?;
        self.inner.lock().calls.extend(auth.map(|auth| format!("login {}", auth.username)));
        self.inner.lock().images.push(image.to_owned());
        Ok(format!("sha256:{image}"))
    }

    async fn remove_image(&self, image: &str) -> Result<()> {
        self.begin("remove_image", image)?.images.retain(|tag| format!("sha256:{tag}") != image);
        Ok(())
    }

    async fn image_fs(&self) -> Result<Vec<cri::FilesystemUsage>> {
        Ok(Vec::new())
    }

    async fn events(&self) -> Result<mpsc::Receiver<String>> {
        let events = self.inner.lock().events.pop_front();
        events.ok_or(RuntimeError::Unimplemented { call: "get_container_events" })
    }
}

fn image(tag: &str) -> cri::Image {
    cri::Image { id: format!("sha256:{tag}"), repo_tags: vec![tag.to_owned()], size: 1, ..Default::default() }
}
