//! The strategy for StatefulSets, which give each pod an identity and volumes of its own.

use super::{
    REPLICAS, rollout, status,
    template::{self, TEMPLATE},
    workload,
};
use crate::{
    claim_spec::CLAIM_SPEC,
    interface::Strategy,
    podcheck::warnings::of_claims,
    rules::{Check, Rule, check},
    values::same,
};
use api::{
    Object,
    meta::{
        field::{FieldError, Path},
        name,
    },
    schema::defaults::{Row, fill, visit},
};
use serde_json::{Value, json};
use std::collections::BTreeSet;

pub(crate) struct StatefulSet;

const DEFAULTS: &[Row] = &[
    ("spec.replicas", "1"),
    ("spec.revisionHistoryLimit", "10"),
    ("spec.podManagementPolicy", "\"OrderedReady\""),
    ("spec.updateStrategy!.type", "\"RollingUpdate\""),
    ("spec.persistentVolumeClaimRetentionPolicy!.whenDeleted", "\"Retain\""),
    ("spec.persistentVolumeClaimRetentionPolicy!.whenScaled", "\"Retain\""),
    ("spec.volumeClaimTemplates[].spec!.volumeMode", "\"Filesystem\""),
    ("spec.volumeClaimTemplates[].status!.phase", "\"Pending\""),
];

const RULES: &[Check] = &[
    ("spec.podManagementPolicy", Rule::Like(management_policy)),
    ("spec.persistentVolumeClaimRetentionPolicy.whenDeleted", Rule::OneOf(&["Retain", "Delete"])),
    ("spec.persistentVolumeClaimRetentionPolicy.whenScaled", Rule::OneOf(&["Retain", "Delete"])),
    ("spec.ordinals.start", Rule::NotNegative),
];

/// The rules for immutable fields, which are checked only on create.
const ON_CREATE: &[Check] = &[
    ("spec.volumeClaimTemplates[].spec", Rule::All(CLAIM_SPEC)),
    ("spec.serviceName", Rule::OrEmpty(&Rule::Like(name::dns1123_label))),
];

impl Strategy for StatefulSet {
    workload!(TEMPLATE, None, status::stateful_set, warnings, always: true);

    fn default(&self, object: &mut Object) {
        template::default(object, TEMPLATE);
        if object.str_at("spec.updateStrategy.type").is_empty() {
            fill(object, "", &[("spec.updateStrategy!.rollingUpdate", "{}")]);
        }
        fill(object, "", DEFAULTS);
        if object.str_at("spec.updateStrategy.type") == "RollingUpdate" {
            fill(object, "spec.updateStrategy.rollingUpdate", &[("partition", "0"), ("maxUnavailable", "1")]);
        }
        visit(object, "spec.volumeClaimTemplates[]", &mut |claim| {
            claim.insert("apiVersion".into(), "v1".into());
            claim.insert("kind".into(), "PersistentVolumeClaim".into());
        });
    }

    fn prepare_update(&self, new: &mut Object, old: &Object) {
        template::keep(self, new, old);
    }

    fn validate(&self, new: &Object, old: Option<&Object>) -> Vec<FieldError> {
        let mut errors = Vec::new();
        rollout::stateful_set(new, &mut errors);
        for rules in [RULES, REPLICAS, if old.is_none() { ON_CREATE } else { &[] }] {
            check(&new.0, &Path::root(), rules, &mut errors);
        }
        template::require_selector(new, &mut errors);
        template::reject_empty_selector(new, "statefulset", &mut errors);
        if template::selector(new, &mut errors) {
            template::validate(&with_claims(new), TEMPLATE, &mut errors);
        } else {
            errors.push(template::invalid_selector(new, ""));
        }
        template::validate_restart_always(new, "StatefulSet", &mut errors);
        errors.extend(old.and_then(|old| validate_update(new, old)));
        errors
    }

    fn check_name(&self, name: &str) -> Vec<String> {
        // The name becomes part of the pods' names and host names.
        name::dns1123_label(name)
    }
}

fn management_policy(policy: &str) -> Vec<String> {
    let known = matches!(policy, "OrderedReady" | "Parallel");
    Vec::from_iter((!known).then(|| "must be 'OrderedReady' or 'Parallel'".to_owned()))
}

fn warnings(set: &Object) -> Vec<String> {
    let unlimited = set.i64_at("spec.revisionHistoryLimit").is_some_and(|limit| limit < 0);
    let why = "spec.revisionHistoryLimit: a negative limit means that old revisions are never deleted";
    of_claims(set).into_iter().chain(unlimited.then(|| why.to_owned())).collect()
}

/// A copy of the StatefulSet whose template starts with a volume for each claim template, as its pods will.
/// These replace volumes of the same name.
fn with_claims(set: &Object) -> Object {
    const VOLUMES: &str = "spec.template.spec.volumes";
    fn name(named: &Value) -> &str {
        named["name"].as_str().unwrap_or_default()
    }
    let claims: BTreeSet<&str> =
        set.list_at("spec.volumeClaimTemplates").iter().map(|claim| name(&claim["metadata"])).collect();
    let claimed =
        claims.iter().map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}}));
    let others = set.list_at(VOLUMES).iter().filter(|volume| !claims.contains(name(volume))).cloned();
    let mut copy = set.clone();
    copy.set(VOLUMES, claimed.chain(others).collect::<Value>());
    // The controller sets both.
    copy.remove("spec.template.spec.hostname");
    copy.remove("spec.template.spec.subdomain");
    copy
}

/// Rejects changes to the immutable fields of a StatefulSet.
fn validate_update(new: &Object, old: &Object) -> Option<FieldError> {
    const MUTABLE: [&str; 7] = [
        "replicas",
        "ordinals",
        "template",
        "updateStrategy",
        "revisionHistoryLimit",
        "persistentVolumeClaimRetentionPolicy",
        "minReadySeconds",
    ];
    let rest = |set: &Object| {
        let mut spec = set.map_at("spec").cloned().unwrap_or_default();
        spec.retain(|field, _| !MUTABLE.contains(&field.as_str()));
        // Older objects were stored without `apiVersion` and `kind` in their claim templates.
        let claims = spec.get_mut("volumeClaimTemplates").and_then(Value::as_array_mut);
        for claim in claims.into_iter().flatten().filter_map(Value::as_object_mut) {
            claim.retain(|field, _| !matches!(field.as_str(), "apiVersion" | "kind"));
        }
        Value::Object(spec)
    };
    let why = "updates to statefulset spec for fields other than 'replicas', 'ordinals', 'template', 'updateStrategy', 'revisionHistoryLimit', 'persistentVolumeClaimRetentionPolicy' and 'minReadySeconds' are forbidden";
    (!same(Some(&rest(new)), Some(&rest(old)))).then(|| FieldError::forbidden(&Path::new("spec"), why))
}
