//! Plug-in arguments from `pluginConfig`, with upstream's defaults and limits.
//!
//! Invariants:
//! - Parsed arguments are valid.
//! - Without arguments, every plug-in behaves like upstream's.

use std::time::Duration;

use k8s_openapi::api::core::v1::{NodeAffinity, TopologySpreadConstraint};
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use crate::resources::Name;

/// The arguments of all plug-ins of a profile.
#[derive(Clone, Debug, Default)]
pub(crate) struct Args {
    pub(crate) fit: FitArgs,
    pub(crate) balanced: BalancedArgs,
    pub(crate) spread: SpreadArgs,
    pub(crate) interpod: InterPodArgs,
    pub(crate) affinity: AffinityArgs,
    pub(crate) preemption: PreemptionArgs,
    pub(crate) volumes: VolumeArgs,
}

/// Reads the arguments of one plug-in.
type Read = fn(&mut Args, Value) -> Result<(), String>;

/// The plug-ins that take arguments.
const READERS: &[(&str, Read)] = &[
    ("NodeResourcesFit", |args, value| read(value, FitArgs::check).map(|read| args.fit = read)),
    ("NodeResourcesBalancedAllocation", |args, value| {
        read(value, BalancedArgs::check).map(|read| args.balanced = read)
    }),
    ("PodTopologySpread", |args, value| read(value, SpreadArgs::check).map(|read| args.spread = read)),
    ("InterPodAffinity", |args, value| read(value, InterPodArgs::check).map(|read| args.interpod = read)),
    ("NodeAffinity", |args, value| read(value, AffinityArgs::check).map(|read| args.affinity = read)),
    ("DefaultPreemption", |args, value| {
        read(value, PreemptionArgs::check).map(|read| args.preemption = read)
    }),
    ("VolumeBinding", |args, value| read(value, |_| Ok(())).map(|read| args.volumes = read)),
];

impl Args {
    /// Parses, validates and stores the arguments of one plug-in.
    pub(crate) fn set(&mut self, plugin: &str, mut value: Value) -> Result<(), String> {
        if value.is_null() {
            return Ok(());
        }
        let kind = format!("{plugin}Args");
        let fields = value.as_object_mut().ok_or("expected fields")?;
        fields.remove("apiVersion");
        if fields.remove("kind").is_some_and(|found| found != kind.as_str()) {
            return Err(format!("kind: Invalid value: expected {kind}"));
        }
        match READERS.iter().find(|(name, _)| *name == plugin) {
            Some((_, read)) => read(self, value),
            None if fields.is_empty() => Ok(()),
            None => Err(format!("{plugin} takes no arguments: remove them")),
        }
    }
}

fn read<T: DeserializeOwned>(value: Value, check: fn(&T) -> Result<(), String>) -> Result<T, String> {
    let args = serde_json::from_value(value).map_err(|error| error.to_string())?;
    check(&args).map(|()| args)
}

fn check_range(field: &str, value: i64, [min, max]: [i64; 2]) -> Result<(), String> {
    if (min..=max).contains(&value) {
        return Ok(());
    }
    Err(format!("{field}: Invalid value: {value}: not in valid range [{min}, {max}]"))
}

/// `NodeResourcesFitArgs`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(crate) struct FitArgs {
    /// Extended resources that the filter does not check.
    pub(crate) ignored_resources: Vec<String>,
    /// Resource groups (the part of a name before the slash) that the filter does not check.
    pub(crate) ignored_resource_groups: Vec<String>,
    pub(crate) scoring_strategy: Strategy,
}

/// How a node's resource utilization is turned into its score.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(crate) struct Strategy {
    #[serde(rename = "type")]
    pub(crate) kind: StrategyKind,
    pub(crate) resources: Weighted,
    pub(crate) requested_to_capacity_ratio: Ratio,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq)]
pub(crate) enum StrategyKind {
    /// Prefers the least utilized nodes.
    #[default]
    LeastAllocated,
    /// Prefers the most utilized nodes.
    MostAllocated,
    /// Scores by the function in `requestedToCapacityRatio.shape`.
    RequestedToCapacityRatio,
}

/// Scores by utilization.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Ratio {
    pub(crate) shape: Vec<ShapePoint>,
}

/// A score of 0 to 10 at a utilization in percent.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct ShapePoint {
    pub(crate) utilization: i64,
    pub(crate) score: i64,
}

/// Resources that count in a score.
#[derive(Clone, Debug, Deserialize)]
#[serde(from = "Vec<ResourceSpec>")]
pub(crate) struct Weighted(pub(crate) Vec<ResourceSpec>);

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ResourceSpec {
    pub(crate) name: Name,
    #[serde(default = "one", deserialize_with = "weight")]
    pub(crate) weight: i64,
}

