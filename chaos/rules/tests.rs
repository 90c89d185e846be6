//! Judges simulated histories: correct ones must pass, and each planted bug must be caught by its rule.

use super::facts::{FINAL_READS, versions};
use super::judge;
use super::simulation::Simulation;
use crate::history::{Call, Change, History, Outcome, Request};

const STEPS: usize = 2000;

/// The rules that a history violates, except those that need records of a real cluster.
fn violated(history: &History) -> Vec<&'static str> {
    let names =
        judge(history).into_iter().filter(|finding| finding.count > 0).map(|finding| finding.rule.name);
    names.filter(|name| !["convergence", "enough-load"].contains(name)).collect()
}

/// Asserts that a bug violates exactly these rules in every history.
#[track_caller]
fn assert_caught(plant: fn(&mut History) -> Option<()>, rules: &[&str]) {
    for seed in 0..20 {
        let mut history = Simulation::new(seed).run(STEPS).finish();
        plant(&mut history).expect("the history has a place for the bug");
        assert_eq!(violated(&history), rules, "seed {seed}");
    }
}

#[test]
fn a_correct_store_violates_no_rule() {
    for seed in 0..100 {
        let history = Simulation::new(seed).run(STEPS).finish();
        assert!(history.calls.iter().any(Call::is_undecided_write));
        assert_eq!(violated(&history), [""; 0], "seed {seed}");
    }
}

#[test]
fn a_restore_loses_writes_legally_only_if_it_is_recorded() {
    for seed in 0..50 {
        let mut history =
            Simulation::new(seed).run(500).restore(300).run(1000).restore(300).run(1000).finish();
        assert_eq!(violated(&history), [""; 0], "seed {seed}");
        history.faults.clear();
        assert!(violated(&history).contains(&"durable"), "seed {seed}");
    }
}

#[test]
fn a_lost_write_is_caught() {
    let lose_key = |history: &mut History| {
        let (earlier, last) = history.calls.split_at(history.calls.len() - FINAL_READS);
        let is_deleted = |key| earlier.iter().any(|call| call.request.key() == Some(key) && is_delete(call));
        let written = earlier.iter().filter(|call| call.is_acknowledged_write()).flat_map(versions);
        let key = written.rev().map(|version| version.key).find(|&key| !is_deleted(key))?;
        assert!(last.iter().all(|list| versions(list).iter().any(|item| item.key == key)));
        for list in history.calls.iter_mut().rev().take(FINAL_READS) {
            let Outcome::List { items, .. } = &mut list.outcome else { return None };
            items.retain(|item| item.key != key);
        }
        Some(())
    };
    assert_caught(lose_key, &["durable", "linearizable", "complete-lists"]);
}

fn is_delete(call: &Call) -> bool {
    matches!(call.request, Request::Delete { .. })
}

#[test]
fn a_stale_read_is_caught() {
    let read_replaced_version = |history: &mut History| {
        let calls = &history.calls;
        let (index, stale) = calls.iter().enumerate().find_map(|(index, get)| {
            let Request::Get { key } = get.request else { return None };
            let writes = calls.iter().filter(|write| write.is_acknowledged_write() && write.end < get.start);
            let known: Vec<_> = writes.flat_map(versions).filter(|version| version.key == key).collect();
            (known.len() > 1)
                .then(|| known.into_iter().min_by_key(|it| it.revision).map(|&it| (index, it)))?
        })?;
        history.calls[index].outcome = Outcome::Object(stale);
        Some(())
    };
    assert_caught(read_replaced_version, &["linearizable"]);
}

#[test]
fn a_dropped_event_is_caught() {
    let drop_event = |history: &mut History| {
        let acknowledged =
            |revision| history.calls.iter().flat_map(versions).any(|it| it.revision == revision);
        history.watches.iter_mut().find_map(|watch| {
            let (_, followed) = watch.events.split_last()?;
            let index =
                followed.iter().position(|it| it.change != Change::Bookmark && acknowledged(it.revision))?;
            watch.events.remove(index);
            Some(())
        })
    };
    assert_caught(drop_event, &["watch-replay"]);
}

#[test]
fn an_empty_cached_list_is_caught() {
    let empty_list = |history: &mut History| {
        history.calls.iter_mut().find(|call| call.request == Request::CachedList).map(|list| {
            list.outcome = Outcome::List { revision: 0, items: Vec::new() };
        })
    };
    assert_caught(empty_list, &["complete-lists"]);
}
