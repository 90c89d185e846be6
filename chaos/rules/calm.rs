//! The rule `calm`: while all masters are merely slow, there is no election and the load balancer keeps all of them,
//! because another master would be just as slow.

use std::collections::BTreeMap;

use super::facts::Facts;
use super::tally::Tally;
use crate::history::{Fault, Leader, MarkDown, SECOND, Time};
use crate::plan::FaultKind;

/// The time after another fault in which it can still cause an election: the longest Lease, and a margin.
const AFTERMATH: Time = 20 * SECOND;

pub(super) fn check(Facts { history, .. }: &Facts<'_>, tally: &mut Tally) {
    let only_slows =
        |fault: &&Fault| FaultKind::named(&fault.kind).is_some_and(|kind| kind.action.only_slows());
    let (slow, others): (Vec<&Fault>, Vec<&Fault>) = history.faults.iter().partition(only_slows);
    tally.checked = slow.len();
    let mark_downs = history.mark_downs.iter();
    let mark_downs = mark_downs.map(|MarkDown { at, master }| (*at, format!("{master} was marked down")));
    for (at, what) in elections(&history.leaders).into_iter().chain(mark_downs) {
        let is_explained =
            others.iter().any(|fault| (fault.start..=fault.end.saturating_add(AFTERMATH)).contains(&at));
        let during = slow.iter().find(|fault| (fault.start..=fault.end).contains(&at));
        if !is_explained && let Some(fault) = during {
            tally.report(at, format!("{what} during {}", fault.kind), &[]);
        }
    }
}

/// The time and the description of each election.
fn elections(leaders: &[Leader]) -> Vec<(Time, String)> {
    let mut known = BTreeMap::new();
    let mut found = Vec::new();
    for Leader { at, office, host, term } in leaders {
        // A slow leader may fail to answer the observer, so only another leader or term counts.
        let Some(host) = host else { continue };
        let before = known.insert(office, (host, term));
        if let Some((former, _)) = before.filter(|before| *before != (host, term)) {
            found.push((*at, format!("{office:?} leadership moved from {former} to {host}")));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::LeaderRole;
    use crate::rules::testing::{Script, fault};

    #[test]
    fn only_another_fault_explains_a_new_leader() {
        let leader = |at, host: Option<&str>| Leader {
            at: at * SECOND,
            office: LeaderRole::Store,
            host: host.map(String::from),
            term: None,
        };
        let slow = || Script::new().with(fault("slow-syncs", 10, 40)).with(leader(0, Some("m1")));
        slow().with(leader(20, None)).with(leader(21, Some("m1"))).with(leader(41, Some("m2"))).obeys("calm");
        slow().with(leader(20, Some("m2"))).violates("calm", "from m1 to m2 during slow-syncs");
        let again = Leader { term: Some(1), ..leader(20, Some("m1")) };
        slow().with(again).violates("calm", "from m1 to m1 during slow-syncs");
        slow().with(leader(20, Some("m2"))).with(fault("kill-all", 1, 7)).obeys("calm");
    }

    #[test]
    fn only_another_fault_explains_a_mark_down() {
        let down = |at| MarkDown { at: at * SECOND, master: "m2".into() };
        let slow = || Script::new().with(fault("starve", 10, 40));
        slow().with(down(9)).with(down(41)).obeys("calm");
        slow().with(down(20)).violates("calm", "m2 was marked down during starve");
        slow().with(down(20)).with(fault("kill-all", 1, 7)).obeys("calm");
    }
}
