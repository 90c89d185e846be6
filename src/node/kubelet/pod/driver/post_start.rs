//! The postStart hook, which runs at least once for each instance of a container.
//!
//! From before an instance starts until its hook has ended, a file has its ID, so that the next kubelet repeats the hook.
//! The file needs no sync, because no instance survives a power loss.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use k8s_openapi::api::core::v1::{Container, LifecycleHandler, Pod};

use super::{
    shared::{Outcome, Shared},
    stopping::{Stop, Target, run_hook},
};
use crate::{
    pod::{events::record_event, machine::Failure},
    podspec::{find_any, full_name, spec, uid},
};

/// The hook has no timeout upstream; this limit only ends one that hangs.
const TIMEOUT: Duration = Duration::from_secs(3600);
/// The folder of those files in the pod's directory. Each is named after its container.
const FOLDER: &str = "post-start";

fn folder(shared: &Shared, pod: &Pod) -> PathBuf {
    shared.context.config.pod_dir(uid(pod)).join(FOLDER)
}

fn hook(container: &Container) -> Option<&LifecycleHandler> {
    container.lifecycle.as_ref()?.post_start.as_ref()
}

/// The IDs of the instances whose hook has not ended, for the pod with this directory.
pub(super) fn due(pod: &Path) -> BTreeSet<String> {
    let files = fs::read_dir(pod.join(FOLDER)).into_iter().flatten().flatten();
    files.flat_map(|file| fs::read_to_string(file.path())).collect()
}

/// Records that the hook of an instance is due, if it has one. A full disk does not keep it from starting.
pub(super) fn mark_due(shared: &Shared, pod: &Pod, container: &Container, id: &str) {
    let folder = folder(shared, pod);
    if hook(container).is_some()
        && let Err(error) =
            fs::create_dir_all(&folder).and_then(|()| fs::write(folder.join(&container.name), id))
    {
        tracing::warn!(pod = %full_name(pod), %error, "cannot record that a postStart hook is due");
    }
}

/// Runs the hook of a running instance, and stops the instance if the hook fails.
pub(super) async fn run(
    shared: Shared,
    pod: Arc<Pod>,
    name: String,
    id: String,
    ips: Vec<String>,
) -> Outcome {
    let spec = spec(&pod);
    let Some(container) = find_any(&spec, &name) else { return Ok(()) };
    let Some(hook) = hook(&container) else { return Ok(()) };
    let target = Target { pod: &pod, container: &container, id: &id, ips: &ips };
    let running = run_hook(shared.context.runtime.as_ref(), target, hook, TIMEOUT);
    let Some(Err(message)) = shared.termination.run_until_cancelled(running).await else {
        let _ = fs::remove_file(folder(&shared, &pod).join(&name));
        return Ok(());
    };
    tracing::debug!(pod = %full_name(&pod), container = name, message, "postStart hook failed");
    record_event(&shared.context, &pod, Some(&name), true, "FailedPostStartHook", "PostStartHook failed");
    let grace = spec.termination_grace_period_seconds.unwrap_or(30);
    let stop = Stop { name: name.clone(), id, hook: true, grace, ips };
    stop.run(shared, pod.clone(), "FailedPostStartHook".into()).await?;
    Err(Failure::new("PostStartHookError", message))
}
