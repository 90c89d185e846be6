//! Converts HorizontalPodAutoscalers between `autoscaling/v2` and `v1`.
//!
//! Version 1 has fields only for the CPU utilization. Annotations carry the other metrics, the behavior and
//! the conditions, as the same JSON text as in Kubernetes. Annotations that hold the fields of version 2
//! are read too.

use meta::Object;
use serde_json::{Map, Value, json};

const METRICS: &str = "autoscaling.alpha.kubernetes.io/metrics";
const CURRENT_METRICS: &str = "autoscaling.alpha.kubernetes.io/current-metrics";
const BEHAVIOR: &str = "autoscaling.alpha.kubernetes.io/behavior";
const CONDITIONS: &str = "autoscaling.alpha.kubernetes.io/conditions";

const TARGET_CPU: &str = "spec.targetCPUUtilizationPercentage";
const CURRENT_CPU: &str = "status.currentCPUUtilizationPercentage";

/// The fields of each metric source, in written order: the name in version 1 and the path in version 2.
/// `!` marks a quantity that is written as zero if it is absent.
type Sources = &'static [(&'static str, &'static [(&'static str, &'static str)])];

#[rustfmt::skip]
const TARGETS: Sources = &[
    ("object", &[("target", "describedObject"), ("metricName", "metric.name"), ("targetValue!", "target.value"),
        ("selector", "metric.selector"), ("averageValue", "target.averageValue")]),
    ("pods", &[("metricName", "metric.name"), ("targetAverageValue!", "target.averageValue"),
        ("selector", "metric.selector")]),
    ("resource", &[("name", "name"), ("targetAverageUtilization", "target.averageUtilization"),
        ("targetAverageValue", "target.averageValue")]),
    ("containerResource", &[("name", "name"), ("targetAverageUtilization", "target.averageUtilization"),
        ("targetAverageValue", "target.averageValue"), ("container", "container")]),
    ("external", &[("metricName", "metric.name"), ("metricSelector", "metric.selector"),
        ("targetValue", "target.value"), ("targetAverageValue", "target.averageValue")]),
];

#[rustfmt::skip]
const STATUSES: Sources = &[
    ("object", &[("target", "describedObject"), ("metricName", "metric.name"), ("currentValue!", "current.value"),
        ("selector", "metric.selector"), ("averageValue", "current.averageValue")]),
    ("pods", &[("metricName", "metric.name"), ("currentAverageValue!", "current.averageValue"),
        ("selector", "metric.selector")]),
    ("resource", &[("name", "name"), ("currentAverageUtilization", "current.averageUtilization"),
        ("currentAverageValue!", "current.averageValue")]),
    ("containerResource", &[("name", "name"), ("currentAverageUtilization", "current.averageUtilization"),
        ("currentAverageValue!", "current.averageValue"), ("container", "container")]),
    ("external", &[("metricName", "metric.name"), ("metricSelector", "metric.selector"),
        ("currentValue!", "current.value"), ("currentAverageValue", "current.averageValue")]),
];

pub(super) fn to_v1(hpa: &mut Object) {
    take_annotations(hpa);
    let mut take = |field: &str| match hpa.remove(field) {
        Some(Value::Array(items)) => items,
        _ => Vec::new(),
    };
    let (mut targets, readings) = (take("spec.metrics"), take("status.currentMetrics"));
    let conditions = take("status.conditions");
    if let Some(at) = targets.iter().position(|metric| cpu(metric, "target").is_some()) {
        hpa.set(TARGET_CPU, cpu(&targets.remove(at), "target"));
    }
    if let Some(percent) = readings.iter().rev().find_map(|metric| cpu(metric, "current")) {
        hpa.set(CURRENT_CPU, percent);
    }
    let lists: [(&str, Vec<String>); 3] = [
        (METRICS, targets.iter().map(|metric| write_metric(metric, TARGETS)).collect()),
        (CURRENT_METRICS, readings.iter().map(|metric| write_metric(metric, STATUSES)).collect()),
        (CONDITIONS, conditions.iter().map(write_condition).collect()),
    ];
    for (annotation, items) in lists.iter().filter(|(_, items)| !items.is_empty()) {
        hpa.set_annotation(annotation, &format!("[{}]", items.join(",")));
    }
    if let Some(behavior) = hpa.remove("spec.behavior").filter(Value::is_object) {
        hpa.set_annotation(BEHAVIOR, &write_behavior(&behavior));
    }
}

