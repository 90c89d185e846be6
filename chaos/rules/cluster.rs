//! The rules about controllers, the scheduler and kubelets.
//!
//! A state that is sampled several times is reported once.

use std::collections::{HashMap, HashSet};

use super::facts::Facts;
use super::tally::Tally;
use crate::history::{Binding, Container, DeletionState, FencedWrite, JobCount, Term, Time, seconds};

/// Returns the records that no restore from a snapshot affects, each with its era: the number of restores
/// before it.
pub(super) fn judged<'h, T>(facts: &Facts<'_>, records: &'h [T], at: fn(&T) -> Time) -> Vec<(usize, &'h T)> {
    records.iter().filter_map(|record| Some((facts.restores.era(at(record))?, record))).collect()
}

/// An observation as a line of evidence.
pub(super) fn line(at: Time, text: String) -> String {
    format!("{:.4} s: {text}", seconds(at))
}

/// Returns the pairs of items that have the same name but are not equal. Each item is compared only with the
/// first item that has its name.
fn conflicts<T: PartialEq>(items: &[T], name: fn(&T) -> &str) -> impl Iterator<Item = (&T, &T)> {
    let mut firsts = HashMap::new();
    items
        .iter()
        .map(move |item| (*firsts.entry(name(item)).or_insert(item), item))
        .filter(|(first, item)| first != item)
}

pub(super) fn fencing(facts: &Facts<'_>, tally: &mut Tally) {
    // Order the leadership terms by era and revision, and keep only the terms whose epoch is higher than all
    // earlier epochs of the same era.
    let mut terms = judged(facts, &facts.history.terms, |term| term.at);
    terms.sort_by_key(|&(era, term)| (era, term.revision));
    terms.dedup_by(|later, earlier| later.0 == earlier.0 && later.1.epoch <= earlier.1.epoch);
    for (era, write) in judged(facts, &facts.history.fenced_writes, |write| write.at) {
        tally.checked += 1;
        let FencedWrite { at, epoch, revision: Some(revision) } = *write else { continue };
        let earlier = &terms[..terms.partition_point(|&(of, term)| (of, term.revision) < (era, revision))];
        if let Some(&(_, term)) = earlier.last().filter(|&&(of, term)| of == era && term.epoch > epoch) {
            let Term { holder, epoch: newer, revision: since, .. } = term;
            let deposed = line(term.at, format!("{holder} began epoch {newer} at version {since}"));
            let accepted = line(at, format!("a write of epoch {epoch} got version {revision}"));
            let message = format!("a write of epoch {epoch} was accepted after epoch {newer} had begun");
            tally.report(at, message, &[&deposed, &accepted]);
        }
    }
}

pub(super) fn never_two(facts: &Facts<'_>, tally: &mut Tally) {
    let mut reported = HashSet::new();
    for (_, sample) in judged(facts, &facts.history.containers, |sample| sample.at) {
        tally.checked += 1;
        let runs = |Container { host, id, .. }: &Container| {
            line(sample.at, format!("container {id} runs on {host}"))
        };
        for (one, other) in conflicts(&sample.running, |container| &container.pod) {
            if reported.insert((one.id.as_str().min(&other.id), one.id.as_str().max(&other.id))) {
                let message = format!("two containers of pod {} run at the same time", one.pod);
                tally.report(sample.at, message, &[&runs(one), &runs(other)]);
            }
        }
    }
}

pub(super) fn unique_assignment(facts: &Facts<'_>, tally: &mut Tally) {
    let mut reported = HashSet::new();
    for (_, sample) in judged(facts, &facts.history.holdings, |sample| sample.at) {
        tally.checked += 1;
        for ((address, one), (_, other)) in conflicts(&sample.held, |(address, _)| address) {
            if reported.insert((address, one.min(other), one.max(other))) {
                let holds = |holder| line(sample.at, format!("{holder} has {address}"));
                tally.report(sample.at, format!("two objects have {address}"), &[&holds(one), &holds(other)]);
            }
        }
    }
    let mut latest = HashMap::new();
    for (era, binding) in judged(facts, &facts.history.bindings, |binding| binding.at) {
        tally.checked += 1;
        if let Some(earlier) =
            latest.insert((era, &binding.pod), binding).filter(|it| it.node != binding.node)
        {
            let bound = |binding: &Binding| line(binding.at, format!("bound to {}", binding.node));
            let message = format!("the pod with UID {} was bound to two nodes", binding.pod);
            tally.report(binding.at, message, &[&bound(earlier), &bound(binding)]);
        }
    }
}

