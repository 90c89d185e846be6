//! Self-fencing (`--self-fence-after`): a node that cannot renew its Lease stops its StatefulSet pods, so that the
//! controller manager can replace them. Each renewal writes a "promise" into the Lease: the time within which
//! the node will stop those pods unless it renews again. `deadlines` computes until when each pod may run,
//! this module saves the deadlines to a file, and `watchdog` kills the pods whose deadline has passed.
//!
//! Invariants:
//! - A renewal carries the promise only if a watchdog is running and its file lists all pods.
//! - A pod is in the watchdog's file before any of its processes starts.
//! - After the flag is turned off, fencing continues until a renewal has withdrawn the promise.

mod deadlines;
pub(crate) mod watchdog;

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;

use crate::{
    cluster::{Cluster, mirrors::is_static},
    error::{Error, Result},
    os::{atomic_file, blocking, cgroup::Names},
    podspec::{resources::qos, spec, uid},
};
use deadlines::{Deadlines, NEVER};
use watchdog::{DEADLINES_FILE, now};

/// A label of every pod that a StatefulSet creates. Unlike the owner reference, it remains on an orphaned pod, which
/// another StatefulSet may adopt while the node is unreachable.
const POD_NAME_LABEL: &str = "statefulset.kubernetes.io/pod-name";
/// Interval of checking that the watchdog is running.
const SUPERVISE_INTERVAL: Duration = Duration::from_secs(1);
/// Timeout of the read that confirms a pod.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);

/// The kubelet's side of self-fencing.
pub struct Fence {
    directory: PathBuf,
    /// `--self-fence-after`; `None` if the flag is now off, but the promise that an earlier kubelet process
    /// wrote into the Lease still has to be withdrawn.
    after: Option<Duration>,
    deadlines: Mutex<Deadlines>,
}

/// A Lease renewal that is about to be sent.
pub(crate) struct Renewal {
    /// The promise to write into the Lease: the time after this renewal within which the pods will be
    /// stopped.
    pub(crate) promise: Option<Duration>,
    /// The pods' deadline if the renewal succeeds.
    deadline: Duration,
}

/// Whether a pod may start a sandbox or a container.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum StartDecision {
    Granted,
    /// Granted to a pod that was fenced until now.
    Restored,
    /// The Lease is not renewed, or the API server has not confirmed the pod.
    Refused,
}

impl Fence {
    /// Loads the fencing state that is saved below `root`. Returns `None` if self-fencing is off and no
    /// promise of an earlier kubelet process can still be in force.
    pub(crate) fn open(root: &Path, after: Option<Duration>) -> Option<Arc<Self>> {
        let directory = root.join("fence");
        if after.is_none() && !directory.join(DEADLINES_FILE).exists() {
            return None;
        }
        let deadlines = Deadlines::resume(watchdog::read(&directory).ok(), deadline_from_now(after));
        let fence = Self { directory, after, deadlines: Mutex::new(deadlines) };
        fence.save_or_warn();
        Some(Arc::new(fence))
    }

    /// Starts the watchdog whenever one is needed and none is running, until dropped.
    pub(crate) async fn supervise(self: Arc<Self>) {
        loop {
            if self.directory.join(DEADLINES_FILE).exists() && !watchdog::is_running(&self.directory) {
                tracing::info!("starting the self-fencing watchdog");
                match async { watchdog::spawn(&self.directory)?.wait().await }.await {
                    Ok(status) if status.success() => {}
                    Ok(status) => tracing::error!(%status, "the self-fencing watchdog failed"),
                    Err(error) => tracing::error!(%error, "cannot start the self-fencing watchdog"),
                }
            }
            tokio::time::sleep(SUPERVISE_INTERVAL).await;
        }
    }

    /// Call before a renewal is sent: its deadline counts from now. Nothing is promised unless the disk responds
    /// within `limit`.
    pub(crate) async fn begin_renewal(self: &Arc<Self>, limit: Duration) -> Renewal {
        let is_enforced = self.on_disk(limit, |fence| {
            let is_complete = fence.deadlines.lock().is_complete();
            is_complete && fence.save_or_warn() && watchdog::is_running(&fence.directory)
        });
        let is_enforced = is_enforced.await;
        Renewal { promise: self.after.filter(|_| is_enforced), deadline: deadline_from_now(self.after) }
    }

    /// Call after the API server has acknowledged the renewal. Waits at most `limit` for the disk.
    pub(crate) async fn renewed(self: &Arc<Self>, renewal: Renewal, limit: Duration) {
        let record = move |fence: &Self| {
            fence.deadlines.lock().renew(renewal.deadline, now());
            fence.save_or_warn()
        };
        self.on_disk(limit, record).await;
    }

    /// Runs `work` on another thread, because the lock of the deadlines is held while they are written. Returns false
    /// if it takes longer than `limit`.
    async fn on_disk(
        self: &Arc<Self>,
        limit: Duration,
        work: impl FnOnce(&Self) -> bool + Send + 'static,
    ) -> bool {
        let fence = self.clone();
        let done = blocking::call(&self.directory, "lease", limit, move |_| work(&fence)).await;
        let warn = |_: &io::Error| tracing::warn!("the disk of the self-fencing deadlines does not respond");
        done.inspect_err(warn).unwrap_or(false)
    }

    /// Tracks the pod if self-fencing applies to it, and returns whether it does.
    pub(crate) fn track(&self, pod: &Pod, cgroups: &Names) -> bool {
        let mut deadlines = self.deadlines.lock();
        if applies_to(pod) {
            deadlines.add(uid(pod), cgroups.pod(qos(&spec(pod)), uid(pod)));
        }
        deadlines.contains(uid(pod))
    }

