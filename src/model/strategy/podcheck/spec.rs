//! Helpers for the checks of a pod spec: the object that contains it, its containers, and checks of strings.

use crate::values::list;
use api::{
    meta::field::{FieldError, Path},
    schema::defaults::pod::CONTAINERS,
};
use serde_json::{Map, Value};

pub(super) type Json = Map<String, Value>;

/// The kind of object that contains the spec.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SpecOwner {
    /// In a Pod.
    Pod,
    /// In a template, whose pods get their remaining defaults when they are created.
    Template,
}

/// All containers of a pod, each with its list name and field path, in Kubernetes' order.
pub(super) fn containers<'a>(
    spec: &'a Json,
    path: &Path,
) -> impl Iterator<Item = (&'static str, Path, &'a Json)> {
    CONTAINERS.into_iter().flat_map(move |field| {
        let numbered = list(spec, field).enumerate();
        numbered.filter_map(move |(i, c)| Some((field, path.child(field).index(i), c.as_object()?)))
    })
}

/// Checks the format of a string, even if it is empty.
pub(crate) fn validate_format(
    value: &str,
    format: fn(&str) -> Vec<String>,
    at: &Path,
    errors: &mut Vec<FieldError>,
) {
    errors.extend(format(value).into_iter().map(|why| FieldError::invalid(at, value, why)));
}

/// Checks that a string is one of `supported`, even if it is empty.
pub(crate) fn one_of(value: &str, supported: &[&str], at: &Path, errors: &mut Vec<FieldError>) {
    if !supported.contains(&value) {
        errors.push(FieldError::not_supported(at, value, supported));
    }
}

/// The error for a feature that the pod as a whole does not support. Kubernetes prints its path as `[]`.
pub(crate) fn unsupported(why: &str) -> FieldError {
    FieldError::forbidden(&Path::new("[]"), why)
}
