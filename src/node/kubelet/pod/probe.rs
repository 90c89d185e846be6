//! Liveness, readiness and startup probes. Each probe has its own task, so that none delays another.
//!
//! Invariants:
//! - A verdict is sent only when a threshold is reached; a probe that could not be run does not count.
//! - Readiness and liveness probes start after the startup probe has succeeded.
//! - Until its first success, a readiness probe also runs between its periods. Only a success of such a run counts.

pub mod handlers;
mod tls;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use k8s_openapi::api::core::v1::{Container, Pod, Probe};
use tokio::{
    task::{AbortHandle, JoinSet},
    time::Instant,
};

use super::{
    cri_config::env,
    machine::{Event, ProbeResult, State},
    view::{Instance, InstanceState},
};
use crate::{
    context::Context,
    metrics::probes::Series,
    os::cgroup::freezer::unpaused,
    podspec::{find, init_containers, name, namespace, resources::is_sidecar, spec, uid},
};
use handlers::Outcome;

/// The kinds of probes, in the order in which upstream checks them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ProbeType {
    Startup,
    Readiness,
    Liveness,
}

impl ProbeType {
    const ALL: [Self; 3] = [Self::Startup, Self::Readiness, Self::Liveness];

    fn of(self, container: &Container) -> Option<&Probe> {
        match self {
            Self::Startup => container.startup_probe.as_ref(),
            Self::Readiness => container.readiness_probe.as_ref(),
            Self::Liveness => container.liveness_probe.as_ref(),
        }
    }

    fn title(self) -> &'static str {
        match self {
            Self::Startup => "Startup",
            Self::Readiness => "Readiness",
            Self::Liveness => "Liveness",
        }
    }

    fn verdict(self, fine: bool, grace: Option<i64>) -> Option<ProbeResult> {
        match (self, fine) {
            (Self::Startup, true) => Some(ProbeResult::Started),
            (Self::Startup, false) => Some(ProbeResult::StartupFailed(grace)),
            (Self::Readiness, fine) => Some(ProbeResult::Ready(fine)),
            (Self::Liveness, true) => None,
            (Self::Liveness, false) => Some(ProbeResult::Unhealthy(grace)),
        }
    }
}

/// The probe tasks of one pod.
#[derive(Default)]
pub struct Probes {
    tasks: JoinSet<()>,
    running: BTreeMap<(String, ProbeType), AbortHandle>,
    /// The metrics by container name. They continue across restarts of the container.
    series: BTreeMap<(String, ProbeType), Arc<Series>>,
}

impl Probes {
    /// Starts the probes that should run and aborts the others. Verdicts go to `report`.
    pub fn sync(
        &mut self,
        state: &State,
        context: &Arc<Context>,
        report: impl Fn(Event) + Clone + Send + 'static,
    ) {
        let wanted = wanted(state);
        self.running.retain(|key, task| {
            let keep = wanted.iter().any(|(instance, _, kind)| *key == (instance.id.clone(), *kind));
            if !keep {
                task.abort();
            }
            keep
        });
        while self.tasks.try_join_next().is_some() {}
        for (instance, container, kind) in wanted {
            let key = (instance.id.clone(), kind);
            if self.running.contains_key(&key) {
                continue;
            }
            let Some(probe) = kind.of(&container).cloned() else { continue };
            let pod = &*state.pod;
            let new =
                || Arc::new(Series::of(namespace(pod), name(pod), uid(pod), &container.name, kind.title()));
            let series = self.series.entry((container.name.clone(), kind)).or_insert_with(new).clone();
            let work = ProbeWorker {
                series,
                context: context.clone(),
                pod: state.pod.clone(),
                pod_ip: address(state, context),
                container,
                instance: instance.clone(),
                probe,
                kind,
            };
            let work = Arc::new(work);
            let report = report.clone();
            let task = platform::tasks::restarting("probe", move || work.clone().run(report.clone()));
            self.running.insert(key, self.tasks.spawn(task));
        }
    }
}

