//! Table tests of single passes: a Job and its pods in, actions out.

use std::collections::HashMap;

use serde_json::{Value, json};

use super::*;
use crate::framework::testing::{NOON, at, context, load, merge, meta};

fn job(spec: Value, status: Value) -> Value {
    let labels = json!({"app": "j"});
    let mut job = json!({"metadata": meta("j"), "status": status, "spec": {"parallelism": 1, "completions": 1,
        "backoffLimit": 6, "completionMode": "NonIndexed", "selector": {"matchLabels": labels},
        "template": {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c"}], "restartPolicy": "Never"}}}});
    merge(&mut job["spec"], &spec);
    job
}

/// A tracked pod: `name` or `name:index`.
fn pod(name: &str, phase: &str, extra: Value) -> Value {
    let (name, index) = name.split_once(':').unwrap_or((name, ""));
    let mut pod = json!({"metadata": meta(name), "spec": {"containers": [], "nodeName": "n"}, "status": {"phase": phase}});
    pod["metadata"]["labels"] = json!({"app": "j"});
    pod["metadata"]["finalizers"] = json!([view::FINALIZER]);
    pod["metadata"]["ownerReferences"] =
        json!([{"apiVersion": "batch/v1", "kind": "Job", "name": "j", "uid": "uid-j", "controller": true}]);
    if !index.is_empty() {
        pod["metadata"]["annotations"] = json!({view::INDEX: index});
    }
    if phase == "Failed" {
        let state = json!({"terminated": {"exitCode": 42, "finishedAt": "2026-01-01T11:00:00Z"}});
        pod["status"]["containerStatuses"] = json!([{"name": "c", "state": state}]);
    }
    merge(&mut pod, &extra);
    pod
}

/// A summary of a plan's actions.
fn words(actions: &[Action]) -> Vec<String> {
    let one = |action: &Action| match action {
        Action::Batch(list) => words(list),
        Action::Create { object, .. } => {
            let name = object["metadata"]["generateName"].as_str().unwrap();
            let failures = object["metadata"]["annotations"][view::FAILURES].as_str();
            vec![format!("create {name}{}", failures.map(|n| format!(" after {n}")).unwrap_or_default())]
        }
        Action::Update { object, .. } => vec![format!("status {}", said(&object["status"]))],
        Action::Patch { target, patch, .. } => {
            let tracked = patch["metadata"]["finalizers"].as_array().is_some_and(|list| !list.is_empty());
            vec![format!("{} {}", if tracked { "track" } else { "release" }, target.key.name)]
        }
        Action::Delete { target, .. } => vec![format!("delete {}", target.key.name)],
        Action::Event(event) => vec![format!("event {}", event.reason)],
        _ => panic!("never"),
    };
    actions.iter().flat_map(one).collect()
}

/// A summary of a status: its non-empty fields and its true conditions.
fn said(status: &Value) -> String {
    let mut words = Vec::new();
    for field in ["active", "succeeded", "failed", "terminating", "completedIndexes", "failedIndexes"] {
        match &status[field] {
            Value::Null => {}
            zero if *zero == 0 || *zero == "" => {}
            value => words.push(format!("{field}={}", value.to_string().trim_matches('"'))),
        }
    }
    for field in ["succeeded", "failed"] {
        let uids = status["uncountedTerminatedPods"][field].as_array().cloned().unwrap_or_default();
        words.extend(uids.iter().map(|uid| format!("{field}:{}", uid.as_str().unwrap())));
    }
    for condition in status["conditions"].as_array().into_iter().flatten().filter(|c| c["status"] == "True") {
        words.push(format!(
            "{}({})",
            condition["type"].as_str().unwrap(),
            condition["reason"].as_str().unwrap()
        ));
    }
    words.join(" ")
}

fn check(spec: Value, status: Value, pods: &[Value], expect: &[&str]) {
    let stores = Stores::default();
    let job: Job = load(&stores, job(spec.clone(), status));
    pods.iter().for_each(|pod| drop(load::<Pod>(&stores, pod.clone())));
    let live =
        HashMap::from([(Question::Get(Target::of(&job)), Answer::Meta(Box::new(job.metadata.clone())))]);
    let plan = Jobs::default().reconcile(&context(&stores, &live, at(NOON)), &Key::new("ns", "j"));
    assert_eq!(plan.questions, []);
    assert_eq!(words(&plan.actions), expect, "{spec}");
}

fn begun(extra: Value) -> Value {
    let mut status = json!({"startTime": "2026-01-01T10:00:00Z", "ready": 0, "terminating": 0, "uncountedTerminatedPods": {}});
    merge(&mut status, &extra);
    status
}

fn condition(kind: &str, reason: &str) -> Value {
    json!([{"type": kind, "status": "True", "reason": reason, "message": ""}])
}

#[test]
fn a_job_runs_to_completion() {
    let none = || json!({});
    check(none(), Value::Null, &[], &["status ", "create j-"]);
    check(json!({"parallelism": 3, "completions": 2}), begun(none()), &[], &["create j-", "create j-"]);
    check(json!({"parallelism": 2, "completions": null}), begun(none()), &[], &["create j-", "create j-"]);
    check(none(), begun(none()), &[pod("a", "Running", none())], &["status active=1"]);
    check(
        none(),
        begun(json!({"active": 1})),
        &[pod("a", "Succeeded", none())],
        &["status succeeded:uid-a SuccessCriteriaMet(CompletionsReached)", "release a"],
    );
    let noted = json!({"uncountedTerminatedPods": {"succeeded": ["uid-a"]},
        "conditions": condition("SuccessCriteriaMet", "CompletionsReached")});
    // The finalizer's removal was lost.
    check(none(), begun(noted.clone()), &[pod("a", "Succeeded", none())], &["release a"]);
    let free = json!({"metadata": {"finalizers": null}});
    check(
        none(),
        begun(noted),
        &[pod("a", "Succeeded", free)],
        &[
            "status succeeded=1 SuccessCriteriaMet(CompletionsReached) Complete(CompletionsReached)",
            "event Completed",
        ],
    );
    check(
        none(),
        begun(json!({"conditions": condition("Complete", "x")})),
        &[pod("a", "Succeeded", none())],
        &["release a"],
    );
    check(json!({"managedBy": "example.com/x"}), Value::Null, &[pod("a", "Failed", none())], &[]);
    check(
        json!({"completions": 0}),
        begun(none()),
        &[],
        &["status SuccessCriteriaMet(CompletionsReached) Complete(CompletionsReached)", "event Completed"],
    );
}

#[test]
fn failures() {
    let none = || json!({});
    let failed = || pod("a", "Failed", none());
    check(none(), begun(none()), &[failed()], &["status failed:uid-a", "release a", "create j-"]);
    // A pod that just failed is replaced only after a backoff.
    let finished = json!([{"name": "c", "state": {"terminated": {"exitCode": 1, "finishedAt": NOON}}}]);
    let fresh = pod("a", "Failed", json!({"status": {"containerStatuses": finished}}));
    check(none(), begun(none()), &[fresh], &["status failed:uid-a", "release a"]);
    let limit = json!({"backoffLimit": 0, "parallelism": 2, "completions": 2});
    check(
        limit,
        begun(none()),
        &[failed(), pod("b", "Running", none())],
        &["status active=1 failed:uid-a FailureTarget(BackoffLimitExceeded)", "release a", "delete b"],
    );
    let target = json!({"failed": 1, "conditions": condition("FailureTarget", "BackoffLimitExceeded")});
    let deleted = json!({"metadata": {"deletionTimestamp": NOON}});
    check(
        none(),
        begun(target.clone()),
        &[pod("b", "Running", deleted.clone())],
        &["status failed=1 terminating=1 failed:uid-b FailureTarget(BackoffLimitExceeded)", "release b"],
    );
    // With `podReplacementPolicy: Failed`, a terminating pod is replaced only after it has stopped.
    check(
        json!({"podReplacementPolicy": "Failed"}),
        begun(none()),
        &[pod("b", "Running", deleted.clone())],
        &["status terminating=1"],
    );
    // An unscheduled pod never reaches a terminal phase, so the controller does not wait for it.
    let unbound =
        pod("b", "Pending", json!({"metadata": {"deletionTimestamp": NOON}, "spec": {"nodeName": null}}));
    check(
        json!({"podReplacementPolicy": "Failed"}),
        begun(none()),
        &[unbound],
        &["status terminating=1 failed:uid-b", "release b"],
    );
    check(
        none(),
        begun(target),
        &[],
        &[
            "status failed=1 FailureTarget(BackoffLimitExceeded) Failed(BackoffLimitExceeded)",
            "event BackoffLimitExceeded",
        ],
    );
    check(
        json!({"activeDeadlineSeconds": 60}),
        begun(none()),
        &[pod("b", "Running", none())],
        &["status active=1 FailureTarget(DeadlineExceeded)", "delete b"],
    );
    let restarts = json!({"status": {"containerStatuses": [{"name": "c", "restartCount": 6}]}});
    let on_failure = json!({"template": {"spec": {"restartPolicy": "OnFailure"}}});
    check(
        on_failure,
        begun(none()),
        &[pod("b", "Running", restarts)],
        &["status active=1 FailureTarget(BackoffLimitExceeded)", "delete b"],
    );
}

#[test]
fn failure_policies() {
    let policy = |action: &str| {
        let rule = json!({"action": action, "onExitCodes": {"operator": "In", "values": [42]}});
        json!({"podFailurePolicy": {"rules": [rule]}, "backoffLimit": 0})
    };
    let failed = || [pod("a", "Failed", json!({}))];
    check(policy("Ignore"), begun(json!({})), &failed(), &["release a", "create j-"]);
    check(
        policy("FailJob"),
        begun(json!({})),
        &failed(),
        &["status failed:uid-a FailureTarget(PodFailurePolicy)", "release a"],
    );
    check(
        policy("Count"),
        begun(json!({})),
        &failed(),
        &["status failed:uid-a FailureTarget(BackoffLimitExceeded)", "release a"],
    );
}

#[test]
fn indexes() {
    let indexed = |extra: Value| {
        let mut spec = json!({"completionMode": "Indexed", "completions": 4, "parallelism": 2});
        merge(&mut spec, &extra);
        spec
    };
    let none = || json!({});
    check(indexed(none()), begun(none()), &[], &["create j-0-", "create j-1-"]);
    check(
        indexed(none()),
        begun(json!({"completedIndexes": "0", "succeeded": 1})),
        &[pod("a:2", "Succeeded", none()), pod("b:3", "Running", none())],
        &["status active=1 succeeded=2 completedIndexes=0,2", "release a", "create j-1-"],
    );
    // Two pods have the same index, and one has an index out of range: the least useful pods are deleted.
    check(
        indexed(none()),
        begun(json!({"active": 3})),
        &[pod("a:1", "Running", none()), pod("b:1", "Pending", none()), pod("c:9", "Running", none())],
        &["release c", "release b", "delete c", "delete b"],
    );
    let limited =
        |most: Value| indexed(json!({"backoffLimitPerIndex": 1, "maxFailedIndexes": most, "parallelism": 1}));
    // The failed pod keeps its finalizer until its replacement carries the index's failure count.
    check(
        limited(Value::Null),
        begun(none()),
        &[pod("a:0", "Failed", none())],
        &["status ", "create j-0- after 1"],
    );
    let again = json!({"metadata": {"annotations": {view::FAILURES: "1"}}});
    check(
        limited(Value::Null),
        begun(json!({"failedIndexes": ""})),
        &[pod("a:0", "Failed", none()), pod("b:0", "Running", again.clone())],
        &["status active=1 failed:uid-a", "release a"],
    );
    check(
        limited(Value::Null),
        begun(none()),
        &[pod("b:0", "Failed", again.clone())],
        &["status failedIndexes=0 failed:uid-b", "release b", "create j-1- after 0"],
    );
    check(
        limited(json!(0)),
        begun(none()),
        &[pod("b:0", "Failed", again)],
        &["status failedIndexes=0 failed:uid-b FailureTarget(MaxFailedIndexesExceeded)", "release b"],
    );
    check(
        limited(Value::Null),
        begun(json!({"failedIndexes": "1", "completedIndexes": "0,2,3", "succeeded": 3, "failed": 2})),
        &[],
        &[
            "status succeeded=3 failed=2 completedIndexes=0,2,3 failedIndexes=1 FailureTarget(FailedIndexes) Failed(FailedIndexes)",
            "event FailedIndexes",
        ],
    );
    let policy = json!({"successPolicy": {"rules": [{"succeededIndexes": "2"}]}});
    check(
        indexed(policy),
        begun(json!({"active": 1})),
        &[pod("a:2", "Succeeded", none()), pod("b:3", "Running", none())],
        &[
            "status active=1 succeeded=1 completedIndexes=2 SuccessCriteriaMet(SuccessPolicy)",
            "release a",
            "release b",
            "delete b",
        ],
    );
}

#[test]
fn suspended_and_resumed() {
    let suspend = || json!({"suspend": true});
    check(suspend(), Value::Null, &[], &["status Suspended(JobSuspended)", "event Suspended"]);
    check(
        suspend(),
        begun(json!({"active": 1})),
        &[pod("a", "Running", json!({}))],
        &["status active=1 Suspended(JobSuspended)", "event Suspended", "release a", "delete a"],
    );
    let suspended = begun(json!({"conditions": condition("Suspended", "JobSuspended")}));
    check(json!({}), suspended, &[], &["status ", "event Resumed", "create j-"]);
    // After one success, a Job without `completions` is done as soon as no pod runs.
    check(
        json!({"suspend": true, "completions": null}),
        begun(json!({"active": 1, "succeeded": 1})),
        &[pod("a", "Running", json!({}))],
        &["status active=1 succeeded=1 SuccessCriteriaMet(CompletionsReached)", "release a", "delete a"],
    );
    // Without its finalizer a pod would not count.
    let adopted = json!({"metadata": {"finalizers": null}});
    check(json!({}), begun(json!({"active": 1})), &[pod("a", "Running", adopted)], &["track a"]);
}

#[test]
fn orphans() {
    let check = |there: bool, extra: Value, answer: Answer, expect: &[&str]| {
        let stores = Stores::default();
        if there {
            load::<Job>(&stores, job(json!({}), Value::Null));
        }
        let pod: Pod = load(&stores, pod("a", "Running", extra));
        let Some(key) = orphans::key_of(&stores, &pod) else { return assert!(expect.is_empty()) };
        let target = Target {
            resource: crate::framework::controller::Resource::of::<Job>(),
            key: Key::new("ns", "j"),
        };
        let answers = HashMap::from([(Question::Get(target), answer)]);
        let plan = Jobs::default().reconcile(&context(&stores, &answers, at(NOON)), &key);
        assert_eq!(
            (words(&plan.actions), plan.questions),
            (expect.iter().map(|w| (*w).to_owned()).collect(), vec![])
        );
    };
    let live = |uid: &str| Answer::Meta(Box::new(serde_json::from_value(json!({"uid": uid})).unwrap()));
    let free = || json!({"metadata": {"ownerReferences": null}});
    check(true, json!({}), Answer::Absent, &[]);
    check(false, json!({}), Answer::Absent, &["release a"]);
    check(false, json!({}), live("uid-j"), &[]);
    check(false, json!({}), live("uid-another"), &["release a"]);
    check(false, json!({}), Answer::Failed("timeout".into()), &[]);
    check(false, free(), Answer::Absent, &["release a"]);
    // The Job adopts the pod again.
    check(true, free(), Answer::Absent, &[]);
}

#[test]
fn statuses_follow_the_rules_of_the_api_server() {
    let none = || json!({});
    let spec = json!({"completionMode": "Indexed", "completions": 2, "backoffLimitPerIndex": 0});
    let pods = [pod("a:0", "Succeeded", none()), pod("b:1", "Running", none())];
    check(
        spec,
        begun(json!({"failedIndexes": "0"})),
        &pods,
        &["status active=1 failedIndexes=0", "release a"],
    );

    let stores = Stores::default();
    load::<Job>(&stores, job(json!({"suspend": true, "backoffLimit": 0}), json!({"failed": 1})));
    let plan = Jobs::default().reconcile(&context(&stores, &HashMap::new(), at(NOON)), &Key::new("ns", "j"));
    let Action::Update { object, .. } = &plan.actions[0] else { panic!("{plan:?}") };
    assert!(said(&object["status"]).ends_with(" Failed(BackoffLimitExceeded)"));
    assert_eq!(object["status"]["startTime"], NOON);
}

#[test]
fn the_deadline_starts_again_when_a_job_is_resumed() {
    let suspended = begun(json!({"conditions": condition("Suspended", "JobSuspended")}));
    check(json!({"activeDeadlineSeconds": 60}), suspended, &[], &["status ", "event Resumed", "create j-"]);
}

#[test]
fn a_deadline_of_zero_creates_no_pod() {
    let failed = "status FailureTarget(DeadlineExceeded) Failed(DeadlineExceeded)";
    check(json!({"activeDeadlineSeconds": 0}), Value::Null, &[], &[failed, "event DeadlineExceeded"]);
}

#[test]
fn finished_pods_are_adopted_and_tracked() {
    for phase in ["Running", "Succeeded", "Failed"] {
        let orphan = pod("a", phase, json!({"metadata": {"ownerReferences": null, "finalizers": null}}));
        check(json!({}), begun(json!({})), &[orphan], &["track a"]);
    }
}

#[test]
fn the_backoff_outlasts_deleted_pods_and_ends_with_a_success() {
    let (stores, controller, key) = (Stores::default(), Jobs::default(), Key::new("ns", "j"));
    // The Job was resumed after all these pods had ended.
    let resumed = begun(json!({"startTime": "2026-01-01T12:00:01Z"}));
    let job: Job = load(&stores, job(json!({"completions": 9}), resumed));
    let live = HashMap::from([(Question::Get(Target::of(&job)), Answer::Meta(Box::new(job.metadata)))]);
    let check = |pod: Value, expect: Option<u64>| {
        let (pod, seen) = (load::<Pod>(&stores, pod), context(&stores, &live, at(NOON)));
        controller.reconcile(&seen, &key);
        stores.pods.remove(&pod);
        let wait = controller.reconcile(&seen, &key).requeue;
        assert_eq!(wait.map(|wait| wait.as_secs()), expect, "{:?}", pod.metadata.name);
    };
    let deleted = || json!({"metadata": {"deletionTimestamp": NOON}});
    check(
        pod("excess", "Running", json!({"metadata": {"deletionTimestamp": NOON, "finalizers": null}})),
        None,
    );
    check(pod("a", "Running", deleted()), Some(10));
    check(pod("a", "Running", deleted()), Some(10));
    check(pod("b", "Running", deleted()), Some(20));
    check(pod("c", "Running", deleted()), Some(40));
    check(pod("d", "Succeeded", json!({"metadata": {"deletionTimestamp": "2026-01-01T12:00:01Z"}})), None);
}

#[test]
fn the_stopped_pods_of_a_failing_job_count_at_once_and_fail_no_index() {
    for policy in ["Failed", "TerminatingOrFailed"] {
        let spec = json!({"completionMode": "Indexed", "completions": 2, "backoffLimitPerIndex": 0,
            "maxFailedIndexes": 0, "podReplacementPolicy": policy});
        let target = condition("FailureTarget", "MaxFailedIndexesExceeded");
        let status = begun(json!({"failed": 1, "failedIndexes": "0", "conditions": target}));
        let stopping = pod("b:1", "Running", json!({"metadata": {"deletionTimestamp": NOON}}));
        let counted = "status failed=1 terminating=1 failedIndexes=0 failed:uid-b FailureTarget(MaxFailedIndexesExceeded)";
        check(spec, status, &[stopping], &[counted, "release b"]);
    }
}

#[test]
fn a_terminating_namespace_does_not_wait_for_the_replacement_of_a_failed_pod() {
    let stores = Stores::default();
    let namespace = json!({"metadata": {"name": "ns", "deletionTimestamp": NOON}});
    load::<k8s_openapi::api::core::v1::Namespace>(&stores, namespace);
    let spec = json!({"completionMode": "Indexed", "backoffLimitPerIndex": 1});
    load::<Job>(&stores, job(spec, begun(json!({}))));
    load::<Pod>(&stores, pod("a:0", "Failed", json!({})));
    let plan = Jobs::default().reconcile(&context(&stores, &HashMap::new(), at(NOON)), &Key::new("ns", "j"));
    assert_eq!(words(&plan.actions), ["status failed:uid-a", "release a"]);
}
