//! The statuses of a pod's containers.
//!
//! Invariants:
//! - An instance shows only after its start has finished, which includes the postStart hook.
//! - The termination messages of a pod have at most 12 KiB in each of `state` and `lastState`.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    Container, ContainerState, ContainerStateRunning, ContainerStateTerminated, ContainerStateWaiting,
    ContainerStatus, ContainerUser, LinuxContainerUser, PodSpec, VolumeMount, VolumeMountStatus,
};

use super::{non_empty, time, transition};
use crate::{
    context::Host,
    pod::{
        machine::{State, restarts_after},
        view::{Instance, InstanceState},
    },
    podspec::{ephemeral, find, full_name, init_containers, resources::is_sidecar},
};

const MAX_POD_MESSAGE_BYTES: usize = 12 << 10;

/// The statuses of the init containers in their order, and of the regular and the ephemeral ones by name.
pub(super) fn all(state: &State, spec: &PodSpec, host: &Host) -> [Vec<ContainerStatus>; 3] {
    let status = |container: &Container| Subject { state, spec, host, container }.status();
    let init = |container: &Container| {
        let status = status(container);
        let ready = if is_sidecar(container) { status.ready } else { exit_code(&status) == Some(0) };
        ContainerStatus { ready, ..status }
    };
    let debugger =
        |one| ContainerStatus { ready: false, started: None, ..status(&ephemeral::to_container(one)) };
    let by_name = |mut list: Vec<ContainerStatus>| {
        list.sort_by(|one, other| one.name.cmp(&other.name));
        list
    };
    [
        init_containers(spec).iter().map(init).collect(),
        by_name(spec.containers.iter().map(status).collect()),
        by_name(ephemeral::all(spec).iter().map(debugger).collect()),
    ]
}

/// The exit code of a container whose state is `terminated`.
pub(super) fn exit_code(status: &ContainerStatus) -> Option<i32> {
    Some(status.state.as_ref()?.terminated.as_ref()?.exit_code)
}

pub(super) fn is_running(status: &ContainerStatus) -> bool {
    status.state.as_ref().is_some_and(|state| state.running.is_some())
}

/// A container with everything that its status depends on.
struct Subject<'a> {
    state: &'a State,
    spec: &'a PodSpec,
    host: &'a Host,
    container: &'a Container,
}

