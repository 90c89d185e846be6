//! The operations of a pod worker: set up volumes, create the sandbox, start and stop containers, tear down.
//!
//! Failures are reported with upstream's events and reasons.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use k8s_openapi::api::core::v1::{Container, LifecycleHandler, Pod};
use serde_json::Value;

use super::{Input, Shared, fencing::wait_until_allowed, policy_gate};
use crate::{
    error::Error,
    logs::log_dir,
    pod::{
        cri_config::{
            container::{self, ConfigInputs},
            env, isolation, sandbox as sandboxes, userns,
        },
        events::record_event,
        images,
        machine::{Event, Failure},
        probe::handlers,
        view::{Instance, View},
    },
    podspec::{find_any, full_name, image_volume, spec, uid},
    runtime::{RuntimeError, cri},
    volume,
};

type Outcome = Result<(), Failure>;

/// Minimum grace period in seconds after a preStop hook, as upstream.
const MIN_GRACE_SECONDS: i64 = 2;
/// A postStart hook has no timeout upstream; this limit only ends one that hangs.
const POST_START_TIMEOUT: Duration = Duration::from_secs(3600);

pub(super) async fn set_up_volumes(shared: Shared, pod: Arc<Pod>, ips: Vec<String>) -> Outcome {
    let set_up = volume::set_up(&shared.context, &pod, &ips);
    let Some(done) = shared.termination.run_until_cancelled(set_up).await else {
        return Err(Failure::new("FailedMount", "the pod is being deleted"));
    };
    match done {
        Ok(mounted) => {
            *shared.volumes.lock() = mounted;
            Ok(())
        }
        Err(error) => {
            let text = error.chain();
            record_event(&shared.context, &pod, None, true, "FailedMount", text.clone());
            Err(Failure::new("FailedMount", text))
        }
    }
}

pub(super) async fn create_sandbox(shared: Shared, pod: Arc<Pod>, attempt: u32) -> Outcome {
    let context = &shared.context;
    let handler = match isolation::check(context, &pod).await {
        Ok(handler) => handler,
        Err(isolation::SandboxError::Permanent(refused)) => return Err(reject_pod(&shared, &pod, refused)),
        Err(isolation::SandboxError::Transient(message)) => {
            return Err(report_sandbox_failure(&shared, &pod, &message));
        }
    };
    prepare(&shared, &pod).await.map_err(|error| report_sandbox_failure(&shared, &pod, &error.chain()))?;
    wait_until_allowed(&shared, &pod).await.map_err(isolation::sandbox_failure)?;
    let config = sandboxes::config(&pod, &context.config, attempt);
    let made = context.runtime.run_sandbox(config, &handler).await;
    made.map(drop).map_err(|error| {
        let message = error.to_string();
        if isolation::is_unknown_handler(&handler, &message) {
            reject_pod(&shared, &pod, isolation::sandbox_failure(&message))
        } else {
            report_sandbox_failure(&shared, &pod, &message)
        }
    })
}

fn report_sandbox_failure(shared: &Shared, pod: &Pod, message: &str) -> Failure {
    let failure = isolation::sandbox_failure(message);
    record_event(&shared.context, pod, None, true, &failure.reason, failure.message.clone());
    failure
}

/// Fails the pod, because this node can never satisfy its spec.
fn reject_pod(shared: &Shared, pod: &Pod, refused: Failure) -> Failure {
    record_event(&shared.context, pod, None, true, &refused.reason, refused.message.clone());
    let _ = shared.send.send(Input::Event(Event::Reject(refused.clone())));
    refused
}

