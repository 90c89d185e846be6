//! Predicates and helpers for pods and pod templates.
//!
//! Invariants:
//! - A template's hash depends only on its content, not on field order or map type, because it is part of object names.

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::{
    api::core::v1::PodTemplateSpec,
    apimachinery::pkg::{
        apis::meta::v1::{ObjectMeta, OwnerReference},
        util::intstr::IntOrString,
    },
};
use serde_json::Value;

use crate::common::slim_pod::{Condition, Container, Pod};

/// A pod to be created. Unlike a cached pod, it has all fields.
pub(crate) type NewPod = k8s_openapi::api::core::v1::Pod;

/// The label that distinguishes the pods of a Deployment's ReplicaSets.
pub(crate) const HASH_LABEL: &str = "pod-template-hash";

const MAX_NAME_LENGTH: usize = 253;

/// Kubernetes' alphabet for generated names: it has no vowels, so it spells no words.
const ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";

#[must_use]
pub(crate) fn phase(pod: &Pod) -> &str {
    pod.status.as_ref().and_then(|s| s.phase.as_deref()).map_or("", String::as_str)
}

/// Whether a pod is in a terminal phase.
#[must_use]
pub(crate) fn is_finished(pod: &Pod) -> bool {
    matches!(phase(pod), "Succeeded" | "Failed")
}

/// Whether a pod counts as a replica: neither finished nor terminating.
#[must_use]
pub(crate) fn is_active(pod: &Pod) -> bool {
    !is_finished(pod) && pod.metadata.deletion_timestamp.is_none()
}

/// A pod's condition of this type.
#[must_use]
pub(crate) fn condition<'a>(pod: &'a Pod, kind: &str) -> Option<&'a Condition> {
    pod.status.as_ref()?.conditions.iter().flatten().find(|c| c.type_ == kind)
}

/// The time at which a pod became ready; `None` if it is not ready.
#[must_use]
pub(crate) fn ready_since(pod: &Pod) -> Option<Timestamp> {
    let ready = condition(pod, "Ready").filter(|c| c.status == "True")?;
    Some(ready.last_transition_time.as_ref().map_or(Timestamp::UNIX_EPOCH, |t| t.0))
}

/// When a pod was created.
#[must_use]
pub(crate) fn created(pod: &Pod) -> Option<Timestamp> {
    pod.metadata.creation_timestamp.as_ref().map(|t| t.0)
}

#[must_use]
pub(crate) fn is_ready(pod: &Pod) -> bool {
    ready_since(pod).is_some()
}

/// When a ready pod becomes available. A time in the past means that it is available.
#[must_use]
pub(crate) fn available_at(pod: &Pod, min_ready_seconds: i32, now: Timestamp) -> Option<Timestamp> {
    let (since, least) = (ready_since(pod)?, SignedDuration::from_secs(min_ready_seconds.max(0).into()));
    // A timestamp this far in the future was written before a clock was set back; waiting for it could take
    // hours.
    if since.duration_since(now) > least {
        return Some(now);
    }
    since.checked_add(least).ok()
}

/// The node that a pod is bound to.
#[must_use]
pub(crate) fn node(pod: &Pod) -> Option<&str> {
    pod.spec.as_ref()?.node_name.as_deref().map(String::as_str).filter(|n| !n.is_empty())
}

/// A pod's init containers that keep running.
pub(crate) fn sidecars(pod: &Pod) -> impl Iterator<Item = &Container> {
    let all = pod.spec.iter().flat_map(|spec| spec.init_containers.as_ref()).flatten();
    all.filter(|container| container.restart_policy.as_deref() == Some("Always"))
}

/// A new pod from a template, owned by `owner`. Its name is generated at creation.
#[must_use]
pub(crate) fn from_template(template: &PodTemplateSpec, namespace: &str, owner: OwnerReference) -> NewPod {
    let meta = template.metadata.as_ref();
    NewPod {
        metadata: ObjectMeta {
            namespace: Some(namespace.into()),
            generate_name: Some(format!("{}-", owner.name)),
            labels: meta.and_then(|m| m.labels.clone()),
            annotations: meta.and_then(|m| m.annotations.clone()),
            finalizers: meta.and_then(|m| m.finalizers.clone()),
            owner_references: Some(vec![owner]),
            ..Default::default()
        },
        spec: template.spec.clone(),
        status: None,
    }
}

