//! Gang scheduling: the pods of a Workload's pod group are bound together or not at all.
//!
//! Invariants:
//! - No pod is tried before its pod group exists and has `minCount` pods.
//! - No pod is bound before `minCount` pods of its group have a node.
//! - The reservations of an incomplete gang are released after [`PERMIT_TIMEOUT`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use client::NamespacedName;
use k8s_openapi::api::scheduling::v1alpha1::Workload;

use crate::pod::PodInfo;

/// The plug-in's name.
pub(crate) const NAME: &str = "GangScheduling";
/// How long pods keep their nodes while the rest of their gang has none, as upstream.
pub(crate) const PERMIT_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// Identifies a gang: one replica of a Workload's pod group.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct Key {
    workload: NamespacedName,
    group: String,
    replica: Option<String>,
}

impl Key {
    fn of(pod: &PodInfo) -> Option<Self> {
        let reference = pod.workload.as_ref()?;
        Some(Self {
            workload: NamespacedName::new(pod.namespace(), &reference.name),
            group: reference.pod_group.clone(),
            replica: reference.pod_group_replica_key.clone(),
        })
    }
}

/// Tracks Workloads, their pods, and the bindings (of type `B`) that are held until their gang has enough
/// nodes.
#[derive(Debug)]
pub(crate) struct Gangs<B> {
    workloads: BTreeMap<NamespacedName, Arc<Workload>>,
    /// UIDs of the pods that are neither finished nor terminating.
    members: BTreeMap<Key, BTreeSet<String>>,
    /// For each gang, the deadline for its reservations, and its held bindings by pod UID.
    waiting: BTreeMap<Key, (Duration, BTreeMap<String, B>)>,
}

impl<B> Default for Gangs<B> {
    fn default() -> Self {
        Self { workloads: BTreeMap::new(), members: BTreeMap::new(), waiting: BTreeMap::new() }
    }
}

impl<B> Gangs<B> {
    /// A Workload was created or deleted. Returns the UIDs of its pods.
    pub(crate) fn set_workload(
        &mut self,
        name: NamespacedName,
        workload: Option<Arc<Workload>>,
    ) -> Vec<String> {
        let groups = self.members.iter().filter(|(key, _)| key.workload == name);
        let pods = groups.flat_map(|(_, members)| members).cloned().collect();
        match workload {
            Some(workload) => self.workloads.insert(name, workload),
            None => self.workloads.remove(&name),
        };
        pods
    }

    /// Adds `pod` to its gang. If this brings the gang to `minCount` pods, returns the UIDs of all its pods.
    pub(crate) fn join(&mut self, pod: &PodInfo) -> Vec<String> {
        let Some(key) = Key::of(pod) else { return Vec::new() };
        let quorum = self.min_count(&key);
        let members = self.members.entry(key).or_default();
        let completes = members.insert(pod.uid().to_owned()) && quorum == Ok(members.len());
        if completes { members.iter().cloned().collect() } else { Vec::new() }
    }

    /// Removes a pod from its gang. Returns the pod's waiting binding, if any.
    pub(crate) fn leave(&mut self, pod: &PodInfo) -> Option<B> {
        let (key, uid) = (Key::of(pod)?, pod.uid());
        let members = self.members.get_mut(&key)?;
        if members.remove(uid) && members.is_empty() {
            self.members.remove(&key);
        }
        let (_, bindings) = self.waiting.get_mut(&key)?;
        let binding = bindings.remove(uid);
        if bindings.is_empty() {
            self.waiting.remove(&key);
        }
        binding
    }

    /// Whether a pod may be tried; `Err` says what it waits for.
    pub(crate) fn pre_filter(&self, pod: &PodInfo) -> Result<(), String> {
        let Some(key) = Key::of(pod) else { return Ok(()) };
        let (quorum, present) = (self.min_count(&key)?, self.members.get(&key).map_or(0, BTreeSet::len));
        if present >= quorum {
            return Ok(());
        }
        Err(format!("waiting for minCount pods of pod group {:?}: it needs {quorum}", key.group))
    }

    /// Holds the binding of an assumed pod, and returns the bindings that may proceed now.
    pub(crate) fn permit(
        &mut self,
        pod: &PodInfo,
        binding: B,
        has_node: impl Fn(&str) -> bool,
        now: Duration,
    ) -> Vec<B> {
        let Some(key) = Key::of(pod) else { return vec![binding] };
        let (deadline, mut bindings) =
            self.waiting.remove(&key).unwrap_or((now + PERMIT_TIMEOUT, BTreeMap::new()));
        bindings.insert(pod.uid().to_owned(), binding);
        let placed = self.members.get(&key).into_iter().flatten().filter(|uid| has_node(uid)).count();
        if self.min_count(&key).is_ok_and(|quorum| placed >= quorum) {
            return bindings.into_values().collect();
        }
        self.waiting.insert(key, (deadline, bindings));
        Vec::new()
    }

    /// Removes and returns the bindings whose deadline has passed.
    pub(crate) fn expire(&mut self, now: Duration) -> Vec<B> {
        let expired = self.waiting.extract_if(.., |_, (deadline, _)| *deadline <= now);
        expired.flat_map(|(_, (_, bindings))| bindings.into_values()).collect()
    }

    /// Removes and returns the bindings that are no longer possible.
    pub(crate) fn withdraw(&mut self, is_void: impl Fn(&B) -> bool) -> Vec<B> {
        let mut void = Vec::new();
        for (_, bindings) in self.waiting.values_mut() {
            void.extend(bindings.extract_if(.., |_, binding| is_void(binding)).map(|(_, binding)| binding));
        }
        void
    }

