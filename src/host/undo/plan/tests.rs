//! Tests of plans, with past and live objects written as YAML.

use serde_json::json;

use super::*;
use crate::{held::Objects, report};

mod data;
mod running;

/// Parses one `KIND NAME FIELDS…` per line. The fields are YAML, and `metadata` is merged.
fn objects(lines: &[&str]) -> Objects {
    let object = |line: &&str| {
        let mut words = line.splitn(3, ' ');
        let (kind, name) = (words.next().unwrap(), words.next().unwrap());
        let mut object: Value =
            serde_saphyr::from_str(&format!("{{{}}}", words.next().unwrap_or(""))).unwrap();
        let (version, kind) = kind.rsplit_once('/').unwrap_or(("v1", kind));
        (object["apiVersion"], object["kind"]) = (version.into(), kind.into());
        (object["metadata"]["name"], object["metadata"]["namespace"]) = (name.into(), "shop".into());
        (Id::of(&object), Held::from(&object))
    };
    lines.iter().map(object).collect()
}

fn lines(steps: &[Step]) -> Vec<String> {
    steps.iter().map(|step| format!("{:?} {} {}", step.action, step.id, step.detail).trim().into()).collect()
}

#[track_caller]
fn check(past: &[&str], live: &[&str], expect: &[&str]) -> Vec<Step> {
    let steps = plan(&state(past, live), |_| Selection::Included);
    assert_eq!(lines(&steps), expect);
    steps
}

fn state(past: &[&str], live: &[&str]) -> State {
    State { past: objects(past), live: objects(live), ..State::default() }
}

/// Checks the beginning of each line of the plan in which all objects are selected as `selection`.
#[track_caller]
fn begins(state: &State, selection: Selection, expect: &[&str]) -> Vec<Step> {
    let steps = plan(state, |_| selection);
    let lines = lines(&steps);
    let fits = lines.iter().zip(expect).all(|(line, expect)| line.starts_with(expect));
    assert!(fits && lines.len() == expect.len(), "{lines:#?}");
    steps
}

fn owned(object: &str, version: &str, kind: &str) -> String {
    format!(
        "{object} metadata: {{ownerReferences: [{{apiVersion: {version}, kind: {kind}, name: a, controller: true}}]}}"
    )
}

#[test]
fn a_deleted_namespace_returns_in_order() {
    let past = ["ResourceQuota a", "x.io/v1/Service a", "apps/v1/Deployment a", "Secret a", "Namespace shop"];
    let order = ["namespace/shop", "secret/a", "deployment.apps/a", "service.x.io/a", "resourcequota/a"];
    let expect = order.map(|id| format!("Restore {id}"));
    check(&past, &[], &expect.each_ref().map(String::as_str));
    check(&past[4..], &["Namespace shop metadata: {deletionTimestamp: now}"], &["Restore namespace/shop"]);
}

#[test]
fn objects_managed_by_controllers_are_not_restored() {
    let made = [
        owned("Pod a", "apps/v1", "ReplicaSet"),
        owned("apps/v1/ReplicaSet a", "apps/v1", "Deployment"),
        owned("batch/v1/Job a", "batch/v1", "CronJob"),
        owned("discovery.k8s.io/v1/EndpointSlice a", "v1", "Service"),
        owned("PersistentVolumeClaim a", "v1", "Pod"),
    ];
    check(&made.each_ref().map(String::as_str), &[], &[]);
    check(&["Event a", "coordination.k8s.io/v1/Lease a", "ConfigMap kube-root-ca.crt"], &[], &[]);
    check(&["Endpoints a", "Service a spec: {selector: {app: a}}"], &[], &["Restore service/a"]);
    check(&["Endpoints a", "Service a"], &[], &["Restore endpoints/a", "Restore service/a"]);
    check(&[&owned("Secret a", "x.io/v1", "Database"), "Pod b"], &[], &["Restore secret/a", "Restore pod/b"]);
    check(&["Secret a metadata: {deletionTimestamp: then}"], &[], &[]);
}

#[test]
fn changes_made_by_the_cluster_are_not_reverted() {
    let revision =
        "metadata: {uid: new, annotations: {deployment.kubernetes.io/revision: '2'}}, status: {replicas: 1}";
    check(&["apps/v1/Deployment a"], &[&format!("apps/v1/Deployment a {revision}"), "Secret new"], &[]);
    let stamped = "batch/v1/CronJob a metadata: {annotations: {trireme.io/schedule-changed-at: now}}";
    check(&["batch/v1/CronJob a"], &[stamped], &[]);
    check(&["Service a spec: {clusterIP: 10.0.0.1}"], &["Service a spec: {clusterIP: 10.0.0.2}"], &[]);
    check(
        &["Service a spec: {clusterIP: None}"],
        &["Service a spec: {clusterIP: 10.0.0.2}"],
        &["Revert service/a spec.clusterIP"],
    );
    check(
        &["Secret a data: {x: one, z: one}"],
        &["Secret a data: {x: two, w: two, z: one}"],
        &["Revert secret/a data.w, data.x"],
    );
    let (then, now) =
        ("apps/v1/Deployment a spec: {replicas: 2}", "apps/v1/Deployment a spec: {replicas: 9}");
    check(&[then], &[now], &["Revert deployment.apps/a spec.replicas"]);
    let scaler = "autoscaling/v2/HorizontalPodAutoscaler h spec: {scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: a}}";
    check(&[then, scaler], &[now, scaler], &[]);
}

