//! Tests of the order of starts, of the delays after failures, and of lost sandboxes.

use serde_json::json;

use super::*;
use crate::{context::Host, pod::status};

fn with_image(image: &str) -> Arc<Pod> {
    pod(json!({"containers": [{"name": "c", "image": image}]}))
}

fn failed(name: &str, failure: Failure) -> Event {
    Event::Done(Operation::Start(name.into()), Err(failure))
}

/// The reason and the message of the first container, if it waits.
fn waiting(state: &State) -> String {
    let first = status::generate(state, &Host::default(), wall(0)).container_statuses.unwrap().remove(0);
    let waiting = first.state.unwrap().waiting.unwrap_or_default();
    format!("{}: {}", waiting.reason.unwrap_or_default(), waiting.message.unwrap_or_default())
}

fn exited(restarts: u32) -> View {
    view(vec![instance("c", restarts, InstanceState::Exited, 1, at(0))])
}

#[test]
fn containers_start_in_order_unless_one_keeps_failing() {
    let two = || pod(json!({"containers": [{"name": "b", "image": "i"}, {"name": "a", "image": "i"}]}));
    let (mut state, commands) = running(two(), vec![]);
    assert_eq!(commands, [start("b", 0)]);
    let up = view(vec![instance("b", 0, InstanceState::Running, 0, at(0))]);
    assert_eq!(step(&mut state, Event::Seen(up), at(0)), [], "the postStart hook still runs");
    assert_eq!(step(&mut state, Event::Done(Operation::Start("b".into()), Ok(())), at(0)), [start("a", 0)]);

    let (mut state, _) = running(two(), vec![]);
    let failure = || Failure::new("CreateContainerConfigError", "why");
    assert_eq!(step(&mut state, failed("b", failure()), at(0)), [start("a", 0)]);
    step(&mut state, failed("a", failure()), at(0));
    assert_eq!(step(&mut state, Event::Tick, at(1)), [start("b", 0), start("a", 0)]);
}

#[test]
fn a_failed_pull_shows_its_error_and_then_its_backoff() {
    for (volume_image, shown) in [(None, "i"), (Some("data:1".to_owned()), "data:1")] {
        let (mut state, _) = running(simple(), vec![]);
        step(&mut state, failed("c", Failure { volume_image, ..Failure::new("ErrImagePull", "why") }), at(0));
        assert_eq!((waiting(&state).as_str(), state.wake), ("ErrImagePull: why", Some(at(5).monotonic)));
        assert_eq!(names(&step(&mut state, Event::Tick, at(5))), ["BackOff", "Failed"]);
        let expect = format!("ImagePullBackOff: Back-off pulling image \"{shown}\": ErrImagePull: why");
        assert_eq!((waiting(&state), step(&mut state, Event::Tick, at(6))), (expect, Vec::new()));
        assert_eq!(step(&mut state, Event::Pod(with_image("other")), at(7)), [start("c", 0)]);
    }
}

#[test]
fn a_container_that_cannot_start_is_in_a_crash_loop() {
    for (longest, delay) in [(300, "10s"), (4, "4s")] {
        let (mut state, _) = running(simple(), vec![]);
        state.max_crash_backoff = Duration::from_secs(longest);
        for restarts in 0..2 {
            step(&mut state, Event::Seen(exited(restarts)), at(2 * u64::from(restarts)));
            step(
                &mut state,
                failed("c", Failure::new("RunContainerError", "why")),
                at(2 * u64::from(restarts)),
            );
            assert_eq!(waiting(&state), "RunContainerError: why");
            step(&mut state, Event::Tick, at(2 * u64::from(restarts) + 1));
        }
        let expect = format!("CrashLoopBackOff: back-off {delay} restarting failed container=c pod=p_n(u)");
        assert_eq!(waiting(&state), expect);
        assert_eq!(step(&mut state, Event::Pod(with_image("other")), at(4)), [start("c", 2)]);
        assert_eq!(waiting(&state), expect, "the status stays until the start has finished");
    }
}

#[test]
fn a_failed_attempt_to_restart_is_no_crash() {
    let (mut state, commands) = running(simple(), exited(0).containers);
    assert_eq!(commands, [start("c", 1)]);
    step(&mut state, failed("c", Failure::new("ErrImageNeverPull", "why")), at(0));
    assert_eq!(step(&mut state, Event::Tick, at(1)), [start("c", 1)]);
}

#[test]
fn containers_of_a_lost_sandbox_stop_gracefully() {
    for (policy, expect) in
        [("OnFailure", &["SandboxChanged", "StopSandbox", "Sandbox"][..]), ("Never", &["StopSandbox"])]
    {
        let spec = json!({"restartPolicy": policy, "containers": [{"name": "c", "image": "i"}]});
        let lost = |run| {
            let mut lost = view(vec![instance("c", 0, run, 0, at(0))]);
            lost.sandboxes[0].ready = false;
            lost
        };
        let (mut state, _) = running(pod(spec), lost(InstanceState::Running).containers);
        assert_eq!(stops(&step(&mut state, Event::Seen(lost(InstanceState::Running)), at(1))), [("c", 30)]);
        assert_eq!(
            names(&finish(&mut state, Operation::Stop("c-0".into()), lost(InstanceState::Exited), at(2))),
            expect
        );
    }
}

#[test]
fn a_kill_says_whether_a_restart_follows() {
    for (policy, name, alive, expect) in [
        ("OnFailure", "c", &["c"][..], "Container c failed liveness probe, will be restarted"),
        ("Never", "c", &["c", "d"], "Container c failed liveness probe"),
        ("Never", "c", &["c", "side"], "Stopping container c"),
        ("Never", "side", &["c", "side"], "Init container side failed liveness probe"),
    ] {
        let spec = json!({"restartPolicy": policy, "initContainers": [{"name": "side", "restartPolicy": "Always"}],
            "containers": [{"name": "c"}, {"name": "d"}]});
        let mut state = State::new(pod(spec), at(0));
        state.view =
            view(alive.iter().map(|name| instance(name, 0, InstanceState::Running, 0, at(0))).collect());
        assert_eq!(containers::kill_message(&state, name, "failed liveness probe"), expect);
    }
}
