//! Table tests of single passes: a CronJob and its Jobs in, actions out.

use std::collections::HashMap;

use serde_json::{Value, json};

use super::*;
use crate::framework::testing::{NOON, at, context, load, merge, meta};

/// Minutes since 1970 at noon.
const MINUTE: i64 = 29_454_480;

fn cron(spec: Value, status: Value) -> Value {
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"template": {}}});
    let mut cron = json!({"metadata": meta("c"), "status": status, "spec": {"schedule": "* * * * *",
        "jobTemplate": template, "successfulJobsHistoryLimit": 3, "failedJobsHistoryLimit": 1}});
    merge(&mut cron["spec"], &spec);
    cron
}

/// A Job scheduled `minute` minutes after noon; `end` is its last condition.
fn job(minute: i64, end: &str) -> Value {
    let time = at(NOON) + jiff::SignedDuration::from_mins(minute);
    let mut job = json!({"metadata": meta(&format!("c-{}", MINUTE + minute)), "spec": {"template": {}},
        "status": {"startTime": time}});
    job["metadata"]["annotations"] = json!({SCHEDULED_TIME_ANNOTATION: time});
    job["metadata"]["ownerReferences"] = json!([{"apiVersion": "batch/v1", "kind": "CronJob", "name": "c", "uid": "uid-c", "controller": true}]);
    if !end.is_empty() {
        job["status"]["conditions"] = json!([{"type": end, "status": "True"}]);
    }
    if end == "Complete" {
        job["status"]["completionTime"] = json!(time);
    }
    job
}

fn active(minute: i64) -> Value {
    let name = format!("c-{}", MINUTE + minute);
    json!({"name": name, "uid": format!("uid-{name}")})
}

/// A summary of a plan's actions; Jobs are named by their minutes after noon.
fn words(actions: &[Action]) -> Vec<String> {
    let minute = |name: &str| match name.rsplit('-').next().and_then(|n| n.parse::<i64>().ok()) {
        Some(minute) => (minute - MINUTE).to_string(),
        None => name.to_owned(),
    };
    let one = |action: &Action| match action {
        Action::Create { object, .. } => {
            format!("create {}", minute(object["metadata"]["name"].as_str().unwrap()))
        }
        Action::Delete { target, .. } => format!("delete {}", minute(&target.key.name)),
        Action::Event(event) => format!("event {}", event.reason),
        Action::Update { object, .. } => {
            let status = &object["status"];
            let jobs = status["active"].as_array().cloned().unwrap_or_default();
            let jobs: Vec<String> = jobs.iter().map(|j| minute(j["name"].as_str().unwrap())).collect();
            let time = |field: &str| status[field].as_str().map_or("never", |t| &t[11..16]).to_owned();
            let (last, success) = (time("lastScheduleTime"), time("lastSuccessfulTime"));
            format!("status active={} last={last} success={success}", jobs.join(","))
        }
        Action::Patch { .. } => "annotate".to_owned(),
        _ => panic!("never"),
    };
    actions.iter().map(one).collect()
}

struct Case {
    spec: Value,
    status: Value,
    jobs: Vec<Value>,
    now: &'static str,
}

fn check(case: Case, expect: &[&str]) {
    let stores = Stores::default();
    load::<CronJob>(&stores, cron(case.spec.clone(), case.status));
    case.jobs.into_iter().for_each(|job| drop(load::<Job>(&stores, job)));
    let key = Key::new("ns", format!("c-{}", MINUTE - 1));
    let gone = Question::Get(Target { resource: Resource::of::<Job>(), key });
    let answers = HashMap::from([(gone, Answer::Absent)]);
    let plan = CronJobs::new(TimeZone::UTC)
        .reconcile(&context(&stores, &answers, at(case.now)), &Key::new("ns", "c"));
    assert_eq!(plan.questions, []);
    assert_eq!(words(&plan.actions), expect, "{} {}", case.spec, case.now);
}

const LATER: &str = "2026-01-01T12:01:00.2Z";
const REPLACED: &str = "status active= last=12:01 success=never";

