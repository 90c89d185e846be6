//! Validation of the access reviews.

use api::{
    Object,
    catalog::GroupKind,
    meta::{
        field::{FieldError, Path},
        name,
        status::Status,
    },
};
use serde_json::Value;

type Errors = Vec<FieldError>;

/// Metadata that a client may send with a review, because the server discards or sets it.
const IGNORED: [&str; 7] = [
    "creationTimestamp",
    "deletionGracePeriodSeconds",
    "deletionTimestamp",
    "managedFields",
    "namespace",
    "selfLink",
    "uid",
];

/// Validates a SubjectAccessReview, or its local or self form. `plural` tells them apart.
pub(super) fn access(plural: &str, review: &Object) -> api::Result<()> {
    let spec = Path::new("spec");
    let mut errors = Vec::new();
    let mut refuse = |field: &str, value: Value, why: &str| {
        errors.push(FieldError::invalid(&spec.child(field), value, why));
    };
    let resource = review.map_at("spec.resourceAttributes").is_some();
    let other = review.map_at("spec.nonResourceAttributes").cloned().map(Value::Object);
    match (resource, other.clone()) {
        (true, Some(other)) => {
            refuse(
                "nonResourceAttributes",
                other,
                "cannot be specified in combination with resourceAttributes",
            );
        }
        (false, None) => {
            let why = "exactly one of nonResourceAttributes or resourceAttributes must be specified";
            refuse("resourceAttributes", Value::Null, why);
        }
        _ => {}
    }
    let is_named = !review.str_at("spec.user").is_empty() || !review.list_at("spec.groups").is_empty();
    if plural != "selfsubjectaccessreviews" && !is_named {
        refuse("user", "".into(), "at least one of user or group must be specified");
    }
    let is_local = plural == "localsubjectaccessreviews";
    let namespace = review.str_at("spec.resourceAttributes.namespace");
    if is_local && resource && namespace != review.namespace() {
        refuse("resourceAttributes.namespace", namespace.into(), "must match metadata.namespace");
    }
    if let Some(other) = other.filter(|_| is_local) {
        refuse("nonResourceAttributes", other, "disallowed on this kind of request");
    }
    let metadata = review.map_at("metadata").cloned().unwrap_or_default();
    if metadata.keys().any(|field| !IGNORED.contains(&field.as_str())) {
        let why = if is_local { "must be empty except for namespace" } else { "must be empty" };
        errors.push(FieldError::invalid(&Path::new("metadata"), metadata, why));
    }
    selector(review, "spec.resourceAttributes.fieldSelector", field_term, &mut errors);
    selector(review, "spec.resourceAttributes.labelSelector", label_term, &mut errors);
    if errors.is_empty() {
        Ok(())
    } else {
        Err(Status::invalid(&GroupKind::new(super::AUTHORIZATION, review.kind()), "", errors))
    }
}

/// A selector is either a string or requirements. Unknown operators pass, because a newer client may send them.
fn selector(review: &Object, field: &str, term: fn(&Value, &Path) -> Errors, errors: &mut Errors) {
    if review.map_at(field).is_none() {
        return;
    }
    let (path, raw) = (Path::new(field), review.str_at(&format!("{field}.rawSelector")));
    let requirements = review.list_at(&format!("{field}.requirements"));
    if raw.is_empty() && requirements.is_empty() {
        let why = format!("when {field} is specified, requirements or rawSelector is required");
        errors.push(FieldError::required(&path.child("requirements"), why));
    } else if !raw.is_empty() && !requirements.is_empty() {
        let why = "may not specified at the same time as requirements";
        errors.push(FieldError::invalid(&path.child("rawSelector"), raw, why));
    }
    for (i, requirement) in requirements.iter().enumerate() {
        let at = path.child("requirements").index(i);
        let has_values = requirement["values"].as_array().is_some_and(|values| !values.is_empty());
        match (requirement["operator"].as_str().unwrap_or_default(), has_values) {
            ("In" | "NotIn", false) => {
                let why = "must be specified when `operator` is 'In' or 'NotIn'";
                errors.push(FieldError::required(&at.child("values"), why));
            }
            ("Exists" | "DoesNotExist", true) => {
                let why = "may not be specified when `operator` is 'Exists' or 'DoesNotExist'";
                errors.push(FieldError::forbidden(&at.child("values"), why));
            }
            _ => {}
        }
        errors.extend(term(requirement, &at));
    }
}

fn field_term(term: &Value, path: &Path) -> Errors {
    let is_missing = term["key"].as_str().is_none_or(str::is_empty);
    is_missing.then(|| FieldError::required(&path.child("key"), "must be specified")).into_iter().collect()
}

fn label_term(term: &Value, path: &Path) -> Errors {
    let wrong = |value: &Value, at: Path, rule: fn(&str) -> Vec<String>| {
        let text = value.as_str().unwrap_or_default();
        rule(text).into_iter().map(|why| FieldError::invalid(&at, text, why)).collect::<Errors>()
    };
    let values = term["values"].as_array().into_iter().flatten().enumerate();
    let values = values.flat_map(|(i, value)| wrong(value, path.child("values").index(i), name::label_value));
    wrong(&term["key"], path.child("key"), name::qualified_name).into_iter().chain(values).collect()
}
