//! The loop of the volumes' state machine: survey, plan, perform. Copies and the listing of backups run beside it.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use backup::lineage;
use client::tasks::contained;
use client::{EventType, WorkQueue};
use futures::{FutureExt, StreamExt, stream};
use host_base::{Result, error::warn_once};
use jiff::Timestamp;
use meta::rules::local_volume::Kind;
use tokio::{
    sync::{Notify, Semaphore},
    time::Instant,
};
use tokio_util::task::AbortOnDropHandle;
use volume_model::{
    Job, Phase, Site, Source, Stage, Step, Volume, World, backups::Catalog, disk::Presence, protection,
};

use super::{
    backups, checks,
    context::{Context, is_conflict},
    copies,
    executor::Executor,
    snapshots, standbys,
    survey::Survey,
};

/// The number of copies that run at the same time, beside those for which a pod has stopped.
const MAX_COPIES: usize = 8;
const MAX_REQUESTS: usize = 16;
/// For how long a list of the backups is used.
const CATALOG_LIFETIME: Duration = Duration::from_secs(15);
/// The time after which a moving volume sends its changes again, while it waits for another volume of its pod.
const ROUND_LIFETIME: Duration = Duration::from_secs(120);
/// For how long after a step the surveys leave out nodes that do not answer, while pods are down for a switch.
const HURRY_PERIOD: Duration = Duration::from_secs(30);
/// The pause between two passes while nothing is awaited. Only such a pass finds a folder that was copied in by hand.
const IDLE_PAUSE: Duration = Duration::from_secs(600);
const PANIC: &str = "the work ended in a panic: see the log of the master that leads the store";

/// Work beside the loop, which ends when this is dropped.
struct Task<T> {
    handle: AbortOnDropHandle<Outcome<T>>,
    /// The result, and the time of the work's end.
    outcome: Option<(Outcome<T>, Instant)>,
}

impl<T: Send + 'static> Task<T> {
    fn start(work: impl Future<Output = Outcome<T>> + Send + 'static) -> Self {
        Self { handle: AbortOnDropHandle::new(tokio::spawn(work)), outcome: None }
    }

    /// `None` while the work runs.
    fn result(&self) -> Option<&Outcome<T>> {
        self.outcome.as_ref().map(|(result, _)| result)
    }

    fn is_older(&self, limit: Duration) -> bool {
        self.outcome.as_ref().is_some_and(|(_, ended)| ended.elapsed() > limit)
    }

    /// Completes once, when the work ends.
    async fn ended(&mut self) {
        if self.outcome.is_some() {
            return std::future::pending().await;
        }
        match (&mut self.handle).await {
            Ok(outcome) => self.outcome = Some((outcome, Instant::now())),
            Err(error) if error.is_panic() => self.outcome = Some((Err(PANIC.into()), Instant::now())),
            // The runtime is shutting down.
            Err(_) => std::future::pending().await,
        }
    }
}

/// Turns a panic into an error, so that only the work on one volume is retried.
pub(super) async fn or_panic<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    contained(work).await.unwrap_or_else(|| Err(host_base::Error::Refused(PANIC.into())))
}

type Outcome<T> = std::result::Result<T, String>;

struct Driver {
    context: Arc<Context>,
    backups: WorkQueue<backups::Job>,
    keep: Duration,
    sites: BTreeMap<String, Site>,
    /// The hosts that the next survey does not wait for.
    skipped: Vec<String>,
    copies: BTreeMap<Job, Task<()>>,
    turns: Arc<Semaphore>,
    catalog: Option<Task<Catalog>>,
    /// The reports and the failed steps of the last pass, which are not announced again.
    announced: Vec<Step>,
    /// The last failure to publish peers, conditions or placements.
    last_error: String,
    /// When something last happened.
    active: Instant,
    set_back: SetBack,
}

/// The evidence for the time at which the store was last set back.
#[derive(Default)]
struct SetBack {
    /// The time at which the backups' history left its last ancestor; `None` until the store has answered.
    by_lineage: Option<Option<Timestamp>>,
    /// The start that API servers name, with its time. Only this shows a roll-back, or `trireme recover --keep-history`.
    by_start: Option<(u64, Timestamp)>,
}

impl SetBack {
    fn time(&mut self, history_start: u64, now: Timestamp) -> Option<Timestamp> {
        if history_start > self.by_start.map_or(0, |(known, _)| known) {
            // A start is in the future if any earlier one came from a wrong clock. No failover must wait for that time.
            let time = i64::try_from(history_start).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
            self.by_start = Some((history_start, time.unwrap_or(now).min(now)));
        }
        self.by_lineage.unwrap_or(Some(now)).max(self.by_start.map(|(_, time)| time))
    }
}

