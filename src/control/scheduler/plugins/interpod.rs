//! InterPodAffinity: affinity and anti-affinity between pods.

use std::sync::Arc;

use super::interface::{Context, MAX_SCORE, Plugin, Reject};
use crate::args::InterPodArgs;
use crate::event::Event;
use crate::pod::{PendingPod, PodInfo, Term};
use crate::snapshot::{NodeInfo, Snapshot};
use crate::topology::{Kind, Part, Tally};

const OWN_ANTI_AFFINITY: &str = "node(s) didn't match pod anti-affinity rules";
const OTHERS_ANTI_AFFINITY: &str = "node(s) didn't satisfy existing pods anti-affinity rules";

/// Pod counts or weights, by topology key and domain.
#[derive(Default)]
struct Pairs<'a>(Vec<(&'a str, Tally<'a>)>);

impl<'a> Pairs<'a> {
    fn add(&mut self, snapshot: &'a Snapshot, key: &'a str, part: Part<'a>, weight: i64) {
        let known = self.0.iter().position(|(other, _)| *other == key);
        let at = known.unwrap_or_else(|| {
            self.0.push((key, Tally::default()));
            self.0.len() - 1
        });
        self.0[at].1.add(snapshot, key, part, weight);
    }

    /// The count in the node's domain, for each topology key; 0 if the node lacks the label.
    fn at(&self, node: &NodeInfo) -> impl Iterator<Item = i64> {
        self.0.iter().map(|(key, tally)| node.domain(key).map_or(0, |value| tally.at(value)))
    }

    fn is_empty(&self) -> bool {
        self.0.iter().all(|(_, tally)| tally.is_empty())
    }
}

struct InterPod<'a> {
    snapshot: &'a Snapshot,
    pod: &'a PodInfo,
    args: &'a InterPodArgs,
    /// Domains excluded by the required anti-affinity of existing pods.
    closed: Pairs<'a>,
    /// Domains with pods that match the incoming pod's required affinity.
    near: Pairs<'a>,
    /// Domains with pods that match the incoming pod's required anti-affinity.
    far: Pairs<'a>,
    weights: Pairs<'a>,
}

pub(super) fn prepare<'a>(context: &Context<'a>) -> Option<Box<dyn Plugin + 'a>> {
    let Context { snapshot, pod, args } = *context;
    let others_have_terms = snapshot.topology().has_terms()
        || snapshot.nominated().any(|(_, other)| !other.terms.required_anti.is_empty());
    if pod.terms.is_empty() && !others_have_terms {
        return None;
    }
    let [mut closed, mut near, mut far, weights]: [Pairs<'a>; 4] = Default::default();
    for (kind, term, part) in snapshot.topology().terms_for(pod) {
        if kind == Kind::RequiredAnti && matches(snapshot, term, pod) {
            closed.add(snapshot, &term.topology_key, part, 1);
        }
    }
    let terms = &pod.terms;
    for (other, part) in covered(snapshot, [&terms.required, &terms.required_anti]) {
        if !terms.required.is_empty() && terms.required.iter().all(|t| matches(snapshot, t, other)) {
            terms.required.iter().for_each(|t| near.add(snapshot, &t.topology_key, part, 1));
        }
        for term in terms.required_anti.iter().filter(|t| matches(snapshot, t, other)) {
            far.add(snapshot, &term.topology_key, part, 1);
        }
    }
    Some(Box::new(InterPod { snapshot, pod, args: &args.interpod, closed, near, far, weights }))
}

fn matches(snapshot: &Snapshot, term: &Term, pod: &PodInfo) -> bool {
    term.matches(pod, snapshot.namespace_labels(pod.namespace()))
}

/// The pod classes in the namespaces that any of the terms selects.
fn covered<'a>(snapshot: &'a Snapshot, terms: [&[Term]; 2]) -> Vec<(&'a PodInfo, Part<'a>)> {
    let selectors: Vec<_> = terms.iter().copied().flatten().map(|term| &term.selector).collect();
    let is_covered = |namespace: &str| {
        let labels = snapshot.namespace_labels(namespace);
        terms.iter().copied().flatten().any(|term| term.covers(namespace, labels))
    };
    snapshot.topology().classes(is_covered, &selectors)
}