/// Creates the pod's directories, user ID range and cgroup.
async fn prepare(shared: &Shared, pod: &Pod) -> crate::error::Result<()> {
    let context = &shared.context;
    let directories = [context.config.pod_dir(uid(pod)), log_dir(&context.config, pod)];
    for directory in directories {
        fs::create_dir_all(&directory).map_err(Error::file("create directory", &directory))?;
    }
    if spec(pod).host_users == Some(false) {
        let directory = context.config.pod_dir(uid(pod));
        userns::assign(&context.config.pods(), uid(pod))
            .map_err(Error::file("assign user ids in", &directory))?;
    }
    // Enforcement may have failed at startup, and on cgroup v1 systemd deletes empty cgroups that it does not know.
    crate::node::reserved::enforce(context).await;
    let group = PathBuf::from(container::pod_cgroup(context, pod));
    let made = context.cgroups.create(uid(pod), &spec(pod)).await;
    made.map_err(Error::file("create cgroup", &group))
}

/// The operation that starts a container.
pub(super) struct Start {
    pub(super) name: String,
    pub(super) restarts: u32,
    pub(super) sandbox: String,
    pub(super) ips: Vec<String>,
    /// The ID of the container whose PID namespace an ephemeral container joins.
    pub(super) target: Result<Option<String>, String>,
}

impl Start {
    pub(super) async fn run(self, shared: Shared, pod: Arc<Pod>) -> Outcome {
        let spec = spec(&pod);
        let Some(container) = find_any(&spec, &self.name) else { return Ok(()) };
        let result = self.start(&shared, &pod, &container).await;
        if let Err(failure) = &result {
            let text = match failure.reason.as_str() {
                "ErrImagePull" => format!("Error: {}", failure.reason),
                _ => format!("Error: {}", failure.message),
            };
            record_event(&shared.context, &pod, Some(&self.name), true, "Failed", text);
        }
        result
    }

    async fn start(&self, shared: &Shared, pod: &Pod, container: &Container) -> Outcome {
        let context = &shared.context;
        let sandbox_config = sandboxes::config(pod, &context.config, 0);
        let (name, policy) =
            (container.image.as_deref().unwrap_or_default(), container.image_pull_policy.as_deref());
        let image = self.image(shared, pod, name, policy, &sandbox_config).await?;
        let volume_images = self.volume_images(shared, pod, container, &sandbox_config).await?;
        policy_gate::wait_until_enforced(shared, pod, &self.ips)
            .await
            .map_err(|message| Failure::new("NetworkNotReady", message))?;
        let volumes = shared.volumes.lock().clone();
        let source = env::Source {
            cluster: context.cluster.as_ref(),
            pod,
            ips: &self.ips,
            host: &context.host,
            allocatable: &context.allocatable,
            volumes: &volumes,
        };
        let variables = env::variables(&source, container).await?;
        let config_error = |message: String| Failure::new("CreateContainerConfigError", message);
        let target = self.target.clone().map_err(config_error)?;
        let recursive_read_only =
            isolation::has_recursive_read_only(context, pod, container).await.map_err(config_error)?;
        let (hosts_file, message_file) =
            self.files(shared, pod).map_err(|error| config_error(error.chain()))?;
        // If a resize restarted this container, the pod's cgroup gets its final limits now.
        let _ = context.cgroups.create(uid(pod), &spec(pod)).await;
        let parts = ConfigInputs {
            restarts: self.restarts,
            image: &image,
            variables: &variables,
            volumes: &volumes,
            volume_images: &volume_images,
            hosts_file,
            message_file,
            recursive_read_only,
            target,
        };
        // A subPath on a hung volume must not delay the pod's deletion.
        let config = tokio::select! {
            biased;
            config = container::config(context, pod, container, &parts) => config?,
            () = shared.termination.cancelled() => return Err(config_error("the pod is being deleted".into())),
        };
        let created = context.runtime.create_container(&self.sandbox, config, sandbox_config).await;
        let id = created.map_err(|error| Failure::new("CreateContainerError", error.to_string()))?;
        record_event(
            context,
            pod,
            Some(&self.name),
            false,
            "Created",
            format!("Created container: {}", self.name),
        );
        wait_until_allowed(shared, pod)
            .await
            .map_err(|message| Failure::new("RunContainerError", message))?;
        let started = context.runtime.start_container(&id).await;
        started.map_err(|error| Failure::new("RunContainerError", error.to_string()))?;
        crate::logs::link(&context.config, pod, &self.name, self.restarts, &id);
        record_event(
            context,
            pod,
            Some(&self.name),
            false,
            "Started",
            format!("Started container {}", self.name),
        );
        self.post_start(shared, pod, container, &id).await
    }

