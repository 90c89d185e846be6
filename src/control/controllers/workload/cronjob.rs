//! The CronJob controller: creates a Job at each scheduled time. `meta::rules::cron` parses the schedules.
//!
//! A run is created only once, even after a crash: its Job is named after the scheduled minute, and the last run is
//! derived from both the status and the existing Jobs.

mod edits;
mod runs;
#[cfg(test)]
mod tests;

use std::{collections::HashMap, sync::Arc, time::Duration};

use jiff::{Timestamp, tz::TimeZone};
use k8s_openapi::{
    api::{
        batch::v1::{CronJob, CronJobSpec, CronJobStatus, Job},
        core::v1::ObjectReference,
    },
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time},
};
use meta::rules::cron::Schedule;
use parking_lot::Mutex;

use crate::{
    common::ownership,
    framework::{
        controller::{
            Action, Answer, Context, Controller, Event, Key, OutcomeEvents, Plan, Propagation, Question,
            Resource, Severity, Target, elapsed, json, owned_by, reference, update,
        },
        store::{Change, Index, Stores},
    },
    workload::job::finished,
};
use edits::Edits;
use runs::{clamp_future_time, runs};

/// The Job annotation that holds its scheduled time.
const SCHEDULED_TIME_ANNOTATION: &str = "batch.kubernetes.io/cronjob-scheduled-timestamp";
/// Maximum requeue delay, because the wall clock may jump.
const MAX_REQUEUE_DELAY: Duration = Duration::from_secs(60);

pub(crate) struct CronJobs {
    /// The time zone of CronJobs without `spec.timeZone`.
    zone: TimeZone,
    /// The problems that the last pass reported, so that each causes only one event.
    said: Mutex<HashMap<Key, Vec<(&'static str, String)>>>,
    edits: Edits,
}

impl CronJobs {
    pub(crate) fn new(zone: TimeZone) -> Self {
        Self { zone, said: Mutex::default(), edits: Edits::default() }
    }

    /// Events for the problems that the previous pass did not report.
    fn new_problem_events(
        &self,
        key: &Key,
        about: Option<&CronJob>,
        complaints: Vec<(&'static str, String)>,
    ) -> Vec<Action> {
        let mut said = self.said.lock();
        let old = said.remove(key).unwrap_or_default();
        let Some(about) = about.map(reference) else { return Vec::new() };
        let new = complaints.iter().filter(|complaint| !old.contains(complaint));
        let event = |(reason, message): &(&'static str, String)| {
            let severity = if *reason == "JobAlreadyActive" { Severity::Normal } else { Severity::Warning };
            Action::Event(Event { about: about.clone(), severity, reason, message: message.clone() })
        };
        let events = new.map(event).collect();
        if !complaints.is_empty() {
            said.insert(key.clone(), complaints);
        }
        events
    }
}

impl Controller for CronJobs {
    fn begin(&self, _: &Stores, _: Duration) {
        self.edits.clear();
    }

    fn keys(&self, stores: &Stores) -> Vec<Key> {
        stores.cron_jobs.keys()
    }

    fn wake(&self, _: &Stores, change: &Change) -> Vec<Key> {
        match change {
            Change::CronJob(d) => vec![d.key()],
            Change::Job(d) => {
                let owner = ownership::owner_name(&d.latest().metadata, "CronJob");
                owner.map(|name| Key::new(d.key().namespace, name)).into_iter().collect()
            }
            _ => Vec::new(),
        }
    }