fn address(state: &State, context: &Context) -> String {
    let own = state.view.sandbox().and_then(|sandbox| sandbox.ips.first().cloned());
    own.or(context.host.ips.first().cloned()).unwrap_or("127.0.0.1".into())
}

/// Liveness and startup probes end when the container is stopped; readiness probes continue until the container exits.
fn wanted(state: &State) -> Vec<(Instance, Container, ProbeType)> {
    let spec = spec(&state.pod);
    let sidecars = init_containers(&spec).iter().filter(|init| is_sidecar(init));
    let mut result = Vec::new();
    for container in spec.containers.iter().chain(sidecars) {
        let Some(instance) =
            state.started_instances(&container.name).next().filter(|one| one.state == InstanceState::Running)
        else {
            continue;
        };
        let started = state.health_of(container, instance).started;
        let stays = state.termination.is_none() && !state.is_stopping(instance);
        for kind in ProbeType::ALL {
            let now = match kind {
                ProbeType::Startup => !started && stays,
                ProbeType::Readiness => started,
                ProbeType::Liveness => started && stays,
            };
            if now && kind.of(container).is_some() && find(&spec, &container.name).is_some() {
                result.push((instance.clone(), container.clone(), kind));
            }
        }
    }
    result
}

struct ProbeWorker {
    context: Arc<Context>,
    pod: Arc<Pod>,
    pod_ip: String,
    container: Container,
    instance: Instance,
    probe: Probe,
    kind: ProbeType,
    series: Arc<Series>,
}

fn seconds(value: Option<i32>, default: u64) -> Duration {
    Duration::from_secs(value.and_then(|value| u64::try_from(value).ok()).unwrap_or(default))
}

/// The pause before an early readiness probe. It grows with the wait, so a container that never becomes ready ends up
/// with its period. A command costs far more than a request, and runs less often.
fn early_pause(waited: Duration, is_command: bool) -> Duration {
    (waited / 20).max(Duration::from_millis(100)) * if is_command { 4 } else { 1 }
}

impl ProbeWorker {
    async fn run(self: Arc<Self>, report: impl Fn(Event)) {
        self.initial_delay().await;
        let period = seconds(self.probe.period_seconds, 10).max(Duration::from_secs(1));
        let mut interval = tokio::time::interval_at(Instant::now(), period);
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut thresholds = Thresholds::new(&self.probe);
        let mut waiting_since = (self.kind == ProbeType::Readiness).then(Instant::now);
        loop {
            let pause = waiting_since.map(|since| early_pause(since.elapsed(), self.probe.exec.is_some()));
            let is_early =
                tokio::time::timeout(pause.unwrap_or(Duration::MAX), interval.tick()).await.is_err();
            let begun = Instant::now();
            let outcome = unpaused(uid(&self.pod), Box::pin(self.probe_once())).await;
            let fine = match outcome {
                Outcome::Success(_) | Outcome::Warning(_) => Some(true),
                Outcome::Failed(_) => Some(false),
                Outcome::Unknown(_) => None,
            };
            if is_early {
                if fine != Some(true) {
                    continue;
                }
                // A higher `successThreshold` still takes whole periods.
                interval.reset();
            }
            waiting_since.take_if(|_| fine == Some(true));
            self.record_failure_event(&outcome);
            self.series.record(fine, begun.elapsed());
            let Some(fine) = fine.and_then(|fine| thresholds.count(fine)) else { continue };
            let verdict = self.kind.verdict(fine, self.probe.termination_grace_period_seconds);
            let Some(verdict) = verdict else { continue };
            report(Event::Probe(self.instance.id.clone(), verdict));
            if matches!(verdict, ProbeResult::Started) {
                return;
            }
        }
    }

    /// The delay counts from the container's start, so a kubelet's restart does not prolong it.
    async fn initial_delay(&self) {
        let delay = seconds(self.probe.initial_delay_seconds, 0);
        let age = self.instance.started_at.map(|start| jiff::Timestamp::now().duration_since(start));
        let age = age.and_then(|age| Duration::try_from(age).ok()).unwrap_or_default();
        tokio::time::sleep(delay.saturating_sub(age)).await;
    }

