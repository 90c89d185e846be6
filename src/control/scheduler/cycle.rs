//! The scheduling cycle: selects a node for a pod, or explains why none fits. The driver acts on the result.
//!
//! Invariants:
//! - The same snapshot, pod and options give the same decision.
//! - The selected node passes every filter, both with and without the pods that are nominated to it.
//! - A pod that fits on its nominated node gets that node, whatever the scores.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use crate::plugins::{Context, Plugin, Reject};
use crate::pod::PendingPod;
use crate::profile::{ConfiguredPlugin, Profile};
use crate::snapshot::{NodeInfo, Snapshot};

/// The search never stops before this many nodes fit, so small clusters are searched completely.
const MIN_FEASIBLE_NODES: usize = 100;

/// The inputs of a decision that vary from one cycle to the next.
#[derive(Clone, Copy, Debug, Default)]
pub struct Options {
    /// Index of the first node to evaluate.
    pub start: usize,
    /// Breaks ties between nodes with the same score.
    pub tie: u64,
}

/// The result of a scheduling cycle.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// A node was selected.
    Node {
        /// The node's name.
        name: String,
        /// Number of nodes evaluated.
        evaluated: usize,
    },
    /// No node fits at present.
    Unschedulable(Diagnosis),
}

/// Why a pod is unschedulable.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Diagnosis {
    /// Number of nodes in the cluster.
    pub nodes: usize,
    /// The first rejection on each node.
    pub(crate) rejected: Vec<(String, Rejection)>,
    /// The pod was rejected before any node was filtered (upstream's PreFilter).
    pub(crate) not_admitted: bool,
}

/// A plug-in's rejection of one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Rejection {
    pub(crate) plugin: &'static str,
    pub(crate) reject: Reject,
}

impl Diagnosis {
    /// Names of the plug-ins that rejected a node.
    #[must_use]
    pub fn plugins(&self) -> BTreeSet<&'static str> {
        self.rejected.iter().map(|(_, r)| r.plugin).collect()
    }

    /// The message of the `FailedScheduling` event, without the part about preemption.
    #[must_use]
    pub fn message(&self) -> String {
        if self.nodes == 0 {
            return "no nodes available to schedule pods".to_owned();
        }
        let mut reasons = self.rejected.iter().flat_map(|(_, r)| r.reject.reasons.iter());
        if self.not_admitted {
            return format!(
                "0/{} nodes are available: {}.",
                self.nodes,
                reasons.next().map_or("", AsRef::as_ref)
            );
        }
        format!("0/{} nodes are available: {}.", self.nodes, tally(reasons))
    }
}

/// Counts equal reasons: `2 Insufficient cpu, 1 node(s) were unschedulable`.
pub(crate) fn tally<'a>(reasons: impl Iterator<Item = &'a Cow<'static, str>>) -> String {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for reason in reasons {
        *counts.entry(reason).or_default() += 1;
    }
    let mut lines: Vec<String> = counts.iter().map(|(reason, count)| format!("{count} {reason}")).collect();
    lines.sort();
    lines.join(", ")
}

/// The plug-ins of a profile, prepared for one pod.
pub(crate) struct PreparedPlugins<'a> {
    rules: Vec<(ConfiguredPlugin, Box<dyn Plugin + 'a>)>,
    context: Context<'a>,
    percentage: usize,
}

/// The result of filtering nodes for a pod.
#[derive(Default)]
pub(crate) struct Search<'a> {
    pub(crate) fitting: Vec<&'a NodeInfo>,
    /// Recorded only until a node fits: rejections are needed only for unschedulable pods.
    rejected: Vec<(&'a NodeInfo, Rejection)>,
    pub(crate) evaluated: usize,
}

impl Search<'_> {
    /// The rejections, by node name.
    pub(crate) fn rejected(self) -> Vec<(String, Rejection)> {
        self.rejected.into_iter().map(|(node, rejection)| (node.name().to_owned(), rejection)).collect()
    }
}

impl<'a> PreparedPlugins<'a> {
    pub(crate) fn new(snapshot: &'a Snapshot, pod: &'a PendingPod, profile: &'a Profile) -> Self {
        let context = Context { snapshot, pod, args: &profile.args };
        let rules = profile.rules.iter().filter_map(|rule| Some((*rule, (rule.row.prepare)(&context)?)));
        Self { rules: rules.collect(), context, percentage: profile.percentage }
    }

