//! The state that the operations of a pod worker share, and the messages to that worker.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use tokio::sync::mpsc::UnboundedSender;
use tokio_util::sync::CancellationToken;

use crate::{
    context::Context,
    error::Result,
    pod::{
        machine::{Event, Failure, Operation},
        view::View,
    },
    runtime,
    volume::Mounted,
};

/// The result of an operation.
pub(super) type Outcome = std::result::Result<(), Failure>;

/// Admission of a resize: returns why the pod's new resources do not fit on the node, or `None` if they do.
pub type ResizeAdmission = Arc<dyn Fn(&Pod) -> Option<Failure> + Send + Sync>;

/// A message to a pod worker.
#[derive(Debug)]
pub enum Input {
    /// An event for the state machine.
    Event(Event),
    /// The pod's state in the runtime may have changed.
    Inspect,
    /// A new runtime view, and the number of operations that had finished before it was read.
    Inspected(usize, runtime::Result<View>),
    /// An operation has finished.
    Finished(Operation, std::result::Result<(), Failure>),
    /// The volumes were not refreshed because of an outage of the API server. A token may have expired.
    RefreshFailed,
    /// The result of a status patch.
    Patched(Result<Option<Box<Pod>>>),
}

/// State that all operations of one pod share.
#[derive(Clone)]
pub(super) struct Shared {
    pub(super) context: Arc<Context>,
    pub(super) resize_rejection: ResizeAdmission,
    pub(super) send: UnboundedSender<Input>,
    pub(super) volumes: Arc<Mutex<Vec<Mounted>>>,
    /// Cancelled when the pod begins to terminate, which aborts volume setup and image pulls.
    pub(super) termination: CancellationToken,
}
