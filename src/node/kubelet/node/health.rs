//! Health of the node: container runtime, network, pressure, shutdown, and the kubelet's own sync loop.
//!
//! A single failed check does not make the node NotReady, because containers survive a restart of containerd. The
//! timeouts are upstream's.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use crate::{
    config::thresholds::Pressure,
    runtime::{self, RuntimeError, cri},
};

/// How long the runtime may be unreachable before the node is NotReady (upstream's `maxWaitForContainerRuntime`).
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the runtime may report that it is not ready; upstream checks at this interval.
const UNREADY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the sync loop or the runtime may hang before `/healthz` fails (upstream's two resync periods).
const HANG_TIMEOUT: Duration = Duration::from_secs(120);

/// Health state that the kubelet's loops record for the node status and `/healthz`.
#[derive(Debug, Default)]
pub struct Health(Mutex<HealthState>);

#[derive(Debug, Default)]
struct HealthState {
    /// The last iteration of the sync loop.
    last_sync: Option<Instant>,
    /// The last renewal of the Lease.
    last_renewal: Option<Instant>,
    /// The last check that found the runtime ready.
    last_ready: Option<Instant>,
    /// When the current runtime problem began, and how long it is tolerated.
    problem: Option<(Instant, Duration)>,
    /// When calls to the runtime began to time out.
    hanging_since: Option<Instant>,
    /// Why the kernel cannot forward pod traffic.
    network: Option<String>,
    /// Current pressure conditions.
    pressures: BTreeSet<Pressure>,
    /// Whether the node is shutting down.
    shutting_down: bool,
    /// Number of evictions by signal.
    evictions: BTreeMap<&'static str, u64>,
}

impl Health {
    /// Records an iteration of the sync loop.
    pub fn record_sync(&self) {
        self.0.lock().last_sync = Some(Instant::now());
    }

    /// Records a renewal of the Lease.
    pub(crate) fn record_renewal(&self) {
        self.0.lock().last_renewal = Some(Instant::now());
    }

    /// When the Lease was last renewed.
    pub(crate) fn last_renewal(&self) -> Option<Instant> {
        self.0.lock().last_renewal
    }

    /// Records the result of a runtime status check, and returns why the node is not ready, if it is not.
    pub(crate) fn record_runtime_status(
        &self,
        answer: &runtime::Result<Vec<cri::RuntimeCondition>>,
    ) -> Option<String> {
        let mut facts = self.0.lock();
        let problem = facts.record_runtime_status(answer, Instant::now());
        let shutting_down = facts.shutting_down.then(|| "node is shutting down".to_owned());
        let all: Vec<String> =
            problem.into_iter().chain(facts.network.clone()).chain(shutting_down).collect();
        match all.len() {
            0 | 1 => all.into_iter().next(),
            _ => Some(format!("[{}]", all.join(", "))),
        }
    }

    /// Whether the last runtime check failed, even if the failure is still tolerated.
    pub(crate) fn has_failed_check(&self) -> bool {
        self.0.lock().problem.is_some()
    }

    /// Records why the kernel cannot forward pod traffic, or that it can.
    pub(crate) fn set_network(&self, problem: Option<String>) {
        let before = std::mem::replace(&mut self.0.lock().network, problem.clone());
        if let Some(text) = problem.filter(|text| before.as_ref() != Some(text)) {
            tracing::error!("the node is not ready: {text}");
        }
    }

    /// Sets the pressure conditions.
    pub(crate) fn set_pressures(&self, pressures: BTreeSet<Pressure>) {
        self.0.lock().pressures = pressures;
    }

    /// Current pressure conditions.
    pub(crate) fn pressures(&self) -> BTreeSet<Pressure> {
        self.0.lock().pressures.clone()
    }

    /// Counts an eviction.
    pub(crate) fn evicted(&self, signal: &'static str) {
        *self.0.lock().evictions.entry(signal).or_default() += 1;
    }

    /// Number of evictions by signal.
    pub(crate) fn evictions(&self) -> BTreeMap<&'static str, u64> {
        self.0.lock().evictions.clone()
    }

    /// Sets whether the node is shutting down.
    pub(crate) fn set_shutting_down(&self, shutting_down: bool) {
        self.0.lock().shutting_down = shutting_down;
    }

    /// Whether the node is shutting down.
    pub(crate) fn is_shutting_down(&self) -> bool {
        self.0.lock().shutting_down
    }

    /// Fails when the sync loop is stuck.
    pub(crate) fn sync_loop(&self, now: Instant) -> Result<(), String> {
        let since = self.0.lock().last_sync;
        check_not_stuck(since, now, "the pod sync loop has been stuck")
    }

    /// Fails when the runtime accepts calls but does not respond.
    pub(crate) fn runtime(&self, now: Instant) -> Result<(), String> {
        check_not_stuck(self.0.lock().hanging_since, now, "the container runtime has not responded")
    }
}

fn check_not_stuck(since: Option<Instant>, now: Instant, what: &str) -> Result<(), String> {
    match since.map(|since| now.duration_since(since)).filter(|for_long| *for_long > HANG_TIMEOUT) {
        Some(for_long) => Err(format!("{what} for {} s", for_long.as_secs())),
        None => Ok(()),
    }
}

