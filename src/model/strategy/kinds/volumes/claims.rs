//! PersistentVolumeClaims: the few fields that may change, and their status.

use crate::{
    claim_spec::CLAIM_SPEC,
    pod::diff::unified,
    podcheck::warnings::of_claim_spec,
    rules::{Check, Rule, has, quantity, text},
    simple::{PLAIN, Simple},
    values::{immutable_as, same},
};
use api::{
    Object,
    meta::{
        field::{FieldError, Path},
        name,
        quantity::Quantity,
    },
    rules::{resources::is_native, storage::CLASS},
};
use serde_json::{Map, Value};

type Json = Map<String, Value>;

const SOURCE: &str = "spec.dataSource";
const SOURCE_REF: &str = "spec.dataSourceRef";
const CLASS_NAME: &str = "spec.storageClassName";
const ATTRIBUTES: &str = "spec.volumeAttributesClassName";
const REQUESTED: &str = "spec.resources.requests.storage";

pub(super) const CLAIM: Simple = Simple {
    defaults: &[("spec.volumeMode", "\"Filesystem\""), ("status!.phase", "\"Pending\"")],
    status: true,
    rules: &[
        ("spec", Rule::All(CLAIM_SPEC)),
        ("", Rule::Change(validate_spec_update)),
        ("", Rule::Change(forbid_rollback)),
    ],
    status_rules: STATUS,
    prepare: normalize_data_sources,
    warn: warnings,
    ..PLAIN
};

const STATUS: &[Check] = &[
    ("status.capacity", Rule::Code(|all, path, errors| errors.extend(negative_amounts(all, path)))),
    ("status.allocatedResources", Rule::Code(validate_resource_keys)),
    ("status.allocatedResources", Rule::Code(validate_allocated_amounts)),
    ("status.allocatedResourceStatuses", Rule::Code(validate_resource_keys)),
    ("status.allocatedResourceStatuses", Rule::Code(validate_resize_states)),
];

/// The values of `allocatedResourceStatuses`.
const RESIZE_STATES: &[&str] = &[
    "ControllerResizeInProgress",
    "ControllerResizeInfeasible",
    "NodeResizeInProgress",
    "NodeResizeInfeasible",
    "NodeResizePending",
];

/// Reconciles `dataSource` and `dataSourceRef`. The older `dataSource` supports only claims and snapshots;
/// other kinds in it are dropped, for compatibility.
fn normalize_data_sources(claim: &mut Object, old: Option<&Object>) {
    let given = |claim: &Object, field: &str| claim.map_at(field).is_some();
    if !old.is_some_and(|old| given(old, SOURCE) || given(old, SOURCE_REF)) {
        if !claim.str_at("spec.dataSourceRef.namespace").is_empty() {
            claim.remove(SOURCE_REF);
        }
        let kind = (claim.str_at("spec.dataSource.apiGroup"), claim.str_at("spec.dataSource.kind"));
        let old_kind =
            matches!(kind, ("", "PersistentVolumeClaim") | ("snapshot.storage.k8s.io", "VolumeSnapshot"));
        if !given(claim, SOURCE_REF) && !old_kind {
            claim.remove(SOURCE);
        }
    }
    sync_data_sources(claim);
}

fn sync_data_sources(claim: &mut Object) {
    match (claim.map_at(SOURCE).cloned(), claim.map_at(SOURCE_REF).cloned()) {
        (Some(source), None) => claim.set(SOURCE_REF, source),
        (None, Some(mut source)) if text(&source, "namespace").is_empty() => {
            source.remove("namespace");
            claim.set(SOURCE, source);
        }
        _ => {}
    }
}