/// Whether two templates are equal, ignoring the `pod-template-hash` label.
#[must_use]
pub(crate) fn same_template(a: &PodTemplateSpec, b: &PodTemplateSpec) -> bool {
    let strip = |t: &PodTemplateSpec| {
        let mut value = crate::framework::controller::json(t);
        if let Some(labels) = value.pointer_mut("/metadata/labels").and_then(Value::as_object_mut) {
            labels.remove(HASH_LABEL);
        }
        // A stored template may lack this default.
        let volumes = value.pointer_mut("/spec/volumes").and_then(Value::as_array_mut).into_iter().flatten();
        let claims = volumes.filter_map(|volume| volume.pointer_mut("/ephemeral/volumeClaimTemplate/spec"));
        for claim in claims.filter_map(Value::as_object_mut) {
            claim.entry("volumeMode").or_insert_with(|| "Filesystem".into());
        }
        prune_empty(&mut value);
        value
    };
    strip(a) == strip(b)
}

/// Pod template fields whose zero value is the same as unset (they are not pointers in Go). Other zero
/// values, such as `runAsUser: 0` or `automountServiceAccountToken: false`, are significant.
const ZERO_IS_ABSENT: &[&str] = &[
    "hostIPC",
    "hostNetwork",
    "hostPID",
    "hostPort",
    "initialDelaySeconds",
    "readOnly",
    "stdin",
    "stdinOnce",
    "tty",
];
/// Maps with user-defined keys, in which an empty value is significant.
const USER_KEYED_MAPS: &[&str] = &["annotations", "labels", "matchLabels", "nodeSelector"];

/// Removes values that are equivalent to unset, so that equivalent templates compare equal.
fn prune_empty(value: &mut Value) {
    match value {
        Value::Object(map) => {
            map.iter_mut()
                .filter(|(key, _)| !USER_KEYED_MAPS.contains(&key.as_str()))
                .for_each(|(_, v)| prune_empty(v));
            map.retain(|key, v| match v {
                Value::Null => false,
                // An empty volume source (emptyDir: {}) or security context is significant; empty metadata is
                // not.
                Value::Object(m) => {
                    !(m.is_empty()
                        && (key == "metadata"
                            || key == "resources"
                            || USER_KEYED_MAPS.contains(&key.as_str())))
                }
                Value::Array(list) => !list.is_empty(),
                Value::String(text) => !text.is_empty(),
                zero => !(ZERO_IS_ABSENT.contains(&key.as_str()) && (*zero == false || *zero == 0)),
            });
        }
        Value::Array(list) => list.iter_mut().for_each(prune_empty),
        _ => {}
    }
}

/// Computes the value of the hash label for `template`. A different `collisions` count gives a different
/// hash.
#[must_use]
pub(crate) fn template_hash(template: &PodTemplateSpec, collisions: Option<i32>) -> String {
    let mut value = crate::framework::controller::json(template);
    prune_empty(&mut value);
    let mut hash = fnv1a(0x811c_9dc5, value.to_string().as_bytes());
    if let Some(count) = collisions {
        hash = fnv1a(hash, &count.to_le_bytes());
    }
    hash.to_string().bytes().map(|b| char::from(ALPHABET[usize::from(b) % ALPHABET.len()])).collect()
}

/// The name of a ReplicaSet or ControllerRevision. The owner's name is shortened if the hash needs the space.
#[must_use]
pub(crate) fn hashed_name(owner: &ObjectMeta, hash: &str) -> String {
    let length = MAX_NAME_LENGTH.saturating_sub(hash.len() + 1);
    let start: String = owner.name.as_deref().unwrap_or_default().chars().take(length).collect();
    format!("{}-{hash}", start.trim_end_matches('.'))
}

fn fnv1a(start: u32, bytes: &[u8]) -> u32 {
    bytes.iter().fold(start, |hash, b| (hash ^ u32::from(*b)).wrapping_mul(0x0100_0193))
}

/// Resolves a number or a percentage of `total`; `None` if the value is neither.
#[must_use]
pub(crate) fn resolve_int_or_percent(value: &IntOrString, total: i32, round_up: bool) -> Option<i32> {
    match value {
        IntOrString::Int(n) => Some(*n),
        IntOrString::String(s) => {
            let percent: i64 = s.strip_suffix('%')?.parse().ok()?;
            let product = percent.saturating_mul(total.into());
            let rounded =
                if round_up { product.saturating_add(99).div_euclid(100) } else { product.div_euclid(100) };
            i32::try_from(rounded.min(i32::MAX.into())).ok()
        }
    }
}

