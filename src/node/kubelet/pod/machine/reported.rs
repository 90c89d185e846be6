//! Corrects the runtime's view with the pod's status. After a power loss, the runtime may have an earlier state of a
//! container than the kubelet has reported, and a container that has completed, or must run only once, would run again.

use k8s_openapi::api::core::v1::{ContainerStatus, Pod};

use crate::pod::view::{Instance, InstanceState, View};

/// The reason and the exit code that containerd gives a container whose process has disappeared.
const LOST_REASON: &str = "Unknown";
const LOST_CODE: i32 = 255;

pub(super) fn restore_exits(view: &mut View, pod: &Pod) {
    let Some(status) = &pod.status else { return };
    let lists =
        [&status.init_container_statuses, &status.container_statuses, &status.ephemeral_container_statuses];
    for instance in view.containers.iter_mut().filter(|one| may_be_outdated(one)) {
        if let Some(reported) = lists.into_iter().flatten().flatten().find(|one| one.name == instance.name) {
            restore(instance, reported);
        }
    }
}

fn may_be_outdated(instance: &Instance) -> bool {
    instance.state == InstanceState::Created
        || (instance.state == InstanceState::Exited && instance.exit_code == LOST_CODE)
}

fn restore(instance: &mut Instance, reported: &ContainerStatus) {
    let suffix = format!("://{}", instance.id);
    let is_own = |id: &Option<String>| id.as_ref().is_some_and(|id| id.ends_with(&suffix));
    let mut ends = reported.state.iter().chain(&reported.last_state).flat_map(|state| &state.terminated);
    if let Some(end) = ends.find(|end| is_own(&end.container_id)) {
        instance.state = InstanceState::Exited;
        instance.exit_code = end.exit_code;
        instance.reason = end.reason.clone().unwrap_or_default();
        instance.message = end.message.clone().unwrap_or_default();
        instance.started_at = end.started_at.as_ref().map(|time| time.0);
        instance.finished_at = end.finished_at.as_ref().map(|time| time.0);
    } else if instance.state == InstanceState::Created && is_own(&reported.container_id) {
        instance.state = InstanceState::Exited;
        instance.exit_code = LOST_CODE;
        instance.reason = LOST_REASON.into();
        instance.started_at = instance.created_at;
        instance.finished_at = instance.created_at;
    }
}
