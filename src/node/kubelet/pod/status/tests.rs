//! Tests of the pod status in each state.

use std::{sync::Arc, time::Duration};

use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

use super::*;
use crate::{
    pod::{
        clock::Now,
        machine::{Event, step},
        view::{Instance, InstanceState, Sandbox, View},
    },
    runtime::cri,
};

fn at(seconds: i64) -> Timestamp {
    Timestamp::from_second(1_700_000_000 + seconds).unwrap()
}

fn state(run: Option<InstanceState>) -> State {
    let pod: Pod = serde_json::from_value(serde_json::json!({
        "metadata": {"name": "p", "namespace": "n", "uid": "u", "generation": 1},
        "spec": {"containers": [{"name": "c", "image": "i"}]}}))
    .unwrap();
    let now =
        |seconds: i64| Now { monotonic: Duration::from_secs(seconds.unsigned_abs()), wall: at(seconds) };
    let mut state = State::new(Arc::new(pod), now(0));
    let sandbox = Sandbox {
        id: "s".into(),
        attempt: 0,
        ready: true,
        created_at: Some(at(0)),
        ips: vec!["10.0.0.1".into()],
    };
    let containers = run.map(|run| Instance {
        id: "x".into(),
        name: "c".into(),
        sandbox: "s".into(),
        restarts: 0,
        state: run,
        created_at: Some(at(0)),
        started_at: Some(at(1)),
        finished_at: None,
        exit_code: 0,
        reason: String::new(),
        message: String::new(),
        image: "i".into(),
        image_id: "sha256:i".into(),
        ..Instance::default()
    });
    let view = View { sandboxes: vec![sandbox], containers: containers.into_iter().collect() };
    step(&mut state, Event::Seen(view), now(1));
    state
}

fn holds<'a>(status: &'a PodStatus, kind: &str) -> &'a PodCondition {
    status.conditions.iter().flatten().find(|one| one.type_ == kind).unwrap()
}

#[test]
fn a_running_pod_is_ready() {
    let host = Host { ips: vec!["10.90.0.21".into()], runtime: "containerd".into() };
    let status = generate(&state(Some(InstanceState::Running)), &host, at(2));
    assert_eq!((status.phase.as_deref(), status.pod_ip.as_deref()), (Some("Running"), Some("10.0.0.1")));
    for kind in ["PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady", "PodScheduled"] {
        assert_eq!(holds(&status, kind).status, "True", "{kind}");
    }
    let container = &status.container_statuses.as_ref().unwrap()[0];
    assert_eq!(container.container_id.as_deref(), Some("containerd://x"));
    assert_eq!((container.ready, container.started), (true, Some(true)));
}

#[test]
fn an_unready_sidecar_makes_the_pod_unready() {
    let mut state = state(Some(InstanceState::Running));
    let sidecars = serde_json::json!([{"name": "proxy", "image": "i", "restartPolicy": "Always",
        "readinessProbe": {"tcpSocket": {"port": 80}}}]);
    Arc::make_mut(&mut state.pod).spec.as_mut().unwrap().init_containers =
        serde_json::from_value(sidecars).unwrap();
    let running = Instance { id: "y".into(), name: "proxy".into(), ..state.view.containers[0].clone() };
    state.view.containers.push(running);
    let status = generate(&state, &Host::default(), at(2));
    let ready = holds(&status, "Ready");
    assert_eq!(ready.status, "False");
    assert_eq!(ready.message.as_deref(), Some("containers with unready status: [proxy]"));
}

#[test]
fn a_starting_pod_says_what_it_waits_for() {
    let status = generate(&state(None), &Host::default(), at(2));
    assert_eq!(status.phase.as_deref(), Some("Pending"));
    let ready = holds(&status, "Ready");
    assert_eq!(ready.reason.as_deref(), Some("ContainersNotReady"));
    assert_eq!(ready.message.as_deref(), Some("containers with unready status: [c]"));
    let waiting = status.container_statuses.unwrap()[0].state.clone().unwrap().waiting.unwrap();
    assert_eq!(waiting.reason.as_deref(), Some("ContainerCreating"));
}

/// A Job with a pod failure policy waits for the terminal phase of a deleted pod.
#[test]
fn a_pod_that_is_deleted_before_it_runs_has_failed() {
    let mut state = state(None);
    let mut deleted = (*state.pod).clone();
    deleted.metadata.deletion_timestamp = Some(Time(at(2)));
    let now = state.since;
    step(&mut state, Event::Pod(Arc::new(deleted)), now);
    assert_eq!(generate(&state, &Host::default(), at(2)).phase.as_deref(), Some("Failed"));
}

#[test]
fn patches_hold_only_what_changed() {
    let old = generate(&state(None), &Host::default(), at(2));
    assert_eq!(patch("u", &old, &old), None);
    let new = generate(&state(Some(InstanceState::Running)), &Host::default(), at(3));
    let patch = patch("u", &old, &new).unwrap();
    let keys: Vec<&String> = patch["status"].as_object().unwrap().keys().collect();
    assert_eq!(keys, ["$setElementOrder/conditions", "conditions", "containerStatuses", "phase"]);
    let ready = &patch["status"]["conditions"][0];
    assert_eq!((ready["status"].as_str(), &ready["reason"]), (Some("True"), &Value::Null));
}

