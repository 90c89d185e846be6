//! Health of the node: container runtime, network, pressure, shutdown, and the kubelet's own sync loop. Keeps true: a single
//! failed check does not make the node NotReady (containers survive a restart of containerd); timeouts are upstream's.
//! Leaves calls of the runtime to `status`, endpoints to `server`.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use parking_lot::Mutex;

use crate::{
    pressure::Pressure,
    runtime::{self, RuntimeError, cri},
};

/// So long may the runtime be silent before the node is not ready (upstream's `maxWaitForContainerRuntime`).
const SILENT: Duration = Duration::from_secs(30);
/// So long may it say that it is not ready: upstream looks this often.
const UNREADY: Duration = Duration::from_secs(5);
/// So long may a loop or the runtime hang before `/healthz` fails (upstream's two resyncs).
const HANGING: Duration = Duration::from_secs(120);

/// What the node's loops leave here for its status and for `/healthz`.
#[derive(Debug, Default)]
pub struct Health(Mutex<Facts>);

#[derive(Debug, Default)]
struct Facts {
    /// The last turn of the pods' loop.
    turned: Option<Instant>,
    /// The last look that found everything ready.
    good: Option<Instant>,
    /// Since when the present trouble lasts, and its kind.
    trouble: Option<(Instant, Duration)>,
    /// Since when calls to the runtime run into their deadline.
    hanging: Option<Instant>,
    /// Why the kernel does not pass pods' packets.
    network: Option<String>,
    /// Current pressure conditions.
    pressures: BTreeSet<Pressure>,
    /// Whether the node is shutting down.
    leaving: bool,
    /// Number of evictions by signal.
    evictions: BTreeMap<&'static str, u64>,
}

impl Health {
    fn with<T>(&self, f: impl FnOnce(&mut Facts) -> T) -> T {
        f(&mut self.0.lock())
    }

    /// The pods' loop has gone round once more.
    pub fn turned(&self) {
        self.with(|facts| facts.turned = Some(Instant::now()));
    }

    /// Takes in a look at the runtime. The answer is why the node is not ready, if it is not.
    pub(crate) fn looked(&self, answer: &runtime::Result<Vec<cri::RuntimeCondition>>) -> Option<String> {
        self.with(|facts| {
            let trouble = facts.looked(answer, Instant::now());
            let leaving = facts.leaving.then(|| "node is shutting down".to_owned());
            let all: Vec<String> = trouble.into_iter().chain(facts.network.clone()).chain(leaving).collect();
            match all.len() {
                0 | 1 => all.into_iter().next(),
                _ => Some(format!("[{}]", all.join(", "))),
            }
        })
    }

    /// Whether the last look found trouble, also if it does not count yet.
    pub(crate) fn is_troubled(&self) -> bool {
        self.with(|facts| facts.trouble.is_some())
    }

    /// Sets why the kernel does not pass pods' packets, if it does not.
    pub(crate) fn set_network(&self, trouble: Option<String>) {
        let before = self.with(|facts| std::mem::replace(&mut facts.network, trouble.clone()));
        if let Some(text) = trouble.filter(|text| before.as_ref() != Some(text)) {
            tracing::error!("the node is not ready: {text}");
        }
    }

    /// Sets the pressure conditions.
    pub(crate) fn press(&self, pressures: BTreeSet<Pressure>) {
        self.with(|facts| facts.pressures = pressures);
    }

    /// Current pressure conditions.
    pub(crate) fn pressures(&self) -> BTreeSet<Pressure> {
        self.with(|facts| facts.pressures.clone())
    }

    /// Counts an eviction.
    pub(crate) fn evicted(&self, signal: &'static str) {
        self.with(|facts| *facts.evictions.entry(signal).or_default() += 1);
    }