impl InterPod<'_> {
    /// Whether the node satisfies the pod's required affinity. If no existing pod matches but the pod matches
    /// its own terms, any node with the topology labels passes, so that the first pod of a group can be
    /// scheduled.
    fn satisfies_affinity(&self, node: &NodeInfo) -> bool {
        let terms = &self.pod.terms.required;
        if !self.near.is_empty() {
            return self.near.at(node).all(|pods| pods > 0);
        }
        terms.iter().all(|t| node.domain(&t.topology_key).is_some() && matches(self.snapshot, t, self.pod))
    }
}

pub(super) fn hint(event: &Event, pod: &PendingPod) -> bool {
    match event {
        Event::NodeAdded(_) | Event::Other => true,
        Event::NodeChanged(old, new) => old.labels() != new.labels(),
        Event::PodAssigned(_) | Event::PodChanged(..) => {
            !pod.terms.required.is_empty() || matches!(event, Event::PodChanged(..))
        }
        Event::PodRemoved(gone) => {
            // Without any matching pod, one that matches its own affinity may run anywhere.
            [&gone.terms.required_anti, &pod.terms.required_anti, &pod.terms.required]
                .iter()
                .any(|t| !t.is_empty())
        }
        Event::Claim(..) | Event::Volumes | Event::ResourceClaim(_) | Event::Devices => false,
    }
}

impl<'a> Plugin for InterPod<'a> {
    fn filter(&self, node: &NodeInfo) -> Result<(), Reject> {
        if !self.satisfies_affinity(node) {
            return Reject::unresolvable("node(s) didn't match pod affinity rules");
        }
        if self.far.at(node).any(|pods| pods > 0) {
            return Reject::new(OWN_ANTI_AFFINITY);
        }
        if self.closed.at(node).any(|pods| pods > 0) {
            return Reject::new(OTHERS_ANTI_AFFINITY);
        }
        Ok(())
    }

    fn filter_with(&self, node: &NodeInfo, nominated: &[Arc<PodInfo>]) -> Result<(), Reject> {
        self.filter(node)?;
        let repels = |one: &PodInfo, other: &PodInfo| {
            let mut terms = one.terms.required_anti.iter();
            terms.any(|term| node.domain(&term.topology_key).is_some() && matches(self.snapshot, term, other))
        };
        if nominated.iter().any(|other| repels(self.pod, other)) {
            return Reject::new(OWN_ANTI_AFFINITY);
        }
        if nominated.iter().any(|other| repels(other, self.pod)) {
            return Reject::new(OTHERS_ANTI_AFFINITY);
        }
        Ok(())
    }

    fn prescore(&mut self, _nodes: &[&NodeInfo]) -> bool {
        let (snapshot, mine) = (self.snapshot, &self.pod.terms);
        let wishes = !mine.preferred.is_empty() || !mine.preferred_anti.is_empty();
        if !wishes && self.args.ignore_preferred_terms_of_existing_pods {
            return false;
        }
        for (other, part) in covered(snapshot, [&mine.preferred, &mine.preferred_anti]) {
            for (terms, sign) in [(&mine.preferred, 1), (&mine.preferred_anti, -1)] {
                for term in terms.iter().filter(|t| matches(snapshot, t, other)) {
                    self.weights.add(snapshot, &term.topology_key, part, sign * term.weight);
                }
            }
        }
        for (kind, term, part) in snapshot.topology().terms_for(self.pod) {
            let weight = match kind {
                Kind::Required => self.args.hard_pod_affinity_weight,
                Kind::RequiredAnti => continue,
                Kind::Preferred => term.weight,
                Kind::PreferredAnti => -term.weight,
            };
            if matches(snapshot, term, self.pod) {
                self.weights.add(snapshot, &term.topology_key, part, weight);
            }
        }
        !self.weights.is_empty()
    }

    fn score(&self, node: &NodeInfo) -> i64 {
        self.weights.at(node).sum()
    }

    fn normalize(&self, _nodes: &[&NodeInfo], scores: &mut [i64]) {
        let (min, max) =
            (scores.iter().copied().min().unwrap_or(0), scores.iter().copied().max().unwrap_or(0));
        for score in scores {
            *score = if max == min { 0 } else { MAX_SCORE * (*score - min) / (max - min) };
        }
    }
}
