//! Reads an autoscaler's target: its scale, its pods, and the proposals of its metrics.
//!
//! Metrics are queried all at once, and only if they can affect the result.

use std::sync::Arc;

use k8s_openapi::{
    api::autoscaling::v2::{HPAScalingRules, HorizontalPodAutoscaler, MetricSpec, MetricStatus},
    apimachinery::pkg::api::resource::Quantity,
};
use meta::selector::LabelSelector;

use super::{
    behavior::Rules, flags::AutoscalerFlags, groups::Startup, metrics::View, replicas::Tolerance,
    selectors::Selectors,
};
use crate::{
    common::{by_label, select, slim_pod::Pod},
    framework::{
        controller::{Answer, Context, Key, Question, Target},
        kinds::{self, Unresolved},
    },
};

/// The observed state of a target.
pub(super) struct ObservedTarget {
    pub(super) target: Target,
    pub(super) current: i32,
    pub(super) finding: ScalingBasis,
}

/// The basis for the desired replica count.
pub(super) enum ScalingBasis {
    /// A user has scaled the target to zero, which disables autoscaling unless `minReplicas` is zero.
    Disabled,
    /// The replica count is outside the limits: the nearest limit, and the reason.
    Outside(i32, &'static str),
    /// The target's selector is missing, invalid or ambiguous. `reason` is for the condition, `event` is the
    /// reason of the event, and `why` is the message of both.
    NoPods { reason: &'static str, event: &'static str, why: String },
    /// The replica counts that the metrics propose.
    Measured(Proposals),
}

/// The combined result of all metrics.
#[derive(Default)]
pub(super) struct Proposals {
    /// How many metrics there are.
    pub(super) metrics: usize,
    /// The largest proposed replica count, and a description of the metric that proposed it.
    pub(super) best: Option<(i32, String)>,
    /// One status per metric. The status of a metric that failed has no value.
    pub(super) statuses: Vec<MetricStatus>,
    pub(super) problems: Vec<MetricFailure>,
}

/// A metric that failed.
pub(super) struct MetricFailure {
    pub(super) reason: &'static str,
    pub(super) what: String,
    pub(super) why: String,
}

/// The autoscaler's replica limits and `spec.behavior`.
pub(super) fn rules<'a>(flags: &AutoscalerFlags, autoscaler: &'a HorizontalPodAutoscaler) -> Rules<'a> {
    let spec = autoscaler.spec.as_ref();
    let behavior = spec.and_then(|s| s.behavior.as_ref());
    let min = spec.and_then(|s| s.min_replicas).unwrap_or(1);
    Rules {
        min,
        max: spec.map_or(min, |s| s.max_replicas),
        up: behavior.and_then(|b| b.scale_up.as_ref()),
        down: behavior.and_then(|b| b.scale_down.as_ref()),
        window: flags.horizontal_pod_autoscaler_downscale_stabilization,
    }
}

fn tolerance(flags: &AutoscalerFlags, rules: &Rules<'_>) -> Tolerance {
    let of = |rules: Option<&HPAScalingRules>| {
        let given = rules.and_then(|r| r.tolerance.as_ref());
        let quantity = given.and_then(|Quantity(text)| text.parse::<meta::quantity::Quantity>().ok());
        quantity.map_or(flags.horizontal_pod_autoscaler_tolerance, |q| q.milli_value() as f64 / 1000.0)
    };
    Tolerance { down: of(rules.down), up: of(rules.up) }
}

/// Reads the target's scale, pods and metrics. The inner error says why the scale cannot be read.
pub(super) fn observe_target(
    context: &Context<'_>,
    flags: &AutoscalerFlags,
    selectors: &Selectors,
    autoscaler: &HorizontalPodAutoscaler,
) -> Result<Result<ObservedTarget, String>, Vec<Question>> {
    let (target, current, observed, selector) = match scale(context, autoscaler) {
        Ok(scale) => scale,
        Err(Unresolved::Ask(questions)) => return Err(questions),
        Err(Unresolved::Failed(why)) => return Ok(Err(why)),
    };
    let found = |finding| Ok(Ok(ObservedTarget { target: target.clone(), current, finding }));
    let rules = rules(flags, autoscaler);
    if current == 0 && rules.min != 0 && !super::report::has_scaled_to_zero(autoscaler) {
        return found(ScalingBasis::Disabled);
    }
    if let Some((replicas, why)) = rules.clamp_to_range(current) {
        return found(ScalingBasis::Outside(replicas, why));
    }
    let key = Key::of_meta(&autoscaler.metadata);
    let pods = match pods(context, selectors, &key, selector) {
        Ok(pods) => pods,
        Err(finding) => return found(finding),
    };
    let view = View {
        context,
        namespace: &key.namespace,
        selector,
        pods: &pods,
        current,
        observed,
        tolerance: tolerance(flags, &rules),
        startup: Startup {
            initialization: flags.horizontal_pod_autoscaler_cpu_initialization_period,
            readiness: flags.horizontal_pod_autoscaler_initial_readiness_delay,
        },
    };
    let metrics = autoscaler.spec.as_ref().and_then(|spec| spec.metrics.as_deref()).unwrap_or_default();
    found(ScalingBasis::Measured(compute_proposals(&view, metrics)?))
}

