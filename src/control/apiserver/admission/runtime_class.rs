//! RuntimeClass: sets overhead, node selector and tolerations of pods from their RuntimeClass.

use crate::registry::Reads;
use api::{Object, rules::resources::amounts};
use serde_json::{Map, Value};

use super::review::{Operation, Plugin, Review};

pub(crate) struct RuntimeClass;

const OVERHEAD: &str = "spec.overhead";
const FIXED: &str = "overhead.podFixed";
const SELECTOR: &str = "spec.nodeSelector";

impl Plugin for RuntimeClass {
    async fn admit(&self, review: &mut Review<'_>) -> api::Result<()> {
        if review.operation != Operation::Create || !review.is("", "pods") {
            return Ok(());
        }
        let Some(class) = class_of(review).await? else { return Ok(()) };
        let Some(pod) = review.object.as_deref_mut() else { return Ok(()) };
        apply(pod, &class).map_err(|reason| review.forbidden(reason))
    }

    /// Checks the overhead after mutating webhooks, which may have changed it or the class.
    async fn validate(&self, review: &Review<'_>) -> api::Result<()> {
        let applies = review.operation == Operation::Create && review.is("", "pods");
        let Some(pod) = review.object.as_deref().filter(|pod| applies && pod.map_at(OVERHEAD).is_some())
        else {
            return Ok(());
        };
        let class = class_of(review).await?;
        check_overhead(pod, class.as_ref()).map_err(|reason| review.forbidden(reason))
    }
}

/// The RuntimeClass of the pod, if it names one.
async fn class_of(review: &Review<'_>) -> api::Result<Option<Object>> {
    let name = review.object.as_deref().map_or("", |pod| pod.str_at("spec.runtimeClassName"));
    if name.is_empty() {
        return Ok(None);
    }
    // From the store, not the cache: a RuntimeClass may have been created a moment ago.
    let resource = review.scope.server.resource("node.k8s.io", "runtimeclasses");
    match review.scope.server.get(&resource, "", name).await {
        Err(status) if status.reason() == api::meta::status::Reason::NotFound => {
            Err(review.forbidden(format!("pod rejected: RuntimeClass {name:?} not found")))
        }
        class => class.map(Some),
    }
}

/// A pod's overhead must be that of its class.
fn check_overhead(pod: &Object, class: Option<&Object>) -> Result<(), String> {
    match (class.and_then(|class| class.map_at(FIXED)), pod.map_at(OVERHEAD)) {
        (None, Some(_)) => {
            Err("pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead".into())
        }
        (Some(fixed), Some(given)) if amounts(Some(fixed)) != amounts(Some(given)) => {
            Err("pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead".into())
        }
        _ => Ok(()),
    }
}

/// Merges overhead, node selector and tolerations of the RuntimeClass into the pod.
fn apply(pod: &mut Object, class: &Object) -> Result<(), String> {
    if let Some(fixed) = class.map_at(FIXED) {
        check_overhead(pod, Some(class))?;
        pod.set(OVERHEAD, fixed.clone());
    }
    if let Some(wanted) = class.map_at("scheduling.nodeSelector") {
        let merged = merge(pod.map_at(SELECTOR), wanted)?;
        pod.set(SELECTOR, merged);
    }
    if class.map_at("scheduling").is_some() {
        let all = [pod.list_at("spec.tolerations"), class.list_at("scheduling.tolerations")].concat();
        pod.set("spec.tolerations", without_redundant(&all));
    }
    Ok(())
}

/// Leaves out each toleration that another one covers. Of two that cover each other, the first stays.
fn without_redundant(all: &[Value]) -> Vec<Value> {
    let is_redundant = |at: usize, one: &Value| {
        all.iter().enumerate().any(|(i, other)| covers(other, one) && (i < at || !covers(one, other)))
    };
    all.iter().enumerate().filter(|(at, one)| !is_redundant(*at, one)).map(|(_, one)| one.clone()).collect()
}

