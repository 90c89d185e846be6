//! Validation of the annotations that have a meaning on a pod or a pod template.

use super::{
    affinity::validate_tolerations,
    apparmor,
    spec::{Json, containers, validate_format},
    volume::descending,
    windows::os_name,
};
use crate::{rules::text, values::map};
use api::{
    Object,
    meta::field::{FieldError, Path},
    schema::defaults::visit,
};
use serde_json::Value;
use std::collections::HashSet;

/// The annotation that marks the mirror pod of a static pod.
pub(crate) const MIRROR: &str = "kubernetes.io/config.mirror";
const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";
const TOLERATIONS: &str = "scheduler.alpha.kubernetes.io/tolerations";
/// The annotations that `seccompProfile` replaced: the pod's, and the prefix of a container's.
pub(super) const SECCOMP: (&str, &str) =
    ("seccomp.security.alpha.kubernetes.io/pod", "container.seccomp.security.alpha.kubernetes.io/");

/// Removes the annotations that held init containers before Kubernetes 1.8 from the map at `path`.
pub(crate) fn drop_obsolete(object: &mut Object, path: &str) {
    const OBSOLETE: [&str; 4] = [
        "pod.alpha.kubernetes.io/init-containers",
        "pod.alpha.kubernetes.io/init-container-statuses",
        "pod.beta.kubernetes.io/init-containers",
        "pod.beta.kubernetes.io/init-container-statuses",
    ];
    visit(object, path, &mut |annotations| annotations.retain(|key, _| !OBSOLETE.contains(&key.as_str())));
}

/// Validates the annotations at `path` of the pod with this spec.
pub(crate) fn validate(annotations: Option<&Json>, spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let mut names: Option<HashSet<&str>> = None;
    for (key, value) in annotations.into_iter().flatten() {
        let value = value.as_str().unwrap_or_default();
        match key.as_str() {
            MIRROR if text(spec, "nodeName").is_empty() => {
                let why = "must set spec.nodeName if mirror pod annotation is set";
                errors.push(FieldError::invalid(&path.key(key), value, why));
            }
            DELETION_COST if !is_cost(value) => {
                errors.push(FieldError::invalid(&path.key(key), value, "must be a 32bit integer"));
            }
            TOLERATIONS if !value.is_empty() => tolerations(value, path, errors),
            key if key == SECCOMP.0 || key.starts_with(SECCOMP.1) => seccomp(value, &path.child(key), errors),
            _ => {}
        }
        let Some(container) = key.strip_prefix(apparmor::ANNOTATION) else { continue };
        let names =
            names.get_or_insert_with(|| containers(spec, path).map(|(.., c)| text(c, "name")).collect());
        if !names.contains(container) {
            errors.push(FieldError::invalid(&path.key(key), container, "container not found"));
        }
        if !matches!(value, "" | "runtime/default" | "unconfined") && !value.starts_with("localhost/") {
            let why = format!("invalid AppArmor profile name: {value:?}");
            errors.push(FieldError::invalid(&path.key(key), value, why));
        }
    }
}

/// Whether a text is an int32 without a plus sign or leading zeros.
fn is_cost(value: &str) -> bool {
    value == "0" || (!value.starts_with(['+', '0']) && value.parse::<i32>().is_ok())
}

fn tolerations(value: &str, path: &Path, errors: &mut Vec<FieldError>) {
    match serde_json::from_str::<Option<Vec<Json>>>(value) {
        Ok(list) => {
            let owner = Json::from_iter([("tolerations".to_owned(), Value::from(list))]);
            validate_tolerations(&owner, &path.child(TOLERATIONS), errors);
        }
        Err(error) => errors.push(FieldError::invalid(path, TOLERATIONS, error.to_string())),
    }
}

fn seccomp(value: &str, at: &Path, errors: &mut Vec<FieldError>) {
    match value.strip_prefix("localhost/") {
        Some(file) => validate_format(file, descending, at, errors),
        None if matches!(value, "runtime/default" | "docker/default" | "unconfined") => {}
        None => errors.push(FieldError::invalid(at, value, "must be a valid seccomp profile")),
    }
}

/// Checks that seccomp and AppArmor annotations name the same profiles as the fields of the spec at `path`.
pub(crate) fn validate_profiles_match(
    annotations: Option<&Json>,
    spec: &Json,
    path: &Path,
    errors: &mut Vec<FieldError>,
) {
    fn profile<'a>(owner: &'a Json, field: &str) -> Option<&'a Json> {
        map(map(owner, "securityContext")?, field)
    }
    let Some(annotations) = annotations else { return };
    let mut compare = |what: &str, field: &str, profile: Option<&Json>, key: [&str; 2], at: &Path| {
        let Some(profile) = profile else { return };
        let Some(annotation) = annotations.get(&key.concat()).and_then(Value::as_str) else { return };
        let (part, noun) = match (text(profile, "type"), annotation.strip_prefix("localhost/")) {
            ("Localhost", Some(file)) if file == text(profile, "localhostProfile") => return,
            ("Localhost", Some(_)) => ("localhostProfile", "profile"),
            ("Unconfined", _) if annotation == "unconfined" => return,
            ("RuntimeDefault", _) if annotation == "runtime/default" => return,
            ("RuntimeDefault", _) if annotation == "docker/default" && what == "seccomp" => return,
            ("Localhost" | "Unconfined" | "RuntimeDefault", _) => ("type", "type"),
            _ => return,
        };
        let at = at.child("securityContext").child(field).child(part);
        errors.push(FieldError::forbidden(&at, format!("{what} {noun} in annotation and field must match")));
    };
    let field = "seccompProfile";
    compare("seccomp", field, profile(spec, field), [SECCOMP.0, ""], path);
    for (_, at, container) in containers(spec, path) {
        let name = text(container, "name");
        compare("seccomp", field, profile(container, field), [SECCOMP.1, name], &at);
        let effective = profile(container, apparmor::FIELD).or(profile(spec, apparmor::FIELD));
        let effective = effective.filter(|_| os_name(spec) != "windows");
        compare("apparmor", apparmor::FIELD, effective, [apparmor::ANNOTATION, name], &at);
    }
}

/// Rejects adding, changing or removing a pod's mirror and AppArmor annotations.
pub(crate) fn changes(new: Option<&Json>, old: Option<&Json>, path: &Path, errors: &mut Vec<FieldError>) {
    let value = |all: Option<&Json>, key: &str| all.and_then(|all| all.get(key)).cloned();
    let added =
        new.into_iter().flat_map(Json::keys).filter(|key| old.is_none_or(|old| !old.contains_key(*key)));
    for key in old.into_iter().flat_map(Json::keys).chain(added) {
        let what = match key.as_str() {
            MIRROR => "mirror pod annotation",
            key if key.starts_with(apparmor::ANNOTATION) => "AppArmor annotations",
            _ => continue,
        };
        let verb = match (value(old, key), value(new, key)) {
            (before, after) if before == after => continue,
            (None, _) => "add",
            _ => "remove or update",
        };
        errors.push(FieldError::forbidden(&path.key(key), format!("may not {verb} {what}")));
    }
}