impl Default for Weighted {
    fn default() -> Self {
        Self([Name::Cpu, Name::Memory].map(|name| ResourceSpec { name, weight: 1 }).into())
    }
}

impl From<Vec<ResourceSpec>> for Weighted {
    fn from(resources: Vec<ResourceSpec>) -> Self {
        if resources.is_empty() { Self::default() } else { Self(resources) }
    }
}

impl FitArgs {
    fn check(&self) -> Result<(), String> {
        if let Some(group) = self.ignored_resource_groups.iter().find(|group| group.contains('/')) {
            return Err(format!(
                "ignoredResourceGroups: Invalid value: {group:?}: resource group name can't contain '/'"
            ));
        }
        let strategy = &self.scoring_strategy;
        strategy.resources.check("scoringStrategy.resources")?;
        if strategy.kind != StrategyKind::RequestedToCapacityRatio {
            return Ok(());
        }
        let field = "scoringStrategy.requestedToCapacityRatio.shape";
        let shape = &strategy.requested_to_capacity_ratio.shape;
        if shape.is_empty() {
            return Err(format!("{field}: Required value: at least one point must be specified"));
        }
        for (i, point) in shape.iter().enumerate() {
            check_range(&format!("{field}[{i}].utilization"), point.utilization, [0, 100])?;
            check_range(&format!("{field}[{i}].score"), point.score, [0, 10])?;
        }
        match shape.windows(2).position(|pair| pair[0].utilization >= pair[1].utilization) {
            Some(i) => Err(format!(
                "{field}[{}].utilization: Invalid value: {}: utilization values must be sorted in increasing order",
                i + 1,
                shape[i + 1].utilization
            )),
            None => Ok(()),
        }
    }

    /// Whether the filter skips this extended resource.
    pub(crate) fn ignores(&self, resource: &str) -> bool {
        let group = resource.split_once('/').map(|(group, _)| group);
        self.ignored_resources.iter().any(|name| name == resource)
            || group.is_some_and(|group| self.ignored_resource_groups.iter().any(|name| name == group))
    }
}

impl Weighted {
    fn check(&self, field: &str) -> Result<(), String> {
        for (i, resource) in self.0.iter().enumerate() {
            check_range(&format!("{field}[{i}].weight"), resource.weight, [1, 100])?;
            if self.0[..i].iter().any(|other| other.name == resource.name) {
                return Err(format!("{field}[{i}].name: Duplicate value"));
            }
        }
        Ok(())
    }
}

/// `NodeResourcesBalancedAllocationArgs`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct BalancedArgs {
    pub(crate) resources: Weighted,
}

impl BalancedArgs {
    fn check(&self) -> Result<(), String> {
        self.resources.check("resources")?;
        match self.resources.0.iter().position(|resource| resource.weight != 1) {
            Some(i) => Err(format!("resources[{i}].weight: Invalid value: resource weight must be 1")),
            None => Ok(()),
        }
    }
}

/// `PodTopologySpreadArgs`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(crate) struct SpreadArgs {
    #[serde(deserialize_with = "deny_unknown_fields")]
    pub(crate) default_constraints: Vec<TopologySpreadConstraint>,
    pub(crate) defaulting_type: Defaulting,
}

/// The source of default constraints for pods that define none.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq)]
pub(crate) enum Defaulting {
    /// Upstream's built-in defaults: soft spreading over hosts and zones.
    #[default]
    System,
    /// The list in `defaultConstraints`.
    List,
}

impl SpreadArgs {
    fn check(&self) -> Result<(), String> {
        if self.defaulting_type == Defaulting::System && !self.default_constraints.is_empty() {
            return Err(
                "defaultingType: Invalid value: \"System\": when .defaultConstraints are specified, \
                        it must be \"List\""
                    .to_owned(),
            );
        }
        for (i, constraint) in self.default_constraints.iter().enumerate() {
            let wrong = |field: &str, why: &str| Err(format!("defaultConstraints[{i}].{field}: {why}"));
            if constraint.max_skew <= 0 {
                return wrong("maxSkew", "Invalid value: must be greater than zero");
            }
            if constraint.topology_key.is_empty() {
                return wrong("topologyKey", "Required value: can not be empty");
            }
            if !["DoNotSchedule", "ScheduleAnyway"].contains(&constraint.when_unsatisfiable.as_str()) {
                let why = "Unsupported value: supported values: \"DoNotSchedule\", \"ScheduleAnyway\"";
                return wrong("whenUnsatisfiable", why);
            }
            if constraint.label_selector.is_some() {
                return wrong("labelSelector", "Forbidden: it is deduced for each pod");
            }
        }
        Ok(())
    }
}

