//! PodTopologySpread: spreads related pods over nodes and zones.
//!
//! A pod that has no constraints but belongs to a controller or a Service gets the profile's default
//! constraints, or else the system's: `ScheduleAnyway` over hosts (maximum skew 3) and zones (maximum skew
//! 5).

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::TopologySpreadConstraint;
use platform::hash::HashSet;

use super::interface::{Context, MAX_SCORE, Plugin, Reject};
use super::{affinity, taint};
use crate::args::Defaulting;
use crate::event::Event;
use crate::pod::{PendingPod, PodInfo};
use crate::selector::{Labels, Selector};
use crate::snapshot::{NodeInfo, Snapshot};
use crate::topology::{HOSTNAME, Tally, ZONE};

/// Controllers whose pods are spread by default.
const SPREAD_OWNERS: [&str; 3] = ["ReplicaSet", "ReplicationController", "StatefulSet"];

/// The pods that a constraint counts.
#[derive(Clone)]
enum Peers {
    Selected(Selector),
    /// Pods of the controller with this UID.
    Owned(String),
    /// Pods behind all these Services.
    Served(Vec<Selector>),
}

impl Peers {
    fn selectors(&self) -> Vec<&Selector> {
        match self {
            Self::Selected(selector) => vec![selector],
            Self::Owned(_) => Vec::new(),
            Self::Served(selectors) => selectors.iter().collect(),
        }
    }

    fn contains(&self, pod: &PodInfo) -> bool {
        match self {
            Self::Selected(selector) => selector.matches(pod.labels()),
            Self::Owned(uid) => pod.controller().is_some_and(|(_, owner)| owner == uid),
            Self::Served(selectors) => selectors.iter().all(|s| s.matches(pod.labels())),
        }
    }
}

#[derive(Clone)]
struct Constraint {
    key: String,
    skew: i64,
    min_domains: Option<i64>,
    peers: Peers,
    hard: bool,
    honor_affinity: bool,
    honor_taints: bool,
}

impl Constraint {
    fn new(constraint: &TopologySpreadConstraint, labels: &Labels) -> Self {
        let mut selector = Selector::new(constraint.label_selector.as_ref());
        for key in constraint.match_label_keys.iter().flatten() {
            if let Some(value) = labels.get(key) {
                selector = selector.and(key, value, true);
            }
        }
        if selector.is_everything() {
            // As in Kubernetes, an empty selector counts no pod.
            selector = Selector::default();
        }
        Self {
            key: constraint.topology_key.clone(),
            skew: constraint.max_skew.into(),
            min_domains: constraint.min_domains.map(i64::from),
            peers: Peers::Selected(selector),
            hard: constraint.when_unsatisfiable != "ScheduleAnyway",
            honor_affinity: constraint.node_affinity_policy.as_deref() != Some("Ignore"),
            honor_taints: constraint.node_taints_policy.as_deref() == Some("Honor"),
        }
    }

    fn preferred(key: &str, skew: i64, peers: &Peers) -> Self {
        let key = key.to_owned();
        let peers = peers.clone();
        Self { key, skew, min_domains: None, peers, hard: false, honor_affinity: true, honor_taints: false }
    }

    /// Whether `nodeAffinityPolicy` or `nodeTaintsPolicy` may exclude nodes.
    fn chooses_nodes(&self, pod: &PendingPod) -> bool {
        (self.honor_affinity && affinity::is_selective(pod)) || self.honor_taints
    }

    fn counts_node(&self, pod: &PendingPod, node: &NodeInfo) -> bool {
        (!self.honor_affinity || affinity::admits(pod, node))
            && (!self.honor_taints || taint::admits(node, pod.tolerations()))
    }
}

/// The nodes whose pods a constraint counts.
#[derive(Clone, Copy)]
struct Scope<'a, 'b> {
    snapshot: &'a Snapshot,
    pod: &'a PendingPod,
    constraint: &'b Constraint,
    /// Topology keys that a node must have to be counted.
    keys: &'b [String],
}

