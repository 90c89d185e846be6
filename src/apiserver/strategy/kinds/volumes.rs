//! PersistentVolumes and PersistentVolumeClaims: required fields, and the few that may change.

use crate::strategy::{
    podcheck,
    rules::{Check, IMMUTABLE, Rule, check, is_empty, quantity, text, texts},
    simple::{Kind, PLAIN, Simple},
    sources::{CLUSTER_WIDE, SOURCES},
    values::same,
};
use api::{
    Object,
    meta::{
        field::{FieldError, Path},
        name,
        quantity::Quantity,
    },
};
use serde_json::{Map, Value};

type Json = Map<String, Value>;

pub(super) const KINDS: &[Kind] = &[
    (
        "",
        "PersistentVolume",
        Simple {
            defaults: &[
                ("spec.persistentVolumeReclaimPolicy", "\"Retain\""),
                ("spec.volumeMode", "\"Filesystem\""),
                ("spec.hostPath.type", "\"\""),
                ("status!.phase", "\"Pending\""),
            ],
            status: true,
            rules: VOLUME,
            report: time_of_phase,
            warn: about_volume,
            ..PLAIN
        },
    ),
    (
        "",
        "PersistentVolumeClaim",
        Simple {
            defaults: &[("spec.volumeMode", "\"Filesystem\""), ("status!.phase", "\"Pending\"")],
            status: true,
            rules: CLAIM,
            prepare: data_sources,
            warn: about_claim,
            ..PLAIN
        },
    ),
];

const MODES: Rule = Rule::OneOf(&["ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod"]);

const VOLUME: &[Check] = &[
    ("spec", Rule::Required("")),
    ("spec.accessModes", Rule::Required("")),
    ("spec.accessModes[]", MODES),
    ("spec", Rule::Code(one_pod_alone)),
    ("spec.capacity", Rule::Required("")),
    ("spec.capacity", Rule::Code(storage_alone)),
    ("spec.persistentVolumeReclaimPolicy", Rule::OneOf(&["Delete", "Recycle", "Retain"])),
    ("spec.volumeMode", Rule::OneOf(&["Block", "Filesystem"])),
    ("spec.volumeMode", IMMUTABLE),
    ("spec.storageClassName", Rule::Like(name::dns1123_subdomain)),
    ("spec", Rule::Code(one_source)),
    ("spec", Rule::All(SOURCES)),
    ("spec", Rule::All(CLUSTER_WIDE)),
    ("spec.volumeAttributesClassName", Rule::Like(name::dns1123_subdomain)),
    ("spec.nodeAffinity.required", Rule::Given("must specify required node constraints")),
    (
        "spec.nodeAffinity.required.nodeSelectorTerms",
        Rule::Required("must have at least one node selector term"),
    ),
    (
        "spec.nodeAffinity.required.nodeSelectorTerms[]",
        Rule::Code(|term, path, errors| podcheck::validate_term(term, true, path, errors)),
    ),
    ("", Rule::Change(volume_stays)),
];

/// The fields of a volume's spec that are not a volume source.
const NO_SOURCE: &[&str] = &[
    "accessModes",
    "capacity",
    "claimRef",
    "mountOptions",
    "nodeAffinity",
    "persistentVolumeReclaimPolicy",
    "storageClassName",
    "volumeAttributesClassName",
    "volumeMode",
];

fn sources(spec: &Json) -> impl Iterator<Item = (&String, &Value)> {
    spec.iter().filter(|(field, value)| !NO_SOURCE.contains(&field.as_str()) && !value.is_null())
}

fn one_source(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let mut sources = sources(spec).map(|(field, _)| field);
    if sources.next().is_none() {
        errors.push(FieldError::required(path, "must specify a volume type"));
    }
    errors.extend(
        sources.map(|second| {
            FieldError::forbidden(&path.child(second), "may not specify more than 1 volume type")
        }),
    );
    let affinity = spec.get("nodeAffinity").is_some_and(|affinity| !is_empty(affinity));
    if spec.contains_key("local") && !affinity {
        errors.push(FieldError::required(&path.child("nodeAffinity"), "Local volume requires node affinity"));
    }
    let host = spec.get("hostPath").and_then(Value::as_object).map_or("", |host| text(host, "path"));
    let root = !host.is_empty() && host.split('/').all(|part| matches!(part, "" | "."));
    if root && text(spec, "persistentVolumeReclaimPolicy") == "Recycle" {
        let why = "may not be 'recycle' for a hostPath mount of '/'";
        errors.push(FieldError::forbidden(&path.child("persistentVolumeReclaimPolicy"), why));
    }
}

fn one_pod_alone(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let modes = texts(spec, "accessModes");
    if modes.contains(&"ReadWriteOncePod") && modes.iter().any(|mode| *mode != "ReadWriteOncePod") {
        let why = "may not use ReadWriteOncePod with other access modes";
        errors.push(FieldError::forbidden(&path.child("accessModes"), why));
    }
}