/// `InterPodAffinityArgs`.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(crate) struct InterPodArgs {
    /// Score weight of an existing pod's required affinity term that matches the incoming pod.
    pub(crate) hard_pod_affinity_weight: i64,
    /// Ignore the preferred terms of existing pods unless the incoming pod has inter-pod affinity terms
    /// itself.
    pub(crate) ignore_preferred_terms_of_existing_pods: bool,
}

impl Default for InterPodArgs {
    fn default() -> Self {
        Self { hard_pod_affinity_weight: 1, ignore_preferred_terms_of_existing_pods: false }
    }
}

impl InterPodArgs {
    fn check(&self) -> Result<(), String> {
        check_range("hardPodAffinityWeight", self.hard_pod_affinity_weight, [0, 100])
    }
}

/// `NodeAffinityArgs`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(crate) struct AffinityArgs {
    /// Applied to every pod in addition to its own node affinity.
    #[serde(deserialize_with = "deny_unknown_fields")]
    pub(crate) added_affinity: Option<NodeAffinity>,
}

impl AffinityArgs {
    fn check(&self) -> Result<(), String> {
        let added = self.added_affinity.as_ref();
        let required = added.and_then(|a| a.required_during_scheduling_ignored_during_execution.as_ref());
        if required.is_some_and(|selector| selector.node_selector_terms.is_empty()) {
            return Err("addedAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms: \
                        Required value: must have at least one node selector term"
                .to_owned());
        }
        Ok(())
    }
}

/// `DefaultPreemptionArgs`: the minimum number of candidate nodes. The percentage defaults to 0, not to
/// upstream's 10, because each dry run copies the snapshot.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(crate) struct PreemptionArgs {
    min_candidate_nodes_percentage: i64,
    min_candidate_nodes_absolute: i64,
}

impl Default for PreemptionArgs {
    fn default() -> Self {
        Self { min_candidate_nodes_percentage: 0, min_candidate_nodes_absolute: 100 }
    }
}

impl PreemptionArgs {
    fn check(&self) -> Result<(), String> {
        check_range("minCandidateNodesPercentage", self.min_candidate_nodes_percentage, [0, 100])?;
        check_range("minCandidateNodesAbsolute", self.min_candidate_nodes_absolute, [0, i32::MAX.into()])?;
        match (self.min_candidate_nodes_percentage, self.min_candidate_nodes_absolute) {
            (0, 0) => {
                Err("minCandidateNodesPercentage and minCandidateNodesAbsolute cannot both be zero".into())
            }
            _ => Ok(()),
        }
    }

    /// The number of preemption candidates to look for in a cluster with `nodes` nodes.
    pub(crate) fn candidates(&self, nodes: usize) -> usize {
        let number = |value: i64| usize::try_from(value).unwrap_or(0);
        let share = nodes * number(self.min_candidate_nodes_percentage) / 100;
        share.max(number(self.min_candidate_nodes_absolute)).max(1)
    }
}

/// `VolumeBindingArgs`.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(crate) struct VolumeArgs {
    bind_timeout_seconds: u64,
}

impl Default for VolumeArgs {
    fn default() -> Self {
        Self { bind_timeout_seconds: 600 }
    }
}

impl VolumeArgs {
    /// How long to wait for a pod's volumes to be bound before its node is released.
    pub(crate) const fn timeout(&self) -> Duration {
        Duration::from_secs(self.bind_timeout_seconds)
    }
}

const fn one() -> i64 {
    1
}

/// Upstream counts an explicit 0 as 1.
fn weight<'de, D: Deserializer<'de>>(deserializer: D) -> Result<i64, D::Error> {
    i64::deserialize(deserializer).map(|weight| if weight == 0 { 1 } else { weight })
}

/// Deserializes an API object and rejects unknown fields, which the API types would silently drop.
fn deny_unknown_fields<'de, D: Deserializer<'de>, T: DeserializeOwned + Serialize>(
    deserializer: D,
) -> Result<T, D::Error> {
    let value = Value::deserialize(deserializer)?;
    let object: T = serde_json::from_value(value.clone()).map_err(D::Error::custom)?;
    let kept = serde_json::to_value(&object).map_err(D::Error::custom)?;
    match unknown_field(&value, &kept) {
        Some(field) => Err(D::Error::custom(format!("unknown field {field:?}"))),
        None => Ok(object),
    }
}

/// A field of `value` that `kept` does not have.
fn unknown_field<'a>(value: &'a Value, kept: &Value) -> Option<&'a str> {
    match value {
        Value::Object(fields) => {
            fields.iter().filter(|(_, field)| !field.is_null()).find_map(|(name, field)| {
                kept.get(name).map_or(Some(name.as_str()), |kept| unknown_field(field, kept))
            })
        }
        Value::Array(items) => {
            items.iter().enumerate().find_map(|(i, item)| unknown_field(item, kept.get(i)?))
        }
        _ => None,
    }
}
