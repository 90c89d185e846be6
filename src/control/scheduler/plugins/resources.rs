//! NodeResourcesFit (filters by free resources, scores by utilization) and NodeResourcesBalancedAllocation.

use smallvec::SmallVec;

use super::interface::{Context, MAX_SCORE, Plugin, Reasons, Reject};
use crate::args::{FitArgs, Strategy, StrategyKind, Weighted};
use crate::event::Event;
use crate::pod::PendingPod;
use crate::resources::{Name, Resources};
use crate::snapshot::NodeInfo;

struct Fit<'a> {
    pod: &'a PendingPod,
    args: &'a FitArgs,
}

pub(super) fn prepare_fit<'a>(context: &Context<'a>) -> Option<Box<dyn Plugin + 'a>> {
    Some(Box::new(Fit { pod: context.pod, args: &context.args.fit }))
}

/// Returns a reason for each insufficient resource, and whether the pod would fit on the empty node.
fn missing(
    wanted: &Resources,
    requested: &Resources,
    allocatable: &Resources,
    ignored: impl Fn(&str) -> bool,
) -> (Reasons, bool) {
    let mut reasons = Reasons::new();
    let mut resolvable = true;
    let mut check = |name: &str, wanted: i64, requested: i64, allocatable: i64| {
        if wanted > 0 && wanted > allocatable.saturating_sub(requested) {
            reasons.push(format!("Insufficient {name}").into());
            resolvable &= wanted <= allocatable;
        }
    };
    check("cpu", wanted.milli_cpu, requested.milli_cpu, allocatable.milli_cpu);
    check("memory", wanted.memory, requested.memory, allocatable.memory);
    check(
        "ephemeral-storage",
        wanted.ephemeral_storage,
        requested.ephemeral_storage,
        allocatable.ephemeral_storage,
    );
    for (name, amount) in wanted.other.iter().filter(|(name, _)| !ignored(name)) {
        let of = |r: &Resources| r.other.get(name).copied().unwrap_or(0);
        check(name, *amount, of(requested), of(allocatable));
    }
    (reasons, resolvable)
}

pub(super) fn hint(event: &Event, pod: &PendingPod) -> bool {
    let fits_empty = |node: &NodeInfo| {
        missing(&pod.requests, &Resources::default(), &node.allocatable, |_| false).0.is_empty()
    };
    match event {
        Event::NodeAdded(node) => fits_empty(node),
        Event::NodeChanged(old, new) => {
            (old.allocatable != new.allocatable || old.max_pods != new.max_pods) && fits_empty(new)
        }
        Event::PodRemoved(_) => true,
        Event::PodChanged(old, new) => old.requests != new.requests,
        Event::PodAssigned(_)
        | Event::Claim(..)
        | Event::Volumes
        | Event::ResourceClaim(_)
        | Event::Devices
        | Event::Other => false,
    }
}

impl Plugin for Fit<'_> {
    fn filter(&self, node: &NodeInfo) -> Result<(), Reject> {
        let ignored = |name: &str| self.args.ignores(name);
        let (mut reasons, resolvable) =
            missing(&self.pod.requests, &node.requested, &node.allocatable, ignored);
        let count = i64::try_from(node.pods.len()).unwrap_or(i64::MAX);
        if count >= node.max_pods {
            reasons.insert(0, "Too many pods".into());
        }
        if reasons.is_empty() { Ok(()) } else { Err(Reject { reasons, resolvable }) }
    }

    fn prescore(&mut self, _nodes: &[&NodeInfo]) -> bool {
        true
    }

    /// The weighted mean over the strategy's resources.
    fn score(&self, node: &NodeInfo) -> i64 {
        let strategy = &self.args.scoring_strategy;
        let (pod, used, all) = (&self.pod.scored, &node.scored, &node.allocatable);
        let (mut sum, mut weights) = (0, 0);
        for (name, weight) in counted(&strategy.resources, pod, all) {
            sum += weight * rate(strategy, used.get(name).saturating_add(pod.get(name)), all.get(name));
            weights += weight;
        }
        sum.checked_div(weights).unwrap_or(0)
    }
}