    /// Pulls the images that the container mounts; returns them by volume name.
    async fn volume_images(
        &self,
        shared: &Shared,
        pod: &Pod,
        container: &Container,
        sandbox: &cri::PodSandboxConfig,
    ) -> Result<BTreeMap<String, cri::ImageSpec>, Failure> {
        let (spec, mut all) = (spec(pod), BTreeMap::new());
        for (volume, source) in image_volume::mounted_by(&spec, container) {
            let name = source.reference.clone().unwrap_or_default();
            let pulled = self.image(shared, pod, &name, source.pull_policy.as_deref(), sandbox).await;
            let image = pulled.map_err(|error| Failure {
                message: format!("image volume \"{volume}\": {}", error.message),
                volume_image: Some(name.clone()),
                ..error
            })?;
            let image = cri::ImageSpec { image: image.id, user_specified_image: name, ..Default::default() };
            all.insert(volume.to_owned(), image);
        }
        Ok(all)
    }

    async fn image(
        &self,
        shared: &Shared,
        pod: &Pod,
        name: &str,
        policy: Option<&str>,
        sandbox: &cri::PodSandboxConfig,
    ) -> Result<cri::Image, Failure> {
        let begun = Instant::now();
        let about = Some(self.name.as_str());
        // Cancel the pull when the pod terminates: a pull may take an hour, and the pod cannot reach a
        // terminal phase while a container start is in progress.
        let pull = images::ensure(&shared.context, pod, &self.name, name, policy, sandbox);
        let got = shared.termination.run_until_cancelled(pull).await;
        match got.ok_or_else(|| Failure::new("ErrImagePull", "context canceled"))? {
            Ok(images::Availability::Present(image)) => {
                let text = format!("Container image \"{name}\" already present on machine");
                record_event(&shared.context, pod, about, false, "Pulled", text);
                Ok(image)
            }
            Ok(images::Availability::Pulled(image, took)) => {
                let (took, total) = (took.as_millis(), begun.elapsed().as_millis());
                let size = image.size;
                let text = format!(
                    "Successfully pulled image \"{name}\" in {took}ms ({total}ms including waiting). Image size: {size} bytes."
                );
                record_event(&shared.context, pod, about, false, "Pulled", text);
                Ok(image)
            }
            Err(error) => {
                if error.reason == "ErrImagePull" {
                    record_event(
                        &shared.context,
                        pod,
                        about,
                        true,
                        "Failed",
                        format!("Failed to pull image \"{name}\": {}", error.message),
                    );
                }
                Err(error)
            }
        }
    }

    /// Prepares the pod's /etc/hosts, the termination message file and the log directory; returns the two files.
    fn files(&self, shared: &Shared, pod: &Pod) -> crate::error::Result<(PathBuf, PathBuf)> {
        let config = &shared.context.config;
        let directory = config.pod_dir(uid(pod));
        let own = directory.join("containers").join(&self.name);
        fs::create_dir_all(&own).map_err(Error::file("create directory", &own))?;
        let message = own.join(uuid::Uuid::new_v4().simple().to_string());
        fs::File::create(&message).map_err(Error::file("create", &message))?;
        volume::chmod(&message, 0o666)?;
        let logs = log_dir(config, pod).join(&self.name);
        fs::create_dir_all(&logs).map_err(Error::file("create directory", &logs))?;
        let hosts = directory.join("etc-hosts");
        let text = if spec(pod).host_network == Some(true) {
            let mut text = fs::read_to_string("/etc/hosts").unwrap_or_default();
            let aliases = container::hosts_file(pod, &[], &config.cluster_domain);
            if let Some((_, aliases)) = aliases.split_once("# Entries added by HostAliases.") {
                text.push_str("\n# Entries added by HostAliases.");
                text.push_str(aliases);
            }
            text
        } else {
            container::hosts_file(pod, &self.ips, &config.cluster_domain)
        };
        // Running containers have this file mounted. A rewrite truncates it first, and on a full disk it would stay
        // empty.
        if !fs::read_to_string(&hosts).is_ok_and(|known| known == text) {
            fs::write(&hosts, text).map_err(Error::file("write", &hosts))?;
        }
        Ok((hosts, message))
    }

