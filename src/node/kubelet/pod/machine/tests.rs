//! Tests of the pod state machine: an event goes in, commands come out.

mod backoff;
mod resize;
mod restarts;

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, Pod};

use super::*;
use crate::pod::view::{Instance, Sandbox};

fn wall(seconds: u64) -> jiff::Timestamp {
    jiff::Timestamp::from_second(1_700_000_000 + i64::try_from(seconds).unwrap()).unwrap()
}

fn at(seconds: u64) -> Now {
    Now { monotonic: Duration::from_secs(seconds), wall: wall(seconds) }
}

fn pod(spec: serde_json::Value) -> Arc<Pod> {
    let value = serde_json::json!({"metadata": {"name": "p", "namespace": "n", "uid": "u"}, "spec": spec});
    Arc::new(serde_json::from_value(value).unwrap())
}

fn simple() -> Arc<Pod> {
    pod(serde_json::json!({"containers": [{"name": "c", "image": "i"}]}))
}

fn instance(name: &str, restarts: u32, run: InstanceState, exit_code: i32, time: Now) -> Instance {
    let container = Container { name: name.into(), image: Some("i".into()), ..Container::default() };
    Instance {
        id: format!("{name}-{restarts}"),
        name: name.into(),
        sandbox: "s".into(),
        restarts,
        state: run,
        created_at: Some(time.wall),
        started_at: Some(time.wall),
        finished_at: (run == InstanceState::Exited).then_some(time.wall),
        exit_code,
        reason: String::new(),
        message: String::new(),
        image: "i".into(),
        image_id: "sha256:i".into(),
        hash: crate::podspec::container_hash(&container),
        ..Instance::default()
    }
}

fn view(containers: Vec<Instance>) -> View {
    let sandbox = Sandbox {
        id: "s".into(),
        attempt: 0,
        ready: true,
        created_at: Some(wall(0)),
        ips: vec!["10.0.0.1".into()],
    };
    View { sandboxes: vec![sandbox], containers }
}

/// Completes an operation as the driver does: first the runtime's view, then the result.
fn finish(state: &mut State, operation: Operation, view: View, now: Now) -> Vec<Command> {
    [step(state, Event::Seen(view), now), step(state, Event::Done(operation, Ok(())), now)].concat()
}

/// A pod with its volumes set up, a ready sandbox and these containers.
fn running(pod: Arc<Pod>, containers: Vec<Instance>) -> (State, Vec<Command>) {
    let mut state = State::new(pod.clone(), at(0));
    step(&mut state, Event::Pod(pod), at(0));
    step(&mut state, Event::Seen(View::default()), at(0));
    step(&mut state, Event::Done(Operation::Volumes, Ok(())), at(0));
    let commands = finish(&mut state, Operation::Sandbox, view(containers), at(0));
    (state, commands)
}

fn start(name: &str, restarts: u32) -> Command {
    Command::Start { name: name.into(), restarts, sandbox: "s".into() }
}

#[test]
fn only_a_registrys_failure_has_a_long_backoff() {
    let longest = |failure: Failure| {
        let retry = (0..20)
            .fold(None, |last: Option<Retry>, _| Some(next_retry(last.as_ref(), failure.clone(), at(0))));
        retry.unwrap().until.as_secs()
    };
    assert_eq!(longest(Failure::new("ErrImagePull", "not found")), 300);
    assert_eq!(longest(Failure { is_outage: true, ..Failure::new("ErrImagePull", "connection refused") }), 3);
    assert_eq!(longest(Failure::new("FailedMount", "the API request failed")), 3);
}

#[test]
fn volumes_and_then_the_sandbox_are_set_up_once() {
    let mut state = State::new(simple(), at(0));
    assert!(step(&mut state, Event::Pod(simple()), at(0)).is_empty());
    let commands = step(&mut state, Event::Seen(View::default()), at(0));
    assert_eq!(commands, [Command::Volumes]);
    assert!(step(&mut state, Event::Tick, at(1)).is_empty());
    let commands = finish(&mut state, Operation::Volumes, View::default(), at(1));
    assert_eq!(commands, [Command::Sandbox { attempt: 0 }]);
    // cri-dockerd lists the sandbox as ready while it is still being set up.
    assert!(step(&mut state, Event::Seen(view(Vec::new())), at(1)).is_empty());
    assert_eq!(step(&mut state, Event::Done(Operation::Sandbox, Ok(())), at(1)), [start("c", 0)]);
}