/// Runs until dropped. A node keeps a discarded folder for `keep`.
pub(super) async fn run(
    context: Arc<Context>,
    changes: Arc<Notify>,
    backups: WorkQueue<backups::Job>,
    keep: Duration,
) {
    tokio::join!(context.volumes.synced(), context.claims.synced());
    let mut driver = Driver {
        context,
        backups,
        keep,
        sites: BTreeMap::new(),
        skipped: Vec::new(),
        copies: BTreeMap::new(),
        turns: Semaphore::new(MAX_COPIES).into(),
        catalog: None,
        announced: Vec::new(),
        last_error: String::new(),
        active: Instant::now(),
        set_back: SetBack::default(),
    };
    let mut last_error = String::new();
    loop {
        if driver.set_back.by_lineage.is_none() {
            driver.set_back.by_lineage =
                lineage::read().await.ok().map(|lineage| lineage.ancestors.into_values().max());
        }
        let passed = Box::pin(driver.pass()).await;
        let pause = *passed.as_ref().unwrap_or(&Duration::from_secs(2));
        warn_once(passed.map(drop), &mut last_error);
        let mut ends = vec![tokio::time::sleep(pause).boxed()];
        ends.extend(driver.copies.values_mut().map(|task| task.ended().boxed()));
        ends.extend(driver.catalog.as_mut().map(|task| task.ended().boxed()));
        ends.reverse();
        tokio::select! {
            biased;
            _ = futures::future::select_all(ends) => {}
            () = changes.notified() => driver.active = Instant::now(),
        }
    }
}

impl Driver {
    /// Performs the steps that are due. Returns the pause before the next pass.
    async fn pass(&mut self) -> Result<Duration> {
        let mut survey = Box::pin(self.survey()).await?;
        // A step may stop a pod, so its rules are noted first.
        let noted = survey.note_placements(self.context.kube()).await;
        let has_peers = standbys::publish_peers(&self.context, &survey).await;
        let known = std::mem::take(&mut self.announced);
        let mut requests = Vec::new();
        for step in volume_model::plan(&survey.world) {
            match &step {
                Step::Copy(job) => self.start(job, &survey.world),
                Step::Report(volume, text) => {
                    if !known.contains(&step) {
                        self.context.event(volume, EventType::Warning, "VolumeUnavailable", text.clone());
                    }
                    self.announced.push(step);
                }
                _ => requests.push(step),
            }
        }
        let executor = Executor { context: &self.context, survey: &survey, keep: self.keep };
        let calls: Vec<_> =
            requests.iter().map(|step| or_panic(executor.perform(step).boxed()).boxed()).collect();
        let results: Vec<Result<()>> = stream::iter(calls).buffered(MAX_REQUESTS).collect().await;
        for (step, result) in requests.iter().zip(&results) {
            let Some(error) = result.as_ref().err().filter(|error| !is_conflict(error)) else { continue };
            if !known.contains(step) {
                tracing::warn!(
                    ?step,
                    error = error.with_cause(),
                    "a step for local volumes has failed, and is retried"
                );
            }
            self.announced.push(step.clone());
        }
        if results.iter().any(Result::is_ok) {
            self.active = Instant::now();
            return Ok(Duration::ZERO);
        }
        let has_conditions = standbys::publish_conditions(&self.context, &survey.world).await;
        warn_once(has_peers.and(has_conditions).and(noted), &mut self.last_error);
        self.keep_snapshots(&survey.world).await?;
        Ok(pause(&survey.world, !requests.is_empty(), self.active.elapsed()))
    }

    async fn survey(&mut self) -> Result<Survey> {
        let client = self.context.kube();
        if self.active.elapsed() > HURRY_PERIOD {
            self.skipped.clear();
        }
        let mut survey = Survey::take_again(&client, &self.sites, &self.skipped).await?;
        let world = &mut survey.world;
        world.set_back = self.set_back.time(world.history_start, world.now);
        self.sites.clone_from(&world.sites);
        self.copies.retain(|job, task| world.wants(job) && (job.is_final || !task.is_older(ROUND_LIFETIME)));
        self.skipped = bystanders(world);
        world.outcomes = self
            .copies
            .iter()
            .filter_map(|(job, task)| Some((job.clone(), task.result()?.clone())))
            .collect();
        if world
            .volumes
            .values()
            .any(|volume| world.is_lost(volume) && world.transition_of(&volume.name).is_none())
        {
            world.catalog = self.catalog();
        }
        let needs_node = |volume: &&Volume| match world.transition_of(&volume.name) {
            Some((_, transition)) => transition.is_automatic || transition.stage == Stage::Copying,
            None => world.is_lost(volume) || volume.wants_standby(),
        };
        let to_place: Vec<String> =
            world.volumes.values().filter(needs_node).map(|volume| volume.name.clone()).collect();
        // The plan may not need them, but their rules must be noted before they end.
        if world.volumes.values().any(|volume| volume.claim.is_some()) {
            survey.add_pods(&client, &to_place).await?;
        }
        Ok(survey)
    }

    /// A recent list of the backups; `None` while one is being made.
    fn catalog(&mut self) -> Option<Outcome<Catalog>> {
        if let Some(task) = self.catalog.as_ref().filter(|task| !task.is_older(CATALOG_LIFETIME)) {
            return task.result().cloned();
        }
        let client = self.context.kube();
        self.catalog =
            Some(Task::start(
                async move { checks::catalog(&client).await.map_err(|error| error.with_cause()) },
            ));
        None
    }