    /// Number of evictions by signal.
    pub(crate) fn evictions(&self) -> BTreeMap<&'static str, u64> {
        self.with(|facts| facts.evictions.clone())
    }

    /// Sets whether the node is shutting down.
    pub(crate) fn shut_down(&self, leaving: bool) {
        self.with(|facts| facts.leaving = leaving);
    }

    /// Whether the node is shutting down.
    pub(crate) fn is_leaving(&self) -> bool {
        self.with(|facts| facts.leaving)
    }

    /// An error when the pods' loop stands still.
    pub(crate) fn sync_loop(&self) -> Result<(), String> {
        let since = self.with(|facts| facts.turned);
        stuck(since, "the loop over this node's pods has not gone round")
    }

    /// An error when the runtime takes calls and does not answer them.
    pub(crate) fn runtime(&self) -> Result<(), String> {
        stuck(self.with(|facts| facts.hanging), "the container runtime has not answered")
    }
}

fn stuck(since: Option<Instant>, what: &str) -> Result<(), String> {
    match since.map(|since| since.elapsed()).filter(|for_long| *for_long > HANGING) {
        Some(for_long) => Err(format!("{what} for {} s", for_long.as_secs())),
        None => Ok(()),
    }
}

impl Facts {
    fn looked(
        &mut self,
        answer: &runtime::Result<Vec<cri::RuntimeCondition>>,
        now: Instant,
    ) -> Option<String> {
        let hangs = matches!(answer, Err(RuntimeError::Deadline { .. }));
        self.hanging = if hangs { self.hanging.or(Some(now)) } else { None };
        let (text, patience) = match answer {
            Err(_) => ("container runtime is down".to_owned(), SILENT),
            Ok(conditions) => match trouble(conditions) {
                Some(text) => (text, UNREADY),
                None => {
                    (self.good, self.trouble) = (Some(now), None);
                    return None;
                }
            },
        };
        let same = self.trouble.filter(|(_, kind)| *kind == patience);
        let (since, _) = *self.trouble.insert(same.unwrap_or((now, patience)));
        // A runtime that fails in turns of both kinds is not ready either.
        let bearable = now.duration_since(since) < patience
            && self.good.is_some_and(|good| now.duration_since(good) < SILENT + UNREADY);
        (!bearable).then_some(text)
    }
}

/// What the runtime itself says is wrong, in upstream's words.
fn trouble(conditions: &[cri::RuntimeCondition]) -> Option<String> {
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

    /// Looks once a second for as long as each phase says; the answer is the second in which the node was first
    /// not ready.
    fn first_unready(phases: &[(&str, u64)]) -> Option<u64> {
        let (mut facts, begin, mut second) = (Facts::default(), Instant::now(), 0);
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
                if facts.looked(&answer, begin + Duration::from_secs(second)).is_some() {
                    return Some(second);
                }
                second += 1;
            }
        }
        None
    }

    #[test]
    fn a_restart_of_the_runtime_is_no_trouble() {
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
        for trouble in [None, Some("no br_netfilter".to_owned()), None] {
            health.set_network(trouble.clone());
            assert_eq!(health.looked(&Ok(vec![ready.clone()])), trouble);
        }
    }

    #[test]
    fn only_what_hangs_is_unhealthy() {
        let health = Health::default();
        assert_eq!((health.sync_loop(), health.runtime()), (Ok(()), Ok(())));
        let Some(long_ago) = Instant::now().checked_sub(HANGING + Duration::from_secs(5)) else { return };
        let hangs = Err(RuntimeError::Deadline { call: "status", message: "timeout".into() });
        health.with(|facts| facts.looked(&hangs, long_ago));
        health.looked(&hangs);
        health.with(|facts| facts.turned = Some(long_ago));
        assert_eq!(health.runtime().unwrap_err(), "the container runtime has not answered for 125 s");
        assert!(health.sync_loop().unwrap_err().starts_with("the loop over this node's pods"));
        health.turned();
        health.looked(&Err(RuntimeError::Unavailable { call: "status", message: "refused".into() }));
        assert_eq!((health.sync_loop(), health.runtime()), (Ok(()), Ok(())));
    }
}