    /// Stops tracking the pods for whose UID `exists` returns false. Call only after the initial list of pods
    /// has been tracked.
    pub(crate) fn retain(&self, exists: impl Fn(&str) -> bool) {
        self.deadlines.lock().retain(exists);
    }

    /// Decides whether a tracked pod may start a process now, and confirms it with the API server if necessary.
    ///
    /// # Errors
    /// When the API request fails, or the watchdog's file cannot be written.
    pub(crate) async fn check_start(&self, cluster: &dyn Cluster, pod: &Pod) -> Result<StartDecision> {
        let may_start = || self.deadlines.lock().may_start(uid(pod), now());
        let was_fenced = !may_start() && self.confirm(cluster, pod).await?;
        self.save()?;
        Ok(match (may_start(), was_fenced) {
            (false, _) => StartDecision::Refused,
            (true, false) => StartDecision::Granted,
            (true, true) => StartDecision::Restored,
        })
    }

    /// Reads the pod from the API server, because the watch may be stale. Returns whether that ended its fencing.
    async fn confirm(&self, cluster: &dyn Cluster, pod: &Pod) -> Result<bool> {
        let valid_until = self.deadlines.lock().read_valid_until(now());
        let Some(valid_until) = valid_until else { return Ok(false) };
        let Ok(current) = tokio::time::timeout(CONFIRM_TIMEOUT, cluster.current(pod)).await else {
            return Ok(false);
        };
        let is_wanted = current?.is_some_and(|current| is_wanted(pod, &current));
        Ok(is_wanted && self.deadlines.lock().confirm(uid(pod), valid_until, now()))
    }

    /// Replaces the watchdog's file. It is not synced to disk, because no container survives a power loss.
    fn save(&self) -> Result<()> {
        let (deadlines, path) = (self.deadlines.lock(), self.directory.join(DEADLINES_FILE));
        let write = || -> io::Result<()> {
            if deadlines.is_released() {
                return if path.exists() { fs::remove_file(&path) } else { Ok(()) };
            }
            fs::create_dir_all(&self.directory)?;
            atomic_file::write(&path, &serde_json::to_vec(&*deadlines)?)
        };
        write().map_err(Error::file("write", &path))
    }

    fn save_or_warn(&self) -> bool {
        let warn =
            |error: &Error| tracing::warn!(error = error.chain(), "cannot save the self-fencing deadlines");
        self.save().inspect_err(warn).is_ok()
    }
}

fn deadline_from_now(after: Option<Duration>) -> Duration {
    after.map_or(NEVER, |after| now().saturating_add(after))
}

fn applies_to(pod: &Pod) -> bool {
    let has_label = pod.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(POD_NAME_LABEL));
    !is_static(pod) && (has_label || meta::rules::fencing::is_stateful(&pod.metadata))
}

/// Whether `current`, just read from the API server, has the same UID as `pod` and is not terminating. The
/// controller manager force-deletes only pods that were terminating before it found the Lease expired, so a
/// pod that is not terminating after a renewal is safe to run.
fn is_wanted(pod: &Pod, current: &Pod) -> bool {
    uid(current) == uid(pod) && current.metadata.deletion_timestamp.is_none()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(metadata: Value) -> Pod {
        serde_json::from_value(json!({"metadata": metadata})).unwrap()
    }

    #[test]
    fn only_stateful_set_pods_are_fenced() {
        let owned = |kind: &str| {
            let owner =
                json!({"apiVersion": "apps/v1", "kind": kind, "name": "o", "uid": "o", "controller": true});
            pod(json!({"resourceVersion": "1", "ownerReferences": [owner]}))
        };
        assert!(applies_to(&owned("StatefulSet")) && !applies_to(&owned("ReplicaSet")));
        assert!(applies_to(&pod(json!({"resourceVersion": "1", "labels": {POD_NAME_LABEL: "db-0"}}))));
        assert!(!applies_to(&pod(json!({"labels": {POD_NAME_LABEL: "db-0"}}))), "a static pod");
    }

    #[test]
    fn a_replaced_or_terminating_pod_is_not_confirmed() {
        let own = pod(json!({"uid": "a"}));
        assert!(is_wanted(&own, &own));
        assert!(!is_wanted(&own, &pod(json!({"uid": "b"}))));
        assert!(!is_wanted(&own, &pod(json!({"uid": "a", "deletionTimestamp": "2026-01-01T00:00:00Z"}))));
    }

    #[tokio::test]
    async fn a_promise_needs_all_pods_and_a_watchdog() {
        let (root, after) = (tempfile::tempdir().unwrap(), Some(Duration::from_secs(20)));
        let fence = Fence::open(root.path(), after).unwrap();
        let lock = fs::File::create(root.path().join("fence/watchdog.lock")).unwrap();
        lock.lock().unwrap();
        assert_eq!(fence.begin_renewal(blocking::TIMEOUT).await.promise, None);
        fence.retain(|_| true);
        assert_eq!(fence.begin_renewal(blocking::TIMEOUT).await.promise, after);
        lock.unlock().unwrap();
        assert_eq!(fence.begin_renewal(blocking::TIMEOUT).await.promise, None);
    }

    #[tokio::test]
    async fn the_file_is_removed_after_the_promise_is_withdrawn() {
        let root = tempfile::tempdir().unwrap();
        assert!(Fence::open(root.path(), None).is_none());
        assert!(Fence::open(root.path(), Some(Duration::from_secs(20))).is_some());
        let fence = Fence::open(root.path(), None).unwrap();
        let renewal = fence.begin_renewal(blocking::TIMEOUT).await;
        assert!(renewal.promise.is_none() && Fence::open(root.path(), None).is_some());
        fence.renewed(renewal, blocking::TIMEOUT).await;
        assert!(Fence::open(root.path(), None).is_none());
    }
}