#[test]
fn a_container_starts_once() {
    let (mut state, commands) = running(simple(), vec![]);
    assert_eq!(commands, [start("c", 0)]);
    assert!(step(&mut state, Event::Tick, at(1)).is_empty());
}

#[test]
fn a_healthy_container_is_adopted() {
    let mut state = State::new(simple(), at(0));
    let seen = view(vec![instance("c", 3, InstanceState::Running, 0, at(0))]);
    assert_eq!(step(&mut state, Event::Seen(seen), at(1)), [Command::Volumes]);
    assert!(step(&mut state, Event::Done(Operation::Volumes, Ok(())), at(1)).is_empty());
}

#[test]
fn the_first_crash_restarts_at_once_and_the_second_waits() {
    let (mut state, _) = running(simple(), vec![]);
    finish(
        &mut state,
        Operation::Start("c".into()),
        view(vec![instance("c", 0, InstanceState::Running, 0, at(0))]),
        at(0),
    );
    let dead = |restarts, time| view(vec![instance("c", restarts, InstanceState::Exited, 1, at(time))]);
    assert_eq!(step(&mut state, Event::Seen(dead(0, 1)), at(1)), [start("c", 1)]);
    finish(&mut state, Operation::Start("c".into()), dead(1, 2), at(2));
    assert_eq!(state.wake, Some(at(12).monotonic));
    assert!(state.crashing.contains_key("c"));
    assert!(step(&mut state, Event::Tick, at(11)).is_empty());
    assert_eq!(step(&mut state, Event::Tick, at(12)), [start("c", 2)]);
}

#[test]
fn init_containers_come_first_in_order() {
    let spec = serde_json::json!({
        "initContainers": [{"name": "a", "image": "i"}, {"name": "b", "image": "i"}],
        "containers": [{"name": "c", "image": "i"}]});
    let check = |containers: Vec<Instance>, expect: &[Command]| {
        assert_eq!(running(pod(spec.clone()), containers).1, expect);
    };
    let done = |name: &str| instance(name, 0, InstanceState::Exited, 0, at(0));
    check(vec![], &[start("a", 0)]);
    check(vec![instance("a", 0, InstanceState::Running, 0, at(0))], &[]);
    check(vec![done("a")], &[start("b", 0)]);
    check(vec![done("b"), done("a")], &[start("c", 0)]);
}

#[test]
fn restart_policies_decide_the_end() {
    let check = |policy: &str, code: i32, exited_at: bool| {
        let pod =
            pod(serde_json::json!({"restartPolicy": policy, "containers": [{"name": "c", "image": "i"}]}));
        let (state, _) = running(pod, vec![instance("c", 0, InstanceState::Exited, code, at(0))]);
        assert_eq!(state.termination.is_some(), exited_at, "{policy} {code}");
    };
    check("Always", 0, false);
    check("OnFailure", 0, true);
    check("OnFailure", 1, false);
    check("Never", 1, true);
}

#[test]
fn the_api_object_is_deleted_after_teardown() {
    let (mut state, _) = running(simple(), vec![instance("c", 0, InstanceState::Running, 0, at(0))]);
    let mut deleted = (*simple()).clone();
    deleted.metadata.deletion_timestamp = serde_json::from_str("\"2026-01-01T00:00:00Z\"").unwrap();
    deleted.metadata.deletion_grace_period_seconds = Some(5);
    let stop = Command::Stop {
        name: "c".into(),
        id: "c-0".into(),
        hook: true,
        grace: 5,
        message: "Stopping container c".into(),
    };
    assert_eq!(step(&mut state, Event::Pod(Arc::new(deleted)), at(1)), [stop]);
    let dead = view(vec![instance("c", 0, InstanceState::Exited, 143, at(2))]);
    let commands = finish(&mut state, Operation::Stop("c-0".into()), dead.clone(), at(2));
    assert_eq!(commands, [Command::StopSandbox("s".into())]);
    let mut stopped = dead;
    stopped.sandboxes[0].ready = false;
    let commands = finish(&mut state, Operation::StopSandbox("s".into()), stopped, at(3));
    assert_eq!(commands, [Command::Teardown]);
    assert_eq!(step(&mut state, Event::Done(Operation::Teardown, Ok(())), at(3)), [Command::Delete]);
    assert!(step(&mut state, Event::Done(Operation::Delete, Ok(())), at(3)).is_empty());
    assert_eq!(step(&mut state, Event::Gone, at(3)), [Command::Remove]);
    assert_eq!(step(&mut state, Event::Done(Operation::Remove, Ok(())), at(3)), [Command::Finished]);
}