#[test]
fn jobs_are_created_on_schedule_and_tracked_in_the_status() {
    let last = || json!({"lastScheduleTime": NOON});
    let case = |status: Value, jobs: Vec<Value>, now| Case { spec: json!({}), status, jobs, now };
    check(case(last(), vec![], NOON), &[]);
    check(case(last(), vec![], LATER), &["create 1", "status active= last=12:01 success=never"]);
    // The controller was killed after creating the Job but before updating the status.
    check(case(last(), vec![job(1, "")], LATER), &["status active=1 last=12:01 success=never"]);
    let running = json!({"lastScheduleTime": "2026-01-01T12:01:00Z", "active": [active(1)]});
    check(case(running.clone(), vec![job(1, "")], LATER), &[]);
    check(
        case(running, vec![job(1, "Complete")], LATER),
        &["status active= last=12:01 success=12:01", "event SawCompletedJob"],
    );
    let lost = json!({"lastScheduleTime": NOON, "active": [active(-1)]});
    check(case(lost, vec![], NOON), &["status active= last=12:00 success=never", "event MissingJob"]);
    // The clock was a year ahead at the last run.
    let odd = json!({"lastScheduleTime": "2027-01-01T12:00:00Z"});
    check(case(odd, vec![], NOON), &["status active= last=12:00 success=never"]);
    let mut by_hand = job(7, "");
    by_hand["metadata"]["annotations"] = Value::Null;
    check(case(last(), vec![by_hand], NOON), &["event UnexpectedJob"]);
}

#[test]
fn spec_fields_control_runs() {
    let running = || json!({"lastScheduleTime": NOON, "active": [active(0)]});
    let check = |spec: Value, expect: &[&str]| {
        check(Case { spec, status: running(), jobs: vec![job(0, "")], now: LATER }, expect);
    };
    let made = "status active=0 last=12:01 success=never";
    check(json!({"concurrencyPolicy": "Allow"}), &["create 1", made]);
    check(json!({"concurrencyPolicy": "Forbid"}), &["event JobAlreadyActive"]);
    check(json!({"concurrencyPolicy": "Replace"}), &["delete 0", "create 1", REPLACED]);
    check(json!({"suspend": true}), &[]);
    check(json!({"schedule": "0 0 31 2 *"}), &["event InvalidSchedule"]);
    check(json!({"schedule": "nonsense"}), &["event UnparseableSchedule"]);
    check(json!({"timeZone": "Atlantis/Capital"}), &["event UnknownTimeZone"]);
    // In Rome it is 13:01.
    check(json!({"schedule": "1 13 * * *", "timeZone": "Europe/Rome"}), &["create 1", made]);
    check(json!({"schedule": "1 12 * * *", "timeZone": "Europe/Rome"}), &[]);
}

#[test]
fn every_second_makes_one_job_a_minute() {
    let check = |policy: &str, now: &'static str, expect: &[&str]| {
        let spec = json!({"schedule": "@every 1s", "concurrencyPolicy": policy});
        let status = json!({"lastScheduleTime": NOON, "active": [active(0)]});
        check(Case { spec, status, jobs: vec![job(0, "")], now }, expect);
    };
    for policy in ["Allow", "Forbid", "Replace"] {
        check(policy, "2026-01-01T12:00:01.2Z", &[]);
        check(policy, "2026-01-01T12:00:59.2Z", &[]);
    }
    let made = "status active=0 last=12:01 success=never";
    check("Allow", LATER, &["create 1", made]);
    check("Forbid", LATER, &["event JobAlreadyActive"]);
    check("Replace", LATER, &["delete 0", "create 1", REPLACED]);
    let many = ["event TooManyMissedTimes", "create 1440", "status active=0 last=12:00 success=never"];
    check("Allow", "2026-01-02T12:00:30Z", &many);
}

#[test]
fn missed_runs() {
    let check = |deadline: Value, now: &'static str, expect: &[&str]| {
        let (spec, status) =
            (json!({"startingDeadlineSeconds": deadline}), json!({"lastScheduleTime": NOON}));
        check(Case { spec, status, jobs: vec![], now }, expect);
    };
    check(Value::Null, "2026-01-01T12:05:30Z", &["create 5", "status active= last=12:05 success=never"]);
    check(json!(10), "2026-01-01T12:05:30Z", &["event MissSchedule"]);
    let many = ["event TooManyMissedTimes", "create 120", "status active= last=14:00 success=never"];
    check(Value::Null, "2026-01-01T14:00:30Z", &many);
}

#[test]
fn history() {
    let status = json!({"lastScheduleTime": NOON, "lastSuccessfulTime": "2026-01-01T11:58:00Z"});
    let done = |minute| job(minute, "Complete");
    let jobs = vec![done(-5), done(-4), done(-3), done(-2), job(-9, "Failed"), job(-8, "Failed")];
    let case = Case { spec: json!({}), status, jobs, now: NOON };
    check(case, &["delete -5", "delete -9"]);
    let status = json!({"lastScheduleTime": NOON, "active": [active(0)]});
    let case =
        Case { spec: json!({"successfulJobsHistoryLimit": 0}), status, jobs: vec![done(0)], now: NOON };
    check(case, &["status active= last=12:00 success=12:00", "delete 0"]);
}

