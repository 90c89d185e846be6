//! Parses a kubelet's `/stats/summary` and converts it to NodeMetrics and PodMetrics objects.

use std::collections::HashMap;

use api::{
    Object,
    catalog::Resource,
    meta::{quantity::Quantity, time},
};
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::{Value, json};

use super::Subject;

/// The window over which kubelets average CPU usage.
const WINDOW: &str = "10s";

/// The usage of a node and its pods.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Summary {
    pub(super) node: Option<Usage>,
    /// By namespace and name, as `NAMESPACE/NAME`.
    pub(super) pods: HashMap<String, PodUsage>,
}

/// The usage of a pod's containers.
#[derive(Debug, PartialEq)]
pub(super) struct PodUsage {
    pub(super) uid: String,
    /// By container name. `None` until a container has the two samples that a CPU rate needs.
    containers: Vec<(String, Option<Usage>)>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Usage {
    at: Timestamp,
    /// CPU usage in nanocores.
    cpu: i64,
    /// Bytes of the working set.
    memory: i64,
}

#[derive(Deserialize)]
struct SummaryResponse {
    node: Stats,
    #[serde(default)]
    pods: Vec<Pod>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Pod {
    pod_ref: PodRef,
    #[serde(default)]
    containers: Vec<Container>,
}

#[derive(Deserialize)]
struct PodRef {
    namespace: String,
    name: String,
    uid: String,
}

#[derive(Deserialize)]
struct Container {
    name: String,
    #[serde(flatten)]
    figures: Stats,
}

#[derive(Deserialize)]
struct Stats {
    cpu: Option<Cpu>,
    memory: Option<Memory>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Cpu {
    time: Timestamp,
    usage_nano_cores: Option<i64>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Memory {
    working_set_bytes: Option<i64>,
}

impl Stats {
    fn usage(&self) -> Option<Usage> {
        let (cpu, memory) = (self.cpu.as_ref()?, self.memory.as_ref()?);
        let usage = Usage { at: cpu.time, cpu: cpu.usage_nano_cores?, memory: memory.working_set_bytes? };
        (usage.cpu >= 0 && usage.memory >= 0).then_some(usage)
    }
}

impl Summary {
    /// Parses a kubelet's response.
    pub(super) fn parse(answer: &[u8]) -> serde_json::Result<Self> {
        let answer: SummaryResponse = serde_json::from_slice(answer)?;
        let pods = answer.pods.into_iter().map(|Pod { pod_ref, containers }| {
            let containers = containers.into_iter().map(|one| (one.name, one.figures.usage())).collect();
            (format!("{}/{}", pod_ref.namespace, pod_ref.name), PodUsage { uid: pod_ref.uid, containers })
        });
        Ok(Self { node: answer.node.usage(), pods: pods.collect() })
    }
}

/// The `NodeMetrics` of a node.
pub(super) fn of_node(resource: &Resource, node: &Subject<'_>, usage: &Usage) -> Option<Object> {
    object(resource, node, usage.at, json!({"usage": amounts(usage)}))
}

/// The `PodMetrics` of a pod. `None` until all its containers have metrics, because partial data would
/// understate the usage.
pub(super) fn of_pod(resource: &Resource, pod: &Subject<'_>, used: &PodUsage) -> Option<Object> {
    let containers: Option<Vec<(&str, Usage)>> =
        used.containers.iter().map(|(name, usage)| Some((name.as_str(), (*usage)?))).collect();
    let containers = containers?;
    let oldest = containers.iter().map(|(_, usage)| usage.at).min()?;
    let containers: Vec<Value> =
        containers.iter().map(|(name, usage)| json!({"name": name, "usage": amounts(usage)})).collect();
    object(resource, pod, oldest, json!({"containers": containers}))
}

fn amounts(usage: &Usage) -> Value {
    let (cpu, memory) = (Quantity::from_nano(usage.cpu), Quantity::from_bytes(usage.memory));
    json!({"cpu": cpu.to_string(), "memory": memory.to_string()})
}

/// A metrics object with the name and labels of its node or pod.
fn object(resource: &Resource, of: &Subject<'_>, at: Timestamp, figures: Value) -> Option<Object> {
    let mut object = Object::new(&resource.group_version(), &resource.kind);
    let (namespace, name) = of.key.split_once('/').unwrap_or(("", of.key));
    object.set_name(name);
    if resource.namespaced {
        object.set_namespace(namespace);
    }
    object.set_meta("creationTimestamp", time::now_text());
    if !of.labels.is_empty() {
        object.set_meta("labels", of.labels.clone());
    }
    object.set("timestamp", time::format(at));
    object.set("window", WINDOW);
    let Value::Object(figures) = figures else { return None };
    object.0.extend(figures);
    Some(object)
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::Catalog;
    use serde_json::Map;

    /// A summary with one pod that has these containers.
    fn summary(containers: Value) -> Summary {
        let node = json!({"nodeName": "w1", "cpu": {"time": "2026-01-01T00:00:05.5Z", "usageNanoCores": 156_340_000,
            "usageCoreNanoSeconds": 7}, "memory": {"time": "2026-01-01T00:00:05Z", "workingSetBytes": 3_956_736}});
        let pod = json!({"podRef": {"name": "web", "namespace": "shop", "uid": "u"}, "containers": containers,
            "network": {"name": "eth0"}});
        Summary::parse(json!({"node": node, "pods": [pod]}).to_string().as_bytes()).unwrap()
    }

    fn container(name: &str, second: u8, cpu: Value, memory: Value) -> Value {
        let time = format!("2026-01-01T00:00:0{second}.123456789Z");
        json!({"name": name, "cpu": {"time": time, "usageNanoCores": cpu}, "memory": {"workingSetBytes": memory}})
    }

    fn resource(plural: &str) -> Resource {
        Resource::clone(Catalog::complete().preferred("metrics.k8s.io", plural).unwrap())
    }

    /// The object without its creationTimestamp, which is the time of the request.
    fn shown(object: Option<Object>) -> Option<Value> {
        let mut object = object?;
        object.metadata_mut().remove("creationTimestamp").expect("a time");
        Some(object.into_value())
    }

    #[test]
    fn figures_of_pods_are_written_as_metrics_server_does() {
        let check = |containers: Value, expect: Option<Value>| {
            let labels = Map::from_iter([("app".to_owned(), "web".into())]);
            let (resource, pod) =
                (resource("pods"), Subject { key: "shop/web", uid: "u", labels, node: "w1" });
            let summary = summary(containers.clone());
            let found = shown(of_pod(&resource, &pod, &summary.pods["shop/web"]));
            let expect = expect.map(|containers| {
                json!({"kind": "PodMetrics", "apiVersion": "metrics.k8s.io/v1",
                    "metadata": {"name": "web", "namespace": "shop", "labels": {"app": "web"}},
                    "timestamp": "2026-01-01T00:00:03Z", "window": "10s", "containers": containers})
            });
            assert_eq!(found, expect, "{containers}");
        };
        let usage = |name: &str, cpu: &str, memory: &str| json!({"name": name, "usage": {"cpu": cpu, "memory": memory}});
        check(
            json!([
                container("a", 3, 501_234_567.into(), 3_956_736.into()),
                container("b", 4, 0.into(), 0.into())
            ]),
            Some(json!([usage("a", "501234567n", "3864Ki"), usage("b", "0", "0")])),
        );
        check(
            json!([container("a", 3, 2_000_000_000.into(), (5 << 20).into())]),
            Some(json!([usage("a", "2", "5Mi")])),
        );
        // No metrics for: a container with one sample, one with none, a negative value, a pod without
        // containers.
        check(json!([container("a", 3, 7.into(), 7.into()), container("b", 4, Value::Null, 7.into())]), None);
        check(json!([{"name": "a"}]), None);
        check(json!([container("a", 3, (-1).into(), 7.into())]), None);
        check(json!([]), None);
    }

    #[test]
    fn figures_of_nodes_are_written_as_metrics_server_does() {
        let labels = Map::new();
        let (resource, node) = (resource("nodes"), Subject { key: "w1", uid: "u", labels, node: "w1" });
        let expect = json!({"kind": "NodeMetrics", "apiVersion": "metrics.k8s.io/v1",
            "metadata": {"name": "w1"},
            "timestamp": "2026-01-01T00:00:05Z", "window": "10s", "usage": {"cpu": "156340u", "memory": "3864Ki"}});
        let usage = summary(json!([])).node.unwrap();
        assert_eq!(shown(of_node(&resource, &node, &usage)), Some(expect));
    }

    #[test]
    fn garbage_is_refused() {
        for text in [
            "",
            "[]",
            "{}",
            "<html>",
            r#"{"node": {"cpu": {"time": "yesterday"}}}"#,
            r#"{"node": {}, "pods": [{}]}"#,
            r#"{"node": {"cpu": {"time": "2026-01-01T00:00:05Z", "usageNanoCores": 1e99}}}"#,
        ] {
            assert!(Summary::parse(text.as_bytes()).is_err(), "{text}");
        }
        assert_eq!(Summary::parse(br#"{"node": {}}"#).unwrap(), Summary::default());
    }
}
