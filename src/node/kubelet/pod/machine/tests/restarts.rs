//! The steps that a worker takes up after a restart of the kubelet or a power loss.

use serde_json::{Value, json};

use super::*;

fn reported(policy: &str, status: Value) -> Arc<Pod> {
    let pod = pod(json!({"restartPolicy": policy, "containers": [{"name": "c", "image": "i"}]}));
    Arc::new(Pod { status: serde_json::from_value(status).unwrap(), ..(*pod).clone() })
}

#[test]
fn a_container_does_not_run_again_because_the_runtime_has_lost_its_last_state() {
    let runs = json!({"running": {}});
    let completed = json!({"terminated": {"exitCode": 0, "containerID": "r://c-0"}});
    for (policy, known, found, code, expect) in [
        ("Never", &runs, InstanceState::Created, 0, (255, false)),
        ("OnFailure", &runs, InstanceState::Created, 0, (255, true)),
        ("OnFailure", &completed, InstanceState::Created, 0, (0, false)),
        ("OnFailure", &completed, InstanceState::Exited, 255, (0, false)),
    ] {
        let status = json!({"containerStatuses": [{"name": "c", "containerID": "r://c-0", "state": known}]});
        let (state, commands) = running(reported(policy, status), vec![instance("c", 0, found, code, at(0))]);
        let outcome = (state.view.containers[0].exit_code, commands.contains(&start("c", 1)));
        assert_eq!(outcome, expect, "{policy} {known} {found:?}");
    }
}

#[test]
fn a_replaced_sandbox_is_stopped_and_then_removed() {
    let mut seen = view(vec![instance("c", 0, InstanceState::Running, 0, at(0))]);
    seen.sandboxes.push(Sandbox { id: "old".into(), ready: false, ..seen.sandboxes[0].clone() });
    let mut state = State::new(simple(), at(0));
    let commands = step(&mut state, Event::Seen(seen.clone()), at(0));
    assert_eq!(commands, [Command::StopSandbox("old".into()), Command::Volumes]);
    let commands = finish(&mut state, Operation::StopSandbox("old".into()), seen, at(0));
    assert_eq!(commands, [Command::RemoveSandbox("old".into())]);
    assert!(step(&mut state, Event::Tick, at(1)).is_empty());
}

#[test]
fn a_completed_pod_releases_its_address_unless_it_was_torn_down() {
    for (awaits_teardown, expect) in [(true, Command::StopSandbox("s".into())), (false, Command::Teardown)] {
        let mut state = State::new(reported("Never", json!({"phase": "Succeeded"})), at(0));
        state.awaits_teardown = awaits_teardown;
        let mut seen = view(Vec::new());
        seen.sandboxes[0].ready = false;
        assert_eq!(step(&mut state, Event::Seen(seen), at(0)), [expect]);
    }
}

#[test]
fn an_interrupted_start_leaves_exactly_one_instance() {
    let runs = |restarts| instance("c", restarts, InstanceState::Running, 0, at(0));
    assert_eq!(stops(&running(simple(), vec![runs(1), runs(0)]).1).len(), 1);
    let debugged =
        pod(json!({"containers": [{"name": "c", "image": "i"}], "ephemeralContainers": [{"name": "e"}]}));
    let created = instance("e", 0, InstanceState::Created, 0, at(0));
    assert_eq!(running(debugged, vec![runs(0), created]).1, [start("e", 1)]);
}

#[test]
fn a_container_that_runs_despite_a_failed_start_gets_its_hook() {
    let (mut state, _) = running(simple(), vec![]);
    step(&mut state, Event::Seen(view(vec![instance("c", 0, InstanceState::Running, 0, at(0))])), at(0));
    let failure = Failure::new("RunContainerError", "deadline exceeded");
    step(&mut state, Event::Done(Operation::Start("c".into()), Err(failure)), at(0));
    assert_eq!(
        step(&mut state, Event::Tick, at(1)),
        [Command::PostStart { name: "c".into(), id: "c-0".into() }]
    );
}