pub(super) fn job_count(facts: &Facts<'_>, tally: &mut Tally) {
    for (_, job) in judged(facts, &facts.history.jobs, |job| job.at) {
        tally.checked += 1;
        let JobCount { at, ref name, succeeded, failed, pods, succeeded_pods, succeeded_while_deleted } =
            *job;
        let problem = if succeeded + failed > pods {
            "more pods than it had"
        } else if succeeded > succeeded_pods {
            "more successes than its pods had"
        } else if succeeded + succeeded_while_deleted < succeeded_pods {
            "fewer successes than its pods had"
        } else {
            continue;
        };
        let status = line(at, format!("the status has {succeeded} succeeded and {failed} failed"));
        let actual = format!(
            "of {pods} pods, {succeeded_pods} succeeded, {succeeded_while_deleted} of them while deleted"
        );
        tally.report(at, format!("Job {name} counted {problem}"), &[&status, &line(at, actual)]);
    }
}

pub(super) fn live_owners(facts: &Facts<'_>, tally: &mut Tally) {
    let mut reported = HashSet::new();
    for (_, dependent) in judged(facts, &facts.history.dependents, |dependent| dependent.at) {
        tally.checked += 1;
        let problem = match dependent.life {
            DeletionState::Gone => "was removed although it has a finalizer",
            DeletionState::Terminating if !dependent.orphaned => "is being deleted although its owner exists",
            DeletionState::Terminating | DeletionState::Alive => continue,
        };
        if reported.insert(&dependent.name) {
            tally.report(dependent.at, format!("{} {problem}", dependent.name), &[]);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Containers, Dependent, Holdings, SECOND};
    use crate::rules::testing::{Script, fault};

    #[test]
    fn a_write_is_rejected_once_a_later_epoch_has_begun() {
        let term = |epoch, revision| Term { at: 0, holder: "a".into(), epoch, revision };
        let write = |epoch, revision| FencedWrite { at: 60 * SECOND, epoch, revision };
        let terms = || Script::new().with(term(2, 20)).with(term(1, 10));
        terms().with(write(1, Some(19))).with(write(1, None)).with(write(2, Some(21))).obeys("fencing");
        terms().with(write(1, Some(21))).violates("fencing", "after epoch 2");
        terms().with(fault("restore", 1, 2)).with(write(1, Some(21))).obeys("fencing");
    }

    #[test]
    fn a_pod_has_one_container() {
        let container =
            |(pod, id): (&str, &str)| Container { pod: pod.into(), host: "w1".into(), id: id.into() };
        let sample = |running: [_; 2]| Containers { at: 0, running: running.map(container).into() };
        let twice = || sample([("db-0", "a"), ("db-0", "b")]);
        Script::new().with(sample([("db-0", "a"), ("db-1", "b")])).obeys("never-two");
        Script::new().with(twice()).with(twice()).violates("never-two", "db-0");
        Script::new().with(twice()).with(fault("restore", 0, 1)).obeys("never-two");
    }

    #[test]
    fn an_address_has_one_holder_and_a_pod_one_node() {
        const RULE: &str = "unique-assignment";
        let held = |holders: [&str; 2]| Holdings {
            at: 0,
            held: holders.map(|it| ("30080".into(), it.into())).into(),
        };
        Script::new().with(held(["a", "a"])).with(held(["b", "b"])).obeys(RULE);
        Script::new().with(held(["a", "b"])).with(held(["b", "a"])).violates(RULE, "30080");
        let bound = |at, node: &str| Binding { at: at * SECOND, pod: "uid".into(), node: node.into() };
        let first = || Script::new().with(bound(0, "w1"));
        first().with(bound(60, "w1")).obeys(RULE);
        first().with(bound(60, "w2")).violates(RULE, "two nodes");
        first().with(bound(60, "w2")).with(fault("restore", 1, 2)).obeys(RULE);
    }

    #[test]
    fn a_job_counts_each_pod_once() {
        let pods = JobCount { pods: 5, succeeded_pods: 4, succeeded_while_deleted: 1, ..JobCount::default() };
        let job = |succeeded, failed| Script::new().with(JobCount { succeeded, failed, ..pods.clone() });
        job(4, 1).obeys("job-count");
        job(3, 2).obeys("job-count");
        job(4, 2).violates("job-count", "more pods");
        job(5, 0).violates("job-count", "more successes");
        job(2, 0).violates("job-count", "fewer successes");
    }

    #[test]
    fn a_dependent_outlives_its_owner_and_its_finalizer() {
        let seen = |orphaned, life| Script::new().with(Dependent { at: 0, name: "a".into(), orphaned, life });
        seen(false, DeletionState::Alive).obeys("live-owners");
        seen(true, DeletionState::Terminating).obeys("live-owners");
        seen(false, DeletionState::Terminating).violates("live-owners", "its owner exists");
        seen(true, DeletionState::Gone).violates("live-owners", "finalizer");
    }
}