pub(super) fn to_v2(hpa: &mut Object) {
    let [targets, readings, behavior, conditions] = take_annotations(hpa);
    let read = |list: &Value, sources: Sources| -> Option<Vec<Value>> {
        Some(list.as_array()?.iter().map(|metric| read_metric(metric, sources)).collect())
    };
    let of_cpu = |place: &str, amounts: Value| json!({"type": "Resource", "resource": {"name": "cpu", place: amounts}});
    let mut targets = read(&targets, TARGETS).unwrap_or_default();
    if let Some(percent) = hpa.remove(TARGET_CPU).filter(Value::is_i64) {
        targets.push(of_cpu("target", json!({"type": "Utilization", "averageUtilization": percent})));
    }
    let current = hpa.remove(CURRENT_CPU).filter(Value::is_i64);
    let current = current.map(|percent| vec![of_cpu("current", json!({"averageUtilization": percent}))]);
    for (field, value) in [
        ("spec.metrics", Some(targets).filter(|all| !all.is_empty()).map(Value::from)),
        ("status.currentMetrics", read(&readings, STATUSES).or(current).map(Value::from)),
        (
            "spec.behavior",
            Some(uncapitalized(behavior)).filter(|b| b.as_object().is_some_and(|b| !b.is_empty())),
        ),
        ("status.conditions", Some(conditions).filter(Value::is_array)),
    ] {
        if let Some(value) = value {
            hpa.set(field, value);
        }
    }
}

/// Removes the annotations and returns their content; null for one that is absent or is not JSON.
fn take_annotations(hpa: &mut Object) -> [Value; 4] {
    let found = [METRICS, CURRENT_METRICS, BEHAVIOR, CONDITIONS].map(|key| {
        let text = hpa.get_mut("metadata.annotations").and_then(|all| all.as_object_mut()?.remove(key));
        text.and_then(|text| serde_json::from_str(text.as_str()?).ok()).unwrap_or_default()
    });
    if hpa.annotations().is_some_and(Map::is_empty) {
        hpa.metadata_mut().remove("annotations");
    }
    found
}

/// The utilization in percent, if the metric is the pods' CPU utilization.
fn cpu(metric: &Value, place: &str) -> Option<i64> {
    let is_cpu = metric["type"] == "Resource" && metric["resource"]["name"] == "cpu";
    metric["resource"][place]["averageUtilization"].as_i64().filter(|_| is_cpu)
}

/// The JSON text of an object with these fields, in this order.
fn json_object<K: AsRef<str>>(fields: impl IntoIterator<Item = (K, String)>) -> String {
    let fields: Vec<String> =
        fields.into_iter().map(|(name, text)| format!("\"{}\":{text}", name.as_ref())).collect();
    format!("{{{}}}", fields.join(","))
}

