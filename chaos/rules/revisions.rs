//! The rule `monotonic-versions`: revisions follow real time across all keys, and each belongs to one write.

use super::facts::{Facts, list_revision, versions};
use super::tally::Tally;
use crate::history::{Call, Request};

pub(super) fn check(facts: &Facts<'_>, tally: &mut Tally) {
    let responses: Vec<_> = facts.calls.iter().filter_map(|&call| Some((call, revision(call)?))).collect();
    // The responses that raised the highest known revision, ordered by their end.
    let mut highs = responses.clone();
    highs.sort_by_key(|(call, _)| call.end);
    highs.dedup_by(|(_, later), (_, earlier)| later <= earlier);
    for &(call, revision) in
        responses.iter().filter(|(call, _)| call.is_write() || call.request == Request::List)
    {
        tally.checked += 1;
        if let Some(&(earlier, high)) =
            highs[..highs.partition_point(|(high, _)| high.end < call.start)].last()
            && (revision < high || revision == high && call.is_write())
        {
            let message =
                format!("a request got version {revision} after another had returned version {high}");
            tally.report(call.end, message, &[earlier, call]);
        }
    }
    for (one, other) in facts.effects.iter().zip(facts.effects.iter().skip(1)) {
        if one.revision == other.revision {
            let at = one.witness.at().max(other.witness.at());
            tally.report(
                at,
                format!("two writes share version {}", one.revision),
                &[&one.witness, &other.witness],
            );
        }
    }
}

/// The revision of the list or object in a response.
fn revision(call: &Call) -> Option<u64> {
    list_revision(call).or(versions(call).first().map(|version| version.revision))
}

#[cfg(test)]
mod tests {
    use crate::rules::testing::Script;

    const RULE: &str = "monotonic-versions";

    #[test]
    fn later_writes_and_lists_do_not_go_back() {
        let created = || Script::new().create(1, 10);
        created().list(10, &[(1, 10)]).create(2, 11).get(1, Some(10)).list(5, &[]).cached().obeys(RULE);
        created().create(2, 9).concurrent().obeys(RULE);
        created().create(2, 9).violates(RULE, "got version 9 after");
        created().list(9, &[]).violates(RULE, "got version 9 after");
        created().list(12, &[(1, 10)]).create(2, 12).violates(RULE, "got version 12 after");
    }

    #[test]
    fn concurrent_writes_do_not_share_a_revision() {
        Script::new().create(1, 10).create(2, 10).concurrent().violates(RULE, "share version 10");
    }
}