    fn record_failure_event(&self, outcome: &Outcome) {
        let kind = self.kind.title();
        let (reason, text) = match outcome {
            Outcome::Success(_) => return,
            Outcome::Warning(message) => ("ProbeWarning", format!("{kind} probe warning: {message}")),
            Outcome::Failed(message) => ("Unhealthy", format!("{kind} probe failed: {message}")),
            Outcome::Unknown(message) => {
                ("Unhealthy", format!("{kind} probe errored and resulted in unknown state: {message}"))
            }
        };
        super::events::record_event(&self.context, &self.pod, Some(&self.container.name), true, reason, text);
    }

    async fn probe_once(&self) -> Outcome {
        let limit = seconds(self.probe.timeout_seconds, 1).max(Duration::from_secs(1));
        if let Some(exec) = &self.probe.exec {
            let command = env::expand_literals(exec.command.as_deref().unwrap_or_default(), &self.container);
            return handlers::exec(self.context.runtime.as_ref(), &self.instance.id, &command, limit).await;
        }
        if let Some(get) = &self.probe.http_get {
            if let Err(message) = handlers::port(&self.container, &get.port) {
                return Outcome::Unknown(message);
            }
            let caller = handlers::Caller::Probe;
            return handlers::http_outcome(
                handlers::http_get(&self.container, &self.pod_ip, get, caller, limit).await,
            );
        }
        if let Some(tcp) = &self.probe.tcp_socket {
            let port = match handlers::port(&self.container, &tcp.port) {
                Ok(port) => port,
                Err(message) => return Outcome::Unknown(message),
            };
            let host = tcp.host.as_deref().filter(|host| !host.is_empty()).unwrap_or(&self.pod_ip);
            return handlers::tcp(host, port, limit).await;
        }
        if let Some(grpc) = &self.probe.grpc {
            let Ok(port) = u16::try_from(grpc.port) else {
                return Outcome::Unknown(format!("invalid port {}", grpc.port));
            };
            let service = grpc.service.as_deref().unwrap_or_default();
            return handlers::grpc(&self.pod_ip, port, service, limit).await;
        }
        Outcome::Unknown("missing probe handler".into())
    }
}

/// Counts consecutive results. Reports when the verdict changes, and again after each further `failureThreshold`
/// failures, so that a container that keeps failing is acted on again.
struct Thresholds {
    success: i32,
    failure: i32,
    streak: i32,
    last: Option<bool>,
    last_result: Option<bool>,
}

impl Thresholds {
    fn new(probe: &Probe) -> Self {
        Self {
            success: probe.success_threshold.unwrap_or(1).max(1),
            failure: probe.failure_threshold.unwrap_or(3).max(1),
            streak: 0,
            last: None,
            last_result: None,
        }
    }

    fn count(&mut self, fine: bool) -> Option<bool> {
        self.streak = if self.last == Some(fine) { self.streak.saturating_add(1) } else { 1 };
        self.last = Some(fine);
        let threshold = if fine { self.success } else { self.failure };
        if self.streak < threshold || (self.last_result == Some(fine) && fine) {
            return None;
        }
        self.last_result = Some(fine);
        self.streak = if fine { self.streak } else { 0 };
        Some(fine)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thresholds_are_crossed() {
        let probe = Probe { success_threshold: Some(2), failure_threshold: Some(3), ..Probe::default() };
        let mut thresholds = Thresholds::new(&probe);
        let results = [true, true, true, false, false, true, false, false, false, true, true];
        let seen: Vec<Option<bool>> = results.into_iter().map(|fine| thresholds.count(fine)).collect();
        let expect = [None, Some(true), None, None, None, None, None, None, Some(false), None, Some(true)];
        assert_eq!(seen, expect);
    }
}
