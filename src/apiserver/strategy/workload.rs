//! Strategies for the workloads that keep pods running from a template. They share the validation of selector
//! and template.

use super::{
    interface::Strategy,
    kinds::volumes::CLAIM_SPEC,
    meta, podcheck,
    rules::{Check, Rule, check, forgive, is_empty, label_selector},
    values::{immutable, same},
};
use api::{
    Object,
    meta::{
        field::{FieldError, Path},
        name,
        selector::LabelSelector,
    },
    schema::defaults::{Row, fill, pod::default_template, visit},
};
use podcheck::Place;
use serde_json::{Value, json};
use std::collections::HashSet;

const TEMPLATE: &str = "spec.template.spec";

/// The methods that all workloads share. They have a generation and a status subresource. Template warnings
/// are given only when the template changes, and the name warning (if `$used` is set) only on create.
macro_rules! workload {
    ($template:expr, $used:expr) => {
        fn counts_generation(&self) -> bool {
            true
        }

        fn has_status(&self) -> bool {
            true
        }

        fn warnings(&self, new: &Object) -> Vec<String> {
            use $crate::strategy::podcheck::warnings::{of, of_claims, of_name};
            let name = $used.and_then(|used| of_name(new, used)).into_iter();
            name.chain(of(new, $template)).chain(of_claims(new)).collect()
        }

        fn update_warnings(&self, new: &Object, old: &Object) -> Vec<String> {
            let unchanged = $crate::strategy::values::same(new.get($template), old.get($template));
            if unchanged { Vec::new() } else { $crate::strategy::podcheck::warnings::of(new, $template) }
        }
    };
}
pub(super) use workload;

/// Where a workload's name is used, for the warning about a name that is not a DNS label.
pub(super) const USED: Option<&str> = Some("Pod names and hostnames");

const REPLICAS: &[Check] = &[
    ("spec.replicas", Rule::NotNegative),
    ("spec.minReadySeconds", Rule::NotNegative),
    ("spec.revisionHistoryLimit", Rule::NotNegative),
    ("spec.progressDeadlineSeconds", Rule::NotNegative),
];

/// Deployments roll from one template to the next.
pub(super) struct Deployment;

impl Strategy for Deployment {
    workload!("spec.template", USED);

    fn default(&self, object: &mut Object) {
        const ROWS: &[Row] = &[
            ("spec.replicas", "1"),
            ("spec.revisionHistoryLimit", "10"),
            ("spec.progressDeadlineSeconds", "600"),
            ("spec.strategy!.type", "\"RollingUpdate\""),
        ];
        default_template(object, TEMPLATE);
        fill(object, "", ROWS);
        if object.str_at("spec.strategy.type") == "RollingUpdate" {
            let parts =
                &[("rollingUpdate!.maxUnavailable", "\"25%\""), ("rollingUpdate!.maxSurge", "\"25%\"")];
            fill(object, "spec.strategy", parts);
        }
        drop_creation_times(object);
    }

    fn validate(&self, new: &Object, old: Option<&Object>) -> Vec<FieldError> {
        const STRATEGY: &[Check] = &[("spec.strategy.type", Rule::OneOf(&["Recreate", "RollingUpdate"]))];
        let mut errors = replicated(new, old, "deployment", "ReplicaSet");
        check(&new.0, &Path::root(), STRATEGY, &mut errors);
        let strategy = Path::new("spec").child("strategy");
        let rolling = new.get("spec.strategy.rollingUpdate").filter(|rolling| !rolling.is_null());
        if new.str_at("spec.strategy.type") == "Recreate" && rolling.is_some() {
            let why = "may not be specified when strategy `type` is 'Recreate'";
            errors.push(FieldError::forbidden(&strategy.child("rollingUpdate"), why));
        }
        if let Some(rolling) = rolling {
            let at = strategy.child("rollingUpdate");
            let unavailable =
                part(&rolling["maxUnavailable"], &at.child("maxUnavailable"), true, &mut errors);
            let surge = part(&rolling["maxSurge"], &at.child("maxSurge"), false, &mut errors);
            if unavailable == Some(0) && surge == Some(0) {
                let why = "may not be 0 when `maxSurge` is 0";
                errors.push(FieldError::invalid(
                    &at.child("maxUnavailable"),
                    rolling["maxUnavailable"].clone(),
                    why,
                ));
            }
        }
        let (ready, deadline) =
            (new.i64_at("spec.minReadySeconds"), new.i64_at("spec.progressDeadlineSeconds"));
        if let Some(deadline) = deadline.filter(|deadline| *deadline <= ready.unwrap_or(0)) {
            let at = Path::new("spec").child("progressDeadlineSeconds");
            errors.push(FieldError::invalid(&at, deadline, "must be greater than minReadySeconds"));
        }
        errors
    }
}

