//! The scheduling cycle: selects a node for a pod, or explains why none fits. The driver acts on the result.
//!
//! Invariants:
//! - The same snapshot, pod and options give the same decision.
//! - The selected node passes every filter, both with and without the pods that are nominated to it.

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
        self.filters().try_for_each(|(name, rule)| {
            rule.pre_filter().map_err(|reject| Rejection { plugin: name, reject })
        })
    }

    /// Runs the filters on `node` twice: once as if the nominated pods of equal or higher priority were
    /// already running there, and once without them.
    pub(crate) fn filter(&self, node: &NodeInfo) -> Result<(), Rejection> {
        let coming = self.context.snapshot.nominated_before(self.context.pod, node.name());
        if !coming.is_empty() {
            let mut later = node.clone();
            for pod in coming {
                later.add(pod);
            }
            self.filter_as_is(&later)?;
        }
        self.filter_as_is(node)
    }

    fn filter_as_is(&self, node: &NodeInfo) -> Result<(), Rejection> {
        self.filters().try_for_each(|(name, rule)| {
            rule.filter(node).map_err(|reject| Rejection { plugin: name, reject })
        })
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
        let search = self.search(snapshot.nodes_from(start), feasible_nodes_to_find(nodes, self.percentage));
        if search.fitting.is_empty() {
            return Err(Diagnosis { nodes, rejected: search.rejected(), not_admitted: false });
        }
        Ok((search.fitting, search.evaluated))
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
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use proptest::prelude::{prop_assert, proptest};
    use serde_json::json;

    use super::{Decision, Options, decide};
    use crate::profile::Profile;
    use crate::snapshot::Snapshot;
    use crate::testing::{MakePod, cluster, node, pod};

    /// `Ok`: the node; `Err`: the message.
    fn check(snapshot: &Snapshot, wanted: MakePod, expect: Result<&str, &str>) {
        let got = match decide(snapshot, &wanted.pending(), &Profile::default(), Options::default()) {
            Decision::Node { name, .. } => Ok(name),
            Decision::Unschedulable(diagnosis) => Err(diagnosis.message()),
        };
        assert_eq!(got.as_deref().map_err(String::as_str), expect);
    }

    #[test]
    fn resources_and_ports() {
        let web = |name: &str| {
            pod(name).set("/spec/containers/0/ports", json!([{"containerPort": 80, "hostPort": 80}]))
        };
        let snapshot = cluster(
            vec![node("w1").cpu("2"), node("w2").cpu("1")],
            &[pod("a").cpu("1500m").on("w1"), web("b").on("w2")],
        );
        check(&snapshot, pod("p").cpu("800m"), Ok("w2"));
        check(&snapshot, pod("p").cpu("1500m"), Err("0/2 nodes are available: 2 Insufficient cpu."));
        check(&snapshot, web("p"), Ok("w1"));
        let ports = "1 Insufficient cpu, 1 node(s) didn't have free ports for the requested pod ports";
        check(&snapshot, web("p").cpu("1"), Err(&format!("0/2 nodes are available: {ports}.")));
        let gpu = pod("p").set("/spec/containers/0/resources/requests/example.com~1gpu", "1");
        check(&snapshot, gpu, Err("0/2 nodes are available: 2 Insufficient example.com/gpu."));
        check(
            &cluster(vec![node("w1").pods(0)], &[]),
            pod("p"),
            Err("0/1 nodes are available: 1 Too many pods."),
        );
        check(&Snapshot::default(), pod("p"), Err("no nodes available to schedule pods"));
    }

    #[test]
    fn cordons_taints_and_selectors() {
        let snapshot = cluster(
            vec![
                node("w1").cordoned(),
                node("w2").taint("node.kubernetes.io/not-ready", "NoSchedule"),
                node("w3").label("disk", "ssd").taint("busy", "PreferNoSchedule"),
                node("w4"),
            ],
            &[],
        );
        check(&snapshot, pod("p"), Ok("w4"));
        check(&snapshot, pod("p").set("/spec/nodeSelector", json!({"disk": "ssd"})), Ok("w3"));
        let nowhere = "0/4 nodes are available: 1 node(s) had untolerated taint(s), 1 node(s) were unschedulable, \
                       2 node(s) didn't match Pod's node affinity/selector.";
        check(&snapshot, pod("p").set("/spec/nodeSelector", json!({"disk": "none"})), Err(nowhere));
        let terms = json!({"nodeSelectorTerms": [{"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["w1"]}]}]});
        let daemon = pod("p")
            .set("/spec/affinity/nodeAffinity/requiredDuringSchedulingIgnoredDuringExecution", terms)
            .set("/spec/tolerations", json!([{"operator": "Exists"}]));
        check(&snapshot, daemon, Ok("w1"));
        let preference = json!([{"weight": 100, "preference": {"matchExpressions": [{"key": "disk", "operator": "Exists"}]}}]);
        let wish = pod("p")
            .set("/spec/affinity/nodeAffinity/preferredDuringSchedulingIgnoredDuringExecution", preference)
            .set("/spec/tolerations", json!([{"key": "busy", "operator": "Exists"}]));
        check(&snapshot, wish, Ok("w3"));
    }

    #[test]
    fn replicas_spread_over_nodes() {
        let mut snapshot = cluster(vec![node("w1"), node("w2")], &[]);
        for i in 0..6 {
            let replica = pod(&format!("web-{i}")).owner("rs").pending();
            let Decision::Node { name, .. } =
                decide(&snapshot, &replica, &Profile::default(), Options::default())
            else {
                panic!("fits")
            };
            snapshot.assume(&replica, &name);
        }
        assert_eq!(snapshot.nodes().map(|n| n.pods.len()).collect::<Vec<_>>(), [3, 3]);
    }

    #[test]
    fn spread_constraints_are_kept() {
        let constraint = json!([{"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule",
            "labelSelector": {"matchLabels": {"app": "web"}}}]);
        let web = |name: &str| {
            pod(name).label("app", "web").set("/spec/topologySpreadConstraints", constraint.clone())
        };
        let nodes =
            || vec![node("w1").label("zone", "a"), node("w2").label("zone", "b").cordoned(), node("w3")];
        check(&cluster(nodes(), &[]), web("p"), Ok("w1"));
        let message = "0/3 nodes are available: 1 node(s) didn't match pod topology spread constraints, \
                       1 node(s) didn't match pod topology spread constraints (missing required label), \
                       1 node(s) were unschedulable.";
        check(&cluster(nodes(), &[web("a").on("w1")]), web("p"), Err(message));
    }

    #[test]
    fn pod_affinity_and_anti_affinity() {
        let term = |app: &str| json!([{"labelSelector": {"matchLabels": {"app": app}}, "topologyKey": "kubernetes.io/hostname"}]);
        let near = |name: &str, app: &str| {
            pod(name)
                .set("/spec/affinity/podAffinity/requiredDuringSchedulingIgnoredDuringExecution", term(app))
        };
        let far = |name: &str, app: &str| {
            pod(name).set(
                "/spec/affinity/podAntiAffinity/requiredDuringSchedulingIgnoredDuringExecution",
                term(app),
            )
        };
        let nodes = || vec![node("w1"), node("w2")];
        let db = || pod("db").label("app", "db").on("w2");
        check(&cluster(nodes(), &[db()]), near("p", "db"), Ok("w2"));
        check(&cluster(nodes(), &[db()]), far("p", "db"), Ok("w1"));
        check(
            &cluster(nodes(), &[]),
            near("p", "db"),
            Err("0/2 nodes are available: 2 node(s) didn't match pod affinity rules."),
        );
        check(&cluster(vec![node("w1")], &[]), near("p", "self").label("app", "self"), Ok("w1"));
        let loner = far("loner", "web").on("w1");
        let existing = "0/1 nodes are available: 1 node(s) didn't satisfy existing pods anti-affinity rules.";
        check(&cluster(vec![node("w1")], &[loner]), pod("p").label("app", "web"), Err(existing));
        check(
            &cluster(vec![node("w1")], &[pod("x").label("app", "db").on("w1")]),
            far("p", "db"),
            Err("0/1 nodes are available: 1 node(s) didn't match pod anti-affinity rules."),
        );
    }

    #[test]
    fn nodes_that_have_the_image_are_preferred() {
        let mut with = node("w2").build();
        let images = json!([{"names": ["demo.local/big:1"], "sizeBytes": 900_000_000}]);
        Arc::make_mut(&mut with).status.as_mut().unwrap().images = serde_json::from_value(images).unwrap();
        let mut snapshot = cluster(vec![node("w1")], &[]);
        snapshot.set_node(with);
        check(&snapshot, pod("p").set("/spec/containers/0/image", "demo.local/big:1"), Ok("w2"));
    }

    proptest! {
        #[test]
        fn nodes_are_never_overcommitted(
            sizes in proptest::collection::vec((100u32..4000, 1usize..6), 1..5),
            pods in proptest::collection::vec((0u32..2000, 0i32..4), 0..25),
            tie in proptest::prelude::any::<u64>(),
        ) {
            let named = |(i, (cpu, pods)): (usize, &(u32, usize))| node(&format!("n{i}")).cpu(&format!("{cpu}m")).pods(*pods);
            let mut snapshot = cluster(sizes.iter().enumerate().map(named).collect(), &[]);
            let profile = Profile::default();
            for (i, (cpu, port)) in pods.iter().enumerate() {
                let ports = json!([{"containerPort": 1, "hostPort": port}]);
                let one = pod(&format!("p{i}")).cpu(&format!("{cpu}m")).set("/spec/containers/0/ports", ports).pending();
                if let Decision::Node { name, .. } = decide(&snapshot, &one, &profile, Options { start: i, tie }) {
                    snapshot.assume(&one, &name);
                }
            }
            for node in snapshot.nodes() {
                let used: i64 = node.pods.values().map(|p| p.requests.milli_cpu).sum();
                prop_assert!(used <= node.allocatable.milli_cpu);
                prop_assert!(i64::try_from(node.pods.len()).unwrap() <= node.max_pods);
                let mut ports = BTreeMap::new();
                for port in node.pods.values().flat_map(|p| &p.ports) {
                    prop_assert!(ports.insert(port.clone(), ()).is_none());
                }
            }
        }
    }
}
