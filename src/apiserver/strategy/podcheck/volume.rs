//! Validation of a pod's volumes: exactly one source each, and the rules for sources that only pods have.

use super::{
    environment,
    spec::{Json, Place},
};
use crate::strategy::{
    kinds::volumes::CLAIM_SPEC,
    rules::{Check, Rule, check, has, quantity, text},
    sources::{SOURCES, no_backsteps},
    values::{is, items, map, number},
};
use api::meta::{
    field::{FieldError, Path},
    name,
};
use std::collections::{HashMap, HashSet};

/// The mode of a file.
const MODE: Rule = Rule::Within(0, 0o777, "must be a number between 0 and 0777 (octal), both inclusive");

const ROWS: &[Check] = &[
    ("name", Rule::Required("")),
    ("name", Rule::Like(name::dns1123_label)),
    ("secret.secretName", Rule::Required("")),
    ("secret.defaultMode", MODE),
    ("secret.items[].key", Rule::Required("")),
    ("secret.items[].path", Rule::Required("")),
    ("secret.items[].path", Rule::Like(file_name)),
    ("secret.items[].mode", MODE),
    ("configMap.name", Rule::Required("")),
    ("configMap.defaultMode", MODE),
    ("configMap.items[].key", Rule::Required("")),
    ("configMap.items[].path", Rule::Required("")),
    ("configMap.items[].path", Rule::Like(file_name)),
    ("configMap.items[].mode", MODE),
    ("downwardAPI.defaultMode", MODE),
    ("projected.defaultMode", MODE),
    ("projected.sources[].secret.name", Rule::Required("")),
    ("projected.sources[].secret.items[].key", Rule::Required("")),
    ("projected.sources[].secret.items[].path", Rule::Required("")),
    ("projected.sources[].secret.items[].path", Rule::Like(file_name)),
    ("projected.sources[].secret.items[].mode", MODE),
    ("projected.sources[].configMap.name", Rule::Required("")),
    ("projected.sources[].configMap.items[].key", Rule::Required("")),
    ("projected.sources[].configMap.items[].path", Rule::Required("")),
    ("projected.sources[].configMap.items[].path", Rule::Like(file_name)),
    ("projected.sources[].configMap.items[].mode", MODE),
    ("projected.sources[].serviceAccountToken.path", Rule::Required("")),
    ("projected.sources[].serviceAccountToken.path", Rule::Like(file_name)),
    ("projected.sources[].clusterTrustBundle.path", Rule::Required("")),
    ("projected.sources[].clusterTrustBundle.path", Rule::Like(file_name)),
    ("persistentVolumeClaim.claimName", Rule::Required("")),
    ("csi.nodePublishSecretRef.name", Rule::Required("")),
    ("ephemeral.volumeClaimTemplate.spec", Rule::All(CLAIM_SPEC)),
    ("image.pullPolicy", Rule::OneOf(&["Always", "IfNotPresent", "Never"])),
    ("gitRepo.repository", Rule::Required("")),
    ("gitRepo.directory", Rule::Like(descending)),
];

/// Checks the volumes; returns their names with the kind of their source.
pub(super) fn validate<'a>(
    spec: &'a Json,
    path: &Path,
    place: Place,
    errors: &mut Vec<FieldError>,
) -> HashMap<&'a str, &'a str> {
    let mut volumes = HashMap::new();
    for (i, volume) in items(spec, "volumes").into_iter().enumerate() {
        let (at, name) = (path.index(i), text(volume, "name"));
        check(volume, &at, ROWS, errors);
        check(volume, &at, SOURCES, errors);
        let mut sources = volume.keys().filter(|key| *key != "name" && has(volume, key));
        let source = sources.next().map_or("", String::as_str);
        for second in sources {
            errors.push(FieldError::forbidden(&at.child(second), "may not specify more than 1 volume type"));
        }
        if volumes.insert(name, source).is_some() && !name.is_empty() {
            errors.push(FieldError::duplicate(&at.child("name"), name));
        }
        let image = map(volume, "image").filter(|_| place == Place::Pod);
        if image.is_some_and(|image| text(image, "reference").is_empty()) {
            errors.push(FieldError::required(&at.child("image").child("reference"), ""));
        }
        if map(volume, "ephemeral").is_some_and(|e| !has(e, "volumeClaimTemplate")) {
            errors.push(FieldError::required(&at.child("ephemeral").child("volumeClaimTemplate"), ""));
        }
        let limit = map(volume, "emptyDir").and_then(|dir| quantity(dir.get("sizeLimit")?));
        if limit.is_some_and(|limit| limit.sign() < 0) {
            let why = "SizeLimit field must be a valid resource quantity";
            errors.push(FieldError::forbidden(&at.child("emptyDir").child("sizeLimit"), why));
        }
        if let Some(source) = map(volume, "downwardAPI") {
            validate_files(source, &at.child("downwardAPI"), errors);
        }
        if let Some(projected) = map(volume, "projected") {
            validate_projected(projected, &at.child("projected"), errors);
        }
    }
    volumes
}

