//! NodeAffinity: `nodeSelector`, required and preferred node affinity, and the profile's `addedAffinity`.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{NodeAffinity, NodeSelectorTerm, PreferredSchedulingTerm};
use meta::rules::placement::{matches_node_affinity, matches_selector, matches_term};

use super::interface::{Context, Plugin, Reject, scale};
use crate::event::Event;
use crate::pod::PendingPod;
use crate::snapshot::NodeInfo;

struct Affinity<'a> {
    pod: &'a PendingPod,
    added: Option<&'a NodeAffinity>,
    names: Option<BTreeSet<&'a str>>,
}

fn of(pod: &PendingPod) -> Option<&NodeAffinity> {
    pod.spec().affinity.as_ref()?.node_affinity.as_ref()
}

/// Whether the node matches the pod's `nodeSelector` and required node affinity.
pub(super) fn admits(pod: &PendingPod, node: &NodeInfo) -> bool {
    matches_node_affinity(pod.spec(), node.name(), node.labels())
}

/// Whether the pod has a `nodeSelector` or node affinity.
pub(super) fn is_selective(pod: &PendingPod) -> bool {
    pod.spec().node_selector.as_ref().is_some_and(|s| !s.is_empty()) || of(pod).is_some()
}

/// The nodes that the pod's required affinity names, as that of a DaemonSet's pod does; `None` unless every term
/// names its nodes.
fn named_nodes(pod: &PendingPod) -> Option<BTreeSet<&str>> {
    let terms = &of(pod)?.required_during_scheduling_ignored_during_execution.as_ref()?.node_selector_terms;
    let each: Option<Vec<_>> = terms.iter().map(named_in).collect();
    each.filter(|each| !each.is_empty()).map(|each| each.into_iter().flatten().collect())
}

fn named_in(term: &NodeSelectorTerm) -> Option<BTreeSet<&str>> {
    let lists = term.match_fields.iter().flatten().filter(|r| r.key == "metadata.name" && r.operator == "In");
    let sets = lists.map(|r| r.values.iter().flatten().map(String::as_str).collect::<BTreeSet<_>>());
    sets.reduce(|all, one| &all & &one)
}

pub(super) fn prepare<'a>(context: &Context<'a>) -> Option<Box<dyn Plugin + 'a>> {
    let added = context.args.affinity.added_affinity.as_ref();
    let concerned = is_selective(context.pod) || added.is_some();
    let pod = context.pod;
    concerned.then(|| Box::new(Affinity { pod, added, names: named_nodes(pod) }) as Box<dyn Plugin>)
}

pub(super) fn hint(event: &Event, pod: &PendingPod) -> bool {
    event.node().is_some_and(|node| admits(pod, node))
}

impl Affinity<'_> {
    fn preferred(&self) -> impl Iterator<Item = &PreferredSchedulingTerm> {
        let both = of(self.pod).into_iter().chain(self.added);
        both.flat_map(|a| a.preferred_during_scheduling_ignored_during_execution.iter().flatten())
    }
}

impl Plugin for Affinity<'_> {
    fn pre_filter(&self) -> Result<(), Reject> {
        if self.names.as_ref().is_some_and(BTreeSet::is_empty) {
            return Reject::unresolvable("pod affinity terms conflict");
        }
        Ok(())
    }

    fn node_names(&self) -> Option<&BTreeSet<&str>> {
        self.names.as_ref()
    }

    fn filter(&self, node: &NodeInfo) -> Result<(), Reject> {
        let added = self.added.and_then(|a| a.required_during_scheduling_ignored_during_execution.as_ref());
        if added.is_some_and(|added| !matches_selector(added, node.name(), node.labels())) {
            return Reject::unresolvable("node(s) didn't match scheduler-enforced node affinity");
        }
        if admits(self.pod, node) {
            return Ok(());
        }
        Reject::unresolvable("node(s) didn't match Pod's node affinity/selector")
    }

    fn prescore(&mut self, _nodes: &[&NodeInfo]) -> bool {
        self.preferred().next().is_some()
    }

    fn score(&self, node: &NodeInfo) -> i64 {
        let matching = self.preferred().filter(|t| matches_term(&t.preference, node.name(), node.labels()));
        matching.map(|t| i64::from(t.weight)).sum()
    }

    fn normalize(&self, _nodes: &[&NodeInfo], scores: &mut [i64]) {
        scale(scores, false);
    }
}
