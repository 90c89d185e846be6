//! Validation of an object with its schema and its strategy.

use api::{
    Object,
    catalog::Resource,
    meta::field::{ErrorType, FieldError},
};
use std::collections::HashSet;

/// Maximum number of errors reported from the schema, and from the strategy. An object could have a million.
const MAX_ERRORS: usize = 1000;

/// API groups whose validation compiles patterns and expressions.
const COMPILING_GROUPS: [&str; 2] = ["admissionregistration.k8s.io", "apiextensions.k8s.io"];

/// API groups whose strategies report every missing field themselves. Their schemas require fields that
/// Kubernetes does not, or that its errors name differently.
const REPORTS_REQUIRED_FIELDS: [&str; 12] = [
    "",
    "admissionregistration.k8s.io",
    "apps",
    "autoscaling",
    "batch",
    "coordination.k8s.io",
    "discovery.k8s.io",
    "flowcontrol.apiserver.k8s.io",
    "networking.k8s.io",
    "node.k8s.io",
    "policy",
    "storage.k8s.io",
];

/// Whether validation may compile or evaluate expressions, and so keep a thread busy for long.
pub fn validation_is_slow(r: &Resource) -> bool {
    COMPILING_GROUPS.contains(&r.group.as_str()) || r.schema.as_ref().is_some_and(|schema| schema.has_rules())
}

/// Validates an object with its schema and its strategy. If both find the same error, the strategy's more
/// detailed message is kept.
pub fn validation_errors(
    r: &Resource,
    subresource: &str,
    new: &Object,
    old: Option<&Object>,
) -> Vec<FieldError> {
    let mut found = crate::validate(r, subresource, new, old);
    // In a built-in status the schema has only types, which were checked when it was decoded.
    let mut errors =
        if subresource == "status" && !r.custom { Vec::new() } else { schema_errors(r, new, old) };
    found.truncate(MAX_ERRORS);
    errors.truncate(MAX_ERRORS);
    let same = |own: &FieldError, error: &FieldError| {
        own.field == error.field && (own.kind == error.kind || error.kind == ErrorType::Required)
    };
    errors.retain(|error| !found.iter().any(|own| same(own, error)));
    // An error in the metadata of a custom resource counts as one of its schema.
    if r.schema.as_ref().is_some_and(|schema| schema.has_rules()) {
        found.extend(api::schema::skipped_rules(&found).filter(|note| !errors.contains(note)));
    }
    errors.extend(found);
    errors
}

/// Validates an object with its schema. For built-in kinds, errors that the old object already had are
/// ignored.
fn schema_errors(r: &Resource, new: &Object, old: Option<&Object>) -> Vec<FieldError> {
    let Some(schema) = &r.schema else { return Vec::new() };
    let mut errors = schema.validate_object(new, old);
    if let Some(old) = old.filter(|_| !r.custom && !errors.is_empty()) {
        let before: HashSet<FieldError> = schema.validate_object(old, None).into_iter().collect();
        errors.retain(|error| !before.contains(error));
    }
    errors.retain(|error| !is_left_to_strategy(r, error));
    errors
}

/// Whether a schema error is left to the strategy. Values in a CRD's schema may be any JSON, and the
/// strategy reports missing fields at the paths that Kubernetes uses.
fn is_left_to_strategy(r: &Resource, error: &FieldError) -> bool {
    if !r.custom && REPORTS_REQUIRED_FIELDS.contains(&r.group.as_str()) {
        return error.kind == ErrorType::Required;
    }
    let last = error.field.rsplit('.').next().unwrap_or_default();
    let any = matches!(last, "default" | "example") || last.starts_with("enum[");
    r.kind == "CustomResourceDefinition"
        && (error.kind == ErrorType::Required || error.kind == ErrorType::TypeInvalid && any)
}
