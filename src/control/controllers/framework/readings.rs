//! Queries and responses of the three metrics APIs: `metrics.k8s.io` (pod usage), `custom.metrics.k8s.io` (metrics of
//! objects) and `external.metrics.k8s.io` (metrics from outside the cluster).
//!
//! Third-party adapters serve these APIs, so a response with an invalid measurement is rejected as a whole.

use std::{collections::BTreeMap, time::Duration};

use jiff::Timestamp;
use meta::quantity::Quantity;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, de::DeserializeOwned};
use serde_json::Value;

/// The averaging window of a metric whose response does not state one.
const DEFAULT_WINDOW: Duration = Duration::from_secs(60);
/// What is escaped in a path or a query.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// The group of the custom metrics API.
pub(crate) const CUSTOM_METRICS_GROUP: &str = "custom.metrics.k8s.io";

/// A metrics query. Selectors are in string form; an empty string means no selector.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Query {
    /// Resource usage of the pods' containers.
    Usage {
        namespace: String,
        /// Label selector of the pods.
        selector: String,
    },
    /// A custom metric of each selected pod.
    Pods {
        namespace: String,
        /// Label selector of the pods.
        selector: String,
        /// The metric's name.
        metric: String,
        /// Label selector of the metric's series.
        series: String,
    },
    /// A custom metric of one object.
    Object {
        /// The autoscaler's namespace: it contains the object, or is the object.
        namespace: String,
        /// The object's resource with its group, such as `ingresses.networking.k8s.io`; empty for a
        /// namespace.
        resource: String,
        /// The object's name.
        name: String,
        /// The metric's name.
        metric: String,
        /// Label selector of the metric's series.
        series: String,
    },
    /// An external metric, which belongs to no object.
    External {
        /// The autoscaler's namespace.
        namespace: String,
        /// The metric's name.
        metric: String,
        /// Label selector of the metric's series.
        series: String,
    },
}

/// A measurement.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Reading {
    /// Name of the pod or object; empty for external metrics.
    pub(crate) of: String,
    /// Time of the measurement.
    pub(crate) at: Option<Timestamp>,
    /// Length of the measurement window, which ends at `at`.
    pub(crate) window: Duration,
    /// Milli-units by container and resource. A custom or external metric is stored under empty names.
    pub(crate) values: BTreeMap<String, BTreeMap<String, i64>>,
}

impl Reading {
    /// Usage of a resource by one container, or by the whole pod. `None` if a container has no value for it.
    pub(crate) fn usage(&self, container: Option<&str>, resource: &str) -> Option<i64> {
        if let Some(container) = container {
            return self.values.get(container)?.get(resource).copied();
        }
        let each = self.values.values().map(|container| container.get(resource).copied());
        each.reduce(|sum, one| Some(sum?.saturating_add(one?)))?
    }

    /// The value of a custom or external metric.
    pub(crate) fn value(&self) -> i64 {
        self.usage(None, "").unwrap_or_default()
    }
}

impl Query {
    /// The API group that serves the query.
    pub(crate) fn api(&self) -> &'static str {
        match self {
            Self::Usage { .. } => "metrics.k8s.io",
            Self::Pods { .. } | Self::Object { .. } => CUSTOM_METRICS_GROUP,
            Self::External { .. } => "external.metrics.k8s.io",
        }
    }

    /// The request path in this `GROUP/VERSION`.
    pub(crate) fn path(&self, group_version: &str) -> String {
        let root = format!("/apis/{group_version}/namespaces");
        match self {
            Self::Usage { namespace, selector } => {
                let path = format!("{root}/{}/pods", escape(namespace));
                query_string(path, &[("labelSelector", selector)])
            }
            Self::Pods { namespace, selector, metric, series } => {
                let path = format!("{root}/{}/pods/*/{}", escape(namespace), escape(metric));
                query_string(path, &[("labelSelector", selector), ("metricLabelSelector", series)])
            }
            Self::Object { namespace, resource, name, metric, series } => {
                let object = match resource.as_str() {
                    "" => "metrics".to_owned(),
                    resource => format!("{}/{}", escape(resource), escape(name)),
                };
                let path = format!("{root}/{}/{object}/{}", escape(namespace), escape(metric));
                query_string(path, &[("metricLabelSelector", series)])
            }
            Self::External { namespace, metric, series } => {
                let path = format!("{root}/{}/{}", escape(namespace), escape(metric));
                query_string(path, &[("labelSelector", series)])
            }
        }
    }

    /// Parses a response. An error message continues the sentence "the API answered …".
    pub(crate) fn read(&self, answer: &Value) -> Result<Vec<Reading>, String> {
        match self {
            Self::Usage { .. } => items::<PodMetrics>(answer)?.into_iter().map(PodMetrics::reading).collect(),
            Self::Pods { .. } | Self::Object { .. } => {
                items::<MetricValue>(answer)?.into_iter().map(MetricValue::reading).collect()
            }
            Self::External { .. } => {
                items::<ExternalMetricValue>(answer)?.into_iter().map(ExternalMetricValue::reading).collect()
            }
        }
    }
}