fn refused(operation: Operation) -> Event {
    Event::Done(operation, Err(Failure::new("Failed", "why")))
}

#[test]
fn an_unhealthy_container_is_stopped_once_unless_that_fails() {
    let (mut state, _) = running(simple(), vec![instance("c", 0, InstanceState::Running, 0, at(0))]);
    let message = "Container c failed liveness probe, will be restarted".to_owned();
    let stop = Command::Stop { name: "c".into(), id: "c-0".into(), hook: true, grace: 30, message };
    assert_eq!(step(&mut state, Event::Probe("c-0".into(), ProbeResult::Unhealthy(None)), at(1)), [stop]);
    assert!(step(&mut state, Event::Probe("c-0".into(), ProbeResult::Unhealthy(None)), at(2)).is_empty());
    assert!(step(&mut state, refused(Operation::Stop("c-0".into())), at(3)).is_empty());
    assert_eq!(stops(&step(&mut state, Event::Tick, at(4))), [("c", 27)]);
}

#[test]
fn a_deadline_ends_the_pod() {
    let spec = serde_json::json!({"activeDeadlineSeconds": 10, "containers": [{"name": "c", "image": "i"}]});
    let (mut state, _) = running(pod(spec), vec![instance("c", 0, InstanceState::Running, 0, at(0))]);
    assert_eq!(state.wake, Some(at(10).monotonic));
    let commands = step(&mut state, Event::Tick, at(10));
    assert!(matches!(
        &commands[..],
        [Command::Event { reason: "DeadlineExceeded", .. }, Command::Stop { .. }]
    ));
}

#[test]
fn init_containers_run_again_in_a_new_sandbox() {
    let spec = serde_json::json!({
        "initContainers": [{"name": "a", "image": "i"}, {"name": "b", "image": "i"}],
        "containers": [{"name": "c", "image": "i"}]});
    let old = |name: &str, code: i32| Instance {
        id: format!("old-{name}"),
        sandbox: "old".into(),
        ..instance(name, 0, InstanceState::Exited, code, at(0))
    };
    let before = || vec![old("c", 137), old("b", 0), old("a", 0)];
    let check = |new: Vec<Instance>, expect: &[Command]| {
        let all = new.into_iter().chain(before()).collect();
        assert_eq!(running(pod(spec.clone()), all).1, expect);
    };
    let done = |name: &str| instance(name, 1, InstanceState::Exited, 0, at(1));
    check(vec![], &[start("a", 1)]);
    check(vec![done("a")], &[start("b", 1)]);
    check(vec![done("b"), done("a")], &[start("c", 1)]);
}

#[test]
fn a_created_but_unstarted_container_is_recreated() {
    let made = instance("c", 0, InstanceState::Created, 0, at(0));
    assert_eq!(running(simple(), vec![made.clone()]).1, [start("c", 1)]);
    let (_, commands) = running(simple(), vec![instance("c", 1, InstanceState::Running, 0, at(1)), made]);
    assert_eq!(commands, [Command::RemoveContainer("c-0".into())]);
}

#[test]
fn the_wall_clock_may_be_set_back() {
    let mut state = State::new(simple(), at(1000));
    step(&mut state, Event::Seen(View::default()), at(1000));
    let failure = || Failure::new("FailedMount", String::new());
    step(&mut state, Event::Done(Operation::Volumes, Err(failure())), at(1000));
    let back = Now { wall: wall(0), ..at(1001) };
    assert_eq!(step(&mut state, Event::Tick, back), [Command::Volumes]);
}