impl<'a> Scope<'a, '_> {
    fn contains(&self, node: &NodeInfo) -> bool {
        self.keys.iter().all(|key| node.domain(key).is_some()) && self.constraint.counts_node(self.pod, node)
    }

    fn is_every_node(&self) -> bool {
        let has_all = |key: &String| self.snapshot.topology().domains(key).is_some();
        !self.constraint.chooses_nodes(self.pod) && self.keys.iter().all(has_all)
    }

    /// The matching pods per domain.
    fn pods(&self) -> Tally<'a> {
        let (snapshot, pod, constraint) = (self.snapshot, self.pod, self.constraint);
        let every = self.is_every_node();
        let mut pods = Tally::default();
        let selectors = constraint.peers.selectors();
        for (other, part) in snapshot.topology().classes(|namespace| namespace == pod.namespace(), &selectors)
        {
            if other.terminating() || !constraint.peers.contains(other) {
                continue;
            }
            if every {
                pods.add(snapshot, &constraint.key, part, 1)
            } else {
                pods.add_nodes(snapshot, &constraint.key, part, 1, |node| self.contains(node))
            }
        }
        pods
    }

    /// The eligible domains.
    fn domains(&self) -> HashSet<&'a str> {
        let key = &self.constraint.key;
        if let Some(counts) = self.snapshot.topology().domains(key).filter(|_| self.is_every_node()) {
            return counts.keys().map(AsRef::as_ref).collect();
        }
        let nodes = self.snapshot.nodes().filter(|node| self.contains(node));
        nodes.filter_map(|node| node.domain(key)).collect()
    }
}

/// A `DoNotSchedule` constraint.
struct Hard<'a> {
    constraint: Constraint,
    pods: Tally<'a>,
    /// The global minimum: the smallest number of matching pods in an eligible domain.
    least: i64,
    /// The minimum over the other domains, which limits how far pods in the emptiest one can raise `least`.
    next: i64,
    /// Whether the incoming pod matches the constraint's selector.
    itself: bool,
}

impl<'a> Hard<'a> {
    fn new(scope: Scope<'a, '_>) -> Self {
        let (constraint, pods) = (scope.constraint.clone(), scope.pods());
        let domains = scope.domains();
        let few = constraint.min_domains.is_some_and(|min| i64::try_from(domains.len()).unwrap_or(0) < min);
        let counts = domains.iter().map(|domain| pods.at(domain));
        let smallest = counts.fold((i64::MAX, i64::MAX), |(a, b), count| (a.min(count), b.min(a.max(count))));
        let (least, next) = if few || domains.is_empty() { (0, 0) } else { smallest };
        let itself = constraint.peers.contains(scope.pod);
        Self { constraint, pods, least, next, itself }
    }

    /// The skew with the incoming pod and `more` matching pods in the domain.
    fn skew(&self, domain: &str, more: i64) -> i64 {
        let now = self.pods.at(domain);
        let least = if now == self.least { self.next.min(now + more) } else { self.least };
        now + more + i64::from(self.itself) - least
    }
}

struct Spread<'a> {
    snapshot: &'a Snapshot,
    pod: &'a PendingPod,
    hard: Vec<Hard<'a>>,
    soft: Vec<Constraint>,
    /// Whether nodes that lack any of the topology keys are excluded from scoring.
    all_labels: bool,
    /// For each soft constraint: the matching pods per domain, and the weight of one pod.
    counts: Vec<(Tally<'a>, f64)>,
    ignored: BTreeSet<String>,
}

pub(super) fn prepare<'a>(context: &Context<'a>) -> Option<Box<dyn Plugin + 'a>> {
    let Context { snapshot, pod, args } = *context;
    let own = pod.spec().topology_spread_constraints.as_deref().unwrap_or(&[]);
    let constraints: Vec<Constraint> = match own {
        [] => defaults(context),
        own => own.iter().map(|c| Constraint::new(c, pod.labels())).collect(),
    };
    if constraints.is_empty() {
        return None;
    }
    let (hard, soft): (Vec<_>, Vec<_>) = constraints.into_iter().partition(|c| c.hard);
    let keys: Vec<String> = hard.iter().map(|c| c.key.clone()).collect();
    let hard = hard.iter().map(|constraint| Hard::new(Scope { snapshot, pod, constraint, keys: &keys }));
    Some(Box::new(Spread {
        snapshot,
        pod,
        hard: hard.collect(),
        soft,
        all_labels: !own.is_empty() || args.spread.defaulting_type == Defaulting::List,
        counts: Vec::new(),
        ignored: BTreeSet::new(),
    }))
}

fn defaults(context: &Context<'_>) -> Vec<Constraint> {
    let Context { snapshot, pod, args } = context;
    let listed = &args.spread.default_constraints;
    if args.spread.defaulting_type == Defaulting::List && listed.is_empty() {
        return Vec::new();
    }
    let owner = pod.controller().filter(|(kind, _)| SPREAD_OWNERS.contains(kind));
    let peers = match owner {
        Some((_, uid)) => Peers::Owned(uid.to_owned()),
        None => {
            let selectors: Vec<Selector> = snapshot.services_of(pod).cloned().collect();
            if selectors.is_empty() {
                return Vec::new();
            }
            Peers::Served(selectors)
        }
    };
    if listed.is_empty() {
        return vec![Constraint::preferred(HOSTNAME, 3, &peers), Constraint::preferred(ZONE, 5, &peers)];
    }
    let listed =
        listed.iter().map(|c| Constraint { peers: peers.clone(), ..Constraint::new(c, pod.labels()) });
    listed.collect()
}

