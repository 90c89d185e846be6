//! Validation of a container's `volumeMounts` and `volumeDevices`.

use super::{spec::Json, volume::descending};
use crate::{
    rules::{Check, Rule, check, has, text},
    sources::no_backsteps,
    values::{is, items, map},
};
use api::meta::field::{FieldError, Path};
use std::collections::{HashMap, HashSet};

/// One of a container's two lists.
struct Uses<'a> {
    list: &'static str,
    /// The field of an item that has the path in the container.
    field: &'static str,
    items: Vec<&'a Json>,
}

/// `volumes` has the names of the pod's valid volumes, with the kind of their source.
pub(super) fn validate(
    container: &Json,
    volumes: &HashMap<&str, &str>,
    path: &Path,
    errors: &mut Vec<FieldError>,
) {
    let uses = |list, field| Uses { list, field, items: items(container, list) };
    let (mounts, devices) = (uses("volumeMounts", "mountPath"), uses("volumeDevices", "devicePath"));
    validate_uses(&mounts, &devices, volumes, path, errors);
    let privileged = map(container, "securityContext").is_some_and(|context| is(context, "privileged"));
    for (i, mount) in mounts.items.iter().enumerate() {
        validate_mount(mount, i, privileged, &path.child(mounts.list), errors);
    }
    validate_uses(&devices, &mounts, volumes, path, errors);
    let mut names = HashSet::new();
    for (i, device) in devices.items.iter().enumerate() {
        let (at, name) = (path.child(devices.list).index(i), text(device, "name"));
        if !name.is_empty() && !names.insert(name) {
            errors.push(FieldError::invalid(&at.child("name"), name, "must be unique"));
        }
        if !matches!(volumes.get(name), None | Some(&("persistentVolumeClaim" | "ephemeral"))) {
            let why = "can only use volume source type of PersistentVolumeClaim or Ephemeral for block mode";
            errors.push(FieldError::invalid(&at.child("name"), name, why));
        }
        let place = text(device, devices.field);
        if !no_backsteps(place).is_empty() {
            errors.push(FieldError::invalid(
                &at.child(devices.field),
                place,
                "can not contain backsteps ('..')",
            ));
        }
    }
}

/// Each item names a volume and has a path of its own, and the other list has neither.
fn validate_uses(
    own: &Uses<'_>,
    other: &Uses<'_>,
    volumes: &HashMap<&str, &str>,
    path: &Path,
    errors: &mut Vec<FieldError>,
) {
    let taken = |field: &str| -> HashSet<&str> { other.items.iter().map(|item| text(item, field)).collect() };
    let (names, places, mut seen) = (taken("name"), taken(other.field), HashSet::new());
    for (i, item) in own.items.iter().enumerate() {
        let at = |field: &str| path.child(own.list).index(i).child(field);
        let (name, place) = (text(item, "name"), text(item, own.field));
        for field in ["name", own.field].into_iter().filter(|field| text(item, field).is_empty()) {
            errors.push(FieldError::required(&at(field), ""));
        }
        if !volumes.contains_key(name) {
            errors.push(FieldError::not_found(&at("name"), name));
        }
        if !seen.insert(place) {
            errors.push(FieldError::invalid(&at(own.field), place, "must be unique"));
        }
        if names.contains(name) {
            errors.push(FieldError::invalid(
                &at("name"),
                name,
                format!("must not already exist in {}", other.list),
            ));
        }
        if places.contains(place) {
            let why = format!("must not already exist as a path in {}", other.list);
            errors.push(FieldError::invalid(&at(own.field), place, why));
        }
    }
}

/// Validates the options of the mount at index `i` of the list at `path`.
fn validate_mount(mount: &Json, i: usize, privileged: bool, path: &Path, errors: &mut Vec<FieldError>) {
    const OPTIONS: &[Check] = &[
        ("subPath", Rule::Like(descending)),
        ("subPathExpr", Rule::Like(descending)),
        ("mountPropagation", Rule::OneOf(&["Bidirectional", "HostToContainer", "None"])),
        ("recursiveReadOnly", Rule::OneOf(&["Disabled", "Enabled", "IfPossible"])),
    ];
    check(mount, path, OPTIONS, errors);
    if has(mount, "subPath") && has(mount, "subPathExpr") {
        let why = "subPathExpr and subPath are mutually exclusive";
        errors.push(FieldError::invalid(
            &path.index(i).child("subPathExpr"),
            text(mount, "subPathExpr"),
            why,
        ));
    }
    let propagation = text(mount, "mountPropagation");
    if propagation == "Bidirectional" && !privileged {
        let why = "Bidirectional mount propagation is available only to privileged containers";
        errors.push(FieldError::forbidden(&path.child("mountPropagation"), why));
    }
    if matches!(text(mount, "recursiveReadOnly"), "Enabled" | "IfPossible") {
        let at = path.child("recursiveReadOnly");
        if !is(mount, "readOnly") {
            errors.push(FieldError::forbidden(&at, "may only be specified when readOnly is true"));
        }
        if has(mount, "mountPropagation") && propagation != "None" {
            let why = "may only be specified when mountPropagation is None or not specified";
            errors.push(FieldError::forbidden(&at, why));
        }
    }
}