impl Subject<'_> {
    fn status(&self) -> ContainerStatus {
        let (state, name) = (self.state, &self.container.name);
        let prior = previous(state, name);
        let mut instances = state.started_instances(name);
        let status = match (instances.next(), prior) {
            (Some(newest), _) => {
                self.of_instance(newest, instances.find(|one| one.state == InstanceState::Exited))
            }
            (None, Some(prior)) if self.is_settled(prior) => prior.clone(),
            (None, _) => self.without_instance(prior),
        };
        transition::allowed(self.spec, prior.cloned(), status)
    }

    fn of_instance(&self, newest: &Instance, older: Option<&Instance>) -> ContainerStatus {
        let (state, container) = (self.state, self.container);
        let last = older.map(|one| self.terminated(one));
        let (current, last) = if newest.state != InstanceState::Exited {
            let running = Some(ContainerStateRunning { started_at: newest.started_at.map(time) });
            (ContainerState { running, ..ContainerState::default() }, last)
        } else if self.waits_after(newest) {
            (self.waiting("ContainerCreating"), Some(self.terminated(newest)))
        } else {
            (self.terminated(newest), last)
        };
        let health = state.health_of(container, newest);
        let allocated = state.allocated.get(&container.name).or(container.resources.as_ref());
        let is_named = !newest.image.is_empty() && !newest.image.starts_with("sha256:");
        let linux = newest.user.as_ref().map(|user| LinuxContainerUser {
            uid: user.uid,
            gid: user.gid,
            supplemental_groups: non_empty(user.supplemental_groups.clone()),
        });
        ContainerStatus {
            name: container.name.clone(),
            state: Some(current),
            last_state: Some(last.unwrap_or_default()),
            ready: health.ready,
            started: Some(health.started),
            restart_count: i32::try_from(newest.restarts).unwrap_or(i32::MAX),
            image: if is_named { newest.image.clone() } else { container.image.clone().unwrap_or_default() },
            image_id: newest.image_id.clone(),
            container_id: Some(self.id(newest)),
            allocated_resources: allocated.and_then(|allocated| allocated.requests.clone()),
            resources: Some(state.actuated.get(&newest.id).or(allocated).cloned().unwrap_or_default()),
            user: linux.map(|linux| ContainerUser { linux: Some(linux) }),
            volume_mounts: self.mounts(Some(newest)),
            ..ContainerStatus::default()
        }
    }

    /// Whether an exited instance shows as the last state, because the container waits for its restart.
    fn waits_after(&self, exited: &Instance) -> bool {
        let (state, name) = (self.state, &self.container.name);
        let restarts =
            find(self.spec, name).is_none_or(|one| restarts_after(self.spec, one, exited.exit_code));
        // If the kubelet restarts a container against its policy, the API server would not let it leave `terminated`.
        let waits = if restarts {
            state.crashing.contains_key(name) || state.retries.contains_key(name)
        } else {
            state.restarting.contains(&exited.id)
        };
        waits && state.termination.is_none()
    }

    /// Whether a status stays although the runtime has no such container: its pod has terminated, or it is a completed
    /// init container.
    fn is_settled(&self, prior: &ContainerStatus) -> bool {
        let is_init = init_containers(self.spec).iter().any(|one| one.name == prior.name && !is_sidecar(one));
        (self.state.is_reported() && !is_running(prior))
            || exit_code(prior).is_some_and(|code| self.state.termination.is_some() || (is_init && code == 0))
    }

    fn without_instance(&self, prior: Option<&ContainerStatus>) -> ContainerStatus {
        let known = prior.cloned().unwrap_or_default();
        let is_lost = is_running(&known) && self.state.seen && self.state.termination.is_some();
        let is_over = is_lost || (self.state.is_dead() && self.was_due());
        let reason =
            if init_containers(self.spec).is_empty() { "ContainerCreating" } else { "PodInitializing" };
        let container_id = known.container_id.filter(|_| self.state.termination.is_some());
        ContainerStatus {
            name: self.container.name.clone(),
            state: Some(if is_over { unknown_end(container_id.clone()) } else { self.waiting(reason) }),
            last_state: Some(known.last_state.unwrap_or_default()),
            started: Some(false),
            restart_count: known.restart_count,
            image: self.container.image.clone().unwrap_or_default(),
            image_id: if container_id.is_some() { known.image_id } else { String::new() },
            container_id,
            volume_mounts: self.mounts(None),
            ..ContainerStatus::default()
        }
    }

    /// Whether the stored status shows that the init containers before this regular or init container were done.
    fn was_due(&self) -> bool {
        let name = &self.container.name;
        let is_done = |init: &Container| {
            let status = previous(self.state, &init.name);
            status.is_some_and(|one| {
                if is_sidecar(init) { one.container_id.is_some() } else { exit_code(one) == Some(0) }
            })
        };
        find(self.spec, name).is_some()
            && init_containers(self.spec).iter().take_while(|init| init.name != *name).all(is_done)
    }

    fn waiting(&self, otherwise: &str) -> ContainerState {
        let (state, name) = (self.state, &self.container.name);
        let (reason, message) = match (state.crashing.get(name), state.retries.get(name)) {
            _ if state.is_dead() => (otherwise, None),
            (Some(delay), _) => {
                let (delay, pod) = (go_duration(*delay), full_name(&state.pod));
                let message = format!("back-off {delay} restarting failed container={name} pod={pod}");
                ("CrashLoopBackOff", Some(message))
            }
            (None, Some(retry)) => (retry.failure.reason.as_str(), Some(retry.failure.message.clone())),
            (None, None) => (otherwise, None),
        };
        let waiting = Some(ContainerStateWaiting { reason: Some(reason.to_owned()), message });
        ContainerState { waiting, ..ContainerState::default() }
    }

    fn terminated(&self, one: &Instance) -> ContainerState {
        let reason = match one.reason.as_str() {
            "" if one.exit_code == 0 => "Completed",
            "" => "Error",
            reason => reason,
        };
        let count =
            init_containers(self.spec).len() + self.spec.containers.len() + ephemeral::all(self.spec).len();
        let message = &one.message.as_bytes()[..one.message.len().min(MAX_POD_MESSAGE_BYTES / count.max(1))];
        let ended = ContainerStateTerminated {
            container_id: Some(self.id(one)),
            exit_code: one.exit_code,
            finished_at: one.finished_at.map(time),
            message: (!message.is_empty()).then(|| String::from_utf8_lossy(message).into_owned()),
            reason: Some(reason.to_owned()),
            signal: None,
            started_at: Some(time(one.started_at.unwrap_or(Timestamp::UNIX_EPOCH))),
        };
        ContainerState { terminated: Some(ended), ..ContainerState::default() }
    }

    fn mounts(&self, instance: Option<&Instance>) -> Option<Vec<VolumeMountStatus>> {
        let status = |mount: &VolumeMount| {
            let read_only = mount.read_only.filter(|read_only| *read_only);
            let is_same =
                |path: &String| path.trim_start_matches('/') == mount.mount_path.trim_start_matches('/');
            let is_recursive = instance.is_some_and(|one| one.recursive_mounts.iter().any(is_same));
            let mode = if is_recursive { "Enabled" } else { "Disabled" };
            VolumeMountStatus {
                name: mount.name.clone(),
                mount_path: mount.mount_path.clone(),
                read_only,
                recursive_read_only: read_only.map(|_| mode.to_owned()),
            }
        };
        non_empty(self.container.volume_mounts.iter().flatten().map(status).collect())
    }

    fn id(&self, instance: &Instance) -> String {
        format!("{}://{}", self.host.runtime, instance.id)
    }
}

/// A container's status as the API server has it.
fn previous<'a>(state: &'a State, name: &str) -> Option<&'a ContainerStatus> {
    let status = state.pod.status.as_ref()?;
    let lists =
        [&status.container_statuses, &status.init_container_statuses, &status.ephemeral_container_statuses];
    lists.into_iter().flatten().flatten().find(|one| one.name == name)
}

/// The state of a terminated pod's container that never ran, or that the runtime has lost.
fn unknown_end(container_id: Option<String>) -> ContainerState {
    let lost = ContainerStateTerminated {
        exit_code: 137,
        reason: Some("ContainerStatusUnknown".into()),
        message: Some("The container could not be located when the pod was terminated".into()),
        container_id,
        ..ContainerStateTerminated::default()
    };
    ContainerState { terminated: Some(lost), ..ContainerState::default() }
}

fn go_duration(duration: Duration) -> String {
    match (duration.as_secs() / 60, duration.as_secs() % 60) {
        (0, seconds) => format!("{seconds}s"),
        (minutes, seconds) => format!("{minutes}m{seconds}s"),
    }
}