    async fn post_start(&self, shared: &Shared, pod: &Pod, container: &Container, id: &str) -> Outcome {
        let hook = container.lifecycle.as_ref().and_then(|lifecycle| lifecycle.post_start.as_ref());
        let Some(hook) = hook else { return Ok(()) };
        let ip = self.ips.first().cloned().unwrap_or_default();
        let Err(message) = run_hook(shared, container, id, &ip, hook, POST_START_TIMEOUT).await else {
            return Ok(());
        };
        tracing::debug!(pod = %full_name(pod), container = self.name, message, "postStart hook failed");
        record_event(
            &shared.context,
            pod,
            Some(&self.name),
            true,
            "FailedPostStartHook",
            "PostStartHook failed",
        );
        let grace = spec(pod).termination_grace_period_seconds.unwrap_or(30);
        let _ = shared.context.runtime.stop_container(id, grace).await;
        Err(Failure::new("PostStartHookError", message))
    }
}

async fn run_hook(
    shared: &Shared,
    container: &Container,
    id: &str,
    ip: &str,
    hook: &LifecycleHandler,
    limit: Duration,
) -> Result<(), String> {
    let action = async {
        if let Some(exec) = &hook.exec {
            let command = exec.command.clone().unwrap_or_default();
            return match handlers::exec(shared.context.runtime.as_ref(), id, &command, limit).await {
                handlers::Outcome::Success(_) | handlers::Outcome::Warning(_) => Ok(()),
                handlers::Outcome::Failed(message) | handlers::Outcome::Unknown(message) => Err(message),
            };
        }
        if let Some(get) = &hook.http_get {
            // As upstream, a hook fails only if the request does; the status code is ignored.
            return handlers::http_get(container, ip, get, handlers::Caller::Lifecycle, limit)
                .await
                .map(drop);
        }
        if let Some(sleep) = &hook.sleep {
            tokio::time::sleep(Duration::from_secs(u64::try_from(sleep.seconds).unwrap_or(0))).await;
        }
        Ok(())
    };
    tokio::time::timeout(limit, action).await.unwrap_or_else(|_| Err("the grace period is over".into()))
}

/// The operation that stops a container.
pub(super) struct Stop {
    pub(super) name: String,
    pub(super) id: String,
    pub(super) hook: bool,
    pub(super) grace: i64,
    pub(super) ips: Vec<String>,
}

impl Stop {
    pub(super) async fn run(self, shared: Shared, pod: Arc<Pod>, message: String) -> Outcome {
        let begun = Instant::now();
        if !message.is_empty() {
            record_event(&shared.context, &pod, Some(&self.name), false, "Killing", message);
        }
        let (name, id, grace) = (self.name.clone(), self.id.clone(), self.grace);
        self.prepare(shared.clone(), pod.clone()).await?;
        let used = i64::try_from(begun.elapsed().as_secs()).unwrap_or(0);
        let left = if grace <= 1 { grace } else { (grace - used).max(MIN_GRACE_SECONDS) };
        let stopped = shared.context.runtime.stop_container(&id, left).await;
        stopped.map_err(|error| report_kill_failure(&shared, &pod, "KillContainer", &name, &error))
    }