#[test]
fn an_orphan_gets_its_owner_back() {
    let secret = owned("Secret a", "x.io/v1", "Database");
    let expect = ["Revert secret/a metadata.ownerReferences", "Restore database.x.io/a"];
    check(&[&secret, "x.io/v1/Database a"], &["Secret a"], &expect);
    check(&[&secret], &["Secret a"], &[]);
}

#[test]
fn finished_jobs_are_restored_only_when_named() {
    let job = "batch/v1/Job a status: {conditions: [{type: Complete, status: 'True'}]}";
    check(&[job], &[], &["Skip job.batch/a it had finished: name it to run it again"]);
    let choice = |id: &Id| if id.kind == "Job" { Selection::Named } else { Selection::Excluded };
    let steps = plan(&state(&[job, "Secret a", "Namespace shop"], &[]), choice);
    assert_eq!(lines(&steps), ["Restore namespace/shop", "Restore job.batch/a"]);
}

#[test]
fn objects_that_are_about_to_be_deleted_count_as_deleted() {
    let (past, closing) =
        (["Namespace shop", "Secret a"], "Namespace shop metadata: {deletionTimestamp: now}");
    check(&past, &[closing, "Secret a"], &["Restore namespace/shop", "Restore secret/a"]);
    let secret = owned("Secret a", "x.io/v1", "Database");
    let steps =
        check(&[&secret, "x.io/v1/Database a"], &[&secret], &["Restore secret/a", "Restore database.x.io/a"]);
    assert!(steps[0].doomed.is_some() && steps[1].doomed.is_none());
    let cycle = owned("Secret a", "v1", "Secret");
    check(&[&cycle], &[&cycle], &[]);
}

#[test]
fn an_interrupted_run_is_completed() {
    let managed = |manager: &str, fields: &str| {
        format!("Secret a metadata: {{managedFields: [{{manager: {manager}, fieldsV1: {{{fields}}}}}]}}")
    };
    let past = managed("helm", "'f:data': {}");
    check(&[&past], &[&managed("trireme-undo", "'f:data': {}")], &["Revert secret/a metadata.managedFields"]);
    check(&[&past], &[&managed("trireme-undo", "'f:metadata': {'f:ownerReferences': {}}")], &[]);
}

#[test]
fn names_stay_text() {
    let role = objects(&["rbac.authorization.k8s.io/v1/Role a;\u{1b}b"]).pop_first().unwrap();
    let step = Step::new(role.1, Action::Restore, "");
    assert_eq!(report::table(&[&step]), "  restore  role.rbac.authorization.k8s.io/a;?b\n");
    let command = report::command("shop", jiff::Timestamp::UNIX_EPOCH, &[&role.0]);
    assert_eq!(shlex::split(&command).unwrap().last(), Some(&role.0.to_string()));
    assert!(command.ends_with('\''), "{command}");
}

#[test]
fn recreated_objects_omit_generated_fields() {
    let check = |past: &str, expect: &str| {
        let [past, expect] = [past, expect].map(|line| objects(&[line]).pop_first().unwrap().1.value());
        assert_eq!(kinds::recreated(&past), expect);
    };
    check(
        "Secret a metadata: {uid: u, finalizers: [f], labels: {a: b}}",
        "Secret a metadata: {labels: {a: b}}",
    );
    check("batch/v1/Job a spec: {selector: {}}", "batch/v1/Job a spec: {}");
    let manual = "batch/v1/Job a spec: {manualSelector: true, selector: {}}";
    check(manual, manual);
    check("Pod a spec: {nodeName: w1}", "Pod a spec: {}");
    let author = "metadata: {managedFields: [{fieldsV1: {'f:spec': {'f:nodeName': {}}}}]}";
    check(&format!("Pod a {author}, spec: {{nodeName: w1}}"), "Pod a spec: {nodeName: w1}");
}

#[test]
fn a_restored_service_drops_only_an_already_allocated_ip_or_port() {
    let service = objects(&["Service a spec: {clusterIP: 10.0.0.1, ports: [{nodePort: 30000}]}"])
        .pop_first()
        .unwrap()
        .1
        .value();
    let spec =
        |refusal: &str| kinds::without_allocated(&service, refusal).map(|service| service["spec"].clone());
    assert_eq!(spec("provided IP is already allocated"), Some(json!({"ports": [{"nodePort": 30000}]})));
    assert_eq!(
        spec("provided port is already allocated"),
        Some(json!({"clusterIP": "10.0.0.1", "ports": [{}]}))
    );
    assert_eq!(spec("denied by a webhook"), None);
}