/// Validates the files of a downward API volume.
fn validate_files(source: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    const FILE: &[Check] = &[("path", Rule::Required("")), ("path", Rule::Like(file_name)), ("mode", MODE)];
    for (i, file) in items(source, "items").into_iter().enumerate() {
        let at = path.child("items").index(i);
        check(file, &at, FILE, errors);
        match (map(file, "fieldRef"), map(file, "resourceFieldRef")) {
            (Some(_), Some(_)) => {
                let why = "fieldRef and resourceFieldRef can not be specified simultaneously";
                errors.push(FieldError::invalid(&at, "resource", why));
            }
            (Some(field), None) => {
                environment::validate_field(field, environment::FILES, &at.child("fieldRef"), errors);
            }
            (None, Some(resource)) => {
                let at = at.child("resourceFieldRef");
                if text(resource, "containerName").is_empty() {
                    errors.push(FieldError::required(&at.child("containerName"), ""));
                }
                environment::validate_resource(resource, &at, errors);
            }
            (None, None) => {
                errors.push(FieldError::required(&at, "one of fieldRef and resourceFieldRef is required"));
            }
        }
    }
}

fn validate_projected(projected: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    const SHORTEST: i64 = 600;
    const LONGEST: i64 = 1 << 32;
    let mut paths = HashSet::new();
    for (i, source) in items(projected, "sources").into_iter().enumerate() {
        let at = path.child("sources").index(i);
        if source.keys().filter(|key| has(source, key)).count() > 1 {
            errors.push(FieldError::forbidden(&at, "may not specify more than 1 volume type per source"));
        }
        if let Some(files) = map(source, "downwardAPI") {
            validate_files(files, &at.child("downwardAPI"), errors);
        }
        if let Some(token) = map(source, "serviceAccountToken") {
            let at = at.child("serviceAccountToken").child("expirationSeconds");
            let seconds = number(token, "expirationSeconds").unwrap_or(SHORTEST);
            let why = match seconds {
                _ if seconds < SHORTEST => "may not specify a duration less than 10 minutes",
                _ if seconds > LONGEST => "may not specify a duration larger than 2^32 seconds",
                _ => "",
            };
            if !why.is_empty() {
                errors.push(FieldError::invalid(&at, seconds, why));
            }
        }
        let files = ["secret", "configMap", "downwardAPI"].into_iter().filter_map(|kind| map(source, kind));
        for file in files.flat_map(|files| items(files, "items")).map(|file| text(file, "path")) {
            if !file.is_empty() && !paths.insert(file) {
                errors.push(FieldError::invalid(path, file, "conflicting duplicate paths"));
            }
        }
    }
}

/// Validates a relative path without `..`.
pub(super) fn descending(value: &str) -> Vec<String> {
    let relative = value.starts_with('/').then(|| "must be a relative path".to_owned());
    relative.into_iter().chain(no_backsteps(value)).collect()
}

/// Validates the path of a file that the kubelet writes into a volume. Names that start with `..` are
/// reserved for the kubelet.
fn file_name(value: &str) -> Vec<String> {
    let mut errors = descending(value);
    if value.starts_with("..") && !value.starts_with("../") && value != ".." {
        errors.push("must not start with '..'".to_owned());
    }
    errors
}