/// Whether `wide` tolerates every taint that `narrow` does, for at least as long.
fn covers(wide: &Value, narrow: &Value) -> bool {
    let both = |field: &str| [wide, narrow].map(|one| one[field].as_str().unwrap_or_default());
    let includes = |field: &str| matches!(both(field), [a, b] if a.is_empty() || a == b);
    let values = match both("operator") {
        ["Exists", _] => true,
        ["" | "Equal", "" | "Equal"] => {
            matches!((both("key"), both("value")), ([a, b], [c, d]) if a == b && c == d)
        }
        _ => false,
    };
    let [longer, shorter] = [wide, narrow].map(|one| one["tolerationSeconds"].as_i64().unwrap_or(i64::MAX));
    values && includes("key") && includes("effect") && longer >= shorter
}

fn merge(
    own: Option<&Map<String, Value>>,
    wanted: &Map<String, Value>,
) -> Result<Map<String, Value>, String> {
    let mut merged = own.cloned().unwrap_or_default();
    for (key, value) in wanted {
        if let Some(own) = merged.insert(key.clone(), value.clone()).filter(|own| own != value) {
            return Err(format!(
                "conflict: runtimeClass.scheduling.nodeSelector[{key}] = {}; pod.spec.nodeSelector[{key}] = {}",
                value.as_str().unwrap_or_default(),
                own.as_str().unwrap_or_default()
            ));
        }
    }
    Ok(merged)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn redundant_tolerations() {
        let exists = |key: &str| json!({"key": key, "operator": "Exists"});
        let timed = |seconds: i64| json!({"key": "c", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": seconds});
        let own = [
            exists("a"),
            json!({"key": "b", "value": "b"}),
            timed(5),
            json!({"key": "d"}),
            json!({"key": "d"}),
        ];
        let of_class = [json!({"key": "a", "value": "b", "effect": "NoSchedule"}), exists("b"), timed(9)];
        let expect = [exists("a"), json!({"key": "d"}), exists("b"), timed(9)];
        assert_eq!(without_redundant(&[&own[..], &of_class].concat()), expect);
        assert_eq!(without_redundant(&[&[exists("")][..], &of_class].concat()), [exists("")]);
    }

    #[test]
    fn a_runtime_class_is_applied_to_the_pod() {
        let class = Object::try_from(json!({
            "overhead": {"podFixed": {"cpu": "250m"}},
            "scheduling": {"nodeSelector": {"a": "1"}, "tolerations": [{"key": "x", "operator": "Exists"}]}
        }))
        .unwrap();
        let plain = Object::try_from(json!({"handler": "h"})).unwrap();
        let check = |class: Option<&Object>, spec: Value, expect: Result<Value, &str>| {
            let mut pod = Object::try_from(json!({"spec": spec})).unwrap();
            let done = class.map_or(Ok(()), |class| apply(&mut pod, class));
            let done =
                done.and_then(|()| check_overhead(&pod, class)).map(|()| pod.get("spec").cloned().unwrap());
            assert_eq!(done, expect.map_err(str::to_owned), "{spec}");
        };
        let tolerations = json!([{"key": "x", "operator": "Exists"}]);
        let full =
            json!({"overhead": {"cpu": "250m"}, "nodeSelector": {"a": "1"}, "tolerations": tolerations});
        check(Some(&class), json!({}), Ok(full.clone()));
        check(Some(&class), full.clone(), Ok(full));
        check(
            Some(&class),
            json!({"overhead": {"cpu": "0.25"}, "nodeSelector": {"b": "2"}}),
            Ok(
                json!({"overhead": {"cpu": "250m"}, "nodeSelector": {"a": "1", "b": "2"}, "tolerations": tolerations}),
            ),
        );
        check(
            Some(&class),
            json!({"overhead": {"cpu": 1}}),
            Err("pod rejected: Pod's Overhead doesn't match RuntimeClass's defined Overhead"),
        );
        check(
            Some(&class),
            json!({"nodeSelector": {"a": "2"}}),
            Err("conflict: runtimeClass.scheduling.nodeSelector[a] = 1; pod.spec.nodeSelector[a] = 2"),
        );
        check(Some(&plain), json!({}), Ok(json!({})));
        for class in [None, Some(&plain)] {
            let text = "pod rejected: Pod Overhead set without corresponding RuntimeClass defined Overhead";
            check(class, json!({"overhead": {"cpu": "1"}}), Err(text));
        }
    }
}
