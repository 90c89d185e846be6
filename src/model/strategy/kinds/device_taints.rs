//! DeviceTaintRules, and the taints and tolerations that ResourceSlices and ResourceClaims share with them.

use super::slices;
use crate::{
    rules::{self, Check, Rule, has, text},
    simple::{Kind, SPEC_STATUS, Simple},
    sources::driver,
};
use api::{
    Object,
    meta::{
        field::{FieldError, Path},
        name, time,
    },
    schema::defaults::visit,
};
use serde_json::{Map, Value};

type Json = Map<String, Value>;

pub(super) const KINDS: &[Kind] = &[(
    "resource.k8s.io",
    "DeviceTaintRule",
    Simple { prepare: stamp_rule, rules: RULE, status_rules: STATUS, ..SPEC_STATUS },
)];

const RULE: &[Check] = &[
    ("spec.deviceSelector.driver", Rule::Like(driver)),
    ("spec.deviceSelector.pool", Rule::Like(slices::pool)),
    ("spec.deviceSelector.device", Rule::Like(name::dns1123_label)),
    ("spec.taint", Rule::All(TAINT)),
];

const STATUS: &[Check] = &[("status.conditions", Rule::AtMost(8)), ("status", Rule::Code(rules::conditions))];

pub(super) const TAINT: &[Check] = &[
    ("key", Rule::Required("")),
    ("key", Rule::Like(name::qualified_name)),
    ("value", Rule::Like(name::label_value)),
    ("effect", Rule::Required("")),
    ("effect", Rule::OneOf(&["NoExecute", "NoSchedule", "None"])),
];

pub(super) const TOLERATION: &[Check] = &[
    ("key", Rule::Like(name::qualified_name)),
    ("operator", Rule::OneOf(&["Equal", "Exists"])),
    ("value", Rule::Like(name::label_value)),
    ("effect", Rule::OneOf(&["NoExecute", "NoSchedule", "None"])),
    ("", Rule::Code(operands)),
];

fn operands(toleration: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let (operator, value) = (text(toleration, "operator"), text(toleration, "value"));
    if operator == "Exists" && !value.is_empty() {
        errors.push(FieldError::invalid(&path.child("value"), value, "must be empty for operator `Exists`"));
    } else if operator == "Equal" && !has(toleration, "key") {
        errors.push(FieldError::invalid(
            &path.child("operator"),
            operator,
            "must be `Exists` if the key is empty",
        ));
    }
}

/// A rule's `timeAdded` stays while its effect does, so that an edit neither delays nor hastens evictions.
fn stamp_rule(rule: &mut Object, old: Option<&Object>) {
    const TIME: &str = "spec.taint.timeAdded";
    let before = old
        .map(|old| (old.str_at("spec.taint.effect") == rule.str_at("spec.taint.effect"), old.str_at(TIME)));
    let time = match (rule.str_at(TIME), before) {
        ("", Some((true, known))) if !known.is_empty() => known.to_owned(),
        (given, Some((false, known))) if given == known => time::now_text(),
        ("", _) => time::now_text(),
        _ => return,
    };
    rule.set(TIME, time);
}

/// Sets the missing `timeAdded` of a slice's taints: that of the same taint in the stored slice, or else the present.
pub(super) fn stamp_slice(slice: &mut Object, old: Option<&Object>) {
    let stored = old.map_or(&[][..], |old| old.list_at("spec.devices"));
    visit(slice, "spec.devices[]", &mut |device| {
        let known = stored
            .iter()
            .find(|one| one["name"] == text(device, "name"))
            .and_then(|one| one["taints"].as_array());
        let taints = device.get_mut("taints").and_then(Value::as_array_mut).into_iter().flatten();
        for taint in taints.filter(|taint| taint.is_object() && taint["timeAdded"].is_null()) {
            let same = known
                .into_iter()
                .flatten()
                .find(|one| ["key", "effect"].iter().all(|at| one[at] == taint[at]));
            taint["timeAdded"] = same.map_or_else(|| time::now_text().into(), |one| one["timeAdded"].clone());
        }
    });
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const THEN: &str = "2020-01-01T00:00:00Z";

    #[test]
    fn the_time_of_a_taint_changes_only_with_its_effect() {
        let rule = |taint: &Value| Object::try_from(json!({"spec": {"taint": taint}})).unwrap();
        let slice = |taint: &Value| {
            Object::try_from(json!({"spec": {"devices": [{"name": "a", "taints": [taint]}]}})).unwrap()
        };
        let old = json!({"key": "k", "effect": "None", "timeAdded": THEN});
        for (taint, is_kept) in [
            (json!({"key": "k", "effect": "None"}), true),
            (json!({"key": "k", "effect": "NoExecute"}), false),
        ] {
            let (mut new_rule, mut new_slice) = (rule(&taint), slice(&taint));
            stamp_rule(&mut new_rule, Some(&rule(&old)));
            stamp_slice(&mut new_slice, Some(&slice(&old)));
            let of_slice = new_slice.list_at("spec.devices")[0]["taints"][0]["timeAdded"].as_str().unwrap();
            for time in [new_rule.str_at("spec.taint.timeAdded"), of_slice] {
                assert_eq!(
                    time.cmp(THEN),
                    if is_kept { std::cmp::Ordering::Equal } else { std::cmp::Ordering::Greater }
                );
            }
        }
        let mut edited = rule(&json!({"key": "k", "effect": "NoExecute", "timeAdded": THEN}));
        stamp_rule(&mut edited, Some(&rule(&old)));
        assert!(edited.str_at("spec.taint.timeAdded") > THEN);
    }
}