/// A pod whose containers have exited with these codes, or run if the code is negative. Its status is stored.
fn stored(spec: &Value, codes: &[(&str, i32)]) -> State {
    let mut state = state(None);
    Arc::make_mut(&mut state.pod).spec = serde_json::from_value(spec.clone()).unwrap();
    let instance = |(name, code): &(&str, i32)| Instance {
        id: (*name).into(),
        name: (*name).into(),
        sandbox: "s".into(),
        state: if *code < 0 { InstanceState::Running } else { InstanceState::Exited },
        exit_code: *code,
        ..Instance::default()
    };
    state.view.containers = codes.iter().map(instance).collect();
    store(&mut state);
    state
}

fn store(state: &mut State) -> Value {
    let status = generate(state, &Host::default(), at(2));
    Arc::make_mut(&mut state.pod).status = Some(status.clone());
    assert_eq!(generate(state, &Host::default(), at(3)), status, "a stored status is stable");
    json!(status)
}

/// The phase, the reason of Ready, and the reason of each container's state.
fn summary(status: &Value) -> String {
    let all = ["initContainerStatuses", "containerStatuses"]
        .map(|key| status[key].as_array().cloned().unwrap_or_default());
    let state = |one: &Value| {
        let (kind, details) = one["state"].as_object().unwrap().iter().next().unwrap();
        format!(" {}={}", one["name"].as_str().unwrap(), details["reason"].as_str().unwrap_or(kind))
    };
    let ready = status["conditions"].as_array().unwrap().iter().find(|one| one["type"] == "Ready").unwrap();
    let states: String = all.concat().iter().map(state).collect();
    format!("{} {}{states}", status["phase"].as_str().unwrap(), ready["reason"].as_str().unwrap_or("Ready"))
}

#[test]
fn states_before_and_after_a_deletion() {
    let spec = json!({"initContainers": [{"name": "i"}], "containers": [{"name": "b"}, {"name": "a"}]});
    let (pending, failed) = ("Pending ContainersNotReady", "Failed ContainersNotReady");
    let (waits, unknown) = ("PodInitializing", "ContainerStatusUnknown");
    for (codes, before, after) in [
        (
            &[][..],
            format!("{pending} i={waits} a={waits} b={waits}"),
            format!("{failed} i={unknown} a={waits} b={waits}"),
        ),
        (
            &[("i", -1)],
            format!("{pending} i=running a={waits} b={waits}"),
            format!("{failed} i=Completed a={waits} b={waits}"),
        ),
        (
            &[("i", 0), ("b", -1)],
            format!("{pending} i=Completed a={waits} b=running"),
            format!("{failed} i=Completed a={unknown} b=Completed"),
        ),
        // The init container runs again in a new sandbox.
        (
            &[("i", -1), ("a", 0), ("b", 1)],
            format!("{pending} i=running a=Completed b=Error"),
            "Failed PodFailed i=Completed a=Completed b=Error".into(),
        ),
    ] {
        let mut state = stored(&spec, codes);
        assert_eq!(summary(&store(&mut state)), before);
        for one in &mut state.view.containers {
            (one.state, one.exit_code) = (InstanceState::Exited, one.exit_code.max(0));
        }
        let mut deleted = (*state.pod).clone();
        deleted.metadata.deletion_timestamp = Some(Time(at(2)));
        let mut fresh = State::new(state.pod.clone(), state.since);
        step(&mut fresh, Event::Pod(Arc::new(deleted)), state.since);
        step(&mut fresh, Event::Seen(state.view.clone()), state.since);
        assert_eq!(summary(&store(&mut fresh)), after);
    }
}

#[test]
fn a_completed_init_container_stays_so_when_the_runtime_loses_it() {
    let spec = json!({"initContainers": [{"name": "i"}], "containers": [{"name": "a"}]});
    let mut state = stored(&spec, &[("i", 0), ("a", -1)]);
    state.view.containers.remove(0);
    assert_eq!(summary(&store(&mut state)), "Running Ready i=Completed a=running");
}

#[test]
fn a_terminated_pod_shows_no_error_of_a_start() {
    let mut state =
        stored(&json!({"containers": [{"name": "a"}], "ephemeralContainers": [{"name": "d"}]}), &[]);
    let (start, now) = (crate::pod::machine::Operation::Start("d".into()), state.since);
    step(&mut state, Event::Done(start, Err(Failure::new("ErrImageNeverPull", "why"))), now);
    let reason = |state: &mut State| {
        store(state)["ephemeralContainerStatuses"][0]["state"]["waiting"]["reason"].clone()
    };
    assert_eq!(reason(&mut state), "ErrImageNeverPull");
    let mut fresh = State::new(state.pod.clone(), now);
    fresh.retries = state.retries;
    step(&mut fresh, Event::Gone, now);
    step(&mut fresh, Event::Seen(View::default()), now);
    assert_eq!(reason(&mut fresh), "ContainerCreating");
}

