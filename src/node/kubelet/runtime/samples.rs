//! Periodic samples of the resource usage of the containers and the machine.
//!
//! CPU rates are averaged over the sampling period. The runtime's own rate covers the time since any client last
//! queried it, so it is not used.

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use jiff::Timestamp;
use procfs::{CurrentSI, KernelStats};
use tokio::{
    sync::Mutex,
    time::{MissedTickBehavior, interval},
};

use crate::{
    os::cgroup::stats::Usage,
    runtime::{Result, Runtime, cri, label},
};

/// The sampling period.
pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum age of a sample; an older one is replaced on request.
const MAX_AGE: Duration = Duration::from_secs(25);

/// The resource usage at one point in time.
#[derive(Clone, Debug)]
pub(crate) struct Sample {
    pub(crate) at: Timestamp,
    /// By container ID, without attributes. `usage_nano_cores` is the average since the previous sample.
    pub(crate) containers: HashMap<String, cri::ContainerStats>,
    /// The machine's CPU time in nanoseconds, and its usage in nanocores.
    pub(crate) node: Option<(u64, Option<u64>)>,
}

/// Reads the memory usage of a container from its cgroup, by pod UID and container ID.
type ReadMemory = Box<dyn Fn(&str, &str) -> Option<Usage> + Send + Sync>;

/// Holds the latest sample.
#[derive(Default)]
pub struct Samples {
    last: Mutex<Option<(Instant, Arc<Sample>)>>,
    read_memory: Option<ReadMemory>,
}

impl Samples {
    /// Creates a sampler that calls `read_memory` when the runtime's memory statistics are incomplete.
    pub(crate) fn new(read_memory: ReadMemory) -> Self {
        Self { last: Mutex::default(), read_memory: Some(read_memory) }
    }

    /// Replaces incomplete memory statistics with those of the container's cgroup. cri-dockerd reports only a
    /// working set, and counts all page cache in it, so pods that read files would be evicted.
    fn complete(&self, stats: &mut cri::ContainerStats) -> Option<()> {
        let memory = stats.memory.as_mut().filter(|memory| memory.usage_bytes.is_none())?;
        let container = stats.attributes.as_ref()?;
        let usage = self.read_memory.as_ref()?(container.labels.get(label::POD_UID)?, &container.id)?;
        [memory.usage_bytes, memory.working_set_bytes, memory.rss_bytes] =
            [Some(usage.total), Some(usage.working_set), usage.rss]
                .map(|bytes| bytes.map(|value| cri::UInt64Value { value }));
        Some(())
    }

    /// Takes samples until dropped.
    pub(crate) async fn run(&self, runtime: &dyn Runtime) {
        let mut ticks = interval(SAMPLE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            if let Err(error) = self.take(runtime, Duration::ZERO).await {
                tracing::warn!(%error, "cannot read container statistics");
            }
        }
    }

    /// The latest sample, or a new one if that is too old.
    pub(crate) async fn last(&self, runtime: &dyn Runtime) -> Result<Arc<Sample>> {
        self.take(runtime, MAX_AGE).await
    }

    /// The latest sample if it is younger than `old`, or else a new one.
    async fn take(&self, runtime: &dyn Runtime, old: Duration) -> Result<Arc<Sample>> {
        let mut last = self.last.lock().await;
        if let Some((_, sample)) = last.as_ref().filter(|(at, _)| at.elapsed() < old) {
            return Ok(sample.clone());
        }
        let mut containers = runtime.stats().await?;
        for stats in &mut containers {
            self.complete(stats);
        }
        let now = Instant::now();
        let before = last.as_ref().map(|(at, sample)| (&**sample, now.duration_since(*at)));
        let sample = Arc::new(sample(containers, cpu(), before));
        *last = Some((now, sample.clone()));
        Ok(sample)
    }
}

/// CPU time used since boot, in nanoseconds.
#[must_use]
pub(crate) fn cpu() -> Option<u64> {
    let spent = KernelStats::current().ok()?.total;
    let more = [spent.irq, spent.softirq, spent.steal].into_iter().flatten();
    let ticks = spent.user + spent.nice + spent.system + more.sum::<u64>();
    Some(ticks * (1_000_000_000 / procfs::ticks_per_second()))
}