/// The target, its desired and actual replica counts, and its pod selector.
fn scale<'a>(
    context: &'a Context<'_>,
    autoscaler: &HorizontalPodAutoscaler,
) -> Result<(Target, i32, i32, &'a str), Unresolved> {
    let reference = autoscaler.spec.as_ref().map(|spec| &spec.scale_target_ref);
    let Some(reference) = reference else {
        return Err(Unresolved::Failed("there is no scaleTargetRef".into()));
    };
    let version = reference.api_version.as_deref().unwrap_or_default();
    let resource = kinds::resource(context, version, &reference.kind)?;
    let namespace = autoscaler.metadata.namespace.as_deref().unwrap_or_default();
    let target = Target { resource, key: Key::new(namespace, &*reference.name) };
    let question = Question::Scale(target.clone());
    match context.answers.get(&question) {
        None => Err(Unresolved::Ask(vec![question])),
        Some(Answer::Scale { replicas, observed, selector, .. }) => {
            Ok((target, *replicas, *observed, selector))
        }
        Some(Answer::Failed(why)) => Err(Unresolved::Failed(why.clone())),
        Some(_) if kinds::lacks_scale(&target.resource) => {
            Err(Unresolved::Failed("the server could not find the requested resource".into()))
        }
        Some(_) => {
            let what = target.resource.group_resource();
            Err(Unresolved::Failed(format!("{what} {:?} not found", reference.name)))
        }
    }
}

/// The pods that the target's selector matches; an error if another autoscaler selects any of them.
fn pods(
    context: &Context<'_>,
    selectors: &Selectors,
    key: &Key,
    selector: &str,
) -> Result<Vec<Arc<Pod>>, ScalingBasis> {
    let invalid = |event, why| ScalingBasis::NoPods { reason: "InvalidSelector", event, why };
    if selector.is_empty() {
        return Err(invalid("SelectorRequired", "the HPA target's scale is missing a selector".into()));
    }
    let parsed = LabelSelector::parse(selector).map_err(|status| {
        let text =
            format!("couldn't convert selector into a corresponding internal selector object: {status}");
        invalid("InvalidSelector", text)
    })?;
    let mut pods = by_label::pods(context.stores, &key.namespace, Some(&select::required(&parsed)));
    pods.retain(|pod| select::satisfies(&parsed, pod.labels()));
    let Some(rivals) = selectors.overlapping(key, &parsed, &pods) else { return Ok(pods) };
    let rivals: Vec<String> = rivals.iter().map(ToString::to_string).collect();
    let why = format!("pods by selector {selector} are controlled by multiple HPAs: [{}]", rivals.join(" "));
    Err(ScalingBasis::NoPods { reason: "AmbiguousSelector", event: "AmbiguousSelector", why })
}

/// Computes the replica count that each metric proposes. `Err` lists the metric queries whose results are
/// still needed.
fn compute_proposals(view: &View<'_>, metrics: &[MetricSpec]) -> Result<Proposals, Vec<Question>> {
    let mut opinion = Proposals { metrics: metrics.len(), ..Default::default() };
    let mut open: Vec<Question> = Vec::new();
    for metric in metrics {
        match view.propose(metric) {
            Ok(proposal) => {
                opinion.statuses.push(proposal.status);
                if opinion.best.as_ref().is_none_or(|best| proposal.replicas > best.0) {
                    opinion.best = Some((proposal.replicas, proposal.metric));
                }
            }
            Err(Unresolved::Ask(questions)) => open.extend(questions),
            Err(Unresolved::Failed(why)) => {
                // Metrics have the same order in the status as in the spec.
                opinion.statuses.push(MetricStatus { type_: metric.type_.clone(), ..Default::default() });
                opinion.problems.push(metric_failure(metric, why));
            }
        }
    }
    if open.is_empty() { Ok(opinion) } else { Err(open) }
}

fn metric_failure(metric: &MetricSpec, why: String) -> MetricFailure {
    let (reason, what) = match metric {
        MetricSpec { resource: Some(source), .. } => {
            ("FailedGetResourceMetric", format!("{} resource metric value", source.name))
        }
        MetricSpec { container_resource: Some(source), .. } => {
            ("FailedGetContainerResourceMetric", format!("{} container metric value", source.name))
        }
        MetricSpec { pods: Some(_), .. } => ("FailedGetPodsMetric", "pods metric value".into()),
        MetricSpec { object: Some(_), .. } => ("FailedGetObjectMetric", "object metric value".into()),
        MetricSpec { external: Some(source), .. } => {
            ("FailedGetExternalMetric", format!("{} external metric value", source.metric.name))
        }
        _ => ("InvalidMetricSourceType", "metric value".into()),
    };
    MetricFailure { reason, what, why }
}