#[test]
fn a_probe_restart_ignores_the_exit_code() {
    let spec = serde_json::json!({"restartPolicy": "OnFailure", "containers": [{"name": "c", "image": "i"}]});
    let (mut state, _) = running(pod(spec), vec![instance("c", 0, InstanceState::Running, 0, at(0))]);
    step(&mut state, Event::Probe("c-0".into(), ProbeResult::Unhealthy(None)), at(1));
    let dead = view(vec![instance("c", 0, InstanceState::Exited, 0, at(2))]);
    let commands = finish(&mut state, Operation::Stop("c-0".into()), dead, at(2));
    assert_eq!(commands, [start("c", 1)]);
    assert!(state.termination.is_none());
}

fn stops(commands: &[Command]) -> Vec<(&str, i64)> {
    let stop = |command: &'_ Command| matches!(command, Command::Stop { .. } | Command::PreStop { .. });
    let all = commands.iter().filter(|command| stop(command));
    all.map(|command| match command {
        Command::Stop { name, grace, .. } => (name.as_str(), *grace),
        Command::PreStop { name, .. } => (name.as_str(), -1),
        _ => unreachable!(),
    })
    .collect()
}

#[test]
fn sidecars_stop_last_in_reverse_order_within_one_grace_period() {
    let hook = serde_json::json!({"preStop": {"exec": {"command": ["true"]}}});
    let spec = serde_json::json!({"terminationGracePeriodSeconds": 20,
        "initContainers": [{"name": "a", "image": "i", "restartPolicy": "Always"},
            {"name": "b", "image": "i", "restartPolicy": "Always", "lifecycle": hook}],
        "containers": [{"name": "c", "image": "i"}]});
    let alive = |names: &[&str]| {
        let run = |name: &&str| {
            if names.contains(name) {
                instance(name, 0, InstanceState::Running, 0, at(0))
            } else {
                instance(name, 0, InstanceState::Exited, 0, at(0))
            }
        };
        view(["a", "b", "c"].iter().map(run).collect())
    };
    let (mut state, _) = running(pod(spec), alive(&["a", "b", "c"]).containers);
    let mut after = |event: Event, time: u64, expect: &[(&str, i64)]| {
        assert_eq!(stops(&step(&mut state, event, at(time))), expect, "{time}");
    };
    let stopped = |name: &str| Event::Done(Operation::Stop(format!("{name}-0")), Ok(()));
    after(Event::Gone, 10, &[("b", -1), ("c", 20)]);
    after(Event::Done(Operation::PreStop("b-0".into()), Ok(())), 11, &[]);
    after(Event::Seen(alive(&["a", "b"])), 15, &[("b", 15)]);
    after(stopped("c"), 15, &[]);
    after(Event::Tick, 29, &[]);
    after(Event::Tick, 30, &[("a", 2)]);
    after(Event::Seen(alive(&["a"])), 31, &[]);
    after(stopped("b"), 31, &[]);
}

/// Commands by name, events by reason.
fn names(commands: &[Command]) -> Vec<String> {
    let name = |command: &Command| match command {
        Command::Event { reason, .. } => (*reason).to_owned(),
        other => format!("{other:?}").split(['(', ' ']).next().unwrap_or_default().to_owned(),
    };
    commands.iter().map(name).collect()
}

#[test]
fn an_evicted_pod_is_removed_completely() {
    let (mut state, _) = running(simple(), vec![instance("c", 0, InstanceState::Running, 0, at(0))]);
    let failure = Failure::new("Evicted", "why");
    let commands = step(&mut state, Event::Terminate { failure, grace: 0, disruption: true }, at(1));
    assert_eq!(stops(&commands), [("c", 1)]);
    step(&mut state, Event::Reclaim, at(1));
    let dead = || {
        let mut view = view(vec![instance("c", 0, InstanceState::Exited, 137, at(2))]);
        view.sandboxes[0].ready = false;
        view
    };
    let commands = finish(&mut state, Operation::Stop("c-0".into()), dead(), at(2));
    assert_eq!(names(&commands), ["StopSandbox"], "it may still have its network");
    let commands = step(&mut state, Event::Done(Operation::StopSandbox("s".into()), Ok(())), at(2));
    assert_eq!(names(&commands), ["Teardown"]);
    assert!(step(&mut state, Event::Done(Operation::Teardown, Ok(())), at(3)).is_empty(), "not reported yet");
    let mut failed = (*simple()).clone();
    failed.status = serde_json::from_value(serde_json::json!({"phase": "Failed"})).unwrap();
    assert_eq!(names(&step(&mut state, Event::Pod(Arc::new(failed)), at(4))), ["Remove"]);
    assert!(step(&mut state, refused(Operation::Remove), at(4)).is_empty());
    assert_eq!(names(&step(&mut state, Event::Tick, at(5))), ["Remove"]);
}

