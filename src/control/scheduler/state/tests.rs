//! Tests of the state, driven by informer events step by step.

use std::time::Duration;

use super::{Action, State};
use crate::testing::{MakePod, node, pod};

const NOW: Duration = Duration::ZERO;

fn state() -> State {
    State::new(super::Settings::default())
}

fn add(state: &mut State, pod: &MakePod) {
    state.pod(None, Some(&pod.clone().info()), NOW);
}

fn bound(state: &mut State) -> Option<(String, String)> {
    match state.step(0, NOW)? {
        Action::Bind { pod, node, .. } => Some((pod.name().to_owned(), node)),
        Action::Refuse { .. } | Action::Consult { .. } | Action::Preempt { .. } | Action::Wait { .. } => None,
    }
}

#[test]
fn a_pod_is_bound_once() {
    let mut state = state();
    state.node(None, Some(&node("w1").build()), NOW);
    add(&mut state, &pod("p"));
    assert_eq!(bound(&mut state), Some(("p".to_owned(), "w1".to_owned())));
    // The informer lags: it still shows the pod as unbound.
    add(&mut state, &pod("p").label("a", "b"));
    assert!(state.step(0, NOW).is_none());
    add(&mut state, &pod("p").on("w1"));
    assert!(state.queue.history("p").is_none());
}

#[test]
fn a_failed_binding_is_tried_again() {
    let mut state = state();
    state.node(None, Some(&node("w1").cpu("1").build()), NOW);
    add(&mut state, &pod("p").cpu("1"));
    assert!(bound(&mut state).is_some());
    state.on_binding_failed("p", NOW);
    assert!(state.step(0, NOW).is_none(), "it waits out its back-off");
    let later = Duration::from_secs(1);
    assert!(matches!(state.step(0, later), Some(Action::Bind { .. })));
}

#[test]
fn a_new_term_starts_over() {
    let mut state = state();
    state.node(None, Some(&node("w1").cpu("1").build()), NOW);
    add(&mut state, &pod("p").cpu("1"));
    assert!(bound(&mut state).is_some());
    state.recover(NOW);
    assert!(matches!(state.step(0, Duration::from_secs(1)), Some(Action::Bind { .. })));
}

#[test]
fn others_pods_are_left_alone() {
    let mut state = state();
    add(&mut state, &pod("p").set("/spec/schedulerName", "other"));
    add(&mut state, &pod("q").set("/metadata/deletionTimestamp", "2026-01-01T00:00:00Z"));
    assert!(state.step(0, NOW).is_none());
}

#[test]
fn a_preemption_that_deleted_no_victim_is_retried() {
    let interruptions: [fn(&mut State); 2] =
        [|state| state.recover(NOW), |state| state.queue.retry("vip", NOW)];
    for interrupt in interruptions {
        let mut state = state();
        state.node(None, Some(&node("w1").cpu("1").build()), NOW);
        add(&mut state, &pod("small").cpu("1").on("w1"));
        add(&mut state, &pod("vip").cpu("1").priority(9));
        assert!(matches!(state.step(0, NOW), Some(Action::Refuse { plan: Some(_), .. })));
        interrupt(&mut state);
        assert!(state.step(0, NOW).is_none(), "it backs off");
        assert!(matches!(state.step(0, Duration::from_secs(1)), Some(Action::Refuse { plan: Some(_), .. })));
    }
}

#[test]
fn preemption_waits_for_its_victims() {
    let mut state = state();
    state.node(None, Some(&node("w1").cpu("1").build()), NOW);
    let victim = pod("small").cpu("1").on("w1");
    add(&mut state, &victim);
    add(&mut state, &pod("vip").cpu("1").priority(9));
    let Some(Action::Refuse { plan: Some(plan), .. }) = state.step(0, NOW) else { panic!("no plan") };
    assert_eq!((plan.node.as_str(), plan.victims[0].name()), ("w1", "small"));
    state.pod(Some(&victim.info()), None, NOW);
    add(&mut state, &pod("usurper").cpu("1"));
    assert!(matches!(state.step(0, NOW), Some(Action::Refuse { .. })), "the room is the vip's");
    let later = Duration::from_secs(1);
    assert!(matches!(state.step(0, later), Some(Action::Bind { pod, .. }) if pod.name() == "vip"));
}

/// Binds `pods` pods, with bindings that fail until `end`. Returns the number of failures, and the time from `end`
/// until the last pod is bound.
fn bind_after(pods: usize, end: Duration, fail: fn(&mut State, &str, Duration)) -> (u64, Duration) {
    let (mut state, mut now, mut failures) = (state(), NOW, 0);
    state.node(None, Some(&node("w1").build()), NOW);
    (0..pods).for_each(|number| add(&mut state, &pod(&number.to_string())));
    loop {
        while let Some(Action::Bind { pod: pending, .. }) = state.step(0, now) {
            if now < end {
                fail(&mut state, pending.uid(), now);
                failures += 1;
            } else {
                state.pod(None, Some(&pod(pending.name()).on("w1").info()), now);
            }
        }
        let Some(next) = state.queue.next_wake() else { return (failures, now - end) };
        now = next;
    }
}

#[test]
fn pods_are_bound_soon_after_an_outage_and_rejected_pods_back_off() {
    for (pods, seconds) in [(1, 26), (30, 26), (30, 206), (2, 86_406)] {
        let (failures, late) = bind_after(pods, Duration::from_secs(seconds), State::on_binding_stalled);
        assert!(late <= Duration::from_secs(2), "{late:?} after {seconds} s");
        assert!(failures <= pods as u64 * (5 + seconds / 10) + seconds / 2 + 1, "{failures} in {seconds} s");
    }
    assert_eq!(bind_after(1, Duration::from_secs(26), State::on_binding_failed), (6, Duration::from_secs(9)));
}

#[test]
fn a_huge_request_fits_nowhere_and_frees_only_itself() {
    let mut state = state();
    state.node(None, Some(&node("w1").cpu("1").build()), NOW);
    add(&mut state, &pod("pending").cpu("1e30"));
    assert_eq!(bound(&mut state), None);
    add(&mut state, &pod("full").cpu("1").on("w1"));
    let huge = pod("huge").cpu("1e30").on("w1");
    add(&mut state, &huge);
    state.pod(Some(&huge.info()), None, NOW);
    add(&mut state, &pod("next").cpu("1"));
    assert!(matches!(state.step(0, NOW), Some(Action::Refuse { pod, .. }) if pod.name() == "next"));
}
