//! The decisions of self-fencing: until when each pod may run. All times are readings of `CLOCK_BOOTTIME`.
//!
//! Invariants:
//! - No deadline is later than the time at which the last successful Lease renewal was sent, plus the
//!   duration that this renewal promised (`--self-fence-after`).
//! - A renewal does not extend an expired deadline, because the pod may have been replaced in the meantime. Only a read
//!   of the pod that began after a renewal does.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};

/// A deadline that never expires. It is used once self-fencing is off and the Lease no longer promises it.
pub(super) const NEVER: Duration = Duration::MAX;

/// The state of self-fencing, and the content of the watchdog's file. A watchdog outlives upgrades of the kubelet, so
/// fields may be added but not changed.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Deadlines {
    /// The deadline that follows from the last successful renewal.
    node: Duration,
    /// Whether `pods` includes the pods that were already running when self-fencing was turned on.
    complete: bool,
    /// By pod UID.
    pods: BTreeMap<String, Entry>,
    /// Whether this process has renewed the Lease.
    #[serde(skip)]
    renewed: bool,
}

#[derive(Debug, Serialize, Deserialize)]
struct Entry {
    cgroup: String,
    deadline: Duration,
    /// Whether this process has confirmed the pod with the API server.
    #[serde(skip)]
    confirmed: bool,
}

impl Deadlines {
    /// Builds the state when the kubelet starts. The deadlines in `saved` still apply, so a restart gives
    /// pods no extra time. They are capped at `latest`, because `--self-fence-after` may be shorter now, and
    /// a renewal that was never acknowledged may already have written the shorter time into the Lease.
    pub(super) fn resume(saved: Option<Self>, latest: Duration) -> Self {
        let mut state = saved.unwrap_or(Self { node: latest, ..Self::default() });
        state.node = state.node.min(latest);
        for entry in state.pods.values_mut() {
            entry.deadline = entry.deadline.min(latest);
        }
        state
    }

    pub(super) fn is_complete(&self) -> bool {
        self.complete
    }

    pub(super) fn contains(&self, uid: &str) -> bool {
        self.pods.contains_key(uid)
    }

    /// Adds a pod unless it is known. Its containers may keep running, but none may start before [`Self::confirm`].
    pub(super) fn add(&mut self, uid: &str, cgroup: String) {
        self.pods.entry(uid.to_owned()).or_insert(Entry { cgroup, deadline: self.node, confirmed: false });
    }

    /// Drops the pods that no longer exist on the node. The caller has added all that do.
    pub(super) fn retain(&mut self, exists: impl Fn(&str) -> bool) {
        self.pods.retain(|uid, _| exists(uid));
        self.complete = true;
    }

    /// Records a renewal whose response arrived by `now`.
    pub(super) fn renew(&mut self, deadline: Duration, now: Duration) {
        (self.node, self.renewed) = (deadline, true);
        for entry in self.pods.values_mut().filter(|entry| now < entry.deadline) {
            entry.deadline = deadline;
        }
    }

    /// Whether a container of the pod may start.
    pub(super) fn may_start(&self, uid: &str, now: Duration) -> bool {
        self.pods.get(uid).is_some_and(|entry| entry.confirmed && now < entry.deadline)
    }

    /// If the pod is read from the API server starting at `now`, returns the time until which the result can
    /// be trusted; `None` if the Lease must be renewed first.
    pub(super) fn read_valid_until(&self, now: Duration) -> Option<Duration> {
        (self.renewed && now < self.node).then_some(self.node)
    }

    /// Records that the API server still has the pod and that the pod is not terminating. Returns whether
    /// this ended the pod's fencing.
    pub(super) fn confirm(&mut self, uid: &str, valid_until: Duration, now: Duration) -> bool {
        let Some(entry) = self.pods.get_mut(uid).filter(|_| now < valid_until) else { return false };
        let was_fenced = entry.deadline <= now;
        (entry.deadline, entry.confirmed) = (self.node, true);
        was_fenced
    }

    /// The UIDs and cgroups of the pods that must not run at this time.
    pub(super) fn expired(&self, now: Duration) -> impl Iterator<Item = (&str, &str)> {
        // A damaged file must not make the watchdog kill other processes of the machine.
        let is_pod = |entry: &Entry| entry.cgroup.contains("kubepods");
        let expired = self.pods.iter().filter(move |(_, entry)| entry.deadline <= now && is_pod(entry));
        expired.map(|(uid, entry)| (uid.as_str(), entry.cgroup.as_str()))
    }

