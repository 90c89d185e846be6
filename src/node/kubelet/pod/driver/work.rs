//! The operations of a pod worker: set up volumes, create the sandbox, start containers, tear down.
//!
//! Failures are reported with upstream's events and reasons.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Instant,
};

use k8s_openapi::api::core::v1::{Container, Pod};
use serde_json::Value;

use super::{
    devices,
    fencing::wait_until_allowed,
    policy_gate, post_start,
    shared::{Input, Outcome, Shared},
};
use crate::{
    context::Context,
    error::Error,
    logs::log_dir,
    os::cgroup::freezer::unpaused,
    pod::{
        cri_config::{
            container::{self, ConfigInputs},
            dns, env, hosts, isolation, sandbox as sandboxes, userns,
        },
        events::record_event,
        images,
        machine::{Event, Failure},
        view::{Instance, View},
    },
    podspec::{find_any, full_name, image_volume, spec, uid},
    runtime::{RuntimeError, cri},
    volume,
};

/// Rejects a new pod whose isolation this node lacks. If the runtime is away, the sandbox's creation checks again.
pub(super) async fn admit(shared: &Shared, pod: &Pod) {
    if let Ok(Some(refused)) = isolation::rejection(&shared.context, pod).await {
        reject_pod(shared, pod, refused);
    }
}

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
    let failed = |why: String| report_sandbox_failure(&shared, &pod, &why);
    if let Some(refused) = isolation::rejection(context, &pod).await.map_err(failed)? {
        return Err(reject_pod(&shared, &pod, refused));
    }
    let handler = isolation::handler(context, &spec(&pod)).await.map_err(failed)?;
    hosts::check(&pod, &context.config.cluster_domain).map_err(failed)?;
    for warning in dns::config(&pod, &context.config).1 {
        record_event(context, &pod, None, true, "DNSConfigForming", warning);
    }
    prepare(&shared, &pod).await.map_err(|error| failed(error.chain()))?;
    devices::prepare(&shared, &pod).await?;
    wait_until_allowed(&shared, &pod).await.map_err(isolation::sandbox_failure)?;
    let config = sandboxes::config(&pod, &context.config, &shared.volumes.lock(), attempt);
    let made = unpaused(uid(&pod), context.runtime.run_sandbox(config, &handler)).await;
    made.map(drop).map_err(|error| failed(error.to_string()))
}

fn report_sandbox_failure(shared: &Shared, pod: &Pod, message: &str) -> Failure {
    let failure = isolation::sandbox_failure(message);
    record_event(&shared.context, pod, None, true, &failure.reason, failure.message.clone());
    failure
}

/// Fails the pod, because this node can never satisfy its spec.
fn reject_pod(shared: &Shared, pod: &Pod, refused: Failure) -> Failure {
    record_event(&shared.context, pod, None, true, &refused.reason, refused.message.clone());
    let failure = Failure::new(&refused.reason, format!("Pod was rejected: {}", refused.message));
    let _ = shared.send.send(Input::Event(Event::Reject(failure)));
    refused
}

