//! Tests of the scheduling queue: examples, and a model of any sequence of steps.

use std::time::Duration;

use proptest::prelude::{Strategy, any, prop_assert, prop_assert_eq, prop_oneof, proptest};

use super::{Backoff, Queue, QueueState};
use crate::event::Event;
use crate::testing::{node_info, pod};

const fn at(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

#[test]
fn important_and_old_pods_go_first() {
    let mut queue = Queue::default();
    queue.set(pod("late").pending(), at(2));
    queue.set(pod("early").pending(), at(1));
    queue.set(pod("vip").priority(5).pending(), at(3));
    queue.set(pod("gated").gate("g").pending(), at(0));
    let order: Vec<String> = std::iter::from_fn(|| queue.pop(at(3))).map(|p| p.name().to_owned()).collect();
    assert_eq!(order, ["vip", "early", "late"]);
    queue.set(pod("gated").pending(), at(4));
    assert_eq!(queue.pop(at(4)).unwrap().name(), "gated");
}

#[test]
fn events_requeue_only_pods_that_they_may_help() {
    let mut queue = Queue::default();
    queue.set(pod("p").cpu("2").pending(), at(0));
    queue.pop(at(0)).unwrap();
    queue.unschedulable("p", ["NodeResourcesFit"].into(), at(0));
    queue.event(&Event::NodeAdded(node_info("small", "1")), at(5));
    assert_eq!(queue.lengths().unschedulable, 1);
    queue.event(&Event::NodeAdded(node_info("big", "4")), at(5));
    assert_eq!(queue.pop(at(5)).unwrap().name(), "p");
}

#[test]
fn a_new_term_retries_unschedulable_pods() {
    let mut queue = Queue::default();
    queue.set(pod("p").pending(), at(0));
    queue.pop(at(0)).unwrap();
    queue.unschedulable("p", ["NodeAffinity"].into(), at(0));
    queue.recover(at(5));
    assert_eq!(queue.pop(at(5)).unwrap().name(), "p");
}

#[test]
fn back_off_grows_to_ten_seconds() {
    let seconds: Vec<u64> = (1..=6).map(|n| Backoff::default().after(n).as_secs()).collect();
    assert_eq!(seconds, [1, 2, 4, 8, 10, 10]);
    let mut queue = Queue::default();
    queue.set(pod("p").pending(), at(0));
    queue.pop(at(0)).unwrap();
    queue.failed("p", at(0));
    assert!(queue.pop(Duration::from_millis(999)).is_none());
    assert_eq!(queue.next_wake(), Some(at(1)));
    assert!(queue.pop(at(1)).is_some());
}

#[test]
fn events_during_an_attempt_cause_a_retry() {
    let mut queue = Queue::default();
    queue.set(pod("p").cpu("1").pending(), at(0));
    queue.pop(at(0)).unwrap();
    queue.event(&Event::NodeAdded(node_info("n", "4")), at(0));
    queue.unschedulable("p", ["NodeResourcesFit"].into(), at(0));
    assert!(queue.pop(at(1)).is_some());
}

#[test]
fn own_status_changes_do_not_wake() {
    let mut queue = Queue::default();
    queue.set(pod("p").pending(), at(0));
    queue.pop(at(0)).unwrap();
    queue.unschedulable("p", ["NodeAffinity"].into(), at(0));
    queue.set(pod("p").phase("Pending").pending(), at(60));
    assert_eq!(queue.lengths().unschedulable, 1);
    queue.set(pod("p").label("a", "b").pending(), at(60));
    assert_eq!(queue.lengths().active, 1);
    assert!(queue.pop(at(60)).is_some());
}

#[derive(Clone, Debug)]
enum Step {
    Set(u8, bool),
    Remove(u8),
    Pop,
    Unschedulable(u8),
    Failed(u8),
    Happens,
    Recover,
    Pass(u16),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        (0u8..6, any::<bool>()).prop_map(|(p, gated)| Step::Set(p, gated)),
        (0u8..6).prop_map(Step::Remove),
        any::<u8>().prop_map(|_| Step::Pop),
        (0u8..6).prop_map(Step::Unschedulable),
        (0u8..6).prop_map(Step::Failed),
        any::<u8>().prop_map(|_| Step::Happens),
        any::<u8>().prop_map(|_| Step::Recover),
        (0u16..20_000).prop_map(Step::Pass),
    ];
    proptest::collection::vec(step, 0..80)
}

fn perform(queue: &mut Queue, step: &Step, now: &mut Duration) {
    match step {
        Step::Set(p, gated) => {
            let name = format!("p{p}");
            let pod = if *gated { pod(&name).gate("g") } else { pod(&name) };
            queue.set(pod.pending(), *now);
        }
        Step::Remove(p) => queue.remove(&format!("p{p}")),
        Step::Pop => drop(queue.pop(*now)),
        Step::Unschedulable(p) => queue.unschedulable(&format!("p{p}"), ["NodeAffinity"].into(), *now),
        Step::Failed(p) => queue.failed(&format!("p{p}"), *now),
        Step::Happens => queue.event(&Event::Other, *now),
        Step::Recover => queue.recover(*now),
        Step::Pass(millis) => *now += Duration::from_millis(u64::from(*millis)),
    }
}

proptest! {
    #[test]
    fn no_pod_is_ever_lost(steps in steps()) {
        let (mut queue, mut now) = (Queue::default(), Duration::ZERO);
        let mut present = std::collections::BTreeSet::new();
        for step in &steps {
            perform(&mut queue, step, &mut now);
            match step {
                Step::Set(p, _) => { present.insert(format!("p{p}")); }
                Step::Remove(p) => { present.remove(&format!("p{p}")); }
                _ => {}
            }
            let in_flight = queue.pods.values().filter(|e| e.state == QueueState::InFlight).count();
            let l = queue.lengths();
            prop_assert_eq!(l.active + l.backoff + l.unschedulable + l.gated + in_flight, present.len());
        }
        queue.recover(now);
        now += Duration::from_secs(600);
        let free = queue.pods.values().filter(|e| !e.pod.gated()).count();
        let popped = std::iter::from_fn(|| queue.pop(now)).count();
        prop_assert_eq!(popped, free);
        prop_assert!(queue.pods.len() == present.len());
    }
}