#[test]
fn a_rejected_pod_has_neither_conditions_nor_containers() {
    let mut known = state(None);
    let scheduled = json!({"phase": "Pending", "conditions": [{"type": "PodScheduled", "status": "True"}]});
    Arc::make_mut(&mut known.pod).status = serde_json::from_value(scheduled).unwrap();
    let mut state = State::new(known.pod.clone(), known.since);
    step(&mut state, Event::Reject(Failure::new("AppArmor", "why")), known.since);
    step(&mut state, Event::Seen(View::default()), known.since);
    let expect = json!({"phase": "Failed", "reason": "AppArmor", "message": "why", "qosClass": "BestEffort",
        "observedGeneration": 1, "startTime": "2023-11-14T22:13:20Z"});
    assert_eq!(store(&mut state), expect);
    assert_eq!(store(&mut State::new(state.pod, known.since)), expect, "after a restart of the kubelet");
}

#[test]
fn a_container_shows_its_user_its_mounts_and_its_resources() {
    let mounts = json!([{"name": "v", "mountPath": "/a"},
        {"name": "v", "mountPath": "/b", "readOnly": true, "recursiveReadOnly": "Enabled"},
        {"name": "v", "mountPath": "/c", "readOnly": true, "recursiveReadOnly": "IfPossible"}]);
    let mut state =
        stored(&json!({"containers": [{"name": "a", "volumeMounts": mounts}, {"name": "b"}]}), &[("a", -1)]);
    state.view.containers[0].user =
        Some(cri::LinuxContainerUser { uid: 1, gid: 2, supplemental_groups: vec![2, 3] });
    state.view.containers[0].recursive_mounts = vec!["/c".into()];
    let all = &store(&mut state)["containerStatuses"];
    assert_eq!(all[0]["user"], json!({"linux": {"uid": 1, "gid": 2, "supplementalGroups": [2, 3]}}));
    let expect = json!([{"name": "v", "mountPath": "/a"},
        {"name": "v", "mountPath": "/b", "readOnly": true, "recursiveReadOnly": "Disabled"},
        {"name": "v", "mountPath": "/c", "readOnly": true, "recursiveReadOnly": "Enabled"}]);
    assert_eq!(all[0]["volumeMounts"], expect);
    assert_eq!((&all[0]["resources"], &all[1]["resources"]), (&json!({}), &Value::Null));
}

#[test]
fn the_messages_of_a_pod_share_12_kib() {
    for (count, expect) in [(1, 4096), (3, 4096), (5, 2457)] {
        let containers: Vec<Value> = (0..count).map(|number| json!({"name": number.to_string()})).collect();
        let mut state = stored(&json!({"containers": containers}), &[("0", 128)]);
        state.view.containers[0].message = format!("first{}", "x".repeat(4091));
        let ended = &store(&mut state)["containerStatuses"][0]["state"]["terminated"];
        let message = ended["message"].as_str().unwrap();
        assert_eq!((message.len(), &message[..5]), (expect, "first"));
        assert_eq!(ended["startedAt"], "1970-01-01T00:00:00Z", "it never started");
    }
}

#[test]
fn conditions_of_others_come_first_and_every_closed_gate_is_named() {
    let spec = json!({"containers": [{"name": "c"}], "readinessGates": [{"conditionType": "a"}, {"conditionType": "b"}]});
    let mut state = stored(&spec, &[("c", -1)]);
    let gate = PodCondition { type_: "b".into(), status: "Unknown".into(), ..PodCondition::default() };
    Arc::make_mut(&mut state.pod).status.as_mut().unwrap().conditions.as_mut().unwrap().push(gate);
    let status = generate(&state, &Host::default(), at(2));
    let kinds: Vec<&str> = status.conditions.iter().flatten().map(|one| one.type_.as_str()).collect();
    assert_eq!(
        kinds,
        ["b", "PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady", "PodScheduled"]
    );
    let expect = "corresponding condition of pod readiness gate \"a\" does not exist., \
        the status of pod readiness gate \"b\" is not \"True\", but Unknown";
    assert_eq!(holds(&status, "Ready").message.as_deref(), Some(expect));
}

#[test]
fn a_pod_that_has_succeeded_says_so_in_three_conditions() {
    let mut state = stored(&json!({"restartPolicy": "Never", "containers": [{"name": "c"}]}), &[("c", 0)]);
    let mut fresh = State::new(state.pod.clone(), state.since);
    step(&mut fresh, Event::Seen(std::mem::take(&mut state.view)), state.since);
    let status = generate(&fresh, &Host::default(), at(2));
    for (kind, expect) in [("Initialized", "True"), ("Ready", "False"), ("ContainersReady", "False")] {
        assert_eq!(
            (holds(&status, kind).status.as_str(), holds(&status, kind).reason.as_deref()),
            (expect, Some("PodCompleted"))
        );
    }
}