    fn reconcile(&self, context: &Context<'_>, key: &Key) -> Plan {
        let cron = context.stores.cron_jobs.get(key);
        let Some((cron, spec)) = cron.as_deref().and_then(|cron| Some((cron, cron.spec.as_ref()?))) else {
            self.new_problem_events(key, None, Vec::new());
            self.edits.forget(key);
            return Plan::none();
        };
        let changed = self.edits.observe(cron, context.now);
        let mut pass = match Pass::new(context, cron, spec) {
            Ok(pass) => pass,
            Err(questions) => return Plan::ask(questions),
        };
        if cron.metadata.deletion_timestamp.is_none() {
            pass.clean_up();
        }
        // Write the observed status first; the next pass acts on it.
        if pass.status != cron.status.clone().unwrap_or_default() {
            let report = pass.report();
            pass.plan.actions.insert(0, report);
            pass.plan.requeue_in(MAX_REQUEUE_DELAY);
            return pass.plan;
        }
        if cron.metadata.deletion_timestamp.is_none() && spec.suspend != Some(true) {
            pass.run(&self.zone, changed);
        }
        if let Some(changed) = changed {
            pass.record_change(&self.zone, changed);
        }
        let mut plan = pass.plan;
        plan.actions.splice(0..0, self.new_problem_events(key, Some(cron), pass.complaints));
        plan
    }
}

/// The name of a run's Job: the CronJob's name and the scheduled minute.
fn name(cron: &CronJob, run: Timestamp) -> String {
    format!("{}-{}", cron.metadata.name.as_deref().unwrap_or_default(), run.as_second().div_euclid(60))
}

/// The scheduled time of a Job that this controller created; `None` for a manually created Job.
fn scheduled_time(cron: &CronJob, job: &Job) -> Option<Timestamp> {
    let text = job.metadata.annotations.as_ref()?.get(SCHEDULED_TIME_ANNOTATION)?;
    let run = text.parse().ok()?;
    (job.metadata.name.as_ref() == Some(&name(cron, run))).then_some(run)
}

struct Pass<'a> {
    context: &'a Context<'a>,
    cron: &'a CronJob,
    spec: &'a CronJobSpec,
    jobs: Vec<Arc<Job>>,
    status: CronJobStatus,
    complaints: Vec<(&'static str, String)>,
    plan: Plan,
}

impl<'a> Pass<'a> {
    /// Computes the current status. `Err` lists the API reads whose results are still needed.
    fn new(
        context: &'a Context<'a>,
        cron: &'a CronJob,
        spec: &'a CronJobSpec,
    ) -> Result<Self, Vec<Question>> {
        let jobs = context.stores.jobs.by(Index::Owner, cron.metadata.uid.as_deref().unwrap_or_default());
        let status = cron.status.clone().unwrap_or_default();
        let (complaints, plan) = (Vec::new(), Plan::none());
        let mut pass = Self { context, cron, spec, jobs, status, complaints, plan };
        pass.sync_active()?;
        let succeeded = pass.jobs.iter().filter_map(|job| job.status.as_ref()?.completion_time.clone());
        let before = pass.status.last_successful_time.take();
        pass.status.last_successful_time = succeeded.chain(before).max();
        let runs = pass.jobs.iter().filter_map(|job| scheduled_time(cron, job));
        let runs = runs.filter(|run| clamp_future_time(*run, context.now) == *run).map(Time);
        let odd = |t: &Time| clamp_future_time(t.0, context.now) != t.0;
        // If the creation time is far in the future, the clock was wrong: the schedule starts now.
        let before = pass.status.last_schedule_time.take();
        let before = before.or_else(|| cron.metadata.creation_timestamp.clone().filter(odd));
        let before = before.map(|t| Time(clamp_future_time(t.0, context.now)));
        pass.status.last_schedule_time = runs.chain(before).max();
        Ok(pass)
    }

    fn event(&mut self, reason: &'static str, message: String) {
        let about = reference(self.cron);
        self.plan.act(Action::Event(Event { about, severity: Severity::Normal, reason, message }));
    }

    /// Updates `status.active`: removes finished and missing Jobs, and adds running Jobs that it lacks.
    fn sync_active(&mut self) -> Result<(), Vec<Question>> {
        let (mut questions, mut active) = (Vec::new(), Vec::new());
        for known in self.status.active.take().unwrap_or_default() {
            let name = known.name.clone().unwrap_or_default();
            let Some(job) = self.jobs.iter().find(|job| job.metadata.uid == known.uid) else {
                if self.is_missing(&known, &name, &mut questions) {
                    self.event("MissingJob", format!("Active job went missing: {name}"));
                } else {
                    active.push(known);
                }
                continue;
            };
            if let Some(condition) = finished(job) {
                // A Job that is deleted at once gets only the event of its deletion.
                if self.history_limit(&condition.type_) != Some(0) {
                    let text = format!("Saw completed job: {name}, condition: {}", condition.type_);
                    self.event("SawCompletedJob", text);
                }
            } else {
                // A terminating Job stays active, because its pods may still run.
                active.push(known);
            }
        }
        let is_open = |job: &&Arc<Job>| finished(job).is_none() && job.metadata.deletion_timestamp.is_none();
        for job in self.jobs.iter().filter(is_open) {
            if active.iter().any(|known| known.uid == job.metadata.uid) {
                continue;
            }
            if scheduled_time(self.cron, job).is_some() {
                active.push(reference(&**job));
            } else {
                let name = job.metadata.name.as_deref().unwrap_or_default();
                let text = format!("Saw a job that the controller did not create or forgot: {name}");
                self.complaints.push(("UnexpectedJob", text));
            }
        }
        self.status.active = Some(active).filter(|list| !list.is_empty());
        if questions.is_empty() { Ok(()) } else { Err(questions) }
    }

