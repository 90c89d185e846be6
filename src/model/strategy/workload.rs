//! Strategies for the workloads that keep pods running from a template. `template` validates what they share,
//! `rollout` their update strategies, and `status` their status.

#[cfg(test)]
mod answers;
mod rollout;
mod statefulset;
mod status;
pub(super) mod template;

use super::{
    interface::Strategy,
    podcheck,
    rules::{Check, Rule, check, is_empty},
    values::{immutable, same},
};
use api::{
    Object,
    meta::{
        field::{FieldError, Path},
        selector::LabelSelector,
    },
    schema::defaults::{Row, fill},
};
use serde_json::Value;
pub(super) use statefulset::StatefulSet;
use template::TEMPLATE;

/// The methods that all workloads share. They have a generation and a status subresource, which `$status`
/// validates. Template warnings are given only when the template changes, and the name warning (if `$used` is
/// set) only on create. `$more` gives further warnings, on an update only if the spec changes or `$always` is true.
macro_rules! workload {
    ($template:expr, $used:expr, $status:expr) => {
        workload!($template, $used, $status, |_| Vec::new());
    };
    ($template:expr, $used:expr, $status:expr, $more:expr) => {
        workload!($template, $used, $status, $more, always: false);
    };
    ($template:expr, $used:expr, $status:expr, $more:expr, always: $always:expr) => {
        fn counts_generation(&self) -> bool {
            true
        }

        fn has_status(&self) -> bool {
            true
        }

        fn validate_subresource(&self, subresource: &str, new: &Object, old: &Object) -> Vec<FieldError> {
            let status: fn(&Object, &Object) -> Vec<FieldError> = $status;
            if subresource == "status" { status(new, old) } else { self.validate(new, Some(old)) }
        }

        fn warnings(&self, new: &Object) -> Vec<String> {
            use $crate::podcheck::warnings::{of, of_name};
            let more: fn(&Object) -> Vec<String> = $more;
            let name = $used.and_then(|used| of_name(new, used)).into_iter();
            name.chain(of(new, $template)).chain(more(new)).collect()
        }

        fn update_warnings(&self, new: &Object, old: &Object) -> Vec<String> {
            let more: fn(&Object) -> Vec<String> = $more;
            let mut found = Vec::new();
            if !$crate::values::same(new.get($template), old.get($template)) {
                found = $crate::podcheck::warnings::of(new, $template);
            }
            let always: bool = $always;
            if always || new.generation() != old.generation() {
                found.extend(more(new));
            }
            found
        }
    };
}
pub(super) use workload;

/// Where a workload's name is used, for the warning about a name that is not a DNS label.
pub(super) const NAME_USAGE: Option<&str> = Some("Pod names and hostnames");

const REPLICAS: &[Check] =
    &[("spec.replicas", Rule::NotNegative), ("spec.minReadySeconds", Rule::NotNegative)];
const HISTORY: &[Check] = &[("spec.revisionHistoryLimit", Rule::NotNegative)];

/// Deployments roll from one template to the next.
pub(super) struct Deployment;

impl Strategy for Deployment {
    workload!(TEMPLATE, NAME_USAGE, status::deployment);

    fn default(&self, object: &mut Object) {
        const ROWS: &[Row] = &[
            ("spec.replicas", "1"),
            ("spec.revisionHistoryLimit", "10"),
            ("spec.progressDeadlineSeconds", "600"),
            ("spec.strategy!.type", "\"RollingUpdate\""),
        ];
        template::default(object, TEMPLATE);
        fill(object, "", ROWS);
        if object.str_at("spec.strategy.type") == "RollingUpdate" {
            let parts =
                &[("rollingUpdate!.maxUnavailable", "\"25%\""), ("rollingUpdate!.maxSurge", "\"25%\"")];
            fill(object, "spec.strategy", parts);
        }
    }

    fn validate(&self, new: &Object, old: Option<&Object>) -> Vec<FieldError> {
        let mut errors = ReplicaSet.validate(new, old);
        rollout::deployment(new, &mut errors);
        check(&new.0, &Path::root(), HISTORY, &mut errors);
        check(&new.0, &Path::root(), &[("spec.progressDeadlineSeconds", Rule::NotNegative)], &mut errors);
        let (ready, deadline) =
            (new.i64_at("spec.minReadySeconds"), new.i64_at("spec.progressDeadlineSeconds"));
        if let Some(deadline) = deadline.filter(|deadline| *deadline <= ready.unwrap_or(0)) {
            let at = Path::new("spec.progressDeadlineSeconds");
            errors.push(FieldError::invalid(&at, deadline, "must be greater than minReadySeconds"));
        }
        errors
    }
}

/// ReplicaSets keep a number of pods alive.
pub(super) struct ReplicaSet;

impl Strategy for ReplicaSet {
    workload!(TEMPLATE, NAME_USAGE, status::replicas);

    fn default(&self, object: &mut Object) {
        template::default(object, TEMPLATE);
        fill(object, "", &[("spec.replicas", "1")]);
    }

    fn validate(&self, new: &Object, old: Option<&Object>) -> Vec<FieldError> {
        let mut errors = Vec::new();
        check(&new.0, &Path::root(), REPLICAS, &mut errors);
        template::require_selector(new, &mut errors);
        template::reject_empty_selector(new, "deployment", &mut errors);
        if template::selector(new, &mut errors) {
            template::validate(new, TEMPLATE, &mut errors);
            template::validate_restart_always(new, "ReplicaSet", &mut errors);
        } else {
            errors.push(template::invalid_selector(new, "invalid label selector"));
        }
        errors.extend(immutable(new, old, "spec.selector"));
        errors
    }
}

/// DaemonSets run a pod on every node.
pub(super) struct DaemonSet;