#[test]
fn a_job_records_its_scheduled_time() {
    let check = |zone: Value, expect: &str| {
        let cron: CronJob = load(&Stores::default(), cron(json!({"timeZone": zone}), Value::Null));
        let (stores, answers) = (Stores::default(), HashMap::new());
        let seen = context(&stores, &answers, at(NOON));
        let job =
            Pass::new(&seen, &cron, cron.spec.as_ref().unwrap()).unwrap_or_else(|_| panic!()).job(at(NOON));
        assert_eq!(job.metadata.annotations.as_ref().unwrap()[SCHEDULED_TIME_ANNOTATION], expect);
        assert_eq!(job.metadata.name.as_deref(), Some("c-29454480"));
        assert_eq!(scheduled_time(&cron, &job), Some(at(NOON)));
    };
    check(Value::Null, "2026-01-01T12:00:00Z");
    check(json!("Europe/Rome"), "2026-01-01T13:00:00+01:00");
}

#[test]
fn forbid_waits_for_a_terminating_job() {
    let mut going = job(0, "");
    going["metadata"]["deletionTimestamp"] = json!(NOON);
    let status = json!({"lastScheduleTime": NOON, "active": [active(0)]});
    let case = Case { spec: json!({"concurrencyPolicy": "Forbid"}), status, jobs: vec![going], now: LATER };
    check(case, &["event JobAlreadyActive"]);
}

/// Reconciles `cron` at `time` of the first day, and applies the patches to it.
fn pass(controller: &CronJobs, cron: &mut Value, time: &str) -> Vec<String> {
    let (stores, now) = (Stores::default(), at(&format!("2026-01-01T{time}Z")));
    load::<CronJob>(&stores, cron.clone());
    let plan = controller.reconcile(&context(&stores, &HashMap::new(), now), &Key::new("ns", "c"));
    for action in &plan.actions {
        if let Action::Patch { patch, .. } = action {
            merge(cron, patch);
        }
    }
    words(&plan.actions).into_iter().filter(|word| !word.starts_with("status")).collect()
}

#[test]
fn a_new_schedule_applies_from_its_change_on() {
    let check = |edit: Value, at_once: &[&str], at_three: &[&str]| {
        let controller = CronJobs::new(TimeZone::UTC);
        let mut cron = cron(json!({"schedule": "0 12,15 * * *"}), json!({"lastScheduleTime": NOON}));
        assert_eq!(pass(&controller, &mut cron, "14:29:00"), [""; 0]);
        merge(&mut cron["spec"], &edit);
        assert_eq!(pass(&controller, &mut cron, "14:30:00.5"), at_once, "{edit}");
        cron["spec"]["suspend"] = json!(false);
        for leader in [controller, CronJobs::new(TimeZone::UTC)] {
            assert_eq!(pass(&leader, &mut cron, "14:31:00"), [""; 0], "{edit}");
            assert_eq!(pass(&leader, &mut cron, "15:00:00"), at_three, "{edit}");
        }
    };
    check(json!({"schedule": "0 * * * *"}), &["annotate"], &["create 180"]);
    check(json!({"schedule": "0 13 * * *"}), &["annotate"], &[]);
    check(json!({"schedule": "0 13 * * *", "suspend": true}), &["annotate"], &[]);
    check(json!({"schedule": "0 13 * * *", "startingDeadlineSeconds": 10}), &["annotate"], &[]);
    check(json!({"timeZone": "Europe/Rome"}), &["annotate"], &[]);
    check(json!({"schedule": "0 15 * * *"}), &[], &["create 180"]);
}

#[test]
fn other_edits_keep_a_missed_run() {
    let controller = CronJobs::new(TimeZone::UTC);
    let mut cron = cron(json!({"schedule": "0 * * * *", "suspend": true}), json!({"lastScheduleTime": NOON}));
    assert_eq!(pass(&controller, &mut cron, "13:20:00"), [""; 0]);
    let edit =
        json!({"suspend": false, "concurrencyPolicy": "Forbid", "jobTemplate": {"spec": {"parallelism": 2}}});
    merge(&mut cron["spec"], &edit);
    assert_eq!(pass(&controller, &mut cron, "13:30:00"), ["create 60"]);
}

#[test]
fn a_change_that_the_api_server_recorded_applies_from_its_time_on() {
    let leader = CronJobs::new(TimeZone::UTC);
    let mut cron = cron(json!({"schedule": "0 12 * * *"}), json!({"lastScheduleTime": NOON}));
    assert_eq!(pass(&leader, &mut cron, "14:29:00"), [""; 0]);
    let annotations = json!({"trireme.io/schedule-changed-at": "2026-01-01T14:30:00Z"});
    merge(&mut cron, &json!({"metadata": {"annotations": annotations}, "spec": {"schedule": "0 * * * *"}}));
    assert_eq!(pass(&CronJobs::new(TimeZone::UTC), &mut cron, "14:45:00"), [""; 0], "no controller led");
    assert_eq!(pass(&leader, &mut cron, "15:00:30"), ["create 180"], "the leader saw the change late");
}