/// The resources that count in a score: those that the node has. An extended resource counts only if the pod
/// requests it.
fn counted<'a>(
    resources: &'a Weighted,
    pod: &'a Resources,
    allocatable: &'a Resources,
) -> impl Iterator<Item = (&'a Name, i64)> {
    let counts =
        |name: &Name| allocatable.get(name) > 0 && (!matches!(name, Name::Other(_)) || pod.get(name) > 0);
    resources.0.iter().map(|resource| (&resource.name, resource.weight)).filter(move |(name, _)| counts(name))
}

/// The score of one resource, of which `taken` is requested.
fn rate(strategy: &Strategy, taken: i64, allocatable: i64) -> i64 {
    let taken = taken.min(allocatable);
    let percent = |amount: i64| match amount.checked_mul(MAX_SCORE) {
        Some(scaled) => scaled / allocatable,
        None => amount / (allocatable / MAX_SCORE).max(1),
    };
    match strategy.kind {
        StrategyKind::LeastAllocated => percent(allocatable - taken),
        StrategyKind::MostAllocated => percent(taken),
        StrategyKind::RequestedToCapacityRatio => shaped(strategy, percent(taken)),
    }
}

/// The score at a utilization, interpolated linearly between the two nearest points of the shape.
fn shaped(strategy: &Strategy, utilization: i64) -> i64 {
    let shape = &strategy.requested_to_capacity_ratio.shape;
    // Points have scores of 0 to 10.
    let scaled = |score: i64| score * MAX_SCORE / 10;
    let next = shape.iter().position(|point| point.utilization >= utilization);
    match next {
        Some(0) => scaled(shape[0].score),
        Some(i) => {
            let (from, to) = (shape[i - 1], shape[i]);
            let rise = scaled(to.score) - scaled(from.score);
            scaled(from.score) + rise * (utilization - from.utilization) / (to.utilization - from.utilization)
        }
        None => shape.last().map_or(0, |point| scaled(point.score)),
    }
}

struct Balanced<'a> {
    pod: &'a PendingPod,
    resources: &'a Weighted,
}

/// Skips pods without requests: they cannot unbalance a node.
pub(super) fn prepare_balanced<'a>(context: &Context<'a>) -> Option<Box<dyn Plugin + 'a>> {
    let Context { pod, args, .. } = *context;
    let resources = &args.balanced.resources;
    let asks = resources.0.iter().any(|resource| pod.requests.get(&resource.name) > 0);
    asks.then(|| Box::new(Balanced { pod, resources }) as Box<dyn Plugin>)
}

impl Plugin for Balanced<'_> {
    fn prescore(&mut self, _nodes: &[&NodeInfo]) -> bool {
        true
    }

    /// Scores higher the more evenly the node's resources are utilized.
    #[expect(
        clippy::cast_precision_loss,
        clippy::cast_possible_truncation,
        reason = "shares between 0 and 1"
    )]
    fn score(&self, node: &NodeInfo) -> i64 {
        let (pod, used, all) = (&self.pod.requests, &node.requested, &node.allocatable);
        let share = |(name, _): (&Name, i64)| {
            (used.get(name).saturating_add(pod.get(name)) as f64 / all.get(name) as f64).min(1.0)
        };
        let shares: SmallVec<f64, 4> = counted(self.resources, pod, all).map(share).collect();
        ((1.0 - deviation(&shares)) * MAX_SCORE as f64) as i64
    }
}

/// The standard deviation. For two values it is half their difference.
#[expect(clippy::cast_precision_loss, reason = "few resources")]
fn deviation(shares: &[f64]) -> f64 {
    if let [a, b] = shares {
        return (a - b).abs() / 2.0;
    }
    let count = shares.len().max(1) as f64;
    let mean = shares.iter().sum::<f64>() / count;
    (shares.iter().map(|share| (share - mean).powi(2)).sum::<f64>() / count).sqrt()
}