/// ReplicaSets keep a number of pods alive.
pub(super) struct ReplicaSet;

impl Strategy for ReplicaSet {
    workload!("spec.template", USED);

    fn default(&self, object: &mut Object) {
        default_template(object, TEMPLATE);
        fill(object, "", &[("spec.replicas", "1")]);
        drop_creation_times(object);
    }

    fn validate(&self, new: &Object, old: Option<&Object>) -> Vec<FieldError> {
        replicated(new, old, "deployment", "ReplicaSet")
    }
}

/// DaemonSets run a pod on every node.
pub(super) struct DaemonSet;

impl Strategy for DaemonSet {
    workload!("spec.template", None);

    fn default(&self, object: &mut Object) {
        const ROWS: &[Row] =
            &[("spec.revisionHistoryLimit", "10"), ("spec.updateStrategy!.type", "\"RollingUpdate\"")];
        default_template(object, TEMPLATE);
        fill(object, "", ROWS);
        if object.str_at("spec.updateStrategy.type") == "RollingUpdate" {
            let parts = &[("rollingUpdate!.maxUnavailable", "1"), ("rollingUpdate!.maxSurge", "0")];
            fill(object, "spec.updateStrategy", parts);
        }
        drop_creation_times(object);
    }

    fn validate(&self, new: &Object, old: Option<&Object>) -> Vec<FieldError> {
        const STRATEGY: &[Check] =
            &[("spec.updateStrategy.type", Rule::OneOf(&["RollingUpdate", "OnDelete"]))];
        let mut errors = replicated(new, old, "daemonset", "DaemonSet");
        check(&new.0, &Path::root(), STRATEGY, &mut errors);
        let at = Path::new("spec").child("updateStrategy").child("rollingUpdate");
        let rolling = new.get("spec.updateStrategy.rollingUpdate").filter(|rolling| rolling.is_object());
        if let Some(rolling) = rolling {
            let unavailable =
                part(&rolling["maxUnavailable"], &at.child("maxUnavailable"), true, &mut errors);
            let surge = part(&rolling["maxSurge"], &at.child("maxSurge"), true, &mut errors);
            match (unavailable.unwrap_or(0), surge.unwrap_or(0)) {
                (0, 0) => {
                    let why = "cannot be 0 when maxSurge is 0";
                    errors.push(FieldError::required(&at.child("maxUnavailable"), why));
                }
                (0, _) | (_, 0) => {}
                _ => {
                    let why = "may not be set when maxUnavailable is non-zero";
                    errors.push(FieldError::invalid(&at.child("maxSurge"), rolling["maxSurge"].clone(), why));
                }
            }
        }
        errors
    }
}

/// StatefulSets give each pod an identity and volumes of its own.
pub(super) struct StatefulSet;

impl Strategy for StatefulSet {
    workload!("spec.template", None);

    fn default(&self, object: &mut Object) {
        const ROWS: &[Row] = &[
            ("spec.replicas", "1"),
            ("spec.revisionHistoryLimit", "10"),
            ("spec.podManagementPolicy", "\"OrderedReady\""),
            ("spec.updateStrategy!.type", "\"RollingUpdate\""),
            ("spec.updateStrategy.rollingUpdate.partition", "0"),
            ("spec.persistentVolumeClaimRetentionPolicy!.whenDeleted", "\"Retain\""),
            ("spec.persistentVolumeClaimRetentionPolicy!.whenScaled", "\"Retain\""),
            ("spec.volumeClaimTemplates[].apiVersion", "\"v1\""),
            ("spec.volumeClaimTemplates[].kind", "\"PersistentVolumeClaim\""),
            ("spec.volumeClaimTemplates[].spec.volumeMode", "\"Filesystem\""),
            ("spec.volumeClaimTemplates[].status!.phase", "\"Pending\""),
        ];
        default_template(object, TEMPLATE);
        if object.str_at("spec.updateStrategy.type").is_empty() {
            fill(object, "", &[("spec.updateStrategy!.rollingUpdate", "{}")]);
        }
        fill(object, "", ROWS);
        drop_creation_times(object);
    }

