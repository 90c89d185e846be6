//! The problems that the checks of the volumes' backups have found.

use host_base::printable;
use host_config::time::{age, before};
use jiff::Timestamp;
use volume_manager::{backups::CHECK_INTERVAL, checks::Verdict};

use crate::status::problem::{Outcome, problem, some_of};

const PLACE: &str = "cluster";

pub(super) fn examine(verdict: &Verdict, now: Timestamp) -> Outcome {
    let damaged = (!verdict.damaged.is_empty()).then(|| some_of(&Vec::from_iter(verdict.damaged.keys())));
    let late = verdict.attempted.filter(|time| *time < before(now, 3 * CHECK_INTERVAL));
    let findings = [
        (
            damaged.map(|claims| {
                format!("backups of these claims are damaged, and cannot be restored: {claims}")
            }),
            "a repair has not helped. Make sure that nothing deletes or changes the bucket's objects, such as an expiry \
             rule. A master makes new backups, which often mend the old ones; trireme volume backups shows them",
        ),
        (
            verdict.error.as_ref().map(|why| format!("the volumes' backups cannot be verified: {why}")),
            super::RETRY,
        ),
        (
            verdict
                .expiry_error
                .as_ref()
                .map(|why| format!("expired backups of volumes are not deleted: {why}")),
            super::RETRY,
        ),
        (
            late.map(|time| format!("the volumes' backups were last checked {} ago", age(time, now))),
            super::BUSY,
        ),
    ];
    let mut outcome: Outcome = findings
        .into_iter()
        .filter_map(|(what, remedy)| Some(problem(PLACE, printable(&what?), None, remedy)))
        .collect();
    if let Some(time) = verdict.checked.filter(|_| verdict.covered.is_some() && outcome.problems.is_empty()) {
        outcome.summary = format!("The volumes' backups were verified {} ago.\n", age(time, now));
    }
    outcome
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    #[test]
    fn backups_are_called_verified_only_without_a_finding() {
        let check = |mut verdict: Value, hours: u32, expect: &str| {
            ["attempted", "checked", "covered"]
                .into_iter()
                .for_each(|key| verdict[key] = json!(Timestamp::UNIX_EPOCH));
            let found =
                examine(&from_value(verdict).unwrap(), Timestamp::UNIX_EPOCH + CHECK_INTERVAL * hours);
            assert_ne!(found.problems.is_empty(), found.summary.is_empty());
            assert!(format!("{found:?}").contains(expect), "{found:?}");
        };
        check(json!({}), 1, "were verified");
        check(json!({}), 4, "were last checked");
        check(json!({"damaged": {"shop/db": ["1"]}}), 1, "cannot be restored: shop/db");
        check(json!({"error": "x"}), 1, "cannot be verified: x");
        check(json!({"expiryError": "x"}), 1, "not deleted: x");
    }
}
