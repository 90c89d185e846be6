//! Handles client-side apply's `last-applied-configuration` annotation. `kubectl apply --server-side` may
//! take over the fields listed in the annotation without conflicts. It also keeps the annotation up to date,
//! so that users can return to client-side apply.

use meta::Object;
use serde_json::Value;

use super::{
    fields::{self, Fields},
    walk,
};
use crate::schema::view::View;

/// Manager of `kubectl apply --server-side`.
const KUBECTL: &str = "kubectl";
const ANNOTATION: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// The annotation's size limit in bytes, which is the limit for all annotations together.
const MAX_BYTES: usize = 256 << 10;

/// Fields of the last client-side apply that have not changed since.
pub(super) fn unchanged_fields(view: View<'_>, live: &Object, manager: &str) -> Fields {
    let text = live.annotation(ANNOTATION).filter(|_| manager == KUBECTL).unwrap_or_default();
    let Ok(last) = Object::from_slice(text.as_bytes()) else { return Fields::new() };
    if last.api_version() != live.api_version() {
        return Fields::new();
    }
    let mut applied = walk::applied_fields(view, &last.0);
    fields::subtract(
        &mut applied,
        &walk::compare_fields(view, &last.0, &live.0, walk::Unowned::default()).changed.below,
    );
    applied
}

/// Updates the annotation, where there is one.
pub(super) fn update_annotation(object: &mut Object, config: &Object, manager: &str) {
    if manager != KUBECTL || object.annotation(ANNOTATION).is_none() {
        return;
    }
    let mut config = config.clone();
    if let Some(annotations) = config.get_mut("metadata.annotations").and_then(Value::as_object_mut) {
        annotations.remove(ANNOTATION);
    }
    let text = format!("{}\n", config.into_value());
    match object.get_mut("metadata.annotations").and_then(Value::as_object_mut) {
        Some(annotations) if text.len() > MAX_BYTES => drop(annotations.remove(ANNOTATION)),
        _ => object.set_annotation(ANNOTATION, &text),
    }
}
