//! Strategies: the defaults, server-owned fields, validation and graceful deletion of each kind. They are
//! pure functions of the objects, and their defaults and messages match Kubernetes'.
//!
//! A kind without a row in [`of`] is `PLAIN` or `SPEC_STATUS`; a custom resource is `CUSTOM`. Schema checks
//! (types, required and unknown fields) run before the strategy, and admission around it. Authorization
//! happens elsewhere.

mod conduct;
mod config;
mod custom;
mod definition;
mod formats;
mod interface;
mod job;
mod kinds;
mod meta;
mod pod;
mod podcheck;
mod rules;
mod schedule;
mod service;
mod simple;
mod sources;
#[cfg(test)]
mod tests;
mod values;
mod workload;

use api::{Object, Resource, meta::field::FieldError};
pub(crate) use conduct::{created_by_put, orphans, shown_deleted, status_metadata, updated_blindly};
use interface::Strategy;
use values::{keep, same};

/// The strategy of a resource.
pub(crate) fn of(resource: &Resource) -> &'static dyn Strategy {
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
        ("", "Namespace") => &simple::Namespace,
        ("", "ReplicationController") => &workload::ReplicationController,
        ("apps", "Deployment") => &workload::Deployment,
        ("apps", "ReplicaSet") => &workload::ReplicaSet,
        ("apps", "DaemonSet") => &workload::DaemonSet,
        ("apps", "StatefulSet") => &workload::StatefulSet,
        ("batch", "Job") => &job::Job,
        ("batch", "CronJob") => &job::CronJob,
        ("apiextensions.k8s.io", "CustomResourceDefinition") => &definition::Definition,
        (group, kind) => kinds::of(group, kind),
    }
}

/// Prepares a new object for storage: resets the fields that a client may not set.
pub(crate) fn prepare_create(resource: &Resource, object: &mut Object) {
    let strategy = of(resource);
    let node = resource.group.is_empty() && resource.kind == "Node";
    // A node registers with its status.
    if resource.custom && strategy.has_status() {
        object.0.remove("status");
    } else if strategy.has_status() && !(node && object.map_at("status").is_some()) {
        object.0.insert("status".into(), conduct::new_status(resource));
    }
    if strategy.counts_generation() {
        object.set_meta("generation", 1);
    } else {
        object.metadata_mut().remove("generation");
    }
    strategy.prepare_create(object);
}

/// Prepares an update for storage: preserves the status and updates the generation.
pub(crate) fn prepare_update(resource: &Resource, new: &mut Object, old: &Object) {
    if of(resource).has_status() {
        keep(new, old, "status");
    }
    of(resource).prepare_update(new, old);
    count(resource, new, old);
}

/// Increments `metadata.generation` if the kind has one and a field outside metadata and status changed.
pub(crate) fn count(resource: &Resource, new: &mut Object, old: &Object) {
    keep_meta(new, old, "generation");
    let strategy = of(resource);
    // Without the subresource, the status of a custom resource is a field like any other.
    let apart = !resource.custom || strategy.has_status();
    let ignored = |field: &str| field == "metadata" || (field == "status" && apart);
    let fields = new.0.keys().chain(old.0.keys().filter(|field| !new.0.contains_key(*field)));
    let changed =
        fields.filter(|field| !ignored(field)).any(|field| !same(new.0.get(field), old.0.get(field)));
    if strategy.counts_generation() && (changed || begins_deletion(new, old)) {
        new.set_meta("generation", old.generation() + 1);
    }
}

/// Prepares a status update for storage: only the status changes, and the metadata fields that the kind
/// allows.
pub(crate) fn prepare_status_update(resource: &Resource, new: &mut Object, old: &Object) {
    let status = new.0.remove("status");
    let mut metadata = std::mem::take(new.metadata_mut());
    *new = Object(old.0.clone());
    match status {
        Some(status) => new.0.insert("status".into(), status),
        None => new.0.remove("status"),
    };
    for field in conduct::status_metadata(resource).iter().copied().chain(["managedFields"]) {
        match metadata.remove(field) {
            Some(value) => new.metadata_mut().insert(field.into(), value),
            None => new.metadata_mut().remove(field),
        };
    }
    of(resource).prepare_status(new, old);
}

/// Validates a write to an object, or to its `subresource` if that is not empty. `old` is set on update.
///
/// Errors that the old object already had do not block an update. Otherwise an object stored before a rule
/// existed could never lose its last finalizer.
pub(crate) fn validate(
    resource: &Resource,
    subresource: &str,
    new: &Object,
    old: Option<&Object>,
) -> Vec<FieldError> {
    let strategy = of(resource);
    let mut errors = meta::validate(resource, &|name| strategy.check_name(name), new, old);
    errors.extend(custom::validate(resource, subresource, new, old));
    let mut found = match (subresource, old) {
        ("" | "approval" | "finalize", old) => strategy.validate(new, old),
        (part, Some(old)) => strategy.validate_part(part, new, old),
        (_, None) => Vec::new(),
    };
    if !found.is_empty()
        && let Some(old) = old
    {
        rules::forgive(&mut found, &strategy.validate(old, None));
    }
    errors.extend(found);
    errors
}

/// Warnings for a valid request; `old` is set on update.
pub(crate) fn warnings(resource: &Resource, new: &Object, old: Option<&Object>) -> Vec<String> {
    let strategy = of(resource);
    let mut texts = old.map_or_else(|| strategy.warnings(new), |old| strategy.update_warnings(new, old));
    if resource.custom {
        texts.extend(custom::warnings(new, old));
    }
    texts
}

/// Adds the errors that apply only to the requested version, and renames the fields in `errors` from the
/// storage version to that version.
pub(crate) fn validate_as(
    asked: &Resource,
    new: &Object,
    old: Option<&Object>,
    errors: &mut Vec<FieldError>,
) {
    if asked.group == "events.k8s.io" && asked.kind == "Event" {
        kinds::events::newer(new, old, errors);
        for error in errors.iter_mut().filter(|error| error.field == "reportingComponent") {
            error.field = "reportingController".into();
        }
    }
}

fn begins_deletion(new: &Object, old: &Object) -> bool {
    new.deletion_timestamp().is_some() && old.deletion_timestamp().is_none()
}

fn keep_meta(new: &mut Object, old: &Object, field: &str) {
    match old.get(&format!("metadata.{field}")) {
        Some(value) => new.set_meta(field, value.clone()),
        None => {
            new.metadata_mut().remove(field);
        }
    }
}
