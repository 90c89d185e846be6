//! The interface of a scheduling plug-in.
//!
//! A plug-in sees only the snapshot and the pod, and keeps no state between decisions.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::sync::Arc;

use smallvec::SmallVec;

use crate::args::Args;
use crate::event::Event;
use crate::pod::{PendingPod, PodInfo};
use crate::snapshot::{NodeInfo, Snapshot};

/// The maximum normalized score of one plug-in.
pub(crate) const MAX_SCORE: i64 = 100;

/// The input of a decision.
#[derive(Clone, Copy)]
pub(crate) struct Context<'a> {
    pub(crate) snapshot: &'a Snapshot,
    pub(crate) pod: &'a PendingPod,
    /// The plug-in arguments of the pod's profile.
    pub(crate) args: &'a Args,
}

/// Rejection reasons as they appear in the event. Stored inline: there is usually one, and thousands of nodes
/// may have it.
pub(crate) type Reasons = SmallVec<Cow<'static, str>, 1>;

/// Why a node was rejected.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Reject {
    pub(crate) reasons: Reasons,
    /// Whether removing pods from the node could help.
    pub(crate) resolvable: bool,
}

impl Reject {
    /// A rejection that preemption may resolve (upstream's `Unschedulable`).
    pub(crate) fn new(reason: &'static str) -> Result<(), Self> {
        Err(Self { reasons: [reason.into()].into(), resolvable: true })
    }

    /// A rejection that preemption cannot resolve (upstream's `UnschedulableAndUnresolvable`).
    pub(crate) fn unresolvable(reason: &'static str) -> Result<(), Self> {
        Err(Self { reasons: [reason.into()].into(), resolvable: false })
    }
}

/// A plug-in, prepared for one pod.
pub(crate) trait Plugin {
    /// Checks that do not depend on a node (upstream's PreFilter). An error rejects all nodes.
    fn pre_filter(&self) -> Result<(), Reject> {
        Ok(())
    }

    /// The names of the only nodes that can pass the filter; `None` if the plug-in does not know them in advance.
    fn node_names(&self) -> Option<&BTreeSet<&str>> {
        None
    }

    /// Whether the pod may run on the node once the `nominated` pods do. `node` includes them, but the counts that
    /// the plug-in has prepared do not.
    fn filter_with(&self, node: &NodeInfo, _nominated: &[Arc<PodInfo>]) -> Result<(), Reject> {
        self.filter(node)
    }

    /// Whether the pod may run on the node.
    fn filter(&self, _node: &NodeInfo) -> Result<(), Reject> {
        Ok(())
    }

    /// Called with the feasible nodes before scoring. Returning `false` skips this plug-in's scores.
    fn prescore(&mut self, _nodes: &[&NodeInfo]) -> bool {
        false
    }

    /// The node's raw score, on the plug-in's own scale.
    fn score(&self, _node: &NodeInfo) -> i64 {
        0
    }

    /// Normalizes the scores of all nodes to 0..=[`MAX_SCORE`]; higher is better.
    fn normalize(&self, _nodes: &[&NodeInfo], _scores: &mut [i64]) {}
}

/// An entry in the table of plug-ins.
pub(crate) struct Row {
    /// Upstream's name.
    pub(crate) name: &'static str,
    /// The default weight of its score.
    pub(crate) weight: i64,
    /// Prepares the plug-in for one pod; `None` if it does not apply to the pod.
    pub(crate) prepare: for<'a> fn(&Context<'a>) -> Option<Box<dyn Plugin + 'a>>,
    /// Queueing hint: whether the event may help a pod that this plug-in rejected. Returns `true` when in
    /// doubt.
    pub(crate) hint: fn(&Event, &PendingPod) -> bool,
}

/// Scales scores so that the highest is [`MAX_SCORE`]. With `reverse`, the lowest raw score is the best.
pub(crate) fn scale(scores: &mut [i64], reverse: bool) {
    let max = scores.iter().copied().max().unwrap_or(0);
    for score in scores {
        let scaled = if max == 0 { 0 } else { *score * MAX_SCORE / max };
        *score = if reverse { MAX_SCORE - scaled } else { scaled };
    }
}
