//! Computes the replica count that each metric of an autoscaler proposes.
//!
//! Only fresh, plausible measurements of the target's own pods count. Otherwise the metric yields a reason instead of a
//! proposal.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use k8s_openapi::{
    api::autoscaling::v2::{
        ContainerResourceMetricStatus, CrossVersionObjectReference, ExternalMetricStatus, MetricIdentifier,
        MetricSpec, MetricStatus, MetricTarget, MetricValueStatus, ObjectMetricStatus, PodsMetricStatus,
        ResourceMetricStatus,
    },
    apimachinery::pkg::api::resource::Quantity,
};
use meta::quantity;

use super::{
    groups::{self, Startup},
    replicas::{self, Goal, PodGroups, Tolerance},
};
use crate::{
    common::{pods, select, slim_pod::Pod},
    framework::{
        controller::{Answer, Context, Question, elapsed},
        kinds::{self, Unresolved},
        readings::{Query, Reading},
    },
};

/// Readings older than this are ignored. The limit is generous because cloud metrics can lag by minutes.
const MAX_READING_AGE: Duration = Duration::from_secs(10 * 60);
/// Usage above this multiple of the node's capacity is implausible. The margin allows for inexact measurement
/// windows.
const MAX_CAPACITY_FACTOR: i64 = 2;

/// The state of an autoscaler's target that the replica calculation needs.
pub(super) struct View<'a> {
    pub(super) context: &'a Context<'a>,
    pub(super) namespace: &'a str,
    pub(super) selector: &'a str,
    /// The pods that the selector matches.
    pub(super) pods: &'a [Arc<Pod>],
    /// The target's desired (`current`) and actual (`observed`) replica counts.
    pub(super) current: i32,
    pub(super) observed: i32,
    pub(super) tolerance: Tolerance,
    pub(super) startup: Startup,
}

/// The replicas that a metric proposes.
#[derive(Debug)]
pub(super) struct Proposal {
    pub(super) replicas: i32,
    /// A description of the metric for conditions and events.
    pub(super) metric: String,
    pub(super) status: MetricStatus,
}

fn failed<T>(why: String) -> Result<T, Unresolved> {
    Err(Unresolved::Failed(why))
}

/// Prefixes a failure's message with the operation that failed.
fn with_context(what: impl FnOnce() -> String) -> impl FnOnce(Unresolved) -> Unresolved {
    |unknown| match unknown {
        Unresolved::Failed(why) => Unresolved::Failed(format!("{}: {why}", what())),
        ask @ Unresolved::Ask(_) => ask,
    }
}