    /// Whether a Job that is not in the store was deleted. Uses a live read, because the store may lag.
    fn is_missing(&self, known: &ObjectReference, name: &str, questions: &mut Vec<Question>) -> bool {
        let namespace = self.cron.metadata.namespace.as_deref().unwrap_or_default();
        let job = Target { resource: Resource::of::<Job>(), key: Key::new(namespace, name) };
        let question = Question::Get(job);
        match self.context.answers.get(&question) {
            None => {
                questions.push(question);
                false
            }
            Some(Answer::Absent) => true,
            Some(Answer::Meta(live)) => live.uid != known.uid,
            Some(_) => false,
        }
    }

    fn report(&self) -> Action {
        update(&CronJob { status: Some(self.status.clone()), ..self.cron.clone() }, "status")
    }

    /// The number of Jobs with this terminal condition that are kept.
    fn history_limit(&self, condition: &str) -> Option<usize> {
        let limit = match condition {
            "Complete" => self.spec.successful_jobs_history_limit,
            _ => self.spec.failed_jobs_history_limit,
        };
        limit.map(|limit| usize::try_from(limit).unwrap_or(0))
    }

    /// Deletes the oldest finished Jobs beyond the history limits.
    fn clean_up(&mut self) {
        for condition in ["Complete", "Failed"] {
            let Some(limit) = self.history_limit(condition) else { continue };
            let is_of = |job: &&Arc<Job>| finished(job).is_some_and(|c| c.type_ == condition);
            let mut done: Vec<&Arc<Job>> = self.jobs.iter().filter(is_of).collect();
            let begun = |job: &Job| job.status.as_ref().and_then(|s| s.start_time.clone());
            done.sort_by_cached_key(|job| (begun(job), job.metadata.name.clone()));
            let excess = done.len().saturating_sub(limit);
            let old = done.into_iter().take(excess).filter(|job| job.metadata.deletion_timestamp.is_none());
            let old: Vec<Action> =
                old.map(|job| self.delete(Key::of_meta(&job.metadata), &job.metadata.uid)).collect();
            self.plan.actions.extend(old);
        }
    }

    fn delete(&self, key: Key, uid: &Option<String>) -> Action {
        let outcome_events = OutcomeEvents {
            about: reference(self.cron),
            done: ("SuccessfulDelete", "Deleted job {}".into()),
            failed: ("FailedDelete", "Error deleting job: {}".into()),
        };
        Action::Delete {
            target: Target { resource: Resource::of::<Job>(), key },
            uid: uid.clone(),
            resource_version: None,
            propagation: Some(Propagation::Background),
            grace: None,
            outcome_events: Some(outcome_events),
        }
    }

    /// The parsed schedule and its time zone. `Err` is the reason and message of an event.
    fn schedule(&self, local: &TimeZone) -> Result<(Schedule, TimeZone), (&'static str, String)> {
        let zone = match self.spec.time_zone.as_deref() {
            None => local.clone(),
            Some(name) => meta::time::zone(name).ok_or_else(|| {
                ("UnknownTimeZone", format!("invalid timeZone: {name:?}: unknown time zone {name}"))
            })?,
        };
        let text = &self.spec.schedule;
        let unparseable = |why| ("UnparseableSchedule", format!("unparseable schedule: {text:?} : {why}"));
        Ok((Schedule::parse(text).map_err(unparseable)?, zone))
    }

    /// The time of the last run, or of the CronJob's creation.
    fn last(&self) -> Timestamp {
        let last = self.status.last_schedule_time.as_ref().or(self.cron.metadata.creation_timestamp.as_ref());
        last.map_or(self.context.now, |time| time.0)
    }