/// A claim's volume and class can be set once, and a bound claim may change its size and attributes. The
/// class may move from the deprecated annotation to the field.
fn validate_spec_update(new: &Object, old: &Object, errors: &mut Vec<FieldError>) {
    let (annotated, named) = (old.annotation(CLASS), new.get(CLASS_NAME).and_then(Value::as_str));
    let gets_class = old.get(CLASS_NAME).is_none() && annotated.is_none_or(|class| named == Some(class));
    let kept = new.annotation(CLASS);
    if kept.unwrap_or_default() != annotated.unwrap_or_default() && !(gets_class && kept.is_none()) {
        let at = Path::new("metadata").child("annotations").child(CLASS);
        errors.push(FieldError::invalid(&at, kept.unwrap_or_default(), "field is immutable"));
    }
    let bound = new.str_at("status.phase") == "Bound";
    let mutable = [
        ("spec.volumeName", old.str_at("spec.volumeName").is_empty()),
        (CLASS_NAME, gets_class),
        (REQUESTED, bound),
        (ATTRIBUTES, bound),
    ];
    let immutable_part = |claim: &Object| {
        let mut claim = claim.clone();
        sync_data_sources(&mut claim);
        mutable.iter().filter(|(_, mutable)| *mutable).for_each(|(field, _)| drop(claim.remove(field)));
        claim.remove("spec").unwrap_or_default()
    };
    let (after, before) = (immutable_part(new), immutable_part(old));
    if !same(Some(&after), Some(&before)) {
        let why = "spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims";
        errors
            .push(FieldError::forbidden(&Path::new("spec"), format!("{why}\n{}", unified(&before, &after))));
    }
    errors.extend(immutable_as(new, old, "spec.volumeMode", "volumeMode"));
}

/// A claim cannot give up the size or the attributes class that its volume already has.
fn forbid_rollback(new: &Object, old: &Object, errors: &mut Vec<FieldError>) {
    let size = |claim: &Object, path: &str| claim.get(path).and_then(quantity).unwrap_or(Quantity::new(0));
    let shrinks = size(new, REQUESTED) < size(old, REQUESTED);
    if shrinks && size(new, REQUESTED) <= size(old, "status.capacity.storage") {
        errors
            .push(FieldError::forbidden(&Path::new(REQUESTED), "field can not be less than status.capacity"));
    }
    let applied = old.get("status.currentVolumeAttributesClassName").is_some();
    if applied && new.str_at(ATTRIBUTES).is_empty() && !same(new.get(ATTRIBUTES), old.get(ATTRIBUTES)) {
        let to = if new.get(ATTRIBUTES).is_some() { "empty string" } else { "nil" };
        let why =
            format!("update to {to} is forbidden when status.currentVolumeAttributesClassName is not nil");
        errors.push(FieldError::forbidden(&Path::new(ATTRIBUTES), why));
    }
}

/// Whether a claim's status may name the resource: `storage`, or one with a driver's own domain.
fn is_claim_resource(key: &str) -> bool {
    key == "storage" || (!is_native(key) && name::qualified_name(key).is_empty())
}

fn validate_resource_keys(all: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    for key in all.keys().map(String::as_str).filter(|key| !is_claim_resource(key)) {
        let syntax = name::qualified_name(key);
        errors.extend(syntax.is_empty().then(|| FieldError::not_supported(path, key, &["storage"])));
        errors.extend(syntax.into_iter().map(|why| FieldError::invalid(path, key, why)));
    }
}

fn validate_allocated_amounts(all: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    errors.extend(negative_amounts(all.iter().filter(|(key, _)| is_claim_resource(key)), path));
}

/// Kubernetes' error shows the key, not the state.
fn validate_resize_states(all: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let unknown = all.keys().filter(|key| !RESIZE_STATES.contains(&text(all, key)));
    errors.extend(unknown.map(|key| FieldError::not_supported(path, key.as_str(), RESIZE_STATES)));
}

/// An error for each amount below zero. It shows the amount as an integer.
pub(super) fn negative_amounts<'a>(
    amounts: impl IntoIterator<Item = (&'a String, &'a Value)>,
    path: &Path,
) -> impl Iterator<Item = FieldError> {
    amounts.into_iter().filter_map(move |(key, value)| {
        let amount = quantity(value).filter(|amount| amount.sign() < 0)?;
        Some(FieldError::invalid(&path.key(key), amount.value(), "must be a valid resource quantity"))
    })
}

fn warnings(claim: &Object, _: Option<&Object>) -> Vec<String> {
    let why = r#"deprecated since v1.8; use "storageClassName" attribute instead"#;
    let mut found = Vec::new();
    if claim.annotations().is_some_and(|all| has(all, CLASS)) {
        found.push(format!("metadata.annotations[{CLASS}]: {why}"));
    }
    if let Some(spec) = claim.map_at("spec") {
        of_claim_spec(spec, &Path::new("spec"), &mut found);
    }
    found
}