fn storage_alone(capacity: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    if !capacity.is_empty() && (capacity.len() > 1 || !capacity.contains_key("storage")) {
        errors.push(FieldError::not_supported(path, capacity.clone(), &["storage"]));
    }
    for (name, value) in capacity {
        positive(value, &path.key(name), errors);
    }
}

fn positive(value: &Value, path: &Path, errors: &mut Vec<FieldError>) {
    if quantity(value).is_some_and(|amount| amount.sign() <= 0) {
        errors.push(FieldError::invalid(path, value.clone(), "must be greater than zero"));
    }
}

/// Maintains `lastPhaseTransitionTime` for clients that do not set it.
fn time_of_phase(new: &mut Object, old: &Object) {
    const TIME: &str = "status.lastPhaseTransitionTime";
    let given = new.get(TIME).filter(|time| !time.is_null());
    let moved = new.str_at("status.phase") != old.str_at("status.phase");
    let time = match old.get(TIME) {
        _ if moved && (given.is_none() || given == old.get(TIME)) => api::meta::time::now_text().into(),
        Some(time) if !moved && given.is_none() => time.clone(),
        _ => return,
    };
    new.set(TIME, time);
}

fn about_volume(volume: &Object, _: Option<&Object>) -> Vec<String> {
    const ANNOTATIONS: &[(&str, &str)] = &[
        (
            "volume.beta.kubernetes.io/storage-class",
            r#"deprecated since v1.8; use "storageClassName" attribute instead"#,
        ),
        (
            "volume.beta.kubernetes.io/mount-options",
            r#"deprecated since v1.31; use "mountOptions" attribute instead"#,
        ),
    ];
    let old = ANNOTATIONS.iter().filter(|(key, _)| volume.annotation(key).is_some());
    let mut found: Vec<String> =
        old.map(|(key, why)| format!("metadata.annotations[{key}]: {why}")).collect();
    if volume.str_at("spec.persistentVolumeReclaimPolicy") == "Recycle" {
        let why = "The Recycle reclaim policy is deprecated. Instead, the recommended approach is to use dynamic provisioning.";
        found.push(format!("spec.persistentVolumeReclaimPolicy: {why}"));
    }
    if let Some(spec) = volume.map_at("spec") {
        podcheck::warnings::sources(spec, &Path::new("spec"), &mut found);
    }
    found
}

fn about_claim(claim: &Object, _: Option<&Object>) -> Vec<String> {
    let key = "volume.beta.kubernetes.io/storage-class";
    let old = claim.annotation(key).is_some();
    let why = r#"deprecated since v1.8; use "storageClassName" attribute instead"#;
    let mut found: Vec<String> =
        old.then(|| format!("metadata.annotations[{key}]: {why}")).into_iter().collect();
    if let Some(spec) = claim.map_at("spec") {
        podcheck::warnings::claimed(spec, &Path::new("spec"), &mut found);
    }
    found
}

fn volume_stays(new: &Object, old: &Object, errors: &mut Vec<FieldError>) {
    let (Some(now), Some(before)) = (new.map_at("spec"), old.map_at("spec")) else { return };
    let secret = "controllerExpandSecretRef";
    let own = |spec: &Json, drop_secret: bool| {
        let mut source: Json = sources(spec).map(|(field, value)| (field.clone(), value.clone())).collect();
        if let Some(Value::Object(csi)) = source.get_mut("csi").filter(|_| drop_secret) {
            csi.remove(secret);
        }
        source
    };
    // The Secret for volume expansion may be added later.
    let added = old.get(&format!("spec.csi.{secret}")).is_none();
    if own(now, added) != own(before, false) {
        let why = "spec.persistentvolumesource is immutable after creation";
        errors.push(FieldError::forbidden(&Path::new("spec").child("persistentvolumesource"), why));
    }
    let affinity = before.get("nodeAffinity").filter(|affinity| !is_empty(affinity));
    if affinity.is_some() && affinity != now.get("nodeAffinity") {
        let value = now.get("nodeAffinity").cloned().unwrap_or_default();
        errors.push(FieldError::invalid(&Path::new("nodeAffinity"), value, "field is immutable"));
    }
}

const CLAIM: &[Check] = &[
    ("spec", Rule::Required("")),
    ("spec", Rule::All(CLAIM_SPEC)),
    ("spec.dataSourceRef", Rule::Code(data_source)),
    ("", Rule::Change(claim_stays)),
];

/// The rules for a claim's spec, also in a pod's ephemeral volume or a StatefulSet's claim template.
pub(crate) const CLAIM_SPEC: &[Check] = &[
    ("accessModes", Rule::Required("at least 1 access mode is required")),
    ("accessModes[]", MODES),
    ("", Rule::Code(one_pod_alone)),
    ("selector", Rule::Selector),
    ("", Rule::Code(requested_storage)),
    ("storageClassName", Rule::Like(name::dns1123_subdomain)),
    ("volumeAttributesClassName", Rule::Like(name::dns1123_subdomain)),
    ("volumeMode", Rule::OneOf(&["Block", "Filesystem"])),
];