/// The annotation that counts the changes of a DaemonSet's template. Kubernetes' controller labels pods with
/// it.
const TEMPLATE_GENERATION: &str = "deprecated.daemonset.template.generation";

fn template_generation(set: &Object) -> i64 {
    set.annotation(TEMPLATE_GENERATION).and_then(|text| text.parse().ok()).unwrap_or(0).max(1)
}

impl Strategy for DaemonSet {
    workload!(TEMPLATE, None, status::daemon_set);

    fn default(&self, object: &mut Object) {
        const ROWS: &[Row] =
            &[("spec.revisionHistoryLimit", "10"), ("spec.updateStrategy!.type", "\"RollingUpdate\"")];
        template::default(object, TEMPLATE);
        fill(object, "", ROWS);
        if object.str_at("spec.updateStrategy.type") == "RollingUpdate" {
            let parts = &[("rollingUpdate!.maxUnavailable", "1"), ("rollingUpdate!.maxSurge", "0")];
            fill(object, "spec.updateStrategy", parts);
        }
        fill(object, "spec.updateStrategy.rollingUpdate", &[("maxUnavailable", "0"), ("maxSurge", "0")]);
        // The annotation exists before its value is known, so the field manager owns it, as in Kubernetes.
        if object.annotation(TEMPLATE_GENERATION).is_none() {
            object.set_annotation(TEMPLATE_GENERATION, "0");
        }
    }

    fn prepare_create(&self, object: &mut Object) {
        object.set_annotation(TEMPLATE_GENERATION, &template_generation(object).to_string());
    }

    fn prepare_update(&self, new: &mut Object, old: &Object) {
        template::keep(self, new, old);
        let changed = !same(new.get(TEMPLATE), old.get(TEMPLATE));
        let generation = template_generation(old).saturating_add(changed.into());
        new.set_annotation(TEMPLATE_GENERATION, &generation.to_string());
    }

    fn prepare_status(&self, new: &mut Object, old: &Object) {
        new.set_annotation(TEMPLATE_GENERATION, &template_generation(old).to_string());
    }

    fn validate(&self, new: &Object, old: Option<&Object>) -> Vec<FieldError> {
        let mut errors = Vec::from_iter(immutable(new, old, "spec.selector"));
        template::selector(new, &mut errors);
        template::reject_empty_selector(new, "daemonset", &mut errors);
        template::validate(new, TEMPLATE, &mut errors);
        template::validate_restart_always(new, "DaemonSet", &mut errors);
        check(&new.0, &Path::root(), REPLICAS, &mut errors);
        rollout::daemon_set(new, &mut errors);
        check(&new.0, &Path::root(), HISTORY, &mut errors);
        errors
    }
}

/// ReplicationControllers are the predecessor of ReplicaSets. Their selector is a plain map.
pub(super) struct ReplicationController;

impl Strategy for ReplicationController {
    workload!(TEMPLATE, NAME_USAGE, status::replicas);

    fn default(&self, object: &mut Object) {
        template::default(object, TEMPLATE);
        fill(object, "", &[("spec.replicas", "1")]);
        if let Some(labels) = object.map_at("spec.template.metadata.labels").cloned() {
            if object.get("spec.selector").is_none_or(is_empty) {
                object.set("spec.selector", labels.clone());
            }
            if object.get("metadata.labels").is_none_or(is_empty) {
                object.set("metadata.labels", labels);
            }
        }
    }

    fn validate(&self, new: &Object, _old: Option<&Object>) -> Vec<FieldError> {
        const ROWS: &[Check] = &[("spec.selector", Rule::Required("")), (TEMPLATE, Rule::Given(""))];
        let mut errors = Vec::new();
        check(&new.0, &Path::root(), REPLICAS, &mut errors);
        check(&new.0, &Path::root(), ROWS, &mut errors);
        if new.map_at(TEMPLATE).is_some() {
            let selector = new.map_at("spec.selector").cloned().unwrap_or_default();
            template::selects(&LabelSelector::from_map(&selector), new, &mut errors);
            template::validate(new, TEMPLATE, &mut errors);
            template::validate_restart_always(new, "ReplicationController", &mut errors);
        }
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
        template::default(object, "template");
    }

    fn validate(&self, new: &Object, _old: Option<&Object>) -> Vec<FieldError> {
        let mut errors = Vec::new();
        template::validate(new, "template", &mut errors);
        errors
    }

    fn warnings(&self, new: &Object) -> Vec<String> {
        podcheck::warnings::of(new, "template")
    }

    fn update_warnings(&self, new: &Object, old: &Object) -> Vec<String> {
        if same(new.get("template"), old.get("template")) { Vec::new() } else { self.warnings(new) }
    }
}

/// ControllerRevisions hold the immutable history of DaemonSets and StatefulSets.
pub(super) struct ControllerRevision;

impl Strategy for ControllerRevision {
    fn precedes_scaling_down(&self) -> bool {
        true
    }

    fn validate(&self, new: &Object, old: Option<&Object>) -> Vec<FieldError> {
        let (at, data, mut errors) = (Path::new("data"), new.get("data").unwrap_or(&Value::Null), Vec::new());
        check(&new.0, &Path::root(), &[("revision", Rule::NotNegative)], &mut errors);
        errors.extend(match (old, data) {
            (Some(old), _) => (old.get("data").unwrap_or(&Value::Null) != data)
                .then(|| FieldError::invalid(&at, data.clone(), "field is immutable")),
            (None, Value::Object(_)) => None,
            (None, Value::Null) => Some(FieldError::required(&at, "data is mandatory")),
            (None, _) => Some(FieldError::required(&at, "data must be a valid JSON object")),
        });
        errors
    }
}

#[cfg(test)]
mod tests;