    fn min_count(&self, key: &Key) -> Result<usize, String> {
        let name = &key.workload.name;
        let workload =
            self.workloads.get(&key.workload).ok_or_else(|| format!("waiting for Workload {name:?}"))?;
        let group = workload.spec.pod_groups.iter().find(|group| group.name == key.group);
        let group = group.ok_or_else(|| format!("Workload {name:?} has no pod group {:?}", key.group))?;
        Ok(group.policy.gang.as_ref().and_then(|gang| gang.min_count.try_into().ok()).unwrap_or(1))
    }
}

#[cfg(test)]
mod tests {
    use client::Change;
    use serde_json::json;

    use super::*;
    use crate::state::{Action, Settings, State};
    use crate::testing::{node, pod};

    const NOW: Duration = Duration::ZERO;

    fn cluster(cpus: &str) -> State {
        let mut state = State::new(Settings { gang_scheduling: true, ..Settings::default() });
        state.node(None, Some(&node("w1").cpu(cpus).build()), NOW);
        state
    }

    fn workload(state: &mut State, min_count: usize) {
        let groups = json!([{"name": "workers", "policy": {"gang": {"minCount": min_count}}}]);
        let workload =
            json!({"metadata": {"name": "train", "namespace": "default"}, "spec": {"podGroups": groups}});
        state.workload(
            &Change { old: None, new: Some(Arc::new(serde_json::from_value(workload).unwrap())) },
            NOW,
        );
    }

    fn add(state: &mut State, name: &str, replica: &str) -> Arc<PodInfo> {
        let reference = json!({"name": "train", "podGroup": "workers", "podGroupReplicaKey": replica});
        let pod = pod(name).cpu("1").set("/spec/workloadRef", reference).info();
        state.pod(None, Some(&pod), NOW);
        pod
    }

    /// Runs the loop until it is idle, and compares each action with an expected prefix.
    #[track_caller]
    fn check(state: &mut State, now: Duration, expect: &[&str]) {
        let done: Vec<String> = std::iter::from_fn(|| state.step(0, now))
            .filter_map(|act| match act {
                Action::Bind { pod, .. } => Some(format!("{} bound", pod.name())),
                Action::Refuse { pod, message, .. } => Some(format!("{}: {message}", pod.name())),
                _ => None,
            })
            .collect();
        let agrees = done.len() == expect.len()
            && done.iter().zip(expect).all(|(done, start)| done.starts_with(start));
        assert!(agrees, "{done:#?}");
    }

    #[test]
    fn pods_wait_for_their_workload_and_for_each_other() {
        let mut state = cluster("9");
        add(&mut state, "a", "0");
        check(&mut state, NOW, &["a: waiting for Workload \"train\""]);
        workload(&mut state, 2);
        add(&mut state, "other", "1");
        check(&mut state, NOW, &["a: waiting for minCount", "other: waiting for minCount"]);
        add(&mut state, "b", "0");
        check(&mut state, NOW, &["a bound", "b bound"]);
        add(&mut state, "c", "0");
        check(&mut state, NOW, &["c bound"]);
    }

    #[test]
    fn a_gang_is_bound_when_all_of_it_fits() {
        let mut state = cluster("2");
        workload(&mut state, 3);
        let [a, ..] = ["a", "b", "c"].map(|name| add(&mut state, name, "0"));
        check(&mut state, NOW, &["c: 0/1 nodes are available: 1 Insufficient cpu"]);
        state.pod(Some(&a), None, NOW);
        state.node(None, Some(&node("w2").cpu("1").build()), NOW);
        add(&mut state, "d", "0");
        check(&mut state, Duration::from_secs(2), &["b bound", "c bound", "d bound"]);
    }

    #[test]
    fn an_incomplete_gang_releases_its_nodes() {
        let mut state = cluster("1");
        workload(&mut state, 2);
        let [_, b] = ["a", "b"].map(|name| add(&mut state, name, "0"));
        state.pod(None, Some(&pod("single").cpu("1").info()), NOW);
        check(&mut state, NOW, &["b: 0/1 nodes", "single: 0/1 nodes"]);
        state.pod(Some(&b), None, NOW);
        check(&mut state, PERMIT_TIMEOUT, &["a: rejected due to timeout", "single bound"]);
    }

    #[test]
    fn a_deleted_node_holds_no_part_of_a_gang() {
        let mut state = cluster("1");
        workload(&mut state, 2);
        let _pods = ["a", "b"].map(|name| add(&mut state, name, "0"));
        check(&mut state, NOW, &["b: 0/1 nodes"]);
        state.node(Some(&node("w1").build()), None, NOW);
        state.node(None, Some(&node("w2").cpu("1").build()), NOW);
        check(&mut state, Duration::from_secs(2), &["b: 0/1 nodes"]);
    }

    #[test]
    fn a_new_leader_binds_no_part_of_a_gang() {
        let mut state = cluster("1");
        workload(&mut state, 2);
        let _pods = ["a", "b"].map(|name| add(&mut state, name, "0"));
        check(&mut state, NOW, &["b: 0/1 nodes"]);
        state.recover(NOW);
        check(&mut state, Duration::from_secs(2), &["b: 0/1 nodes"]);
        state.node(None, Some(&node("w2").cpu("1").build()), NOW);
        check(&mut state, Duration::from_secs(4), &["a bound", "b bound"]);
    }
}