/// Creates the pod's directories, user ID range and cgroup.
async fn prepare(shared: &Shared, pod: &Pod) -> crate::error::Result<()> {
    let context = &shared.context;
    volume::make_private_dir(&context.config.pod_dir(uid(pod)))?;
    let logs = log_dir(&context.config, pod);
    fs::create_dir_all(&logs).map_err(Error::file("create directory", &logs))?;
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
        // A failed hook has its own event, which leaves out the hook's output. A cancelled start has not failed.
        if let Some(failure) = result
            .as_ref()
            .err()
            .filter(|failure| failure.reason != "PostStartHookError" && !shared.termination.is_cancelled())
        {
            let text = match failure.reason.as_str() {
                "ErrImagePull" | "ErrImageNeverPull" | "InvalidImageName" => {
                    format!("Error: {}", failure.reason)
                }
                _ => format!("Error: {}", failure.message),
            };
            record_event(&shared.context, &pod, Some(&self.name), true, "Failed", text);
        }
        result
    }

    /// Creates the container, and returns its ID.
    async fn create(
        &self,
        shared: &Shared,
        pod: &Arc<Pod>,
        container: &Container,
    ) -> Result<String, Failure> {
        let context = &shared.context;
        let volumes = shared.volumes.lock().clone();
        let sandbox_config = sandboxes::config(pod, &context.config, &volumes, 0);
        let (name, policy) =
            (container.image.as_deref().unwrap_or_default(), container.image_pull_policy.as_deref());
        let image = self.image(shared, pod, name, policy, &sandbox_config).await?;
        let volume_images = self.volume_images(shared, pod, container, &sandbox_config).await?;
        policy_gate::wait_until_enforced(shared, pod, &self.ips)
            .await
            .map_err(|message| Failure::new("NetworkNotReady", message))?;
        let source = env::Source {
            cluster: context.cluster.as_ref(),
            pod,
            ips: &self.ips,
            host: &context.host,
            allocatable: &context.allocatable,
            volumes: &volumes,
        };
        let mut variables = env::variables(&source, container).await?;
        let devices = devices::give(shared, pod, container).await?;
        devices.iter().for_each(|edits| edits.define(&mut variables));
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
        let mut config = tokio::select! {
            biased;
            config = container::config(context, pod, container, &parts) => config?,
            () = shared.termination.cancelled() => return Err(config_error("the pod is being deleted".into())),
        };
        devices.into_iter().for_each(|edits| edits.apply(&mut config));
        let created = context.runtime.create_container(&self.sandbox, config, sandbox_config).await;
        created.map_err(|error| Failure::new("CreateContainerError", error.description()))
    }

    async fn start(&self, shared: &Shared, pod: &Arc<Pod>, container: &Container) -> Outcome {
        let (context, id) = (&shared.context, self.create(shared, pod, container).await?);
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
        post_start::mark_due(shared, pod, container, &id);
        let started = unpaused(uid(pod), context.runtime.start_container(&id)).await;
        started.map_err(|error| Failure::new("RunContainerError", error.description()))?;
        crate::logs::link(&context.config, pod, &self.name, self.restarts, &id);
        record_event(
            context,
            pod,
            Some(&self.name),
            false,
            "Started",
            format!("Started container {}", self.name),
        );
        post_start::run(shared.clone(), pod.clone(), self.name.clone(), id, self.ips.clone()).await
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
        volume::make_private_dir(&own)?;
        let message = own.join(uuid::Uuid::new_v4().simple().to_string());
        fs::File::create(&message).map_err(Error::file("create", &message))?;
        volume::chmod(&message, 0o666)?;
        let logs = log_dir(config, pod).join(&self.name);
        fs::create_dir_all(&logs).map_err(Error::file("create directory", &logs))?;
        let hosts = directory.join("etc-hosts");
        let of_node = || fs::read_to_string("/etc/hosts").unwrap_or_default();
        let text = hosts::file(pod, &self.ips, &config.cluster_domain, of_node);
        // Running containers have this file mounted. A rewrite truncates it first, and on a full disk it would stay
        // empty. They may also have made it larger than the node's memory.
        let known = fs::File::open(&hosts).map(|file| std::io::Read::take(file, text.len() as u64 + 1));
        if !known.and_then(std::io::read_to_string).is_ok_and(|known| known == text) {
            fs::write(&hosts, text).map_err(Error::file("write", &hosts))?;
        }
        Ok((hosts, message))
    }
}

/// Removes a dead container instance with its log and termination message, which the runtime does not remove.
pub(super) async fn remove_container(shared: Shared, pod: Arc<Pod>, instance: Instance) {
    crate::logs::remove(&shared.context.config, &pod, &instance.name, instance.restarts, &instance.id);
    let messages = Path::new(uid(&pod)).join("containers").join(&instance.name);
    for mount in shared.context.runtime.container_status(&instance.id).await.unwrap_or_default().mounts {
        if Path::new(&mount.host_path).parent().is_some_and(|parent| parent.ends_with(&messages)) {
            let _ = fs::remove_file(&mount.host_path);
        }
    }
    let _ = shared.context.runtime.remove_container(&instance.id).await;
}

pub(super) async fn tear_down(shared: Shared, pod: Arc<Pod>) -> Outcome {
    let (context, id) = (&shared.context, uid(&pod));
    let gone = async {
        volume::tear_down(context, id).await?;
        let removed = context.cgroups.remove(id).await;
        removed.map_err(Error::file("remove the cgroup of pod", Path::new(id)))
    };
    // A driver that hangs must not keep the volumes, nor a volume the devices.
    let (gone, released) = tokio::join!(gone, context.devices.release(id));
    if let Err(error) = &released {
        record_event(context, &pod, None, true, "FailedUnprepareDynamicResources", error.chain());
    }
    gone.and(released).map_err(|error| {
        tracing::warn!(pod = %full_name(&pod), error = error.chain(), "tearing down failed, trying again");
        Failure::new("FailedUnmount", error.chain())
    })
}

pub(super) async fn delete(shared: Shared, pod: Arc<Pod>, patch: Option<Value>) -> Outcome {
    let Context { cluster, config, .. } = &*shared.context;
    // `kubectl drain` returns when the pod is deleted.
    if shared.context.node().and_then(|node| node.spec.as_ref()?.unschedulable) == Some(true)
        && let Err(error) = volume_node::replication::progress::flush_for(&config.root, Some(uid(&pod))).await
    {
        let text = format!(
            "A standby lacks the pod's last writes. Keep the node on until its volume has moved: {}",
            error.chain()
        );
        record_event(&shared.context, &pod, None, true, "StandbyBehind", text);
    }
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
