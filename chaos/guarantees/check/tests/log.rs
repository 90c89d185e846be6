//! Checks small fixed histories with their commit logs: unobserved writes, leases, and reads in a transaction.

use super::histories::{call, compact, delete, kv, put, read, refused, unknown};
use crate::history::{Answer, Call, History, Kv, Request, Span, Write};
use crate::{CommitLog, Rule, check_with_log};

/// Asserts that exactly `rules` are violated. `log` has the changes from revision 2 on.
fn expect(name: &str, calls: Vec<Call>, log: &[&[Kv]], rules: &[Rule]) {
    let log: CommitLog = (2..).zip(log.iter().map(|kvs| kvs.to_vec())).collect();
    let found = check_with_log(&History { calls, ..History::default() }, &log);
    let reported = |rule: &Rule| found.iter().any(|violation| violation.rule == *rule);
    let same = rules.iter().all(reported) && found.iter().all(|violation| rules.contains(&violation.rule));
    assert!(same, "{name}: {found:#?}");
}

#[test]
fn the_log_must_match_the_requests() {
    let one = || kv("a", "1", 2, 2, 1);
    let first = || put((1, 2), "a", "1", 2, None);
    expect("acknowledged", vec![first()], &[&[one()]], &[]);
    expect("lost", vec![first()], &[], &[Rule::Applied]);
    expect("a wrong version", vec![first()], &[&[kv("a", "1", 2, 2, 2)]], &[Rule::Applied]);
    expect("a wrong lease", vec![first()], &[&[Kv { lease: 7, ..one() }]], &[Rule::Applied]);
    let unexplained = |rule| [rule, Rule::Gap, Rule::Applied];
    expect("refused", vec![refused(first(), "no")], &[&[one()]], &unexplained(Rule::Phantom));
    let calls = vec![unknown(first()), read((0, 1), 1, &[])];
    expect("twice", calls, &[&[one()], &[kv("a", "1", 2, 3, 2)]], &unexplained(Rule::Once));
}

#[test]
fn the_log_orders_unobserved_writes() {
    let calls = vec![unknown(put((1, 2), "a", "1", 0, None)), unknown(put((1, 2), "b", "2", 0, None))];
    expect("one of two", calls, &[&[kv("b", "2", 2, 2, 1)]], &[]);
    let log: &[&[Kv]] = &[&[kv("a", "1", 2, 2, 1)], &[Kv::tombstone("a", 3)]];
    let deleting =
        |key| vec![put((1, 2), "a", "1", 2, None), unknown(delete((3, 4), Span::key(key), 0, &[]))];
    expect("a deletion", deleting("a"), log, &[]);
    expect("a deletion that nobody requested", deleting("b"), log, &[Rule::Gap, Rule::Applied]);
}

#[test]
fn an_unanswered_deletion_is_kept_for_the_revision_that_needs_it() {
    let log: &[&[Kv]] = &[
        &[kv("a", "1", 2, 2, 1)],
        &[Kv::tombstone("a", 3)],
        &[kv("a", "2", 4, 4, 1)],
        &[kv("b", "3", 5, 5, 1)],
        &[Kv::tombstone("a", 6)],
    ];
    let deleting = |spans: &[Span]| {
        let answered = [
            read((0, 1), 1, &[]),
            put((1, 2), "a", "1", 2, None),
            put((5, 6), "a", "2", 4, None),
            put((7, 8), "b", "3", 5, None),
        ];
        spans.iter().map(|span| unknown(delete((3, 4), span.clone(), 0, &[]))).chain(answered).collect()
    };
    expect("the key first", deleting(&[Span::key("a"), Span::all()]), log, &[]);
    expect("the range first", deleting(&[Span::all(), Span::key("a")]), log, &[]);
    expect("one deletion for both", deleting(&[Span::key("a")]), log, &[Rule::Gap, Rule::Applied]);
    expect("two ranges", deleting(&[Span::all(), Span::all()]), log, &[Rule::Applied]);
}

#[test]
fn a_lease_ends_with_all_its_keys() {
    let then = ["a", "b"].map(|key| Write::Put { key: key.into(), value: "1".into(), lease: 7 }).into();
    let answer = Answer::Txn { revision: 2, succeeded: true, kvs: vec![None, None] };
    let calls = vec![
        call((1, 2), Request::Grant { lease: 7, ttl: 2 }, Answer::Lease { revision: 1 }),
        call((3, 4), Request::Txn { expect: Vec::new(), then }, answer),
        call((5, 6), Request::KeepAlive { lease: 7 }, Answer::KeepAlive),
    ];
    let written = ["a", "b"].map(|key| Kv { lease: 7, ..kv(key, "1", 2, 2, 1) });
    let deleted = ["a", "b"].map(|key| Kv::tombstone(key, 3));
    expect("all keys", [calls.clone(), vec![read((7, 8), 3, &[])]].concat(), &[&written, &deleted], &[]);
    expect("one of two keys", calls, &[&written, &deleted[..1]], &[Rule::Gap, Rule::Applied]);
}

#[test]
fn a_transaction_reads_an_old_revision() {
    let (one, two) = (|| kv("a", "1", 2, 2, 1), || kv("a", "2", 2, 3, 2));
    let check = |name, compacted, kvs, prev, rules: &[Rule]| {
        let request =
            Request::RangeAndPut { span: Span::key("a"), revision: 2, key: "a".into(), value: "3".into() };
        let calls = vec![
            put((1, 2), "a", "1", 2, None),
            put((3, 4), "a", "2", 3, Some(one())),
            compact((5, 6), compacted, 3),
            call((7, 8), request, Answer::RangeAndPut { revision: 4, kvs, prev }),
        ];
        expect(name, calls, &[&[one()], &[two()], &[kv("a", "3", 2, 4, 3)]], rules);
    };
    check("correct", 2, vec![one()], Some(two()), &[]);
    check("the current state", 2, vec![two()], Some(two()), &[Rule::State]);
    check("a wrong previous value", 2, vec![one()], Some(one()), &[Rule::PreviousValue]);
    check("a compacted revision", 3, vec![one()], Some(two()), &[Rule::Compaction]);
}
