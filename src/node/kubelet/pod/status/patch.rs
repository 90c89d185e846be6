//! The strategic merge patch that turns one pod status into another.

use k8s_openapi::api::core::v1::PodStatus;
use serde_json::{Map, Value, json};

/// The strategic merge patch from one status to another; `None` if they are equal. It contains only the changes, so
/// it does not overwrite fields that other components set.
#[must_use]
pub fn patch(uid: &str, old: &PodStatus, new: &PodStatus) -> Option<Value> {
    let (old, new) = (fields(old), fields(new));
    let mut changed = Map::new();
    for (key, value) in &new {
        if old.get(key) == Some(value) {
            continue;
        }
        let value = match key.as_str() {
            "conditions" => changed_conditions(old.get(key), value),
            "podIPs" | "hostIPs" if old.contains_key(key) => replace_directive(value),
            _ => value.clone(),
        };
        changed.insert(key.clone(), value);
    }
    if changed.contains_key("conditions") {
        let all = new.get("conditions").and_then(Value::as_array).into_iter().flatten();
        changed.insert(
            "$setElementOrder/conditions".into(),
            all.map(|one| json!({"type": one["type"]})).collect(),
        );
    }
    for key in old.keys().filter(|key| !new.contains_key(*key)) {
        changed.insert(key.clone(), Value::Null);
    }
    (!changed.is_empty()).then(|| json!({"metadata": {"uid": uid}, "status": changed}))
}

fn fields(status: &PodStatus) -> Map<String, Value> {
    match serde_json::to_value(status) {
        Ok(Value::Object(fields)) => fields,
        _ => Map::new(),
    }
}

/// Conditions merge by type, so a removed reason or message needs an explicit null.
fn changed_conditions(old: Option<&Value>, new: &Value) -> Value {
    let list = |value: Option<&Value>| value.and_then(Value::as_array).cloned().unwrap_or_default();
    let old = list(old);
    let new = list(Some(new));
    let removed = old.iter().filter(|one| !new.iter().any(|other| other["type"] == one["type"]));
    let removed = removed.map(|one| json!({"$patch": "delete", "type": one["type"]}));
    let changed = new.iter().filter(|one| !old.contains(one)).cloned();
    let with_nulls = changed.map(|mut one| {
        let before = old.iter().find(|before| before["type"] == one["type"]);
        for key in ["reason", "message"] {
            if before.is_some_and(|before| before.get(key).is_some()) && one.get(key).is_none() {
                one[key] = Value::Null;
            }
        }
        one
    });
    Value::Array(with_nulls.chain(removed).collect())
}

fn replace_directive(value: &Value) -> Value {
    let mut list = vec![json!({"$patch": "replace"})];
    list.extend(value.as_array().into_iter().flatten().cloned());
    Value::Array(list)
}