    fn validate(&self, new: &Object, old: Option<&Object>) -> Vec<FieldError> {
        const ROWS: &[Check] = &[
            ("spec.podManagementPolicy", Rule::OneOf(&["OrderedReady", "Parallel"])),
            ("spec.updateStrategy.type", Rule::OneOf(&["RollingUpdate", "OnDelete"])),
            ("spec.updateStrategy.rollingUpdate.partition", Rule::NotNegative),
            ("spec.persistentVolumeClaimRetentionPolicy.whenDeleted", Rule::OneOf(&["Retain", "Delete"])),
            ("spec.persistentVolumeClaimRetentionPolicy.whenScaled", Rule::OneOf(&["Retain", "Delete"])),
            ("spec.ordinals.start", Rule::NotNegative),
            ("spec.serviceName", Rule::Like(name::dns1123_label)),
            ("spec.volumeClaimTemplates[].metadata.name", Rule::Required("")),
            ("spec.volumeClaimTemplates[].spec", Rule::All(CLAIM_SPEC)),
        ];
        let mut errors = replicated(&with_claims(new), None, "statefulset", "StatefulSet");
        check(&new.0, &Path::root(), ROWS, &mut errors);
        let rolling = "spec.updateStrategy.rollingUpdate";
        if new.str_at("spec.updateStrategy.type") == "OnDelete" && new.map_at(rolling).is_some() {
            let why = "only allowed for updateStrategy 'RollingUpdate'";
            let at = Path::new("spec").child("updateStrategy").child("rollingUpdate");
            errors.push(FieldError::invalid(&at, new.get(rolling).cloned(), why));
        }
        errors.extend(old.and_then(|old| settled(new, old)));
        errors
    }

    fn check_name(&self, name: &str) -> Vec<String> {
        // The name becomes part of the pods' names and host names.
        name::dns1123_label(name)
    }
}

/// A copy of the StatefulSet whose template has a volume for each claim template, as its pods will. These
/// replace volumes of the same name.
fn with_claims(set: &Object) -> Object {
    let mut set = set.clone();
    let claims = set.list_at("spec.volumeClaimTemplates").iter();
    let names: Vec<Value> = claims.map(|claim| claim["metadata"]["name"].clone()).collect();
    let volumes = "spec.template.spec.volumes";
    let mut all = set.list_at(volumes).to_vec();
    let claimed: HashSet<&Value> = names.iter().collect();
    all.retain(|volume| !claimed.contains(&volume["name"]));
    all.extend(
        names.into_iter().map(|name| json!({"name": name, "persistentVolumeClaim": {"claimName": name}})),
    );
    if set.map_at(TEMPLATE).is_some() && !all.is_empty() {
        set.set(volumes, all);
    }
    // The controller sets both.
    for field in ["hostname", "subdomain"] {
        set.remove(&format!("{TEMPLATE}.{field}"));
    }
    set
}

