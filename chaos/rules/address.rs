//! The rules `one-holder` and `address-gap`, about the address of a LoadBalancer Service.
//!
//! Neither excuses a fault of masters that are not nodes: the address does not depend on them.

use std::collections::BTreeSet;

use super::facts::Facts;
use super::nodes::{in_effect, is_loaded, is_touched};
use super::tally::Tally;
use crate::history::{History, ProbeTarget, Responders, SECOND, Time, seconds};

/// The time after a node's fault in which the address may have no holder, or two.
const SETTLING_PERIOD: Time = 5 * SECOND;
/// The longest time without an answered request.
const MAX_GAP: Time = 5 * SECOND;

pub(super) fn one_holder(Facts { history, .. }: &Facts<'_>, tally: &mut Tally) {
    let nodes = nodes(history);
    let is_whole = |at| {
        let mut victims = in_effect(&history.faults, at, SETTLING_PERIOD).flat_map(|fault| &fault.victims);
        !is_loaded(&history.faults, at) && !victims.any(|victim| nodes.contains(victim))
    };
    for Responders { at, macs } in history.responders.iter().filter(|sample| is_whole(sample.at)) {
        tally.checked += 1;
        if macs.len() != 1 {
            let message =
                format!("{} machines answer for the address, although no node has a fault", macs.len());
            tally.report(*at, message, &[&Vec::from_iter(macs.iter().map(String::as_str)).join(" ")]);
        }
    }
}

pub(super) fn gap(Facts { history, .. }: &Facts<'_>, tally: &mut Tally) {
    let (nodes, faults) = (nodes(history), &history.faults);
    let probes: Vec<_> =
        history.probes.iter().filter(|probe| probe.subject == ProbeTarget::Address).collect();
    let is_excused = |at| is_loaded(faults, at) || nodes.iter().all(|node| is_touched(faults, node, at));
    let mut since = probes.first().map_or(0, |probe| probe.at);
    let mut is_reported = false;
    for probe in probes {
        tally.checked += 1;
        let gap = probe.at.saturating_sub(since);
        if probe.failure.is_none() || is_excused(probe.at) {
            (since, is_reported) = (probe.at, false);
        } else if gap > MAX_GAP && !std::mem::replace(&mut is_reported, true) {
            let message =
                format!("the address has not answered for {:.1} s, although a node is healthy", seconds(gap));
            tally.report(probe.at, message, &[]);
        }
    }
}

fn nodes(history: &History) -> BTreeSet<&String> {
    let probed = history.probes.iter().filter_map(|probe| match &probe.subject {
        ProbeTarget::Service(node) => Some(node),
        _ => None,
    });
    probed.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Failure, Fault, Probe};
    use crate::rules::testing::{Script, fault};

    /// A cluster of w1 and w2, in which these hosts have a fault from second 10 to 20.
    fn during(kind: &str, victims: &[&str]) -> Script {
        let node = |name: &str| Probe { at: 0, subject: ProbeTarget::Service(name.into()), failure: None };
        let victims = victims.iter().map(|name| (*name).into()).collect();
        Script::new().with(node("w1")).with(node("w2")).with(Fault { victims, ..fault(kind, 10, 20) })
    }

    #[test]
    fn the_address_has_one_holder_unless_a_node_has_a_fault() {
        let sample = |second: u64, macs: &[&str]| Responders {
            at: second * SECOND,
            macs: macs.iter().map(|mac| (*mac).into()).collect(),
        };
        during("isolate-node", &["w1"])
            .with(sample(25, &["a", "b"]))
            .with(sample(26, &["a"]))
            .obeys("one-holder");
        during("isolate-node", &["w1"]).with(sample(26, &["a", "b"])).violates("one-holder", "2 machines");
        during("poweroff-all", &["m1", "m2"]).with(sample(15, &[])).violates("one-holder", "0 machines");
    }

    #[test]
    fn a_long_gap_needs_a_fault_of_every_node() {
        let failing = |script: Script, seconds: u64| {
            let probe = |second| Probe {
                at: (10 + second) * SECOND,
                subject: ProbeTarget::Address,
                failure: (second > 0).then_some(Failure::TimedOut),
            };
            (0..=seconds).map(probe).fold(script, Script::with)
        };
        failing(during("reboot-node", &["w1"]), 5).obeys("address-gap");
        failing(during("reboot-node", &["w1"]), 9).violates("address-gap", "for 6.0 s");
        failing(during("reboot-node", &["w1", "w2"]), 9).obeys("address-gap");
        failing(during("starve", &[]), 9).obeys("address-gap");
    }
}
