//! A Job's spec with defaults applied, and the metadata that marks its pods.

use k8s_openapi::{
    api::batch::v1::{Job, JobSpec, JobStatus},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};

use crate::common::slim_pod::Pod;

/// Keeps a pod until it is counted.
pub(super) const FINALIZER: &str = "batch.kubernetes.io/job-tracking";
/// Label and annotation: the pod's completion index.
pub(super) const INDEX: &str = "batch.kubernetes.io/job-completion-index";
/// Annotation: how often the pod's index had failed before.
pub(super) const FAILURES: &str = "batch.kubernetes.io/job-index-failure-count";
/// Annotation: how many failures of the pod's index the failure policy ignored before.
pub(super) const IGNORED: &str = "batch.kubernetes.io/job-index-ignored-failure-count";

const MANAGER: &str = "kubernetes.io/job-controller";

/// A Job with a spec.
pub(super) struct JobView<'a> {
    pub(super) job: &'a Job,
    pub(super) spec: &'a JobSpec,
}

impl<'a> JobView<'a> {
    pub(super) fn of(job: &'a Job) -> Option<Self> {
        job.spec.as_ref().map(|spec| Self { job, spec })
    }

    /// Whether `spec.managedBy` names another controller.
    pub(super) fn is_foreign(&self) -> bool {
        self.spec.managed_by.as_deref().is_some_and(|manager| manager != MANAGER)
    }

    pub(super) fn is_indexed(&self) -> bool {
        self.spec.completion_mode.as_deref() == Some("Indexed")
    }

    pub(super) fn is_suspended(&self) -> bool {
        self.spec.suspend == Some(true)
    }

    pub(super) fn is_deleting(&self) -> bool {
        self.job.metadata.deletion_timestamp.is_some()
    }

    /// Whether the Job has the condition FailureTarget, and so is stopping its pods.
    pub(super) fn is_failing(&self) -> bool {
        let mut conditions = self.job.status.iter().flat_map(|status| status.conditions.iter().flatten());
        conditions.any(|condition| condition.type_ == "FailureTarget" && condition.status == "True")
    }

    pub(super) fn parallelism(&self) -> i32 {
        self.spec.parallelism.unwrap_or(1)
    }

    pub(super) fn backoff_limit(&self) -> i32 {
        self.spec.backoff_limit.unwrap_or(6)
    }

    /// Whether a terminating pod counts as failed, and is replaced, only once it reaches a terminal phase.
    pub(super) fn replaces_only_failed_pods(&self) -> bool {
        self.spec.pod_failure_policy.is_some()
            || self.spec.pod_replacement_policy.as_deref() == Some("Failed")
    }

    pub(super) fn status(&self) -> JobStatus {
        self.job.status.clone().unwrap_or_default()
    }

    /// A pod's completion index, if it is valid for the Job.
    pub(super) fn index(&self, pod: &Pod) -> Option<i32> {
        let index = annotation(pod, INDEX)?.parse().ok()?;
        let below = self.spec.completions.unwrap_or(0);
        (self.is_indexed() && (0..below).contains(&index)).then_some(index)
    }
}

fn annotation<'a>(pod: &'a Pod, name: &str) -> Option<&'a String> {
    pod.metadata.annotations.as_ref()?.get(name)
}

/// The number in a pod's annotation, or zero.
pub(super) fn count(pod: &Pod, name: &str) -> i32 {
    annotation(pod, name).and_then(|text| text.parse().ok()).unwrap_or(0)
}

/// Whether an object has the Job tracking finalizer.
pub(super) fn is_tracked(meta: &ObjectMeta) -> bool {
    meta.finalizers.iter().flatten().any(|f| f == FINALIZER)
}