/// The sum of counts from objects, or the largest count.
pub(crate) fn total(counts: impl IntoIterator<Item = i32>) -> i32 {
    counts.into_iter().fold(0, i32::saturating_add)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn template(value: Value) -> PodTemplateSpec {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn hash_is_frozen() {
        let one = template(json!({"metadata": {"labels": {"app": "web"}},
            "spec": {"containers": [{"name": "web", "image": "web:1"}]}}));
        // A different value would make every Deployment roll on an upgrade of this program.
        assert_eq!(template_hash(&one, None), "794686fc5b");
        assert_ne!(template_hash(&one, None), template_hash(&one, Some(1)));
        assert_ne!(template_hash(&one, Some(1)), template_hash(&one, Some(2)));
    }

    #[test]
    fn long_names_are_shortened_for_the_hash() {
        let check = |name: String, expect: String| {
            let owner = ObjectMeta { name: Some(name), ..Default::default() };
            assert_eq!(hashed_name(&owner, "77bd494cb9"), expect + "-77bd494cb9");
        };
        check("web".into(), "web".into());
        check("d".repeat(253), "d".repeat(242));
        check("d".repeat(241) + ".example", "d".repeat(241));
    }

    #[test]
    fn equality_ignores_the_hash_label() {
        let check = |a: Value, b: Value, expect: bool| {
            assert_eq!(same_template(&template(a), &template(b)), expect);
        };
        let with = |hash: Option<&str>, image: &str| {
            let mut labels = json!({"app": "web"});
            if let Some(h) = hash {
                labels[HASH_LABEL] = json!(h);
            }
            json!({"metadata": {"labels": labels}, "spec": {"containers": [{"name": "web", "image": image}]}})
        };
        check(with(None, "a"), with(Some("x"), "a"), true);
        check(with(Some("y"), "a"), with(Some("x"), "a"), true);
        check(with(None, "a"), with(None, "b"), false);
        let spec = |spec: Value| json!({"spec": spec});
        let claim = |claim: Value| {
            spec(json!({"volumes": [{"name": "v", "ephemeral": {"volumeClaimTemplate": {"spec": claim}}}]}))
        };
        check(claim(json!({})), claim(json!({"volumeMode": "Filesystem"})), true);
        check(claim(json!({})), claim(json!({"volumeMode": "Block"})), false);
        let plain = || spec(json!({"containers": [{"name": "c"}]}));
        let zeros = json!({"hostNetwork": false, "containers": [{"name": "c", "tty": false, "resources": {}, "env": []}]});
        check(plain(), spec(zeros), true);
        check(plain(), spec(json!({"hostNetwork": true, "containers": [{"name": "c"}]})), false);
        check(
            plain(),
            spec(json!({"automountServiceAccountToken": false, "containers": [{"name": "c"}]})),
            false,
        );
        let label = |value: Value| json!({"metadata": {"labels": value}});
        check(label(json!({"a": ""})), label(json!({})), false);
    }

    #[test]
    fn availability() {
        let at = |time: &str| format!("2026-01-01T{time}Z").parse::<Timestamp>().unwrap();
        let check = |ready: &str, least: i32, expect: &str| {
            let ready = json!({"type": "Ready", "status": "True", "lastTransitionTime": at(ready)});
            let pod: Pod = serde_json::from_value(json!({"status": {"conditions": [ready]}})).unwrap();
            assert_eq!(available_at(&pod, least, at("12:00:00")), Some(at(expect)), "{pod:?}");
        };
        check("11:59:55", 0, "11:59:55");
        check("11:59:55", 10, "12:00:05");
        check("12:00:02", 10, "12:00:12");
        // The clock has since been set back by 15 minutes.
        check("12:15:00", 0, "12:00:00");
        check("12:15:00", 10, "12:00:00");
    }

    #[test]
    fn percentages() {
        let check = |text: &str, total, up, expect| {
            assert_eq!(
                resolve_int_or_percent(&IntOrString::String(text.into()), total, up),
                expect,
                "{text} of {total}"
            );
        };
        check("25%", 3, true, Some(1));
        check("25%", 3, false, Some(0));
        check("100%", 7, true, Some(7));
        check("0%", 7, true, Some(0));
        check("9223372036854775807%", 7, true, Some(i32::MAX));
        check("x", 7, true, None);
        assert_eq!(resolve_int_or_percent(&IntOrString::Int(4), 1, true), Some(4));
    }
}
