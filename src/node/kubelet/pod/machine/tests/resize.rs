//! Tests of in-place resizes.

use super::*;

fn cpu(amount: &str) -> serde_json::Value {
    serde_json::json!({"requests": {"cpu": amount}})
}

fn sized(amount: &str, policy: &str) -> Arc<Pod> {
    let policy = serde_json::json!([{"resourceName": "cpu", "restartPolicy": policy}]);
    pod(serde_json::json!({"containers":
        [{"name": "c", "image": "i", "resources": cpu(amount), "resizePolicy": policy}]}))
}

#[test]
fn a_resize_is_allocated_then_actuated_then_reported() {
    let begin = |policy: &str| {
        let up = view(vec![instance("c", 0, InstanceState::Running, 0, at(0))]);
        let (mut state, _) = running(sized("1", policy), vec![]);
        finish(&mut state, Operation::Start("c".into()), up, at(1));
        assert!(step(&mut state, Event::Pod(sized("1000m", policy)), at(2)).is_empty());
        assert_eq!(names(&step(&mut state, Event::Pod(sized("2", policy)), at(2))), ["Allocate"]);
        state
    };
    let has = |state: &State| {
        let to = |resources| serde_json::to_value(resources).unwrap();
        (to(&state.actuated["c-0"]), to(&state.allocated["c"]))
    };
    let refused = |reason: &str| Event::Allocated(Some(Failure::new(reason, "why")));
    let mut state = begin("NotRequired");
    assert_eq!(names(&step(&mut state, refused("Deferred"), at(2))), ["ResizeDeferred"]);
    assert_eq!(has(&state), (cpu("1"), cpu("1")));
    assert!(step(&mut state, Event::Tick, at(3)).is_empty());
    assert_eq!(names(&step(&mut state, Event::Tick, at(4))), ["Allocate"]);
    assert!(step(&mut state, refused("Deferred"), at(4)).is_empty(), "the event is recorded once");
    // A container that starts while the resize is deferred gets the allocated resources.
    assert_eq!(
        serde_json::to_value(&state.allocated_pod().spec.as_ref().unwrap().containers[0].resources).unwrap(),
        cpu("1")
    );
    assert_eq!(names(&step(&mut state, Event::Allocated(None), at(6))), ["ResizeStarted", "Resize"]);
    assert_eq!(has(&state), (cpu("1"), cpu("2")));
    let failed = || Event::Done(Operation::Resize, Err(Failure::new("Error", "why")));
    assert_eq!(names(&step(&mut state, failed(), at(7))), ["ResizeError"]);
    assert_eq!(names(&step(&mut state, Event::Tick, at(8))), ["Resize"]);
    let commands = step(&mut state, Event::Done(Operation::Resize, Ok(())), at(9));
    let [Command::Event { reason: "ResizeCompleted", message, .. }] = &commands[..] else {
        panic!("{commands:?}")
    };
    assert_eq!(
        message,
        r#"Pod resize completed: {"containers":[{"name":"c","resources":{"requests":{"cpu":"2"}}}],"generation":0}"#
    );
    assert_eq!((has(&state), state.resize_rejection.is_none()), ((cpu("2"), cpu("2")), true));

    let mut state = begin("RestartContainer");
    assert_eq!(names(&step(&mut state, Event::Allocated(None), at(2))), ["ResizeStarted", "Resize"]);
    let commands = step(&mut state, Event::Done(Operation::Resize, Ok(())), at(3));
    assert_eq!(stops(&commands), [("c", 30)]);
    let dead = view(vec![instance("c", 0, InstanceState::Exited, 0, at(4))]);
    let commands = finish(&mut state, Operation::Stop("c-0".into()), dead, at(4));
    assert_eq!(commands, [start("c", 1)]);
    let up = view(vec![instance("c", 1, InstanceState::Running, 0, at(5))]);
    let commands = finish(&mut state, Operation::Start("c".into()), up, at(5));
    assert_eq!(names(&commands), ["ResizeCompleted"]);
}

#[test]
fn an_infeasible_resize_holds_up_no_other() {
    let ask = |state: &mut State, generation: i64, amount: &str| {
        let mut pod = (*sized(amount, "NotRequired")).clone();
        pod.metadata.generation = Some(generation);
        step(state, Event::Pod(Arc::new(pod)), at(2))
    };
    let failure = |reason: &str| Failure::new(reason, "why");
    let infeasible = || Event::Allocated(Some(failure("Infeasible")));
    let (mut state, _) = running(sized("1", "NotRequired"), vec![]);
    let up = view(vec![instance("c", 0, InstanceState::Running, 0, at(0))]);
    finish(&mut state, Operation::Start("c".into()), up, at(1));
    for (generation, amount) in [(2, "99"), (3, "98")] {
        assert_eq!(names(&ask(&mut state, generation, amount)), ["Allocate"]);
        assert_eq!(names(&step(&mut state, infeasible(), at(2))), ["ResizeInfeasible"]);
        assert_eq!((state.wake, state.deferred_since()), (None, None), "it is in no queue");
    }
    assert_eq!(names(&ask(&mut state, 4, "2")), ["Allocate"]);
    assert_eq!(names(&step(&mut state, Event::Allocated(None), at(2))), ["ResizeStarted", "Resize"]);

    // An allocated resize is retried and completed while a later request is pending.
    assert_eq!(names(&ask(&mut state, 5, "99")), ["Allocate"]);
    step(&mut state, infeasible(), at(2));
    step(&mut state, Event::Done(Operation::Resize, Err(failure("Error"))), at(3));
    let host = crate::context::Host { ips: Vec::new(), runtime: "r".into() };
    let conditions = crate::pod::status::generate(&state, &host, wall(3)).conditions.unwrap();
    let about = |kind: &str| conditions.iter().find(|one| one.type_ == kind).unwrap().observed_generation;
    assert_eq!((about("PodResizePending"), about("PodResizeInProgress")), (Some(5), Some(4)));
    assert_eq!(names(&step(&mut state, Event::Tick, at(9))), ["Resize"]);
    let commands = step(&mut state, Event::Done(Operation::Resize, Ok(())), at(9));
    let [Command::Event { reason: "ResizeCompleted", message, .. }] = &commands[..] else {
        panic!("{commands:?}")
    };
    assert!(message.ends_with(r#"{"cpu":"2"}}}],"generation":4}"#), "{message}");
    assert!(
        state.resize_rejection.is_some()
            && ask(&mut state, 6, "2").is_empty()
            && state.resize_rejection.is_none()
    );
}

#[test]
fn allocations_survive_a_kubelet_restart() {
    let mut pod = (*sized("4", "NotRequired")).clone();
    let container = serde_json::json!({"name": "c", "containerID": "containerd://c-0", "image": "i", "imageID": "i",
        "ready": true, "restartCount": 0, "resources": cpu("1"), "allocatedResources": {"cpu": "2"}});
    pod.status = serde_json::from_value(serde_json::json!({"containerStatuses": [container]})).unwrap();
    let state = State::new(Arc::new(pod), at(0));
    assert_eq!(serde_json::to_value(&state.allocated["c"]).unwrap(), cpu("2"));
}

#[test]
fn a_container_that_the_status_lacks_is_not_resized_after_a_kubelet_restart() {
    let mut state = State::new(sized("1", "RestartContainer"), at(0));
    step(&mut state, Event::Seen(view(vec![instance("c", 0, InstanceState::Running, 0, at(0))])), at(0));
    assert_eq!(step(&mut state, Event::Done(Operation::Volumes, Ok(())), at(0)), []);
}
