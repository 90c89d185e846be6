//! The rule `majority-serves`: writes never fail for long while a majority of the masters has no fault.

use std::collections::BTreeSet;

use super::facts::Facts;
use super::nodes::{in_effect, is_loaded};
use super::tally::Tally;
use crate::history::{BALANCER, Fault, SECOND, Time, seconds};
use crate::plan::{Action, FaultKind};

/// The longest time without an acknowledged write, in a fast cluster.
const MAX_GAP: Time = 15 * SECOND;
/// A fault counts for this long after its end, because a request that it has hit fails only at its timeout.
const AFTERMATH: Time = 5 * SECOND;

pub(super) fn check(Facts { history, .. }: &Facts<'_>, tally: &mut Tally) {
    let faults = &history.faults;
    let mut writes = Vec::from_iter(history.calls.iter().filter(|call| call.is_write()));
    writes.sort_by_key(|write| write.end);
    let masters =
        BTreeSet::from_iter(writes.iter().map(|write| &write.server).filter(|name| *name != BALANCER));
    let is_excused = |at| {
        let lost =
            in_effect(faults, at, AFTERMATH).flat_map(lost_hosts).filter(|host| masters.contains(host));
        is_loaded(faults, at) || BTreeSet::from_iter(lost).len() * 2 >= masters.len()
    };
    let mut since = writes.first().map_or(0, |write| write.end);
    let mut is_reported = false;
    for write in writes {
        tally.checked += 1;
        let gap = write.end - since;
        if write.is_acknowledged_write() || is_excused(write.end) {
            (since, is_reported) = (write.end, false);
        } else if gap > MAX_GAP + history.setup.slowness && !std::mem::replace(&mut is_reported, true) {
            let message =
                format!("no write has succeeded for {:.0} s, although a majority is healthy", seconds(gap));
            tally.report(write.end, message, &[write]);
        }
    }
}

/// The victims that the others must do without.
fn lost_hosts(fault: &Fault) -> &[String] {
    match FaultKind::named(&fault.kind).map(|kind| kind.action) {
        Some(action) if action.only_slows() || action == Action::RollingRestart => &[],
        Some(Action::CutBetween) => fault.victims.get(1..).unwrap_or_default(),
        _ => &fault.victims,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Call, Record, Request, Setup};
    use crate::rules::testing::{Script, TIMED_OUT, fault};

    /// Three masters, whose writes fail for some seconds from the start of a fault.
    fn failing(seconds: u64, kind: &str, victims: &[&str]) -> Script {
        let write = |second| Call {
            client: 1,
            server: format!("m{}", second % 3 + 1),
            start: second * SECOND,
            end: second * SECOND,
            request: Request::Create { key: second, value: second },
            outcome: TIMED_OUT,
        };
        let victims = victims.iter().map(|name| (*name).into()).collect();
        (1..=seconds)
            .map(write)
            .fold(Script::new().with(Fault { victims, ..fault(kind, 0, 30) }), Script::with)
    }

    #[test]
    fn only_the_loss_of_a_majority_excuses_a_long_gap() {
        failing(15, "hang-disk", &["m1"]).obeys("majority-serves");
        failing(20, "hang-disk", &["m1"]).violates("majority-serves", "for 16 s");
        failing(20, "lose-node", &["m1", "w1"]).violates("majority-serves", "for 16 s");
        failing(20, "partial", &["m1", "m2"]).violates("majority-serves", "for 16 s");
        failing(20, "slow-syncs", &["m1", "m2", "m3"]).violates("majority-serves", "for 16 s");
        failing(50, "kill-majority", &["m1", "m2"]).obeys("majority-serves");
        failing(51, "kill-majority", &["m1", "m2"]).violates("majority-serves", "for 16 s");
        failing(20, "starve", &[]).obeys("majority-serves");
    }

    #[test]
    fn slow_conditions_allow_a_longer_gap() {
        let slow = Record::Setup(Setup { slowness: 5 * SECOND, ..Setup::default() });
        failing(20, "hang-disk", &["m1"]).with(slow).obeys("majority-serves");
    }
}
