//! Runs static pods and tracks their mirror pods.
//!
//! Invariants:
//! - Two static pods of the same name never run at the same time, also if a manifest changed while no kubelet ran.
//! - A static pod that the node rejects has neither a worker nor a mirror, and is tried again at every sync.
//! - A worker computes status patches against the mirror's status, so a recreated mirror gets the full status.

use std::sync::Arc;

use client::Change;
use k8s_openapi::api::core::v1::Pod;

use super::{Manager, manifest::HASH_ANNOTATION, manifests::has_run};
use crate::{
    cluster::mirrors::{has_ended, is_mirror_of, is_static},
    pod::{
        driver::{Handle, Input},
        events::record_event,
        machine::Event,
    },
    podspec::{name, namespace, uid},
    runtime::{self, cri},
};

fn is_same(one: &Pod, other: &Pod) -> bool {
    name(one) == name(other) && namespace(one) == namespace(other)
}

/// The UID of a sandbox that belongs to another version of this static pod.
fn other_version<'a>(sandbox: &'a cri::PodSandbox, pod: &Pod) -> Option<&'a str> {
    let of = sandbox.metadata.as_ref().filter(|of| of.name == name(pod) && of.namespace == namespace(pod))?;
    (sandbox.annotations.get(HASH_ANNOTATION) == Some(&of.uid) && of.uid != uid(pod))
        .then_some(of.uid.as_str())
}

impl Manager {
    fn static_pods(&self) -> Vec<(Handle, Arc<Pod>)> {
        let all = self.handles().into_values().map(|handle| (handle.clone(), handle.snapshot().pod));
        all.filter(|(_, pod)| is_static(pod)).collect()
    }

    /// Whether a static pod or a mirror pod is left.
    pub(super) fn has_static_pods(&self) -> bool {
        !self.static_pods().is_empty() || !self.mirrors.lock().is_empty()
    }

    /// Runs exactly these static pods. A pod whose manifest changed starts after its predecessor has terminated.
    pub async fn sync_static_pods(&self, wanted: &[Arc<Pod>]) {
        self.remove_finished_workers();
        let known = self.static_pods();
        let is_wanted = |id: &str| wanted.iter().any(|one| uid(one) == id);
        for (handle, pod) in &known {
            if !is_wanted(uid(pod)) || self.was_stopped_in_vain(pod) {
                self.ledger.lock().leaving.insert(uid(pod).to_owned());
                handle.send(Input::Event(Event::Gone));
            }
        }
        self.rejected_static_pods.lock().retain(|id, _| is_wanted(id));
        let missing = wanted.iter().filter(|pod| !known.iter().any(|(_, known)| is_same(known, pod)));
        let (resumed, new): (Vec<_>, Vec<_>) =
            missing.partition(|pod| has_run(&self.context.config.root, pod));
        for pod in resumed.into_iter().chain(new) {
            match self.remove_other_versions(pod).await {
                Ok(true) => self.start_static_pod(pod),
                Ok(false) => {}
                Err(error) => tracing::warn!(%error, "cannot list sandboxes and containers"),
            }
        }
        self.delete_stale_mirrors(wanted).await;
    }

    /// Whether the pod was terminated for a shutdown that was then cancelled.
    fn was_stopped_in_vain(&self, pod: &Pod) -> bool {
        let reason = pod.status.as_ref().and_then(|status| status.reason.as_deref());
        reason == Some("Terminated") && !self.context.health.is_shutting_down()
    }

    /// Kills the versions of a pod that an earlier kubelet has left, and returns whether there are none. Other orphans
    /// wait for the API server, which may be this very pod.
    async fn remove_other_versions(&self, pod: &Pod) -> runtime::Result<bool> {
        let sandboxes = self.context.runtime.list_sandboxes(None).await?;
        let Some(old) = sandboxes.iter().find_map(|sandbox| other_version(sandbox, pod)) else {
            return Ok(!self.killed.lock().contains(uid(pod)));
        };
        self.kill(old, &sandboxes, &self.context.runtime.list_containers(Some(old)).await?).await;
        Ok(false)
    }

    fn start_static_pod(&self, pod: &Arc<Pod>) {
        let mut pods = self.pods.lock();
        let is_resumed = has_run(&self.context.config.root, pod) && !self.context.health.is_shutting_down();
        match if is_resumed { Ok(Vec::new()) } else { self.admit(pod, &pods) } {
            Ok(predecessors) => self.start_worker(&mut pods, pod.clone(), Ok(predecessors)),
            Err(failure) => {
                let before =
                    self.rejected_static_pods.lock().insert(uid(pod).to_owned(), failure.reason.clone());
                if before.as_ref() != Some(&failure.reason) {
                    tracing::warn!(pod = name(pod), why = failure.message, "a static pod cannot start yet");
                    record_event(&self.context, pod, None, true, &failure.reason, failure.message);
                }
            }
        }
    }

    /// Deletes the mirrors that show no pod which runs, or is being replaced.
    async fn delete_stale_mirrors(&self, wanted: &[Arc<Pod>]) {
        let (mirrors, known) = (self.mirrors.lock().clone(), self.static_pods());
        for mirror in mirrors {
            let is_needed = wanted.iter().any(|pod| is_same(pod, &mirror))
                && known.iter().any(|(_, pod)| is_same(pod, &mirror));
            if !is_needed && let Err(error) = self.context.cluster.delete(&mirror).await {
                tracing::warn!(error = error.chain(), "cannot delete the mirror of a removed static pod");
            }
        }
    }

    /// Handles a watch event for a mirror pod.
    pub(super) fn on_mirror_change(&self, change: &Change<Pod>) {
        let newest = change.latest();
        let mut mirrors = self.mirrors.lock();
        mirrors.retain(|known| !is_same(known, newest));
        mirrors.extend(change.new.clone());
        drop(mirrors);
        self.mirror_changed.notify_one();
        for (handle, pod) in self.static_pods().into_iter().filter(|(_, pod)| is_same(pod, newest)) {
            // A terminal phase from a shutdown, or from anybody else, must not end the pod.
            let is_current =
                |mirror: &&Arc<Pod>| is_mirror_of(mirror, &pod) && (has_ended(&pod) || !has_ended(mirror));
            let status = change.new.as_ref().filter(is_current).and_then(|mirror| mirror.status.clone());
            handle.send(Input::Event(Event::Pod(Arc::new(Pod { status, ..(*pod).clone() }))));
        }
    }
}