pub(super) fn hint(event: &Event, pod: &PendingPod) -> bool {
    match event {
        Event::NodeAdded(_) | Event::Other => true,
        Event::NodeChanged(old, new) => old.labels() != new.labels() || old.taints() != new.taints(),
        Event::PodAssigned(other) | Event::PodRemoved(other) | Event::PodChanged(_, other) => {
            other.namespace() == pod.namespace()
        }
        Event::Claim(..) | Event::Volumes | Event::ResourceClaim(_) | Event::Devices => false,
    }
}

impl Plugin for Spread<'_> {
    fn filter(&self, node: &NodeInfo) -> Result<(), Reject> {
        self.filter_with(node, &[])
    }

    fn filter_with(&self, node: &NodeInfo, nominated: &[Arc<PodInfo>]) -> Result<(), Reject> {
        for hard in &self.hard {
            let constraint = &hard.constraint;
            let Some(domain) = node.domain(&constraint.key) else {
                return Reject::unresolvable(
                    "node(s) didn't match pod topology spread constraints (missing required label)",
                );
            };
            let is_peer = |other: &PodInfo| {
                other.namespace() == self.pod.namespace() && constraint.peers.contains(other)
            };
            let more = nominated.iter().map(|other| i64::from(is_peer(other))).sum();
            if hard.skew(domain, more) > constraint.skew {
                return Reject::new("node(s) didn't match pod topology spread constraints");
            }
        }
        Ok(())
    }

    fn prescore(&mut self, nodes: &[&NodeInfo]) -> bool {
        if self.soft.is_empty() {
            return false;
        }
        let lacks = |n: &&&NodeInfo| self.all_labels && self.soft.iter().any(|c| n.domain(&c.key).is_none());
        self.ignored = nodes.iter().filter(lacks).map(|n| n.name().to_owned()).collect();
        let counts = self.soft.iter().map(|constraint| self.weigh(constraint, nodes));
        self.counts = counts.collect();
        true
    }

    #[expect(clippy::cast_precision_loss, clippy::cast_possible_truncation, reason = "pod counts are small")]
    fn score(&self, node: &NodeInfo) -> i64 {
        if self.ignored.contains(node.name()) {
            return 0;
        }
        let mut score = 0.0;
        for (constraint, (pods, weight)) in self.soft.iter().zip(&self.counts) {
            let Some(domain) = node.domain(&constraint.key) else { continue };
            score += pods.at(domain) as f64 * weight + (constraint.skew - 1) as f64;
        }
        score.round() as i64
    }

    fn normalize(&self, nodes: &[&NodeInfo], scores: &mut [i64]) {
        let counted = |i: usize| !self.ignored.contains(nodes[i].name());
        let known = || scores.iter().enumerate().filter(|(i, _)| counted(*i)).map(|(_, s)| *s);
        let (min, max) = (known().min().unwrap_or(0), known().max().unwrap_or(0));
        for (i, score) in scores.iter_mut().enumerate() {
            *score = match (counted(i), max) {
                (false, _) => 0,
                (true, 0) => MAX_SCORE,
                (true, max) => MAX_SCORE * (max + min - *score) / max,
            };
        }
    }
}

impl<'a> Spread<'a> {
    /// The matching pods per domain, and the weight of one pod, which grows with the number of domains among
    /// the feasible nodes.
    #[expect(clippy::cast_precision_loss, reason = "node counts are small")]
    fn weigh(&self, constraint: &Constraint, nodes: &[&NodeInfo]) -> (Tally<'a>, f64) {
        let left = nodes.iter().filter(|n| !self.ignored.contains(n.name()));
        let domains = left.filter_map(|n| n.domain(&constraint.key));
        let domains =
            if constraint.key == HOSTNAME { domains.count() } else { HashSet::from_iter(domains).len() };
        let keys: Vec<String> =
            if self.all_labels { self.soft.iter().map(|c| c.key.clone()).collect() } else { Vec::new() };
        let scope = Scope { snapshot: self.snapshot, pod: self.pod, constraint, keys: &keys };
        (scope.pods(), (domains as f64 + 2.0).ln())
    }
}