impl View<'_> {
    /// Computes the proposal of one metric.
    pub(super) fn propose(&self, spec: &MetricSpec) -> Result<Proposal, Unresolved> {
        let mut status = MetricStatus { type_: spec.type_.clone(), ..Default::default() };
        let (replicas, metric) = if let Some(source) = &spec.resource {
            let (replicas, metric, current) = self.resource(&source.name, None, &source.target)?;
            status.resource = Some(ResourceMetricStatus { name: source.name.clone(), current });
            (replicas, metric)
        } else if let Some(source) = &spec.container_resource {
            let container = source.container.clone();
            let (replicas, metric, current) =
                self.resource(&source.name, Some(&container), &source.target)?;
            let name = source.name.clone();
            status.container_resource = Some(ContainerResourceMetricStatus { container, current, name });
            (replicas, metric)
        } else if let Some(source) = &spec.pods {
            let (replicas, current) = self.pods(&source.metric, &source.target)?;
            status.pods = Some(PodsMetricStatus { current, metric: source.metric.clone() });
            (replicas, format!("pods metric {}", source.metric.name))
        } else if let Some(source) = &spec.object {
            let value = self.object(&source.described_object, &source.metric)?;
            let (replicas, current) = self.single(value, &source.target)?;
            let metric = format!("{} metric {}", source.described_object.kind, source.metric.name);
            let (described_object, identity) = (source.described_object.clone(), source.metric.clone());
            status.object = Some(ObjectMetricStatus { current, described_object, metric: identity });
            (replicas, metric)
        } else if let Some(source) = &spec.external {
            let value = self.external(&source.metric)?;
            let (replicas, current) = self.single(value, &source.target)?;
            status.external = Some(ExternalMetricStatus { current, metric: source.metric.clone() });
            (replicas, format!("external metric {}", source.metric.name))
        } else {
            return failed(format!("unknown metric source type {:?}", spec.type_));
        };
        Ok(Proposal { replicas, metric, status })
    }

    /// The proposal of a Resource or ContainerResource metric.
    fn resource(
        &self,
        name: &str,
        container: Option<&str>,
        target: &MetricTarget,
    ) -> Result<(i32, String, MetricValueStatus), Unresolved> {
        let source = if container.is_some() { "container resource" } else { "resource" };
        let (kind, metric) = match target.average_utilization {
            Some(_) => ("utilization", format!("{name} {source} utilization (percentage of request)")),
            None => ("usage", format!("{name} {source}")),
        };
        let (replicas, current) = self
            .usage(name, container, target)
            .map_err(with_context(|| format!("failed to get {name} {kind}")))?;
        Ok((replicas, metric, current))
    }

    fn usage(
        &self,
        name: &str,
        container: Option<&str>,
        target: &MetricTarget,
    ) -> Result<(i32, MetricValueStatus), Unresolved> {
        let query = Query::Usage { namespace: self.namespace.into(), selector: self.selector.into() };
        let why = || format!("unable to get metrics for resource {name}");
        let readings = self.readings(query, "resource").map_err(with_context(why))?;
        let has =
            |pod: &&Arc<Pod>| container.is_none_or(|c| groups::containers(pod).any(|one| one.name == c));
        let pods: Vec<Arc<Pod>> = self.pods.iter().filter(has).cloned().collect();
        if let Some(container) = container.filter(|_| pods.is_empty() && !self.pods.is_empty()) {
            return failed(format!("container {container} is in none of the pods"));
        }
        self.check(&pods, &readings, name)?;
        let goal = match (target.average_utilization, &target.average_value) {
            (Some(percent), _) => {
                let requests = groups::requests(&pods, container, name).map_err(Unresolved::Failed)?;
                Goal::Utilization(percent.into(), requests)
            }
            (None, value) => Goal::Average(milli(value.as_ref())?),
        };
        let startup = (name == "cpu").then_some(self.startup);
        let of = |reading: &Reading| reading.usage(container, name);
        self.average(&groups::group_pods(&pods, &readings, of, startup, self.context.now), &goal, name)
    }

    /// Rejects readings in which a pod uses far more than its node's capacity.
    fn check(
        &self,
        pods: &[Arc<Pod>],
        readings: &BTreeMap<&str, &Reading>,
        name: &str,
    ) -> Result<(), Unresolved> {
        for pod in pods {
            let pod_name = pod.metadata.name.as_deref().unwrap_or_default();
            let used = readings.get(pod_name).and_then(|r| r.usage(None, name));
            let node = pods::node(pod).and_then(|node| self.context.stores.nodes.named("", node));
            let capacity = node.as_ref().and_then(|n| n.status.as_ref()?.capacity.as_ref()?.get(name));
            let capacity = milli(capacity).unwrap_or(i64::MAX).saturating_mul(MAX_CAPACITY_FACTOR);
            if used.is_some_and(|used| used > capacity) {
                let text =
                    format!("metrics.k8s.io says that Pod {pod_name} uses more {name} than its node has");
                return failed(text);
            }
        }
        Ok(())
    }

    fn pods(
        &self,
        metric: &MetricIdentifier,
        target: &MetricTarget,
    ) -> Result<(i32, MetricValueStatus), Unresolved> {
        let query = Query::Pods {
            namespace: self.namespace.into(),
            selector: self.selector.into(),
            metric: metric.name.clone(),
            series: series(metric)?,
        };
        let readings = self.metric(&metric.name, query)?;
        let goal = Goal::Average(milli(target.average_value.as_ref())?);
        let value = |reading: &Reading| Some(reading.value());
        self.average(&groups::group_pods(self.pods, &readings, value, None, self.context.now), &goal, "")
    }

    fn object(
        &self,
        object: &CrossVersionObjectReference,
        metric: &MetricIdentifier,
    ) -> Result<i64, Unresolved> {
        let version = object.api_version.as_deref().unwrap_or_default();
        let is_namespace = object.kind == "Namespace" && !version.contains('/');
        // The name of a Namespace is ignored, as upstream does: an autoscaler must not read another namespace's metrics.
        let resource = if is_namespace {
            String::new()
        } else {
            kinds::resource(self.context, version, &object.kind)?.group_resource()
        };
        let (namespace, name, series) = (self.namespace.into(), object.name.clone(), series(metric)?);
        let query = Query::Object { namespace, resource, name, metric: metric.name.clone(), series };
        let readings = self.metric(&metric.name, query)?;
        let value = readings.values().next().map(|reading| reading.value());
        value.ok_or_else(|| Unresolved::Failed(format!("no value of metric {}", metric.name)))
    }

    fn external(&self, metric: &MetricIdentifier) -> Result<i64, Unresolved> {
        let series = series(metric)?;
        let what = format!("unable to get external metric {}/{}/{series}", self.namespace, metric.name);
        let query = Query::External { namespace: self.namespace.into(), metric: metric.name.clone(), series };
        let all = self.fresh(query, "external").map_err(with_context(|| what))?;
        Ok(all.iter().fold(0, |sum: i64, reading| sum.saturating_add(reading.value())))
    }

    fn metric(&self, name: &str, query: Query) -> Result<BTreeMap<&str, &Reading>, Unresolved> {
        self.readings(query, "custom").map_err(with_context(|| format!("unable to get metric {name}")))
    }

    fn readings(&self, query: Query, api: &str) -> Result<BTreeMap<&str, &Reading>, Unresolved> {
        let all = self.fresh(query, api)?;
        Ok(all.into_iter().map(|reading| (reading.of.as_str(), reading)).collect())
    }

    /// The readings of a query that are not stale.
    fn fresh(&self, query: Query, api: &str) -> Result<Vec<&Reading>, Unresolved> {
        let question = Question::Metrics(query);
        let all = match self.context.answers.get(&question) {
            None => return Err(Unresolved::Ask(vec![question])),
            Some(Answer::Metrics(all)) => all,
            Some(Answer::Failed(why)) => {
                return failed(format!("unable to fetch metrics from {api} metrics API: {why}"));
            }
            Some(_) => return failed(format!("unable to fetch metrics from {api} metrics API")),
        };
        let is_fresh = |at| elapsed(at, self.context.now) < MAX_READING_AGE;
        let fresh: Vec<&Reading> = all.iter().filter(|reading| reading.at.is_none_or(is_fresh)).collect();
        match (all.iter().filter_map(|reading| reading.at).max(), fresh.is_empty()) {
            (Some(newest), true) => failed(format!(
                "the newest metrics from {api} metrics API are stale: they date from {newest}"
            )),
            (None, true) => failed(format!("no metrics returned from {api} metrics API")),
            (_, false) => Ok(fresh),
        }
    }

    /// The proposal of a metric with a value for each pod. `resource` is empty for a custom metric.
    fn average(
        &self,
        groups: &PodGroups,
        goal: &Goal,
        resource: &str,
    ) -> Result<(i32, MetricValueStatus), Unresolved> {
        if self.pods.is_empty() {
            return failed("no pods returned by selector while calculating replica count".into());
        }
        let average = Goal::Average(0).level(&groups.measured);
        let (Some(average), Some(level)) = (average, goal.level(&groups.measured)) else {
            return failed("did not receive metrics for targeted pods (pods might be unready)".into());
        };
        let replicas = replicas::for_pods(self.current, groups, goal, self.tolerance).unwrap_or(self.current);
        let percent = matches!(goal, Goal::Utilization(..)).then(|| i32::try_from(level).unwrap_or(i32::MAX));
        let average_value = Some(match resource {
            "memory" if average % 1000 == 0 => {
                Quantity(quantity::Quantity::from_bytes(average / 1000).to_string())
            }
            _ => to_quantity(average),
        });
        Ok((replicas, MetricValueStatus { average_utilization: percent, average_value, value: None }))
    }

    /// The proposal of an Object or External metric, which has one value for all pods.
    fn single(&self, value: i64, target: &MetricTarget) -> Result<(i32, MetricValueStatus), Unresolved> {
        if let Some(share) = &target.average_value {
            let replicas =
                replicas::for_average_value(self.observed, value, milli(Some(share))?, self.tolerance);
            let pods = i64::from(self.observed.max(1));
            let each = value.saturating_add(pods - 1) / pods;
            return Ok((
                replicas,
                MetricValueStatus { average_value: Some(to_quantity(each)), ..Default::default() },
            ));
        }
        if self.pods.is_empty() && self.current > 0 {
            return failed("no pods returned by selector while calculating replica count".into());
        }
        let serves = |pod: &&Arc<Pod>| pods::phase(pod) == "Running" && pods::is_ready(pod);
        let ready = self.pods.iter().filter(serves).count();
        let target = milli(target.value.as_ref())?;
        let replicas = replicas::for_value(self.current, ready, value, target, self.tolerance);
        Ok((replicas, MetricValueStatus { value: Some(to_quantity(value)), ..Default::default() }))
    }
}

/// The selector of a metric's series, in string form.
fn series(metric: &MetricIdentifier) -> Result<String, Unresolved> {
    let text = metric.selector.as_ref().map(select::to_query).transpose();
    text.map(Option::unwrap_or_default).map_err(|status| Unresolved::Failed(status.to_string()))
}

fn milli(quantity: Option<&Quantity>) -> Result<i64, Unresolved> {
    let parsed = quantity.and_then(|q| q.0.parse::<quantity::Quantity>().ok());
    parsed.map(|q| q.milli_value()).ok_or_else(|| Unresolved::Failed("the metric has no target value".into()))
}

fn to_quantity(milli: i64) -> Quantity {
    Quantity(quantity::Quantity::from_milli(milli).to_string())
}