/// Rejects changes to the immutable fields of a StatefulSet.
fn settled(new: &Object, old: &Object) -> Option<FieldError> {
    const FREE: [&str; 7] = [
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
        spec.retain(|field, _| !FREE.contains(&field.as_str()));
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

/// ReplicationControllers are the predecessor of ReplicaSets. Their selector is a plain map.
pub(super) struct ReplicationController;

impl Strategy for ReplicationController {
    workload!("spec.template", USED);

    fn default(&self, object: &mut Object) {
        default_template(object, TEMPLATE);
        fill(object, "", &[("spec.replicas", "1")]);
        if let Some(labels) = object.map_at("spec.template.metadata.labels").cloned() {
            if object.get("spec.selector").is_none_or(is_empty) {
                object.set("spec.selector", labels.clone());
            }
            if object.get("metadata.labels").is_none_or(is_empty) {
                object.set("metadata.labels", labels);
            }
        }
        drop_creation_times(object);
    }

    fn validate(&self, new: &Object, _old: Option<&Object>) -> Vec<FieldError> {
        let spec = Path::new("spec");
        let mut errors = Vec::new();
        check(&new.0, &Path::root(), REPLICAS, &mut errors);
        let selector = new.map_at("spec.selector").cloned().unwrap_or_default();
        if selector.is_empty() {
            errors.push(FieldError::required(&spec.child("selector"), ""));
        }
        if new.map_at("spec.template").is_none() {
            errors.push(FieldError::required(&spec.child("template"), ""));
            return errors;
        }
        selects(&LabelSelector::from_map(&selector), new, &mut errors);
        template(new, "spec.template", &mut errors);
        forever(new, "ReplicationController", &mut errors);
        errors
    }
}

/// PodTemplates hold only a template, with any restart policy.
pub(super) struct PodTemplate;

impl Strategy for PodTemplate {
    fn counts_generation(&self) -> bool {
        true
    }

    fn default(&self, object: &mut Object) {
        default_template(object, "template.spec");
    }

    fn validate(&self, new: &Object, old: Option<&Object>) -> Vec<FieldError> {
        let mut errors = Vec::new();
        template(new, "template", &mut errors);
        // Earlier releases stored templates without defaults, and some errors appear only after defaulting.
        if let Some(mut old) = old.filter(|_| !errors.is_empty()).cloned() {
            self.default(&mut old);
            forgive(&mut errors, &self.validate(&old, None));
        }
        errors
    }

    fn warnings(&self, new: &Object) -> Vec<String> {
        podcheck::warnings::of(new, "template")
    }

    fn update_warnings(&self, new: &Object, old: &Object) -> Vec<String> {
        if same(new.get("template"), old.get("template")) { Vec::new() } else { self.warnings(new) }
    }
}

/// Validates a workload with replicas, a selector and a template. `kind` is its name in error messages.
fn replicated(new: &Object, old: Option<&Object>, kind: &str, owner: &str) -> Vec<FieldError> {
    let at = Path::new("spec").child("selector");
    let mut errors = Vec::new();
    check(&new.0, &Path::root(), REPLICAS, &mut errors);
    match new.get("spec.selector").filter(|selector| !selector.is_null()) {
        None => errors.push(FieldError::required(&at, "")),
        Some(selector) if is_empty(selector) => {
            let why = format!("empty selector is invalid for {kind}");
            errors.push(FieldError::invalid(&at, selector.clone(), why));
        }
        Some(selector) => {
            let before = errors.len();
            selector.as_object().into_iter().for_each(|selector| label_selector(selector, &at, &mut errors));
            match LabelSelector::from_value(Some(selector)) {
                Ok(selector) => selects(&selector, new, &mut errors),
                Err(_) if errors.len() > before => {}
                Err(_) => errors.push(FieldError::invalid(&at, selector.clone(), "invalid label selector")),
            }
        }
    }
    template(new, "spec.template", &mut errors);
    forever(new, owner, &mut errors);
    errors.extend(immutable(new, old, "spec.selector"));
    errors
}

/// Checks that the selector matches the template's labels.
pub(super) fn selects(selector: &LabelSelector, new: &Object, errors: &mut Vec<FieldError>) {
    let labels = new.map_at("spec.template.metadata.labels");
    if !selector.is_everything() && !selector.matches(labels) {
        let at = Path::new("spec").child("template").child("metadata").child("labels");
        let value = labels.cloned().unwrap_or_default();
        errors.push(FieldError::invalid(&at, value, "`selector` does not match template `labels`"));
    }
}

/// Checks the template at a dotted path; an absent one has no containers.
pub(super) fn template(new: &Object, at: &str, errors: &mut Vec<FieldError>) {
    let path = Path::new(at);
    let metadata = |field: &str| new.map_at(&format!("{at}.metadata.{field}"));
    errors.extend(meta::labels(metadata("labels"), &path.child("labels")));
    errors.extend(meta::annotations(metadata("annotations"), &path.child("annotations")));
    let none = serde_json::Map::new();
    let spec = new.map_at(&format!("{at}.spec")).unwrap_or(&none);
    errors.extend(podcheck::validate(spec, &path.child("spec"), Place::Template));
}

/// Pods that a controller keeps running must have `restartPolicy: Always` and no active deadline.
fn forever(new: &Object, owner: &str, errors: &mut Vec<FieldError>) {
    let at = Path::new(TEMPLATE);
    let policy = new.str_at("spec.template.spec.restartPolicy");
    if !matches!(policy, "Always" | "") {
        errors.push(FieldError::not_supported(&at.child("restartPolicy"), policy, &["Always"]));
    }
    if new.i64_at("spec.template.spec.activeDeadlineSeconds").is_some() {
        let why = format!("activeDeadlineSeconds in {owner} is not Supported");
        errors.push(FieldError::forbidden(&at.child("activeDeadlineSeconds"), why));
    }
}

/// Validates a number or percentage of pods and returns its value. `limited` rejects more than 100%.
fn part(value: &Value, at: &Path, limited: bool, errors: &mut Vec<FieldError>) -> Option<i64> {
    let refuse = |why: &str| FieldError::invalid(at, value.clone(), why);
    match value {
        Value::String(text) => {
            let digits =
                text.strip_suffix('%').filter(|d| !d.is_empty() && d.bytes().all(|b| b.is_ascii_digit()));
            let Some(percent) = digits.and_then(|digits| digits.parse().ok()) else {
                errors.push(refuse("a valid percent string must be a numeric string followed by an ending '%' (e.g. '1%',  or '93%', regex used for validation is '[0-9]+%')"));
                return None;
            };
            if limited && percent > 100 {
                errors.push(refuse("must not be greater than 100%"));
            }
            Some(percent)
        }
        value => {
            let number = value.as_i64()?;
            if number < 0 {
                errors.push(refuse("must be greater than or equal to 0"));
            }
            Some(number)
        }
    }
}

/// Clients send `creationTimestamp: null` in templates; it means nothing and would make equal templates differ.
pub(super) fn drop_creation_times(object: &mut Object) {
    visit(object, "spec.template.metadata", &mut |metadata| {
        if metadata.get("creationTimestamp").is_some_and(Value::is_null) {
            metadata.remove("creationTimestamp");
        }
    });
}

#[cfg(test)]
mod tests;