    /// Whether the promise is withdrawn and no pod is still fenced, so that the watchdog can exit.
    pub(super) fn is_released(&self) -> bool {
        self.renewed && self.node == NEVER && self.pods.values().all(|entry| entry.deadline == NEVER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// The state after a renewal that was sent at 100 s and promised 20 s, with one confirmed pod, `a`.
    fn running() -> Deadlines {
        let mut state = Deadlines::resume(None, at(115));
        state.add("a", "/kubepods/poda".into());
        state.renew(at(120), at(101));
        assert!(!state.confirm("a", at(120), at(102)));
        state
    }

    fn restarted(state: &Deadlines, latest: Duration) -> Deadlines {
        Deadlines::resume(serde_json::from_str(&serde_json::to_string(state).unwrap()).unwrap(), latest)
    }

    fn killed(state: &Deadlines, now: u64) -> Vec<&str> {
        state.expired(at(now)).map(|(uid, _)| uid).collect()
    }

    #[test]
    fn a_pod_runs_until_the_deadline_of_the_last_renewal() {
        let mut state = running();
        assert!(state.may_start("a", at(119)) && killed(&state, 119).is_empty());
        assert!(!state.may_start("a", at(120)));
        assert_eq!(killed(&state, 120), ["a"]);
        state.renew(at(135), at(119));
        assert!(state.may_start("a", at(134)) && killed(&state, 134).is_empty());
    }

    #[test]
    fn after_a_late_renewal_a_pod_stays_fenced_until_it_is_read() {
        let mut state = running();
        assert_eq!(state.read_valid_until(at(120)), None);
        // Sent in time, at 118 s, but acknowledged after the deadline.
        state.renew(at(138), at(121));
        assert!(!state.may_start("a", at(122)));
        assert_eq!(killed(&state, 122), ["a"]);
        assert_eq!(state.read_valid_until(at(122)), Some(at(138)));
        assert!(state.confirm("a", at(138), at(123)));
        assert!(state.may_start("a", at(123)) && killed(&state, 123).is_empty());
    }

    #[test]
    fn a_read_from_before_the_fencing_confirms_nothing() {
        let mut state = running();
        let valid_until = state.read_valid_until(at(110)).unwrap();
        state.renew(at(220), at(200));
        assert!(!state.confirm("a", valid_until, at(201)));
        assert!(!state.may_start("a", at(201)));
    }

    #[test]
    fn a_pod_from_the_watch_is_read_before_it_starts() {
        let mut state = running();
        state.add("b", "/kubepods/podb".into());
        assert!(!state.may_start("b", at(103)) && killed(&state, 103).is_empty());
        assert_eq!(killed(&state, 120), ["a", "b"]);
    }

    #[test]
    fn a_restart_keeps_the_deadline_and_starts_no_pod() {
        let mut state = restarted(&running(), at(135));
        state.add("a", "/kubepods/poda".into());
        assert!(killed(&state, 119).is_empty());
        assert_eq!(killed(&state, 120), ["a"]);
        assert!(!state.may_start("a", at(115)));
        assert_eq!(state.read_valid_until(at(115)), None);
    }

    #[test]
    fn a_shorter_setting_applies_before_it_is_promised() {
        assert_eq!(killed(&restarted(&running(), at(112)), 112), ["a"]);
    }

    #[test]
    fn disabling_fencing_takes_effect_after_a_lease_renewal() {
        let mut state = restarted(&running(), NEVER);
        assert!(!state.is_released());
        assert_eq!(killed(&state, 120), ["a"]);
        state.renew(NEVER, at(110));
        assert!(state.is_released() && killed(&state, 1000).is_empty());

        let mut late = restarted(&running(), NEVER);
        late.renew(NEVER, at(130));
        assert!(!late.is_released(), "the pod may have been replaced");
        assert!(late.confirm("a", NEVER, at(131)) && late.is_released());
    }

    #[test]
    fn the_list_is_complete_once_all_pods_are_known() {
        let mut state = running();
        assert!(!restarted(&state, NEVER).is_complete());
        state.retain(|uid| uid != "a");
        assert!(restarted(&state, NEVER).is_complete() && !state.contains("a"));
    }

    #[test]
    fn only_cgroups_of_pods_are_killed() {
        let mut state = Deadlines::default();
        state.add("a", "/".into());
        assert!(killed(&state, 1).is_empty());
    }
}