fn escape(text: &str) -> impl std::fmt::Display {
    utf8_percent_encode(text, ESCAPED)
}

fn query_string(path: String, parameters: &[(&str, &str)]) -> String {
    let given = parameters.iter().filter(|(_, value)| !value.is_empty());
    let query: Vec<String> = given.map(|(name, value)| format!("{name}={}", escape(value))).collect();
    if query.is_empty() { path } else { format!("{path}?{}", query.join("&")) }
}

#[derive(Deserialize)]
#[serde(bound = "T: DeserializeOwned")]
struct List<T> {
    // Go writes an empty list as null.
    items: Option<Vec<T>>,
}

fn items<T: DeserializeOwned>(answer: &Value) -> Result<Vec<T>, String> {
    let list =
        List::deserialize(answer).map_err(|error| format!("with an invalid list of metrics: {error}"))?;
    Ok(list.items.unwrap_or_default())
}

#[derive(Deserialize)]
struct PodMetrics {
    metadata: Named,
    timestamp: Option<Timestamp>,
    window: Option<String>,
    containers: Option<Vec<ContainerMetrics>>,
}

#[derive(Deserialize)]
struct Named {
    name: String,
}

#[derive(Deserialize)]
struct ContainerMetrics {
    name: String,
    usage: BTreeMap<String, Value>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct MetricValue {
    described_object: Named,
    timestamp: Option<Timestamp>,
    window_seconds: Option<u32>,
    value: Value,
}

#[derive(Deserialize)]
struct ExternalMetricValue {
    timestamp: Option<Timestamp>,
    window: Option<u32>,
    value: Value,
}

impl PodMetrics {
    fn reading(self) -> Result<Reading, String> {
        let usage = |container: ContainerMetrics| {
            let usage = container.usage.into_iter().map(|(name, value)| Ok((name, milli(&value)?)));
            Ok((container.name, usage.collect::<Result<_, String>>()?))
        };
        Ok(Reading {
            of: self.metadata.name,
            at: self.timestamp,
            window: self.window.and_then(|w| serve::flags::duration(&w).ok()).unwrap_or(DEFAULT_WINDOW),
            values: self.containers.into_iter().flatten().map(usage).collect::<Result<_, String>>()?,
        })
    }
}

impl MetricValue {
    fn reading(self) -> Result<Reading, String> {
        single(self.described_object.name, self.timestamp, self.window_seconds, &self.value)
    }
}

impl ExternalMetricValue {
    fn reading(self) -> Result<Reading, String> {
        single(String::new(), self.timestamp, self.window, &self.value)
    }
}

fn single(of: String, at: Option<Timestamp>, window: Option<u32>, value: &Value) -> Result<Reading, String> {
    let window = window.map_or(DEFAULT_WINDOW, |seconds| Duration::from_secs(seconds.into()));
    let values = BTreeMap::from([(String::new(), BTreeMap::from([(String::new(), milli(value)?)]))]);
    Ok(Reading { of, at, window, values })
}

/// Parses a quantity into milli-units. Negative and overflowing values are errors: they cannot be used for
/// scaling.
fn milli(value: &Value) -> Result<i64, String> {
    let text = value.as_str().map_or_else(|| value.to_string(), ToOwned::to_owned);
    let quantity: Quantity = text.parse().map_err(|_| format!("the value {text:?}, which is no quantity"))?;
    match quantity.milli_value() {
        i64::MAX => Err(format!("the value {text:?}, which is too large")),
        milli if milli < 0 => Err(format!("the value {text:?}, which is negative")),
        milli => Ok(milli),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn usage() -> Query {
        Query::Usage { namespace: "ns".into(), selector: "app=web,tier in (a,b)".into() }
    }

    fn pods() -> Query {
        let (metric, series) = ("packets".into(), "verb=GET".into());
        Query::Pods { namespace: "ns".into(), selector: "app=web".into(), metric, series }
    }

    fn object(resource: &str, name: &str) -> Query {
        let (metric, series) = ("hits".into(), String::new());
        Query::Object { namespace: "ns".into(), resource: resource.into(), name: name.into(), metric, series }
    }

    fn external() -> Query {
        Query::External { namespace: "ns".into(), metric: "queue/ä".into(), series: "queue=a".into() }
    }

    #[test]
    fn paths() {
        let check = |query: Query, expect: &str| {
            let version = if query.api() == CUSTOM_METRICS_GROUP { "v1beta2" } else { "v1beta1" };
            assert_eq!(query.path(&format!("{}/{version}", query.api())), format!("/apis/{expect}"));
        };
        check(
            usage(),
            "metrics.k8s.io/v1beta1/namespaces/ns/pods?labelSelector=app%3Dweb%2Ctier%20in%20%28a%2Cb%29",
        );
        check(
            pods(),
            "custom.metrics.k8s.io/v1beta2/namespaces/ns/pods/*/packets?labelSelector=app%3Dweb&metricLabelSelector=verb%3DGET",
        );
        check(
            object("ingresses.networking.k8s.io", "main"),
            "custom.metrics.k8s.io/v1beta2/namespaces/ns/ingresses.networking.k8s.io/main/hits",
        );
        check(object("", "ns"), "custom.metrics.k8s.io/v1beta2/namespaces/ns/metrics/hits");
        check(
            external(),
            "external.metrics.k8s.io/v1beta1/namespaces/ns/queue%2F%C3%A4?labelSelector=queue%3Da",
        );
    }

    #[test]
    fn answers() {
        let pod = json!({"items": [{"metadata": {"name": "p"}, "timestamp": "2026-01-01T12:00:00Z", "window": "15.5s",
            "containers": [{"name": "a", "usage": {"cpu": "1500000n", "memory": "1Ki"}}, {"name": "b", "usage": {"cpu": "1"}}]}]});
        let [reading] = &usage().read(&pod).unwrap()[..] else { panic!("one pod") };
        assert_eq!((reading.of.as_str(), reading.window), ("p", Duration::from_millis(15_500)));
        assert_eq!(reading.usage(None, "cpu"), Some(1002));
        assert_eq!(reading.usage(Some("a"), "memory"), Some(1_024_000));
        // The other container has no value for memory.
        assert_eq!((reading.usage(None, "memory"), reading.usage(Some("c"), "cpu")), (None, None));
        let value = json!({"items": [{"describedObject": {"kind": "Pod", "name": "p"}, "metric": {"name": "packets"},
            "timestamp": "2026-01-01T12:00:00Z", "windowSeconds": 30, "value": "2500m"}]});
        let readings = pods().read(&value).unwrap();
        assert_eq!((readings[0].value(), readings[0].window), (2500, Duration::from_secs(30)));
        let value =
            json!({"items": [{"metricName": "queue", "metricLabels": {}, "timestamp": null, "value": "7"}]});
        assert_eq!(external().read(&value).unwrap()[0].value(), 7000);
        assert_eq!(usage().read(&json!({"items": null})), Ok(vec![]));
    }

    #[test]
    fn invalid_responses_are_rejected() {
        let check = |answer: Value, expect: &str| {
            let why = external().read(&answer).unwrap_err();
            assert!(why.contains(expect), "{answer}: {why}");
        };
        let value = |value: Value| json!({"items": [{"value": "1"}, {"value": value}]});
        check(value(json!("-5")), "negative");
        check(value(json!("1e30")), "too large");
        check(value(json!("NaN")), "no quantity");
        check(value(json!({})), "no quantity");
        check(json!({"items": [{}]}), "missing field `value`");
        check(json!([1, 2]), "invalid list of metrics");
        check(json!("garbage"), "invalid list of metrics");
    }
}
