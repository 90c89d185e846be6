//! Strategies: the defaults, server-owned fields, validation and graceful deletion of each kind. They are
//! pure functions of the objects, and their defaults and messages match Kubernetes'.
//!
//! A write calls [`Strategy::default`], then [`prepare_create`], [`prepare_update`] or
//! [`prepare_status_update`], then [`validation_errors`] and [`warnings`]; the API server runs admission in
//! between. A kind without a row in [`of`] is `PLAIN` or `SPEC_STATUS`; a custom resource is `CUSTOM`.

mod amounts;
pub mod cel_source;
mod claim_spec;
mod config;
mod custom;
mod definition;
mod formats;
mod gates;
mod generation;
mod interface;
mod job;
mod kinds;
mod meta;
mod namespace;
mod pod;
mod podcheck;
mod rules;
mod schedule;
mod semantics;
mod service;
mod simple;
mod sources;
#[cfg(test)]
mod tests;
mod validation;
mod values;
mod workload;

use api::{Object, Resource, meta::field::FieldError};
pub use formats::parse_address;
pub use gates::dropped_field_warnings;
pub use interface::{Requester, Strategy};
pub use kinds::{check_deletion, set_condition_times};
pub use semantics::{
    allows_create_on_update, allows_unconditional_update, default_propagation_warning,
    has_independent_status, is_garbage_collected, is_legacy_api_version, is_named_by_server,
    orphans_by_default, ownable_fields, returns_deleted_object,
};
use serde_json::Value;
pub use validation::{validation_errors, validation_is_slow};
use values::keep;

/// Maximum number of warnings in a response: Python's and Rust's HTTP clients reject one with more than 100
/// headers.
pub const MAX_WARNINGS: usize = 80;

/// The strategy of a resource.
pub fn of(resource: &Resource) -> &'static dyn Strategy {
    if resource.custom {
        let own = resource.subresource("status").is_some();
        return if own { &simple::CUSTOM_WITH_STATUS } else { &simple::CUSTOM };
    }
    match (resource.group.as_str(), resource.kind.as_str()) {
        ("", "Pod") => &pod::Pod,
        ("", "PodTemplate") => &workload::PodTemplate,
        ("", "Service") => &service::Service,
        ("", "Secret") => &config::Secret,
        ("", "ConfigMap") => &config::ConfigMap,
        ("", "Namespace") => &namespace::Namespace,
        ("", "ReplicationController") => &workload::ReplicationController,
        ("apps", "Deployment") => &workload::Deployment,
        ("apps", "ReplicaSet") => &workload::ReplicaSet,
        ("apps", "DaemonSet") => &workload::DaemonSet,
        ("apps", "StatefulSet") => &workload::StatefulSet,
        ("apps", "ControllerRevision") => &workload::ControllerRevision,
        ("batch", "Job") => &job::Job,
        ("batch", "CronJob") => &job::CronJob,
        ("apiextensions.k8s.io", "CustomResourceDefinition") => &definition::Definition,
        (group, kind) => kinds::of(group, kind),
    }
}

/// Prepares a new object for storage: resets the fields that a client may not set.
pub fn prepare_create(resource: &Resource, object: &mut Object) {
    let strategy = of(resource);
    let node = resource.group.is_empty() && resource.kind == "Node";
    // A node registers with its status.
    if resource.custom && strategy.has_status() {
        object.0.remove("status");
    } else if strategy.has_status() && !(node && object.map_at("status").is_some()) {
        object.0.insert("status".into(), semantics::initial_status(resource));
    }
    generation::initialize(resource, strategy, object);
    gates::drop_disabled(resource, object, None);
    strategy.prepare_create(object);
}

/// Prepares an update for storage: preserves the status and the fields that the kind keeps.
pub fn prepare_update(resource: &Resource, new: &mut Object, old: &Object) {
    if of(resource).has_status() {
        keep(new, old, "status");
    }
    gates::drop_disabled(resource, new, Some(old));
    of(resource).prepare_update(new, old);
}

/// Sets the generation of an updated object, whatever the client sent. Both objects must be normalized.
pub fn set_generation(resource: &Resource, new: &mut Object, old: &Object) {
    generation::update(resource, of(resource), new, old);
}

/// Prepares a status update for storage: only the status changes, and the metadata fields that the kind
/// allows.
pub fn prepare_status_update(resource: &Resource, new: &mut Object, old: &Object) {
    let status = new.0.remove("status");
    let mut metadata = std::mem::take(new.metadata_mut());
    let is_taken =
        |field: &str| field == "managedFields" || semantics::status_metadata(resource).contains(&field);
    let copy = |(name, value): (&String, &Value)| (name.clone(), value.clone());
    let kept = old.get("metadata").and_then(Value::as_object).into_iter().flatten();
    metadata.retain(|field, _| is_taken(field));
    metadata.extend(kept.filter(|(field, _)| !is_taken(field)).map(copy));
    new.0.retain(|name, value| old.0.get(name) == Some(value));
    for (name, value) in old.0.iter().filter(|(name, _)| !matches!(name.as_str(), "metadata" | "status")) {
        new.0.entry(name).or_insert_with(|| value.clone());
    }
    new.0.insert("metadata".into(), metadata.into());
    new.0.extend(status.map(|status| ("status".into(), status)));
    gates::drop_disabled(resource, new, Some(old));
    of(resource).prepare_status(new, old);
}

/// Validates a write to an object, or to its `subresource` if that is not empty. `old` is set on update.
///
/// Errors that the old object already had do not block an update. Otherwise a stored object that breaks
/// a rule could never lose its last finalizer.
fn validate(resource: &Resource, subresource: &str, new: &Object, old: Option<&Object>) -> Vec<FieldError> {
    let strategy = of(resource);
    let mut errors = meta::validate(resource, &|name| strategy.check_name(name), new, old);
    errors.extend(custom::validate(resource, subresource, new, old));
    let mut found = match (subresource, old) {
        ("" | "approval" | "finalize", old) => strategy.validate(new, old),
        (part, Some(old)) => strategy.validate_subresource(part, new, old),
        (_, None) => Vec::new(),
    };
    if !found.is_empty()
        && let Some(old) = old
    {
        rules::drop_preexisting(&mut found, &strategy.validate(old, None));
        if subresource == "status" {
            rules::drop_preexisting(&mut found, &strategy.validate_subresource(subresource, old, old));
        }
    }
    errors.extend(found);
    errors
}

/// Warnings for a valid request; `old` is set on update.
pub fn warnings(resource: &Resource, new: &Object, old: Option<&Object>) -> Vec<String> {
    let strategy = of(resource);
    let mut texts = old.map_or_else(|| strategy.warnings(new), |old| strategy.update_warnings(new, old));
    if resource.custom {
        texts.extend(custom::warnings(new, old));
    }
    texts
}

/// Adds the errors that apply only to the requested version, and renames the fields in `errors` from the
/// storage version to that version.
pub fn validate_requested_version(
    requested: &Resource,
    new: &Object,
    old: Option<&Object>,
    errors: &mut Vec<FieldError>,
) {
    if requested.group == "events.k8s.io" && requested.kind == "Event" {
        errors.extend(meta::of_newer_event(new, old));
        kinds::events::validate_events_v1(new, old, errors);
        for error in errors.iter_mut().filter(|error| error.field == "reportingComponent") {
            error.field = "reportingController".into();
        }
    }
}