    fn start(&mut self, job: &Job, world: &World) {
        if self.copies.contains_key(job) {
            return;
        }
        let work = copies::run(self.context.clone(), job.clone(), world.volumes[&job.volume].clone());
        let is_urgent = job.source == Source::Present && job.is_final
            || world.volumes[&job.volume].record.is_standby(&job.to);
        let turn = if is_urgent { None } else { Some(self.turns.clone().acquire_owned()) };
        let is_restore = matches!(job.source, Source::Backup(_));
        let checks = self.backups.clone();
        let task = Task::start(async move {
            let _turn = futures::future::OptionFuture::from(turn).await;
            let copied = Box::pin(work).await;
            // The next attempt takes another backup if the check finds this one damaged.
            if is_restore && copied.is_err() {
                checks.add(backups::Job::Check);
            }
            copied.map_err(|error| error.with_cause())
        });
        self.copies.insert(job.clone(), task);
    }

    async fn keep_snapshots(&self, world: &World) -> Result<()> {
        let present =
            world.folders().filter(|(_, folder)| folder.presence == Presence::Present).map(|(at, _)| at);
        let folders: Vec<_> = present.filter(|at| Kind::of(&at.folder) == Kind::Snapshot).collect();
        if folders.is_empty() { Ok(()) } else { snapshots::keep_found(&self.context, &folders).await }
    }
}

/// The hosts that do not list their folders and have no part in any transition; none unless pods are down for one.
fn bystanders(world: &World) -> Vec<String> {
    let mut involved = Vec::new();
    let mut is_urgent = false;
    for record in world.volumes.values().map(|volume| &volume.record) {
        let parts = record.transition.iter().flat_map(|transition| &transition.parts);
        involved.extend(parts.flat_map(|part| [&part.from.host, &part.to.host]));
        if let Phase::Switching(Some(former)) = &record.phase {
            involved.push(&former.at.host);
        }
        if matches!(record.phase, Phase::Leaving | Phase::Switching(_)) {
            involved.push(&record.at.host);
            is_urgent = true;
        }
    }
    let unlisted = world.sites.iter().filter(|(_, site)| is_urgent && matches!(site, Site::Unlisted(_)));
    unlisted.map(|(host, _)| host).filter(|host| !involved.contains(host)).cloned().collect()
}

/// The pause after a pass without progress. Pods and folders send no notice, so a wait for them is a poll, which slows
/// down as the time since the last change, `quiet`, grows.
fn pause(world: &World, has_failed: bool, quiet: Duration) -> Duration {
    let is_timed = |volume: &Volume| {
        let home = &volume.record.at.host;
        let may_restore = volume.claim.as_ref().is_some_and(|claim| claim.failover_after.is_some());
        match world.sites.get(home) {
            Some(Site::Silent(_) | Site::Absent(_)) => {
                may_restore && !world.is_lost(volume) || volume.wants_standby() && !world.is_abandoned(volume)
            }
            // The eviction of a pod sends no notice.
            _ => volume.wants_standby() && world.is_closed(home),
        }
    };
    let is_waiting = |volume: &Volume| {
        world.is_busy(volume)
            || volume.is_unchecked()
            || volume.record.phase != Phase::Open
            || matches!(protection(world, volume), Some(Err(_)))
    };
    let is_unknown = |site: &Site| matches!(site, Site::Unlisted(_) | Site::Unconfirmed);
    let limit = Duration::from_secs(if world.volumes.values().any(is_timed) { 5 } else { 30 });
    let idle = if world.volumes.values().any(Volume::wants_standby) { limit } else { IDLE_PAUSE };
    if has_failed || world.volumes.values().any(|volume| is_timed(volume) || is_waiting(volume)) {
        (quiet / 10).clamp(Duration::from_millis(100), limit)
    } else if world.sites.values().any(is_unknown) {
        (quiet / 4).clamp(Duration::from_secs(1), idle)
    } else {
        idle
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_new_start_of_the_history_counts_as_a_set_back() {
        let at = |second| Timestamp::from_second(second).unwrap();
        assert_eq!(SetBack::default().time(0, at(5)), Some(at(5)), "an unknown lineage may be new");
        let mut set_back = SetBack { by_lineage: Some(None), by_start: None };
        assert_eq!(set_back.time(0, at(5)), None);
        assert_eq!(set_back.time(7000, at(9)), Some(at(7)));
        set_back.by_lineage = Some(Some(at(8)));
        assert_eq!(set_back.time(7000, at(9)), Some(at(8)));
        assert_eq!(set_back.time(90_000_000, at(90_001)), Some(at(90_000)), "a roll-back a day later");
        for future in [1 << 40, u64::MAX] {
            assert_eq!([100_000, 200_000].map(|now| set_back.time(future, at(now))), [Some(at(100_000)); 2]);
        }
    }
}