#[test]
fn an_ephemeral_container_starts_once_and_ends_with_the_others() {
    let spec = serde_json::json!({"containers": [{"name": "c", "image": "i"}],
        "ephemeralContainers": [{"name": "d", "image": "i", "targetContainerName": "c"}]});
    let main = |run| instance("c", 0, run, 0, at(0));
    let (mut state, commands) = running(pod(spec), vec![main(InstanceState::Running)]);
    assert_eq!(commands, [start("d", 0)]);
    let with = |run, debugger| view(vec![main(run), instance("d", 0, debugger, 1, at(1))]);
    assert!(
        finish(
            &mut state,
            Operation::Start("d".into()),
            with(InstanceState::Running, InstanceState::Running),
            at(1)
        )
        .is_empty()
    );
    assert!(
        step(&mut state, Event::Seen(with(InstanceState::Running, InstanceState::Exited)), at(900))
            .is_empty()
    );
    step(&mut state, Event::Seen(with(InstanceState::Running, InstanceState::Running)), at(901));
    begin_termination(&mut state, Cause::Deleted, None, at(901));
    let commands = step(&mut state, Event::Tick, at(901));
    let stopped = commands.iter().filter_map(|command| match command {
        Command::Stop { name, grace, .. } => Some((name.as_str(), *grace)),
        _ => None,
    });
    assert_eq!(stopped.collect::<Vec<_>>(), [("c", 30), ("d", 30)]);
}

#[test]
fn a_containers_rules_and_policy_come_before_the_pods() {
    use crate::pod::status;
    for (list, of_pod, own, operator, code, phase) in [
        ("containers", "Never", "Never", "In", 42, "Running"),
        ("containers", "Never", "Never", "In", 1, "Failed"),
        ("containers", "Never", "Never", "NotIn", 0, "Running"),
        ("containers", "Never", "Never", "NotIn", 42, "Failed"),
        ("containers", "Never", "OnFailure", "In", 1, "Running"),
        ("containers", "Never", "Always", "In", 0, "Running"),
        ("containers", "Always", "Never", "In", 0, "Succeeded"),
        ("initContainers", "Never", "Never", "In", 42, "Pending"),
        ("initContainers", "Always", "Never", "In", 1, "Failed"),
    ] {
        let rule =
            serde_json::json!({"action": "Restart", "exitCodes": {"operator": operator, "values": [42]}});
        let mut spec =
            serde_json::json!({"restartPolicy": of_pod, "containers": [{"name": "main", "image": "i"}]});
        spec[list] = serde_json::json!([{"name": "c", "image": "i", "restartPolicy": own, "restartPolicyRules": [rule]}]);
        let (state, commands) =
            running(pod(spec.clone()), vec![instance("c", 0, InstanceState::Exited, code, at(0))]);
        let shown = status::generate(&state, &crate::context::Host::default(), wall(1)).phase;
        assert_eq!(shown.as_deref(), Some(phase), "{code} {spec}");
        assert_eq!(
            commands.contains(&start("c", 1)),
            matches!(phase, "Running" | "Pending"),
            "{code} {spec}"
        );
    }
}

#[test]
fn a_huge_grace_period_is_clamped_and_a_forced_deletion_shortens_it() {
    let spec = serde_json::json!({"terminationGracePeriodSeconds": i64::MAX, "activeDeadlineSeconds": 25,
        "containers": [{"name": "c", "image": "i"}]});
    let (mut state, _) = running(pod(spec), vec![instance("c", 0, InstanceState::Running, 0, at(0))]);
    assert_eq!(stops(&step(&mut state, Event::Tick, at(30))), [("c", meta::time::MAX_SECONDS)]);
    assert_eq!(stops(&step(&mut state.clone(), Event::Gone, at(40))), [], "a static pod keeps its period");
    Arc::make_mut(&mut state.pod).metadata.resource_version = Some("1".into());
    assert_eq!(stops(&step(&mut state, Event::Gone, at(40))), [("c", FORCED_GRACE_SECONDS)]);
}
