//! The pod template of a workload, and the selector that must match it.

use crate::{
    interface::Strategy,
    meta,
    podcheck::{self, SpecOwner, annotations},
    rules::label_selector,
    values::same,
};
use api::{
    Object,
    meta::{
        field::{FieldError, Path},
        selector::LabelSelector,
    },
    schema::defaults::pod::default_template,
};

/// The path of the template in most workloads.
pub(crate) const TEMPLATE: &str = "spec.template";
const SELECTOR: &str = "spec.selector";

/// Sets the defaults of the template at a dotted path.
pub(crate) fn default(object: &mut Object, at: &str) {
    default_template(object, &format!("{at}.spec"));
    annotations::drop_obsolete(object, &format!("{at}.metadata.annotations"));
}

/// Keeps the stored template if the new one only adds defaults that were introduced since it was stored.
/// Otherwise any update would make a new revision and restart the pods.
pub(super) fn keep(strategy: &dyn Strategy, new: &mut Object, old: &Object) {
    let Some(stored) = old.get(TEMPLATE).filter(|stored| !same(Some(stored), new.get(TEMPLATE))) else {
        return;
    };
    let mut today = old.clone();
    strategy.default(&mut today);
    if same(today.get(TEMPLATE), new.get(TEMPLATE)) {
        new.set(TEMPLATE, stored.clone());
    }
}

/// Validates the template at a dotted path; an absent one has no containers.
pub(crate) fn validate(new: &Object, at: &str, errors: &mut Vec<FieldError>) {
    let (path, none) = (Path::new(at), serde_json::Map::new());
    let [labels, notes] =
        ["labels", "annotations"].map(|field| new.map_at(&format!("{at}.metadata.{field}")));
    let spec = new.map_at(&format!("{at}.spec")).unwrap_or(&none);
    errors.extend(meta::labels(labels, &path.child("labels")));
    errors.extend(meta::annotations(notes, &path.child("annotations")));
    annotations::validate(notes, spec, &path.child("annotations"), errors);
    errors.extend(podcheck::validate(spec, &path.child("spec"), SpecOwner::Template));
    annotations::validate_profiles_match(notes, spec, &path.child("spec"), errors);
}

/// Pods that a controller keeps running must have `restartPolicy: Always` and no active deadline.
pub(super) fn validate_restart_always(new: &Object, owner: &str, errors: &mut Vec<FieldError>) {
    const POLICY: &str = "spec.template.spec.restartPolicy";
    const DEADLINE: &str = "spec.template.spec.activeDeadlineSeconds";
    if !matches!(new.str_at(POLICY), "Always" | "") {
        errors.push(FieldError::not_supported(&Path::new(POLICY), new.str_at(POLICY), &["Always"]));
    }
    if new.i64_at(DEADLINE).is_some() {
        let why = format!("activeDeadlineSeconds in {owner} is not Supported");
        errors.push(FieldError::forbidden(&Path::new(DEADLINE), why));
    }
}

/// Rejects a workload without a selector.
pub(crate) fn require_selector(new: &Object, errors: &mut Vec<FieldError>) {
    if new.map_at(SELECTOR).is_none() {
        errors.push(FieldError::required(&Path::new(SELECTOR), ""));
    }
}

/// Rejects a selector that selects all pods. `kind` is the workload's name in the message.
pub(super) fn reject_empty_selector(new: &Object, kind: &str, errors: &mut Vec<FieldError>) {
    if new.map_at(SELECTOR).is_some_and(serde_json::Map::is_empty) {
        errors.push(invalid_selector(new, &format!("empty selector is invalid for {kind}")));
    }
}

/// An error about the selector as a whole.
pub(crate) fn invalid_selector(new: &Object, why: &str) -> FieldError {
    FieldError::invalid(&Path::new(SELECTOR), new.get(SELECTOR).cloned(), why)
}

/// Validates the label selector and returns whether it is well formed. If so, it must match the template's
/// labels; an absent one matches none.
pub(crate) fn selector(new: &Object, errors: &mut Vec<FieldError>) -> bool {
    let Some(given) = new.map_at(SELECTOR) else {
        selects(&LabelSelector::nothing(), new, errors);
        return true;
    };
    let before = errors.len();
    label_selector(given, &Path::new(SELECTOR), errors);
    let parsed = LabelSelector::from_value(new.get(SELECTOR)).ok().filter(|_| errors.len() == before);
    parsed.inspect(|selector| selects(selector, new, errors)).is_some()
}

/// Checks that a selector matches the template's labels.
pub(super) fn selects(selector: &LabelSelector, new: &Object, errors: &mut Vec<FieldError>) {
    const LABELS: &str = "spec.template.metadata.labels";
    if !selector.matches(new.map_at(LABELS)) {
        let why = "`selector` does not match template `labels`";
        errors.push(FieldError::invalid(&Path::new(LABELS), new.get(LABELS).cloned(), why));
    }
}
