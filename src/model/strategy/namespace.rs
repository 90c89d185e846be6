//! The strategy for Namespaces. A Namespace gets its name as a label, and a finalizer that delays its
//! deletion until it is empty.

use super::{interface::Strategy, meta::FINALIZERS, values::keep};
use api::{
    Object,
    meta::{
        field::{FieldError, Path},
        name,
    },
    schema::defaults::fill,
};
use std::collections::HashSet;

const SPEC_FINALIZERS: &str = "spec.finalizers";

pub(super) struct Namespace;

impl Strategy for Namespace {
    fn has_status(&self) -> bool {
        true
    }

    fn default(&self, object: &mut Object) {
        fill(object, "", &[("status!.phase", "\"Active\"")]);
        if !object.name().is_empty() {
            let mut labels = object.labels().cloned().unwrap_or_default();
            labels.insert("kubernetes.io/metadata.name".into(), object.name().into());
            object.set_meta("labels", labels);
        }
    }

    fn prepare_create(&self, object: &mut Object) {
        if !object.list_at(SPEC_FINALIZERS).iter().any(|finalizer| finalizer == "kubernetes") {
            object.push(SPEC_FINALIZERS, "kubernetes".into());
        }
        object.set("status.phase", "Active");
    }

    fn prepare_update(&self, new: &mut Object, old: &Object) {
        // The finalizers of a namespace's spec change through the finalize subresource alone.
        keep(new, old, "spec");
    }

    fn copy_subresource(&self, subresource: &str, from: &Object, to: &mut Object) -> bool {
        let is_finalize = subresource == "finalize";
        if is_finalize {
            keep(to, from, "spec");
            for field in ["labels", "annotations", "finalizers", "ownerReferences"] {
                let path = format!("metadata.{field}");
                match from.get(&path) {
                    Some(value) => to.set(&path, value.clone()),
                    None => drop(to.remove(&path)),
                }
            }
        }
        is_finalize
    }

    fn validate(&self, new: &Object, old: Option<&Object>) -> Vec<FieldError> {
        let known: HashSet<_> = old.into_iter().flat_map(|old| old.list_at(SPEC_FINALIZERS)).collect();
        let mut errors = Vec::new();
        for (i, added) in
            new.list_at(SPEC_FINALIZERS).iter().enumerate().filter(|(_, name)| !known.contains(*name))
        {
            let at =
                if old.is_some() { Path::new(SPEC_FINALIZERS).index(i) } else { Path::new(SPEC_FINALIZERS) };
            let texts = finalizer(added.as_str().unwrap_or_default()).into_iter();
            errors.extend(texts.map(|why| FieldError::invalid(&at, added.clone(), why)));
        }
        errors
    }

    fn validate_subresource(&self, _: &str, new: &Object, _: &Object) -> Vec<FieldError> {
        let (phase, when) = match new.deletion_timestamp() {
            None => ("Active", "empty"),
            Some(_) => ("Terminating", "not empty"),
        };
        let given = new.str_at("status.phase");
        if given == phase {
            return Vec::new();
        }
        let why = format!("may only be '{phase}' if `deletionTimestamp` is {when}");
        vec![FieldError::invalid(&Path::new("status.Phase"), given, why)]
    }

    fn check_name(&self, name: &str) -> Vec<String> {
        name::dns1123_label(name)
    }

    fn has_spec_finalizers(&self, object: &Object) -> bool {
        !object.list_at(SPEC_FINALIZERS).is_empty()
    }

    fn records_grace_period(&self) -> bool {
        false
    }

    fn mark_terminating(&self, new: &mut Object, _old: &Object) {
        new.set("status.phase", "Terminating");
    }
}

fn finalizer(name: &str) -> Vec<String> {
    let mut errors = name::qualified_name(name);
    if !name.contains('/') && !FINALIZERS.contains(&name) {
        errors.push("name is neither a standard finalizer name nor is it fully qualified".to_owned());
    }
    errors
}
