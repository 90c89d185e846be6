//! The types of the pod state machine: its events and commands, and its records of operations, failures and
//! termination.

use std::{sync::Arc, time::Duration};

use k8s_openapi::api::core::v1::{Pod, ResourceRequirements};

use crate::pod::view::View;

/// Identifies an operation, so that it never runs twice at once.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Operation {
    /// Setting up the volumes.
    Volumes,
    /// Creating the sandbox.
    Sandbox,
    /// Starting the container of this name.
    Start(String),
    /// Running the preStop hook of the sidecar with this ID while other containers stop.
    PreStop(String),
    /// Stopping the container with this ID.
    Stop(String),
    /// Updating the resources of running containers.
    Resize,
    /// Stopping the sandbox with this ID.
    StopSandbox(String),
    /// Unmounting volumes, removing cgroups.
    Teardown,
    /// Deleting the API object.
    Delete,
    /// Removing containers, sandboxes and directories.
    Remove,
}

/// An instruction for the pod worker.
#[derive(Debug, Clone, PartialEq)]
pub enum Command {
    /// Set up all volumes.
    Volumes,
    /// Create a sandbox.
    Sandbox {
        /// The number of earlier sandboxes of the pod.
        attempt: u32,
    },
    /// Pull, create and start a container, and run its postStart hook.
    Start {
        /// The container name.
        name: String,
        /// The restart count of the new instance.
        restarts: u32,
        /// The sandbox ID.
        sandbox: String,
    },
    /// Run the postStart hook of a container whose start was interrupted.
    PostStart {
        /// The container name.
        name: String,
        /// The container ID.
        id: String,
    },
    /// Run a sidecar's preStop hook before the sidecar is stopped.
    PreStop {
        /// The container name.
        name: String,
        /// The container ID.
        id: String,
        /// Timeout of the hook, in seconds.
        grace: i64,
    },
    /// Allocate the resources of the spec on the node; the result is [`Event::Allocated`].
    Allocate,
    /// Apply the allocated resources to running containers.
    Resize(Vec<Change>),
    /// Stop a container: preStop hook, TERM, KILL.
    Stop {
        /// The container name.
        name: String,
        /// The container ID.
        id: String,
        /// Whether its preStop hook is still to be run.
        hook: bool,
        /// Grace period in seconds for the hook and SIGTERM together.
        grace: i64,
        /// The text of the `Killing` event.
        message: String,
    },
    /// Stop a sandbox.
    StopSandbox(String),
    /// Remove a stopped sandbox that was replaced and has no containers.
    RemoveSandbox(String),
    /// Remove a dead container instance that is no longer needed for logs or status.
    RemoveContainer(String),
    /// Unmount volumes, remove cgroups.
    Teardown,
    /// Delete the API object with a grace period of zero.
    Delete,
    /// Remove containers, sandboxes and directories.
    Remove,
    /// Record an event.
    Event {
        /// The container that it is about; `None` for the pod.
        container: Option<String>,
        /// Whether its type is Warning.
        warning: bool,
        /// Its reason, in CamelCase.
        reason: &'static str,
        /// Its message.
        message: String,
    },
    /// The pod is completely removed, and the worker exits.
    Finished,
}

/// A running container whose resources differ from the allocated ones.
#[derive(Debug, Clone, PartialEq)]
pub struct Change {
    /// The container name.
    pub name: String,
    /// The container ID.
    pub id: String,
    /// The actuated resources.
    pub from: ResourceRequirements,
    /// The allocated resources.
    pub to: ResourceRequirements,
    /// Whether its resize policy requires a restart.
    pub restart: bool,
}

/// Why an operation failed, in the form of a waiting container's state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// `ErrImagePull`, `CreateContainerConfigError`, …
    pub reason: String,
    /// A message for people.
    pub message: String,
    /// The image of an image volume, if the failure is about that and not about the container's own image.
    pub volume_image: Option<String>,
    /// Whether a pull failed because the runtime or the API server was unavailable, so that no long backoff applies.
    pub is_outage: bool,
}

impl Failure {
    /// A failure that is not about an image volume.
    pub fn new(reason: impl Into<String>, message: impl Into<String>) -> Self {
        Self { reason: reason.into(), message: message.into(), volume_image: None, is_outage: false }
    }
}

/// An input of the state machine.
#[derive(Debug)]
pub enum Event {
    /// The API object changed, or the worker has just started.
    Pod(Arc<Pod>),
    /// The API object was removed.
    Gone,
    /// The node rejects the pod.
    Reject(Failure),
    /// The kubelet terminates the pod: eviction or shutdown.
    Terminate {
        /// Reason and message of the status.
        failure: Failure,
        /// Grace period, seconds.
        grace: i64,
        /// Whether the pod gets the condition DisruptionTarget.
        disruption: bool,
    },
    /// DiskPressure: remove dead containers, and all remains of a terminated pod.
    Reclaim,
    /// Result of an allocation: the reason why it failed, if it did.
    Allocated(Option<Failure>),
    /// A new view of the pod in the runtime.
    Seen(View),
    /// An operation has finished.
    Done(Operation, Result<(), Failure>),
    /// A probe has a new verdict for the container with this ID.
    Probe(String, ProbeResult),
    /// Time has passed.
    Tick,
}

/// The result of a probe that has reached its threshold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeResult {
    /// The startup probe succeeded.
    Started,
    /// The readiness probe crossed a threshold.
    Ready(bool),
    /// The liveness probe failed; with the probe's own grace period, if any.
    Unhealthy(Option<i64>),
    /// The startup probe failed; with the probe's own grace period, if any.
    StartupFailed(Option<i64>),
}

/// A container instance's health.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Health {
    /// Its startup probe succeeded.
    pub started: bool,
    /// Its readiness probe succeeds.
    pub ready: bool,
}

/// A failed operation that waits for its retry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Retry {
    /// Why it failed.
    pub failure: Failure,
    /// The earliest time of the retry, on the monotonic clock.
    pub until: Duration,
    pub(crate) delay: Duration,
}

/// Why a pod terminates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Cause {
    /// It has a deletion timestamp.
    Deleted,
    /// Its API object was removed.
    Gone,
    /// Its containers have completed.
    Completed,
    /// The kubelet rejected, evicted or terminated it.
    Failed(Failure),
}

/// The termination of a pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Termination {
    /// Cause of the termination.
    pub cause: Cause,
    /// The end of the grace period, on the monotonic clock.
    pub until: Duration,
    /// The grace period in seconds.
    pub grace: i64,
}