    fn filters(&self) -> impl Iterator<Item = (&'static str, &(dyn Plugin + 'a))> {
        self.rules.iter().filter(|(rule, _)| rule.filters).map(|(rule, plugin)| (rule.row.name, &**plugin))
    }

    /// Runs the checks that do not depend on a node (upstream's PreFilter).
    fn pre_filter(&self) -> Result<(), Rejection> {
        self.run_filters(|rule| rule.pre_filter())
    }

    /// Runs the filters on `node` twice: once as if the nominated pods of equal or higher priority were
    /// already running there, and once without them.
    pub(crate) fn filter(&self, node: &NodeInfo) -> Result<(), Rejection> {
        let coming = self.context.snapshot.nominated_before(self.context.pod, node.name());
        if !coming.is_empty() {
            let mut later = node.clone();
            for pod in &coming {
                later.add(pod.clone());
            }
            self.run_filters(|rule| rule.filter_with(&later, &coming))?;
        }
        self.run_filters(|rule| rule.filter(node))
    }

    fn run_filters(&self, run: impl Fn(&dyn Plugin) -> Result<(), Reject>) -> Result<(), Rejection> {
        self.filters().try_for_each(|(plugin, rule)| run(rule).map_err(|reject| Rejection { plugin, reject }))
    }

    /// The pod's nominated node, if the pod fits there.
    pub(crate) fn nominated_node(&self) -> Option<&'a NodeInfo> {
        let Context { snapshot, pod, .. } = self.context;
        let node = snapshot.node(snapshot.nomination(pod.uid())?)?;
        if self.pre_filter().is_ok() && self.filter(node).is_ok() { Some(node) } else { None }
    }

    /// Searches for feasible nodes from index `start`. Returns them and the number of nodes evaluated; `Err`
    /// if none fits.
    pub(crate) fn find(&self, start: usize) -> Result<(Vec<&'a NodeInfo>, usize), Diagnosis> {
        let snapshot = self.context.snapshot;
        let nodes = snapshot.topology().nodes();
        if let Err(rejection) = self.pre_filter() {
            let rejected = snapshot.nodes().map(|node| (node.name().to_owned(), rejection.clone())).collect();
            return Err(Diagnosis { nodes, rejected, not_admitted: true });
        }
        let enough = feasible_nodes_to_find(nodes, self.percentage);
        let search = match self.filters().find_map(|(plugin, rule)| Some((plugin, rule.node_names()?))) {
            Some((plugin, names)) => self.search_named(plugin, names, enough),
            None => self.search(snapshot.nodes_from(start), enough),
        };
        if search.fitting.is_empty() {
            return Err(Diagnosis { nodes, rejected: search.rejected(), not_admitted: false });
        }
        Ok((search.fitting, search.evaluated))
    }

    /// Tries only the nodes that `plugin` names.
    fn search_named(&self, plugin: &'static str, names: &BTreeSet<&str>, enough: usize) -> Search<'a> {
        let snapshot = self.context.snapshot;
        let mut search = self.search(names.iter().filter_map(|name| snapshot.node(name)), enough);
        if search.fitting.is_empty() {
            let reasons = [format!("node(s) didn't satisfy plugin(s) [{plugin}]").into()].into();
            let rejection = Rejection { plugin, reject: Reject { reasons, resolvable: false } };
            let others = snapshot.nodes().filter(|node| !names.contains(node.name()));
            search.rejected.extend(others.map(|node| (node, rejection.clone())));
        }
        search
    }

    /// Tries nodes until `enough` fit.
    pub(crate) fn search(&self, nodes: impl Iterator<Item = &'a NodeInfo>, enough: usize) -> Search<'a> {
        let mut search = Search::default();
        for node in nodes {
            search.evaluated += 1;
            match self.filter(node) {
                Ok(()) => search.fitting.push(node),
                Err(rejection) if search.fitting.is_empty() => search.rejected.push((node, rejection)),
                Err(_) => {}
            }
            if search.fitting.len() >= enough {
                break;
            }
        }
        search
    }

    /// The weighted sum of all scores, per node.
    pub(crate) fn score(&mut self, nodes: &[&NodeInfo]) -> Vec<i64> {
        let mut totals = vec![0; nodes.len()];
        for (rule, plugin) in self.rules.iter_mut().filter(|(rule, _)| rule.weight > 0) {
            if !plugin.prescore(nodes) {
                continue;
            }
            let mut scores: Vec<i64> = nodes.iter().map(|n| plugin.score(n)).collect();
            plugin.normalize(nodes, &mut scores);
            for (total, score) in totals.iter_mut().zip(scores) {
                *total += score * rule.weight;
            }
        }
        totals
    }
}

/// Returns how many feasible nodes to find before the search stops, in a cluster of `all` nodes. If
/// `percentage` is 0, it is derived from the cluster size.
fn feasible_nodes_to_find(all: usize, percentage: usize) -> usize {
    if all <= MIN_FEASIBLE_NODES {
        return all;
    }
    let percent = if percentage == 0 { 50usize.saturating_sub(all / 125).max(5) } else { percentage };
    (all * percent / 100).max(MIN_FEASIBLE_NODES)
}

/// Selects a node for `pod` with the plug-ins of its profile.
#[must_use]
pub fn decide(snapshot: &Snapshot, pod: &PendingPod, profile: &Profile, options: Options) -> Decision {
    let mut rules = PreparedPlugins::new(snapshot, pod, profile);
    if let Some(node) = rules.nominated_node() {
        return Decision::Node { name: node.name().to_owned(), evaluated: 1 };
    }
    match rules.find(options.start) {
        Err(diagnosis) => Decision::Unschedulable(diagnosis),
        Ok((fitting, evaluated)) => {
            let name = match fitting.as_slice() {
                [only] => only.name().to_owned(),
                several => best(several, &rules.score(several), options.tie),
            };
            Decision::Node { name, evaluated }
        }
    }
}

/// The nodes on which a pod does not fit, each with the reason.
#[must_use]
pub fn obstacles(snapshot: &Snapshot, pod: &PendingPod, profile: &Profile) -> BTreeMap<String, String> {
    let rules = PreparedPlugins::new(snapshot, pod, profile);
    let obstacle = |node: &NodeInfo| {
        let rejection = rules.pre_filter().and_then(|()| rules.filter(node)).err()?;
        Some((node.name().to_owned(), rejection.reject.reasons.join(", ")))
    };
    snapshot.nodes().filter_map(obstacle).collect()
}

/// The name of the node with the highest score; `tie` breaks ties.
pub(crate) fn best(nodes: &[&NodeInfo], scores: &[i64], tie: u64) -> String {
    let max = scores.iter().copied().max().unwrap_or(0);
    let winners: Vec<&&NodeInfo> =
        nodes.iter().zip(scores).filter(|(_, s)| **s == max).map(|(n, _)| n).collect();
    let count = u64::try_from(winners.len()).unwrap_or(1);
    let index = usize::try_from(tie % count).unwrap_or(0);
    winners[index].name().to_owned()
}

#[cfg(test)]
mod tests;