fn requested_storage(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let path = path.child("resources").key("storage");
    match spec.get("resources").and_then(|r| r.get("requests")?.get("storage")) {
        None => errors.push(FieldError::required(&path, "")),
        Some(value) => positive(value, &path, errors),
    }
}

fn data_source(source: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let rules: &[Check] = &[
        ("name", Rule::Required("")),
        ("kind", Rule::Required("")),
        ("apiGroup", Rule::Like(name::dns1123_subdomain)),
        ("namespace", Rule::Like(name::dns1123_label)),
    ];
    check(source, path, rules, errors);
    let kind = text(source, "kind");
    if text(source, "apiGroup").is_empty() && kind != "PersistentVolumeClaim" {
        let why = "must be 'PersistentVolumeClaim' when referencing the default apiGroup";
        errors.push(FieldError::invalid(path, kind, why));
    }
}

/// Reconciles `dataSource` and `dataSourceRef`. The older `dataSource` supports only claims and snapshots;
/// other kinds in it are dropped, for compatibility.
fn data_sources(claim: &mut Object, old: Option<&Object>) {
    let given = |claim: &Object, field: &str| claim.map_at(field).is_some();
    if !old.is_some_and(|old| given(old, SOURCE) || given(old, SOURCE_REF)) {
        if !claim.str_at("spec.dataSourceRef.namespace").is_empty() {
            claim.remove(SOURCE_REF);
        }
        let kind = (claim.str_at("spec.dataSource.apiGroup"), claim.str_at("spec.dataSource.kind"));
        let old_kind =
            matches!(kind, ("", "PersistentVolumeClaim") | ("snapshot.storage.k8s.io", "VolumeSnapshot"));
        if !given(claim, SOURCE_REF) && !old_kind {
            claim.remove(SOURCE);
        }
    }
    both_sources(claim);
}

const SOURCE: &str = "spec.dataSource";
const SOURCE_REF: &str = "spec.dataSourceRef";

fn both_sources(claim: &mut Object) {
    match (claim.map_at(SOURCE).cloned(), claim.map_at(SOURCE_REF).cloned()) {
        (Some(source), None) => claim.set(SOURCE_REF, source),
        (None, Some(source)) if text(&source, "namespace").is_empty() => claim.set(SOURCE, source),
        _ => {}
    }
}

/// Validates an update of a claim: its volume and class can be set once, and a bound claim may be expanded.
fn claim_stays(new: &Object, old: &Object, errors: &mut Vec<FieldError>) {
    let bound = new.str_at("status.phase") == "Bound";
    let (mut now, mut before) = (new.clone(), old.clone());
    both_sources(&mut before);
    for (field, free) in [
        ("volumeName", old.str_at("spec.volumeName").is_empty()),
        ("storageClassName", old.get("spec.storageClassName").is_none()),
        ("resources.requests.storage", bound),
        ("volumeAttributesClassName", bound),
    ] {
        let path = format!("spec.{field}");
        match old.get(&path).cloned() {
            _ if !free => {}
            Some(value) => now.set(&path, value),
            None => drop(now.remove(&path)),
        }
    }
    let spec = Path::new("spec");
    if !same(now.get("spec"), before.get("spec")) {
        let why = "spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims";
        errors.push(FieldError::forbidden(&spec, why));
    }
    let size = |claim: &Object, path: &str| claim.get(path).and_then(quantity).unwrap_or(Quantity::new(0));
    let requested = "spec.resources.requests.storage";
    let shrinks = size(new, requested) < size(old, requested);
    if shrinks && size(new, requested) <= size(old, "status.capacity.storage") {
        let path = spec.child("resources").child("requests").child("storage");
        errors.push(FieldError::forbidden(&path, "field can not be less than status.capacity"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn since_when_a_volume_is_in_its_phase() {
        let check = |before: Value, after: Value, expect: Option<&str>| {
            let volume = |status: &Value| Object::try_from(json!({"status": status})).unwrap();
            let mut new = volume(&after);
            time_of_phase(&mut new, &volume(&before));
            let found = new.str_at("status.lastPhaseTransitionTime");
            match expect {
                Some(expect) => assert_eq!(found, expect, "{after}"),
                None => assert!(found > "2026", "{after}: {found}"),
            }
        };
        let status =
            |phase: &str, time: Option<&str>| json!({"phase": phase, "lastPhaseTransitionTime": time});
        let old = || status("Available", Some("2020-01-01T00:00:00Z"));
        check(old(), status("Available", None), Some("2020-01-01T00:00:00Z"));
        check(old(), status("Bound", None), None);
        check(old(), old(), Some("2020-01-01T00:00:00Z"));
        check(old(), status("Bound", Some("2020-01-01T00:00:00Z")), None);
        check(old(), status("Bound", Some("2021-01-01T00:00:00Z")), Some("2021-01-01T00:00:00Z"));
        check(json!({"phase": "Available"}), json!({"phase": "Available"}), Some(""));
    }
}
