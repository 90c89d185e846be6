//! Tests of the plans for finished work, locks and records of a leader.

use Selection::{Included, Named};

use super::*;

#[test]
fn finished_work_of_any_kind_runs_again_only_when_named() {
    let finished = [
        "conditions: [{type: Succeeded, status: 'True'}]",
        "conditions: [{type: Succeeded, status: 'False'}]",
        "phase: PartiallyFailed",
        "applicationState: {state: COMPLETED}",
        "completionTime: '2026-01-01T00:00:00Z'",
        "readyToUse: true",
    ];
    for status in finished {
        let finished = format!("x.io/v1/Run a status: {{{status}}}");
        check(&[&finished], &[], &["Restore run.x.io/a"]);
        let state = State { last: state(&[&finished], &[]).past, ..state(&["x.io/v1/Run a"], &[]) };
        begins(&state, Included, &["Skip run.x.io/a it had finished"]);
        begins(&state, Named, &["Restore run.x.io/a"]);
    }
    let running = [
        "conditions: [{type: Succeeded, status: Unknown}, {type: Ready, status: 'True'}]",
        "phase: Running, completionTime: null",
        "operationState: {phase: Succeeded}",
    ];
    for status in running {
        let last = state(&[&format!("x.io/v1/Run a status: {{{status}}}")], &[]).past;
        begins(&State { last, ..state(&["x.io/v1/Run a"], &[]) }, Included, &["Restore run.x.io/a"]);
    }
}

#[test]
fn work_that_has_finished_since_does_not_run_again() {
    let last = objects(&["batch/v1/Job a status: {conditions: [{type: Complete, status: 'True'}]}"]);
    begins(
        &State { last, ..state(&["batch/v1/Job a"], &[]) },
        Included,
        &["Skip job.batch/a it had finished"],
    );
}

#[test]
fn locks_and_records_of_a_leader_are_written_only_when_named() {
    let controlled =
        "metadata: {ownerReferences: [{apiVersion: x.io/v1, kind: Database, name: a, controller: true}]}";
    let objects = [
        "Endpoints a metadata: {annotations: {leader: WHO}}",
        "ConfigMap a metadata: {annotations: {control-plane.alpha.kubernetes.io/leader: WHO}}",
        "ConfigMap a metadata: {annotations: {initialize: '7', history: WHO}}",
        "ConfigMap a data: {holderIdentity: WHO}",
        "x.io/v1/Lock a spec: {holderIdentity: WHO}",
        "Endpoints a subsets: [{addresses: [{ip: WHO, targetRef: {kind: Pod}}]}]",
        "discovery.k8s.io/v1/EndpointSlice a endpoints: [{addresses: [WHO], targetRef: {kind: Pod}}]",
        "Secret a type: helm.sh/release.v1, metadata: {labels: {status: pending-WHO}}",
        "Secret a metadata: {labels: {tfstate: 'true'}}, data: {tfstate: WHO}",
        "Service a spec: {selector: {statefulset.kubernetes.io/pod-name: WHO}}",
        &format!("Service a {controlled}, spec: {{externalName: WHO}}"),
    ];
    for (index, object) in objects.iter().enumerate() {
        let [then, now] = ["db-0", "db-1"].map(|who| object.replace("WHO", who));
        begins(&state(&[&then], &[&now]), Included, &["Skip"]);
        begins(&state(&[&then], &[&now]), Named, &["Revert"]);
        begins(&state(&[&then], &[&then]), Included, &[]);
        begins(&state(&[&then], &[]), Included, &[if index < 8 { "Skip" } else { "Restore" }]);
    }
    begins(
        &state(&[&owned("ConfigMap a", "v1", "Pod")], &[]),
        Included,
        &["Skip configmap/a it holds a lock"],
    );
    let [then, now] =
        [1, 2].map(|host| format!("Endpoints a subsets: [{{addresses: [{{ip: 10.0.0.{host}}}]}}]"));
    begins(&state(&[&then], &[&now]), Included, &["Revert"]);
}

#[test]
fn an_object_that_is_left_to_its_controller_returns_when_named() {
    let job = owned("batch/v1/Job a", "batch/v1", "CronJob");
    begins(&state(&[&job, "coordination.k8s.io/v1/Lease a"], &[]), Named, &["Restore lease", "Restore job"]);
}