/// Unwraps an optional CRI number.
pub(crate) fn number(value: Option<&cri::UInt64Value>) -> Option<u64> {
    value.map(|value| value.value)
}

/// The average CPU usage in nanocores between two readings of a nanosecond counter.
pub(crate) fn rate(before: u64, after: u64, passed: Duration) -> Option<u64> {
    let spent = u128::from(after.checked_sub(before)?);
    u64::try_from((spent * 1_000_000_000).checked_div(passed.as_nanos())?).ok()
}

/// Builds a sample; `before` is the previous one with its age.
fn sample(
    containers: Vec<cri::ContainerStats>,
    node: Option<u64>,
    before: Option<(&Sample, Duration)>,
) -> Sample {
    let spent = |one: &cri::ContainerStats| number(one.cpu.as_ref()?.usage_core_nano_seconds.as_ref());
    let containers = containers.into_iter().filter_map(|mut one| {
        let id = one.attributes.take()?.id;
        let last = before.and_then(|(sample, passed)| Some((spent(sample.containers.get(&id)?)?, passed)));
        let used = spent(&one).zip(last).and_then(|(after, (before, passed))| rate(before, after, passed));
        if let Some(cpu) = &mut one.cpu {
            cpu.usage_nano_cores = used.map(|value| cri::UInt64Value { value });
        }
        Some((id, one))
    });
    let containers = containers.collect();
    let last = before.and_then(|(sample, passed)| Some((sample.node?.0, passed)));
    let used = |spent| last.and_then(|(before, passed)| rate(before, spent, passed));
    Sample { at: Timestamp::now(), containers, node: node.map(|spent| (spent, used(spent))) }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn stats(id: &str, figures: Option<(u64, u64)>) -> cri::ContainerStats {
        let value = |value| Some(cri::UInt64Value { value });
        cri::ContainerStats {
            attributes: Some(cri::ContainerAttributes { id: id.into(), ..Default::default() }),
            cpu: figures.map(|(cpu, _)| cri::CpuUsage {
                timestamp: 1_767_225_600_123_000_000,
                usage_core_nano_seconds: value(cpu),
                usage_nano_cores: None,
            }),
            memory: figures.map(|(_, memory)| cri::MemoryUsage {
                timestamp: 1_767_225_600_123_000_000,
                working_set_bytes: value(memory),
                ..Default::default()
            }),
            writable_layer: None,
        }
    }

    #[test]
    fn dockers_working_set_is_replaced() {
        let usage = Usage { total: 90, working_set: 10, needed: 8, rss: Some(7) };
        let samples = Samples::new(Box::new(move |uid, id| ((uid, id) == ("u", "a")).then_some(usage)));
        let check = |id: &str, total: Option<u64>| {
            let mut stats = stats(id, Some((1, 80)));
            stats.attributes.as_mut().unwrap().labels.insert(label::POD_UID.into(), "u".into());
            stats.memory.as_mut().unwrap().usage_bytes = total.map(|value| cri::UInt64Value { value });
            samples.complete(&mut stats);
            number(stats.memory.unwrap().working_set_bytes.as_ref())
        };
        assert_eq!(
            [check("a", None), check("a", Some(90)), check("exited", None)],
            [Some(10), Some(80), Some(80)]
        );
    }

    #[test]
    fn rates_are_those_between_two_samples() {
        let second = 1_000_000_000;
        let first =
            sample(vec![stats("a", Some((7 * second, 1))), stats("b", Some((9, 1)))], Some(second), None);
        let passed = Duration::from_secs(10);
        let next = vec![
            stats("a", Some((12 * second, 1))),
            // A counter that was reset, a new container, and one without statistics.
            stats("b", Some((8, 1))),
            stats("c", Some((second, 1))),
            stats("d", None),
        ];
        let next = sample(next, Some(4 * second), Some((&first, passed)));
        let used = |sample: &Sample, id: &str| {
            number(sample.containers[id].cpu.as_ref().and_then(|cpu| cpu.usage_nano_cores.as_ref()))
        };
        assert_eq!((used(&first, "a"), first.node), (None, Some((second, None))));
        assert_eq!(["a", "b", "c", "d"].map(|id| used(&next, id)), [Some(500_000_000), None, None, None]);
        assert_eq!(next.node, Some((4 * second, Some(300_000_000))));
        assert_eq!(rate(0, 1, Duration::ZERO), None);
    }
}