    /// Runs the preStop hook, if there is one and the grace period allows it.
    pub(super) async fn prepare(self, shared: Shared, pod: Arc<Pod>) -> Outcome {
        let spec = spec(&pod);
        let container = find_any(&spec, &self.name);
        let hook =
            container.as_ref().and_then(|one| one.lifecycle.as_ref()).and_then(|life| life.pre_stop.as_ref());
        let (Some(container), Some(hook)) = (&container, hook.filter(|_| self.hook && self.grace > 1)) else {
            return Ok(());
        };
        let limit = Duration::from_secs(u64::try_from(self.grace).unwrap_or(1));
        let ip = self.ips.first().cloned().unwrap_or_default();
        if let Err(message) = run_hook(&shared, container, &self.id, &ip, hook, limit).await {
            tracing::debug!(pod = %full_name(&pod), container = self.name, message, "preStop hook failed");
            record_event(
                &shared.context,
                &pod,
                Some(&self.name),
                true,
                "FailedPreStopHook",
                "PreStopHook failed",
            );
        }
        Ok(())
    }
}

pub(super) async fn stop_sandbox(shared: Shared, pod: Arc<Pod>, id: String) -> Outcome {
    let stopped = shared.context.runtime.stop_sandbox(&id).await;
    stopped.map_err(|error| report_kill_failure(&shared, &pod, "KillPodSandbox", uid(&pod), &error))
}

fn report_kill_failure(
    shared: &Shared,
    pod: &Pod,
    action: &str,
    target: &str,
    error: &RuntimeError,
) -> Failure {
    let error = error.to_string();
    tracing::warn!(pod = %full_name(pod), action, error, "killing failed, trying again");
    let message =
        format!("error killing pod: failed to {action:?} for {target:?} with {action}Error: {error:?}");
    record_event(&shared.context, pod, None, true, "FailedKillPod", message.clone());
    Failure::new("FailedKillPod", message)
}

/// Removes a dead container instance and its log, which the runtime does not remove.
pub(super) async fn remove_container(shared: Shared, pod: Arc<Pod>, instance: Instance) {
    crate::logs::remove(&shared.context.config, &pod, &instance.name, instance.restarts, &instance.id);
    let _ = shared.context.runtime.remove_container(&instance.id).await;
}

pub(super) async fn tear_down(shared: Shared, pod: Arc<Pod>) -> Outcome {
    let (context, id) = (&shared.context, uid(&pod));
    let gone = async {
        volume::tear_down(context, id).await?;
        let removed = context.cgroups.remove(id).await;
        removed.map_err(Error::file("remove the cgroup of pod", Path::new(id)))
    };
    gone.await.map_err(|error| {
        tracing::warn!(pod = %full_name(&pod), error = error.chain(), "tearing down failed, trying again");
        Failure::new("FailedUnmount", error.chain())
    })
}

pub(super) async fn delete(shared: Shared, pod: Arc<Pod>, patch: Option<Value>) -> Outcome {
    let cluster = &shared.context.cluster;
    if let Some(patch) = patch {
        let sent = cluster.patch_status(&pod, &patch).await;
        sent.map_err(|error| Failure::new("FailedDelete", error.chain()))?;
    }
    cluster.delete(&pod).await.map_err(|error| Failure::new("FailedDelete", error.chain()))
}

pub(super) async fn remove(shared: Shared, pod: Arc<Pod>, view: View) -> Outcome {
    remove_runtime(&shared, &view).await.map_err(|error| Failure::new("FailedRemove", error.to_string()))?;
    crate::logs::remove_directory(log_dir(&shared.context.config, &pod)).await;
    if let Err(error) = volume::remove_all(&shared.context, uid(&pod)).await {
        tracing::warn!(pod = %full_name(&pod), error = error.chain(), "cannot remove all files of the pod");
    }
    Ok(())
}

async fn remove_runtime(shared: &Shared, view: &View) -> Result<(), RuntimeError> {
    let runtime = &shared.context.runtime;
    for instance in &view.containers {
        runtime.remove_container(&instance.id).await?;
    }
    for sandbox in &view.sandboxes {
        runtime.stop_sandbox(&sandbox.id).await?;
        runtime.remove_sandbox(&sandbox.id).await?;
    }
    Ok(())
}