/// Validates a container's `volumeMounts` and `volumeDevices`.
pub(super) fn validate_mounts(
    container: &Json,
    volumes: &HashMap<&str, &str>,
    path: &Path,
    errors: &mut Vec<FieldError>,
) {
    const MOUNT: &[Check] = &[
        ("name", Rule::Required("")),
        ("mountPath", Rule::Required("")),
        ("subPath", Rule::Like(descending)),
        ("subPathExpr", Rule::Like(descending)),
        ("mountPropagation", Rule::OneOf(&["Bidirectional", "HostToContainer", "None"])),
        ("recursiveReadOnly", Rule::OneOf(&["Disabled", "Enabled", "IfPossible"])),
    ];
    let privileged = map(container, "securityContext").is_some_and(|context| is(context, "privileged"));
    let mut places = HashSet::new();
    for (i, mount) in items(container, "volumeMounts").into_iter().enumerate() {
        let (at, name) = (path.child("volumeMounts").index(i), text(mount, "name"));
        check(mount, &at, MOUNT, errors);
        if !name.is_empty() && !volumes.contains_key(name) {
            errors.push(FieldError::not_found(&at.child("name"), name));
        }
        let place = text(mount, "mountPath");
        if !place.is_empty() && !places.insert(place) {
            errors.push(FieldError::invalid(&at.child("mountPath"), place, "must be unique"));
        }
        if has(mount, "subPath") && has(mount, "subPathExpr") {
            let why = "subPathExpr and subPath are mutually exclusive";
            errors.push(FieldError::invalid(&at.child("subPathExpr"), text(mount, "subPathExpr"), why));
        }
        let propagation = text(mount, "mountPropagation");
        if propagation == "Bidirectional" && !privileged {
            let why = "Bidirectional mount propagation is available only to privileged containers";
            errors.push(FieldError::forbidden(&at.child("mountPropagation"), why));
        }
        if matches!(text(mount, "recursiveReadOnly"), "Enabled" | "IfPossible") {
            let at = at.child("recursiveReadOnly");
            if !is(mount, "readOnly") {
                errors.push(FieldError::forbidden(&at, "may only be specified when readOnly is true"));
            }
            if !matches!(propagation, "" | "None") {
                let why = "may only be specified when mountPropagation is None or not specified";
                errors.push(FieldError::forbidden(&at, why));
            }
        }
    }
    validate_devices(container, volumes, &places, &path.child("volumeDevices"), errors);
}

fn validate_devices(
    container: &Json,
    volumes: &HashMap<&str, &str>,
    places: &HashSet<&str>,
    path: &Path,
    errors: &mut Vec<FieldError>,
) {
    const DEVICE: &[Check] = &[
        ("name", Rule::Required("")),
        ("devicePath", Rule::Required("")),
        ("devicePath", Rule::Like(no_backsteps)),
    ];
    let mounted: HashSet<&str> =
        items(container, "volumeMounts").into_iter().map(|m| text(m, "name")).collect();
    let (mut names, mut devices) = (HashSet::new(), HashSet::new());
    for (i, device) in items(container, "volumeDevices").into_iter().enumerate() {
        let (at, name, place) = (path.index(i), text(device, "name"), text(device, "devicePath"));
        check(device, &at, DEVICE, errors);
        let mut wrong = |field: &str, value: &str, is: bool, why: &str| {
            if is && !value.is_empty() {
                errors.push(FieldError::invalid(&at.child(field), value, why));
            }
        };
        let block = matches!(volumes.get(name), None | Some(&("persistentVolumeClaim" | "ephemeral")));
        let why = "can only use volume source type of PersistentVolumeClaim or Ephemeral for block mode";
        wrong("name", name, !block, why);
        wrong("name", name, !names.insert(name), "must be unique");
        wrong("name", name, mounted.contains(name), "must not already exist in volumeMounts");
        wrong("devicePath", place, !devices.insert(place), "must be unique");
        let why = "must not already exist as a path in volumeMounts";
        wrong("devicePath", place, places.contains(place), why);
        if !name.is_empty() && !volumes.contains_key(name) {
            errors.push(FieldError::not_found(&at.child("name"), name));
        }
    }
}