impl HealthState {
    fn record_runtime_status(
        &mut self,
        answer: &runtime::Result<Vec<cri::RuntimeCondition>>,
        now: Instant,
    ) -> Option<String> {
        let hangs = matches!(answer, Err(RuntimeError::Deadline { .. }));
        self.hanging_since = if hangs { self.hanging_since.or(Some(now)) } else { None };
        let (text, limit) = match answer {
            Err(_) => ("container runtime is down".to_owned(), UNREACHABLE_TIMEOUT),
            Ok(conditions) => match problem(conditions) {
                Some(text) => (text, UNREADY_TIMEOUT),
                None => {
                    (self.last_ready, self.problem) = (Some(now), None);
                    return None;
                }
            },
        };
        let same = self.problem.filter(|(_, kind)| *kind == limit);
        let (since, _) = *self.problem.insert(same.unwrap_or((now, limit)));
        // A runtime that alternates between both kinds of failure is not ready either.
        let tolerated = now.duration_since(since) < limit
            && self.last_ready.is_some_and(|last_ready| {
                now.duration_since(last_ready) < UNREACHABLE_TIMEOUT + UNREADY_TIMEOUT
            });
        (!tolerated).then_some(text)
    }
}

/// The problem that the runtime reports, in upstream's wording.
fn problem(conditions: &[cri::RuntimeCondition]) -> Option<String> {
    let find = |kind: &str| conditions.iter().find(|one| one.r#type == kind);
    let unready = |what: &str, one: &cri::RuntimeCondition| {
        format!("{what} not ready: {}=false reason:{} message:{}", one.r#type, one.reason, one.message)
    };
    match (find("RuntimeReady"), find("NetworkReady")) {
        (None, _) => Some("container runtime status is incomplete: RuntimeReady is missing".to_owned()),
        (Some(one), _) if !one.status => Some(unready("container runtime", one)),
        (_, Some(one)) if !one.status => Some(unready("container runtime network", one)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates one runtime check per second. Each of `phases` is a state of the runtime and its duration in
    /// seconds. Returns the second in which the node first became NotReady.
    fn first_unready(phases: &[(&str, u64)]) -> Option<u64> {
        let (mut facts, begin, mut second) = (HealthState::default(), Instant::now(), 0);
        for (phase, seconds) in phases {
            for _ in 0..*seconds {
                let ready = |kind: &str, status| cri::RuntimeCondition {
                    r#type: kind.to_owned(),
                    status,
                    ..Default::default()
                };
                let answer = match *phase {
                    "down" => Err(RuntimeError::Unavailable { call: "status", message: "refused".into() }),
                    network => {
                        Ok(vec![ready("RuntimeReady", true), ready("NetworkReady", network == "good")])
                    }
                };
                if facts.record_runtime_status(&answer, begin + Duration::from_secs(second)).is_some() {
                    return Some(second);
                }
                second += 1;
            }
        }
        None
    }

    #[test]
    fn a_runtime_restart_keeps_the_node_ready() {
        for (phases, expect) in [
            (&[("good", 10), ("down", 29), ("good", 9)][..], None),
            (&[("good", 10), ("down", 60)], Some(40)),
            (&[("good", 10), ("no network", 4), ("good", 9)], None),
            (&[("good", 10), ("down", 20), ("no network", 4), ("good", 9)], None),
            (&[("good", 10), ("no network", 60)], Some(15)),
            (&[("down", 3)], Some(0)),
            (&[("no network", 3)], Some(0)),
            (&[("good", 1), ("down", 20), ("no network", 3), ("down", 20), ("no network", 3)], Some(35)),
        ] {
            assert_eq!(first_unready(phases), expect, "{phases:?}");
        }
    }

    #[test]
    fn a_node_is_ready_only_while_its_kernel_forwards() {
        let health = Health::default();
        let ready =
            cri::RuntimeCondition { r#type: "RuntimeReady".into(), status: true, ..Default::default() };
        for problem in [None, Some("no br_netfilter".to_owned()), None] {
            health.set_network(problem.clone());
            assert_eq!(health.record_runtime_status(&Ok(vec![ready.clone()])), problem);
        }
    }

    #[test]
    fn only_hangs_fail_healthz() {
        let health = Health::default();
        let check = |now| (health.sync_loop(now), health.runtime(now));
        assert_eq!(check(Instant::now()), (Ok(()), Ok(())));
        let hangs = Err(RuntimeError::Deadline { call: "status", message: "timeout".into() });
        health.record_sync();
        let start = Instant::now();
        let later = start + HANG_TIMEOUT + Duration::from_secs(5);
        health.0.lock().record_runtime_status(&hangs, start);
        health.0.lock().record_runtime_status(&hangs, later);
        assert_eq!(check(start), (Ok(()), Ok(())));
        assert_eq!(health.runtime(later).unwrap_err(), "the container runtime has not responded for 125 s");
        assert!(health.sync_loop(later).unwrap_err().starts_with("the pod sync loop"));
        health.0.lock().last_sync = Some(later);
        health.record_runtime_status(&Err(RuntimeError::Unavailable {
            call: "status",
            message: "refused".into(),
        }));
        assert_eq!(check(later), (Ok(()), Ok(())));
    }
}
