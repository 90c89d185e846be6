//! The rule `complete-lists`: a list has exactly the versions that were current at its revision.
//!
//! Whether that revision is recent enough is a matter for `linearizable` and `monotonic-versions`.

use std::collections::HashSet;

use super::chain::Chain;
use super::facts::{Facts, Lists, list_revision, versions};
use super::tally::Tally;
use crate::history::{ANCHOR, Call, Version};

pub(super) fn check(facts: &Facts<'_>, tally: &mut Tally) {
    let mut calls: Vec<_> =
        facts.calls.iter().copied().filter(|call| list_revision(call).is_some()).collect();
    calls.sort_by_key(|list| revision(list));
    tally.checked = calls.len();
    for list in &calls {
        check_items(facts, list, tally);
    }
    let lists = Lists::new(calls);
    for (&key, chain) in facts.chains.iter().filter(|&(&key, _)| key != ANCHOR) {
        check_omissions(key, chain, &lists, tally);
    }
}

fn revision(list: &Call) -> u64 {
    list_revision(list).unwrap_or_default()
}

fn check_items(facts: &Facts<'_>, list: &Call, tally: &mut Tally) {
    let mut keys = HashSet::new();
    for &item in versions(list) {
        if !keys.insert(item.key) {
            tally.report(list.end, format!("a list has k{} twice", item.key), &[list]);
        } else if let Some(chain) = facts.chain(item.key, list.end) {
            check_item(chain, list, item, tally);
        }
    }
    if !keys.contains(&ANCHOR) {
        tally.report(list.end, format!("a list lacks k{ANCHOR}, which exists throughout the run"), &[list]);
    }
}

fn check_item(chain: &Chain<'_>, list: &Call, item: Version, tally: &mut Tally) {
    let revision = revision(list);
    let message = |reason| {
        format!("a list at version {revision} has k{} at version {}, but {reason}", item.key, item.revision)
    };
    if let Err(why) = chain.explain_version(item, list.end) {
        tally.report(list.end, message(why.reason), &why.evidence(list));
    } else if item.revision > revision {
        tally.report(list.end, message("that is newer than the list"), &[list]);
    } else if let Some(next) = chain.after(item.revision).filter(|next| next.revision <= revision) {
        tally.report(list.end, message("that had been replaced"), &[&next.witness, list]);
    }
}

/// Reports the lists that omit `key` although it existed at their revision. A key exists from its first
/// version until its deletion, and the deletion comes after every known version.
fn check_omissions(key: u64, chain: &Chain<'_>, lists: &Lists<'_>, tally: &mut Tally) {
    let Some(first) = chain.versions().next() else { return };
    let since = lists.calls.partition_point(|list| revision(list) < first.revision);
    for list in lists.omitting(key, since..lists.calls.len()).filter(|list| chain.is_judged(list.end)) {
        let revision = revision(list);
        if chain.after(revision).is_some() || chain.delete_by(list.end).is_none() {
            let message = format!("a list at version {revision} lacks k{key}, which existed at that version");
            tally.report(list.end, message, &[&first.witness, list]);
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::rules::testing::{Script, TIMED_OUT, deleted};

    const RULE: &str = "complete-lists";

    fn updated() -> Script {
        Script::new().create(1, 10).update(1, 10, 20)
    }

    #[test]
    fn a_cached_list_may_be_old_but_not_empty() {
        updated().list(9, &[]).cached().list(19, &[(1, 10)]).cached().list(20, &[(1, 20)]).obeys(RULE);
        updated().list(9, &[]).cached().emptied().violates(RULE, "lacks k0");
    }

    #[test]
    fn a_list_has_the_versions_of_its_revision() {
        updated().list(10, &[]).cached().violates(RULE, "lacks k1");
        updated().list(20, &[(1, 10)]).cached().violates(RULE, "had been replaced");
        updated().list(19, &[(1, 20)]).cached().violates(RULE, "newer than the list");
        updated().list(21, &[(1, 21)]).cached().violates(RULE, "no client wrote");
        updated().list(20, &[(1, 20), (1, 20)]).violates(RULE, "k1 twice");
    }

    #[test]
    fn a_deletion_is_at_any_later_revision_until_a_watch_shows_it() {
        let undecided = || updated().delete(1, 20).answered(TIMED_OUT);
        undecided().list(25, &[(1, 20)]).list(26, &[]).obeys(RULE);
        undecided().list(26, &[]).watch(20, &[deleted(1, 27)]).violates(RULE, "lacks k1");
        undecided().list(27, &[(1, 20)]).watch(20, &[deleted(1, 27)]).violates(RULE, "had been replaced");
    }
}