    /// Records when the schedule was changed, if the new one has a time between the last run and that change.
    fn record_change(&mut self, local: &TimeZone, changed: Timestamp) {
        let Ok((schedule, zone)) = self.schedule(local) else { return };
        if schedule.latest(self.last(), changed, &zone).is_some() {
            self.plan.actions.extend(edits::record(self.cron, changed));
        }
    }

    /// Creates the Job that is due, and requeues for the next run. `changed` is when the schedule was changed.
    fn run(&mut self, local: &TimeZone, changed: Option<Timestamp>) {
        let (schedule, zone) = match self.schedule(local) {
            Ok(parsed) => parsed,
            Err(complaint) => return self.complaints.push(complaint),
        };
        let text = &self.spec.schedule;
        let last = changed.map_or(self.last(), |changed| changed.max(self.last()));
        let deadline = self.spec.starting_deadline_seconds;
        let deadline = deadline.map(meta::time::seconds);
        let found = runs(&schedule, &zone, last, deadline, self.context.now);
        match found.next {
            Some(next) => self.plan.requeue_in(elapsed(self.context.now, next).min(MAX_REQUEUE_DELAY)),
            None => self
                .complaints
                .push(("InvalidSchedule", format!("invalid schedule: {text} : it matches no future time"))),
        }
        if let Some(missed) = found.missed {
            let text = format!(
                "Missed scheduled time to start a job: {}",
                missed.strftime("%a, %d %b %Y %H:%M:%S +0000")
            );
            self.complaints.push(("MissSchedule", text));
        }
        if found.too_many {
            let text = "too many missed start times. Set or decrease .spec.startingDeadlineSeconds or check clock skew";
            self.complaints.push(("TooManyMissedTimes", text.to_owned()));
        }
        if let Some(due) = found.due {
            self.start(due);
        }
    }

    fn start(&mut self, run: Timestamp) {
        // Jobs are named after minutes, so runs of the same minute (`@every 1s`) share one.
        let mut made = self.jobs.iter().filter_map(|job| scheduled_time(self.cron, job));
        if made.any(|earlier| name(self.cron, earlier) == name(self.cron, run)) {
            return;
        }
        let active = self.status.active.clone().unwrap_or_default();
        match self.spec.concurrency_policy.as_deref() {
            Some("Forbid") if !active.is_empty() => {
                let text =
                    "Not starting job because prior execution is running and concurrency policy is Forbid";
                return self.complaints.push(("JobAlreadyActive", text.to_owned()));
            }
            Some("Replace") => {
                let namespace = self.cron.metadata.namespace.as_deref().unwrap_or_default();
                let key =
                    |job: &ObjectReference| Key::new(namespace, job.name.as_deref().unwrap_or_default());
                let old: Vec<Action> = active.iter().map(|job| self.delete(key(job), &job.uid)).collect();
                self.plan.actions.extend(old);
                self.status.active = None;
            }
            _ => {}
        }
        self.plan.act(Action::Create {
            resource: Resource::of::<Job>(),
            object: json(&self.job(run)),
            outcome_events: Some(OutcomeEvents {
                about: reference(self.cron),
                done: ("SuccessfulCreate", "Created job {}".into()),
                failed: ("FailedCreate", "Error creating job: {}".into()),
            }),
            // The Job may exist from an interrupted pass, or a user may have taken its name.
            exists_ok: true,
        });
        self.status.last_schedule_time = Some(Time(run));
        self.plan.act(self.report());
    }

    fn job(&self, run: Timestamp) -> Job {
        let template = &self.spec.job_template;
        let meta = template.metadata.clone().unwrap_or_default();
        let zone = self.spec.time_zone.as_deref().and_then(meta::time::zone).unwrap_or(TimeZone::UTC);
        let time = run.to_zoned(zone).strftime("%Y-%m-%dT%H:%M:%S%:z").to_string();
        let time = time.strip_suffix("+00:00").map_or(time.clone(), |utc| format!("{utc}Z"));
        let mut annotations = meta.annotations.unwrap_or_default();
        annotations.insert(SCHEDULED_TIME_ANNOTATION.into(), time);
        Job {
            metadata: ObjectMeta {
                name: Some(name(self.cron, run)),
                namespace: self.cron.metadata.namespace.clone(),
                labels: meta.labels,
                annotations: Some(annotations),
                owner_references: Some(vec![owned_by(self.cron)]),
                ..Default::default()
            },
            spec: template.spec.clone(),
            status: None,
        }
    }
}