fn write_metric(metric: &Value, sources: Sources) -> String {
    let source = |source: &Value, fields: &[(&'static str, &str)]| {
        json_object(fields.iter().filter_map(|(name, path)| {
            let text = match path.split('.').fold(source, |value, step| &value[step]) {
                Value::Null => name.ends_with('!').then(|| "\"0\"".to_owned())?,
                value => write_part(value),
            };
            Some((name.trim_end_matches('!'), text))
        }))
    };
    let given = sources.iter().filter(|(name, _)| metric[name].is_object());
    let given = given.map(|(name, fields)| (*name, source(&metric[name], fields)));
    json_object([("type", metric["type"].to_string())].into_iter().chain(given))
}

/// The JSON text of a scalar, an object reference or a label selector.
fn write_part(value: &Value) -> String {
    let Some(map) = value.as_object() else { return value.to_string() };
    let order = ["kind", "name", "apiVersion", "matchLabels", "matchExpressions"];
    json_object(order.into_iter().filter_map(|name| Some((name, map.get(name)?.to_string()))))
}

fn write_condition(condition: &Value) -> String {
    let fields = ["type", "status", "lastTransitionTime", "reason", "message"].into_iter();
    let written = fields.filter(|name| *name == "lastTransitionTime" || !condition[name].is_null());
    json_object(written.map(|name| (name, condition[name].to_string())))
}

/// The behavior is written with capitalized names, and with null for every absent field.
fn write_behavior(value: &Value) -> String {
    const TYPES: [&[&str]; 3] = [
        &["ScaleUp", "ScaleDown"],
        &["StabilizationWindowSeconds", "SelectPolicy", "Policies", "Tolerance"],
        &["Type", "Value", "PeriodSeconds"],
    ];
    fn write(value: &Value, types: &[&[&str]]) -> String {
        match (value, types) {
            (Value::Array(items), _) => {
                format!("[{}]", items.iter().map(|item| write(item, types)).collect::<Vec<_>>().join(","))
            }
            (Value::Object(_), [names, inner @ ..]) => {
                json_object(names.iter().map(|name| (name, write(&value[lower(name)], inner))))
            }
            _ => value.to_string(),
        }
    }
    write(value, &TYPES)
}

fn lower(name: &str) -> String {
    let mut letters = name.chars();
    letters.next().map(|first| first.to_ascii_lowercase()).into_iter().chain(letters).collect()
}

/// The inverse of [`write_behavior`].
fn uncapitalized(value: Value) -> Value {
    match value {
        Value::Array(items) => items.into_iter().map(uncapitalized).collect(),
        Value::Object(map) => {
            let set = map.into_iter().filter(|(_, value)| !value.is_null());
            set.map(|(name, value)| (lower(&name), uncapitalized(value))).collect()
        }
        other => other,
    }
}

fn read_metric(metric: &Value, sources: Sources) -> Value {
    let mut out = Object::default();
    out.set("type", metric["type"].clone());
    for (name, fields) in sources.iter().filter(|(name, _)| metric[name].is_object()) {
        let source = &metric[name];
        if source["target"]["type"].is_string() || source["current"].is_object() {
            out.set(name, source.clone());
            continue;
        }
        for (field, path) in *fields {
            let value = &source[field.trim_end_matches('!')];
            // A target cannot be zero, so that value stands for an absent one.
            if !value.is_null() && (*field != "targetValue!" || value != "0") {
                out.set(&format!("{name}.{path}"), value.clone());
            }
        }
        let kinds =
            [("averageUtilization", "Utilization"), ("averageValue", "AverageValue"), ("value", "Value")];
        if let Some((_, kind)) =
            kinds.iter().find(|(field, _)| out.get(&format!("{name}.target.{field}")).is_some())
        {
            out.set(&format!("{name}.target.type"), *kind);
        }
    }
    out.into_value()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resource(name: &str) -> Value {
        json!({"type": "Resource", "resource": {"name": name,
            "target": {"type": "Utilization", "averageUtilization": 50}}})
    }

    #[test]
    fn version_1_carries_the_rest_in_annotations() {
        let object = json!({"type": "Object", "object": {"metric": {"name": "hits"},
            "describedObject": {"apiVersion": "v1", "kind": "Service", "name": "a"},
            "target": {"type": "AverageValue", "averageValue": "2"}}});
        let policy = json!({"type": "Pods", "value": 4, "periodSeconds": 15});
        let reading = json!({"type": "Resource", "resource": {"name": "cpu",
            "current": {"averageUtilization": 90, "averageValue": "1"}}});
        let newer = json!({"metadata": {},
            "spec": {"metrics": [resource("memory"), object, resource("cpu")],
                "behavior": {"scaleUp": {"selectPolicy": "Min", "policies": [policy]}}},
            "status": {"currentMetrics": [reading]}});
        let mut hpa = Object::try_from(newer.clone()).unwrap();
        to_v1(&mut hpa);
        assert_eq!((hpa.i64_at(TARGET_CPU), hpa.i64_at(CURRENT_CPU)), (Some(50), Some(90)));
        let metrics = concat!(
            r#"[{"type":"Resource","resource":{"name":"memory","targetAverageUtilization":50}},"#,
            r#"{"type":"Object","object":{"target":{"kind":"Service","name":"a","apiVersion":"v1"},"#,
            r#""metricName":"hits","targetValue":"0","averageValue":"2"}}]"#
        );
        let behavior = concat!(
            r#"{"ScaleUp":{"StabilizationWindowSeconds":null,"SelectPolicy":"Min","#,
            r#""Policies":[{"Type":"Pods","Value":4,"PeriodSeconds":15}],"Tolerance":null},"ScaleDown":null}"#
        );
        assert_eq!((hpa.annotation(METRICS), hpa.annotation(BEHAVIOR)), (Some(metrics), Some(behavior)));
        to_v2(&mut hpa);
        assert_eq!(hpa.into_value(), newer);
    }

    #[test]
    fn annotations_in_the_format_of_version_2_are_read() {
        let mut hpa = Object::default();
        hpa.set_annotation(METRICS, &json!([resource("memory")]).to_string());
        hpa.set_annotation(BEHAVIOR, "no JSON");
        to_v2(&mut hpa);
        assert_eq!(hpa.into_value(), json!({"metadata": {}, "spec": {"metrics": [resource("memory")]}}));
    }
}
