//! PersistentVolumes: required fields, and the few that may change. `claims` has their claims.

mod claims;

use crate::{
    claim_spec::{MODES, one_pod_alone, positive},
    pod::diff::unified,
    podcheck,
    rules::{self, Check, Rule, check, has, text},
    simple::{Kind, PLAIN, Simple},
    sources::{CLUSTER_WIDE, SOURCES},
    values::{immutable_as, map, same},
};
use api::{
    Object,
    meta::{
        field::{FieldError, Path},
        name,
    },
    rules::{
        local_volume::FILL,
        storage::{CLASS, LOCAL_PROVISIONER, PROVISIONED_BY},
    },
    schema::defaults::visit,
};
use claims::negative_amounts;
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
            prepare_status: set_phase_transition_time,
            warn: warnings,
            ..PLAIN
        },
    ),
    ("", "PersistentVolumeClaim", claims::CLAIM),
];

const MOUNT_OPTIONS: &str = "volume.beta.kubernetes.io/mount-options";

const VOLUME: &[Check] = &[
    ("spec", Rule::All(SPEC)),
    ("spec.capacity", Rule::Required("")),
    ("spec", Rule::Code(validate_capacity)),
    ("spec.persistentVolumeReclaimPolicy", Rule::OneOf(&["Delete", "Recycle", "Retain"])),
    ("spec.volumeMode", Rule::OneOf(&["Block", "Filesystem"])),
    ("spec.storageClassName", Rule::Like(name::dns1123_subdomain)),
    ("spec.nodeAffinity.required", Rule::Given("must specify required node constraints")),
    (
        "spec.nodeAffinity.required.nodeSelectorTerms",
        Rule::Required("must have at least one node selector term"),
    ),
    (
        "spec.nodeAffinity.required.nodeSelectorTerms[]",
        Rule::Code(|term, path, errors| podcheck::validate_term(term, true, path, errors)),
    ),
    ("", Rule::Code(validate_source_metadata)),
    ("", Rule::Change(validate_update)),
];

/// The rules that a volume shares with an inline volume.
const SPEC: &[Check] = &[
    ("accessModes", Rule::Required("")),
    ("accessModes", MODES),
    ("", Rule::Code(one_pod_alone)),
    ("", Rule::Code(validate_source)),
    ("", Rule::Code(validate_attributes_class)),
];

/// Validates the spec of a volume that is part of a VolumeAttachment.
pub(super) fn validate_inline_spec(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    const CONTEXT: &str = "in the context of inline volumes";
    let mut forbid = |field: &str, why: &str| {
        errors.push(FieldError::forbidden(&path.child(field), format!("{why} {CONTEXT}")));
    };
    for field in ["claimRef", "capacity", "nodeAffinity", "storageClassName"] {
        if has(spec, field) {
            forbid(field, "may not be specified");
        }
    }
    for (field, only, why) in [
        ("persistentVolumeReclaimPolicy", "Retain", "may only be Retain"),
        ("volumeMode", "Filesystem", "may not specify volumeMode other than Filesystem"),
    ] {
        if has(spec, field) && text(spec, field) != only {
            forbid(field, why);
        }
    }
    if !has(spec, "csi") {
        errors.push(FieldError::required(&path.child("csi"), format!("has to be specified {CONTEXT}")));
    }
    check(spec, path, SPEC, errors);
}

/// The volume sources in the order in which Kubernetes looks at them: only the first is validated. The flag
/// says whether the source supports the mount options annotation.
const SOURCE_TYPES: &[(&str, bool)] = &[
    ("hostPath", false),
    ("gcePersistentDisk", true),
    ("awsElasticBlockStore", true),
    ("glusterfs", true),
    ("flocker", false),
    ("nfs", true),
    ("rbd", true),
    ("quobyte", true),
    ("cephfs", true),
    ("iscsi", true),
    ("cinder", true),
    ("fc", false),
    ("flexVolume", false),
    ("azureFile", true),
    ("vsphereVolume", true),
    ("photonPersistentDisk", true),
    ("portworxVolume", false),
    ("azureDisk", true),
    ("scaleIO", false),
    ("local", false),
    ("storageos", false),
    ("csi", false),
];

fn sources(spec: &Json) -> impl Iterator<Item = &'static str> {
    SOURCE_TYPES.iter().map(|(field, _)| *field).filter(|field| has(spec, field))
}

fn validate_source(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let mut checked = Json::new();
    for field in sources(spec) {
        // Kubernetes accepts a FlexVolume beside an earlier source.
        if checked.is_empty() || field == "flexVolume" {
            checked.insert(field.to_owned(), spec[field].clone());
        } else {
            let at = path.child(if field == "cephfs" { "cephFS" } else { field });
            errors.push(FieldError::forbidden(&at, "may not specify more than 1 volume type"));
        }
    }
    check(&checked, path, SOURCES, errors);
    check(&checked, path, CLUSTER_WIDE, errors);
    if checked.is_empty() {
        errors.push(FieldError::required(path, "must specify a volume type"));
    }
    if has(&checked, "local") && !has(spec, "nodeAffinity") {
        errors.push(FieldError::required(&path.child("nodeAffinity"), "Local volume requires node affinity"));
    }
    let host = map(spec, "hostPath").map_or("", |host| text(host, "path"));
    let root = host.starts_with('/') && host.split('/').all(|part| matches!(part, "" | "."));
    if root && text(spec, "persistentVolumeReclaimPolicy") == "Recycle" {
        let why = "may not be 'recycle' for a hostPath mount of '/'";
        errors.push(FieldError::forbidden(&path.child("persistentVolumeReclaimPolicy"), why));
    }
}

fn validate_attributes_class(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    const RULES: &[Check] = &[
        ("volumeAttributesClassName", Rule::Required("an empty string is disallowed")),
        ("volumeAttributesClassName", Rule::Like(name::dns1123_subdomain)),
        ("csi", Rule::Given("has to be specified when using volumeAttributesClassName")),
    ];
    if has(spec, "volumeAttributesClassName") {
        check(spec, path, RULES, errors);
    }
}

/// The rules that relate the source to the volume's name and annotations.
fn validate_source_metadata(volume: &Json, _: &Path, errors: &mut Vec<FieldError>) {
    let (Some(metadata), Some(spec)) = (map(volume, "metadata"), map(volume, "spec")) else { return };
    let supported = || SOURCE_TYPES.iter().any(|(field, supports)| *supports && has(spec, field));
    if map(metadata, "annotations").is_some_and(|all| has(all, MOUNT_OPTIONS)) && !supported() {
        let at = Path::new("metadata").child("annotations").child(MOUNT_OPTIONS);
        errors.push(FieldError::forbidden(&at, "may not specify mount options for this volume type"));
    }
    let portal =
        map(spec, "iscsi").filter(|iscsi| has(iscsi, "initiatorName")).map(|i| text(i, "targetPortal"));
    if let Some(portal) = portal.filter(|portal| text(metadata, "name").len() + portal.len() >= 64) {
        let why = "Total length of <volume name>:<iscsi.targetPortal> must be under 64 characters if iscsi.initiatorName is specified.";
        errors.push(FieldError::invalid(&Path::new("spec.iscsi.targetportal"), portal, why));
    }
}

fn validate_capacity(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let (capacity, path) = (map(spec, "capacity"), path.child("capacity"));
    if capacity.is_none_or(|capacity| capacity.len() > 1 || !capacity.contains_key("storage")) {
        errors.push(FieldError::not_supported(&path, capacity.cloned(), &["storage"]));
    }
    errors.extend(negative_amounts(capacity.into_iter().flatten(), &path));
    for (name, value) in capacity.into_iter().flatten() {
        positive(value, &path.key(name), errors);
    }
}

/// Maintains `lastPhaseTransitionTime` for clients that do not set it.
fn set_phase_transition_time(new: &mut Object, old: &Object) {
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

fn warnings(volume: &Object, _: Option<&Object>) -> Vec<String> {
    const ANNOTATIONS: &[(&str, &str)] = &[
        (CLASS, r#"deprecated since v1.8; use "storageClassName" attribute instead"#),
        (MOUNT_OPTIONS, r#"deprecated since v1.31; use "mountOptions" attribute instead"#),
    ];
    const REMOVED: &[(&str, &str, &str)] = &[
        ("cephfs", "1.28", "1.31"),
        ("photonPersistentDisk", "1.11", "1.16"),
        ("scaleIO", "1.16", "1.22"),
        ("storageOS", "1.22", "1.25"),
        ("glusterfs", "1.25", "1.26"),
        ("rbd", "1.28", "1.31"),
    ];
    const LABELS: &[Check] = &[(
        "spec.nodeAffinity.required.nodeSelectorTerms[].matchExpressions[].key",
        Rule::Like(deprecated_label_warning),
    )];
    let old = ANNOTATIONS.iter().filter(|(key, _)| volume.annotation(key).is_some());
    let mut found: Vec<String> =
        old.map(|(key, why)| format!("metadata.annotations[{key}]: {why}")).collect();
    if volume.str_at("spec.persistentVolumeReclaimPolicy") == "Recycle" {
        let why = "The Recycle reclaim policy is deprecated. Instead, the recommended approach is to use dynamic provisioning.";
        found.push(format!("spec.persistentVolumeReclaimPolicy: {why}"));
    }
    found.extend(rules::warnings(volume, LABELS));
    for used in volume.map_at("spec").into_iter().flat_map(sources) {
        if let Some((field, since, until)) = REMOVED.iter().find(|row| row.0.eq_ignore_ascii_case(used)) {
            found.push(format!("spec.{field}: deprecated in v{since}, non-functional in v{until}+"));
        }
    }
    found
}

/// The warning for a deprecated node label in a selector's expression.
pub(super) fn deprecated_label_warning(key: &str) -> Vec<String> {
    podcheck::warnings::deprecated(key).map(|why| format!("{key} is {why}")).into_iter().collect()
}

/// Whether a volume of the built-in provisioner waits for data. It may then get another folder and another node, because a
/// claim can never get another volume.
fn is_being_restored(new: &Object, old: &Object) -> bool {
    let is_local = |volume: &Object| {
        volume.annotation(PROVISIONED_BY) == Some(LOCAL_PROVISIONER) && volume.get("spec.local").is_some()
    };
    is_local(old) && is_local(new) && new.annotation(FILL).is_some()
}

fn validate_update(new: &Object, old: &Object, errors: &mut Vec<FieldError>) {
    const SECRET: &str = "spec.csi.controllerExpandSecretRef";
    const ATTRIBUTES: &str = "spec.volumeAttributesClassName";
    const AFFINITY: &str = "spec.nodeAffinity";
    let mut now = new.clone();
    // The Secret for volume expansion may be added later.
    if old.get(SECRET).is_none() {
        now.remove(SECRET);
    }
    let source = |volume: &Object| -> Value {
        let spec = volume.map_at("spec").into_iter();
        spec.flat_map(|spec| sources(spec).map(|field| (field, spec[field].clone()))).collect()
    };
    let (after, before) = (source(&now), source(old));
    let may_move = is_being_restored(new, old);
    if !may_move && !same(Some(&after), Some(&before)) {
        let why =
            format!("spec.persistentvolumesource is immutable after creation\n{}", unified(&before, &after));
        errors.push(FieldError::forbidden(&Path::new("spec").child("persistentvolumesource"), why));
    }
    errors.extend(immutable_as(new, old, "spec.volumeMode", "volumeMode"));
    if !may_move && old.get(AFFINITY).is_some() && !same_node_affinity(new, old) {
        let why = "field is immutable, except for updating from beta label to GA";
        errors.push(FieldError::invalid(&Path::new("nodeAffinity"), new.get(AFFINITY).cloned(), why));
    }
    if old.get(ATTRIBUTES).is_some() && new.get(ATTRIBUTES).is_none() {
        let why = "update from non-nil value to nil is forbidden";
        errors.push(FieldError::forbidden(&Path::new(ATTRIBUTES), why));
    }
}

/// Whether the node affinity is unchanged, apart from beta labels that their successors replace.
fn same_node_affinity(new: &Object, old: &Object) -> bool {
    const EXPRESSIONS: &str = "spec.nodeAffinity.required.nodeSelectorTerms[].matchExpressions[]";
    const SUCCESSORS: &[(&str, &str)] = &[
        ("failure-domain.beta.kubernetes.io/zone", "topology.kubernetes.io/zone"),
        ("failure-domain.beta.kubernetes.io/region", "topology.kubernetes.io/region"),
        ("beta.kubernetes.io/os", "kubernetes.io/os"),
        ("beta.kubernetes.io/arch", "kubernetes.io/arch"),
        ("beta.kubernetes.io/instance-type", "node.kubernetes.io/instance-type"),
    ];
    let mut keys = Vec::new();
    visit(&mut new.clone(), EXPRESSIONS, &mut |expression| keys.push(text(expression, "key").to_owned()));
    let (mut keys, mut upgraded) = (keys.into_iter(), old.clone());
    visit(&mut upgraded, EXPRESSIONS, &mut |expression| {
        if let Some(key) = keys.next().filter(|key| SUCCESSORS.contains(&(text(expression, "key"), key))) {
            expression.insert("key".into(), key.into());
        }
    });
    same(new.get("spec.nodeAffinity"), upgraded.get("spec.nodeAffinity"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn last_phase_transition_time_follows_phase_changes() {
        let check = |before: Value, after: Value, expect: Option<&str>| {
            let volume = |status: &Value| Object::try_from(json!({"status": status})).unwrap();
            let mut new = volume(&after);
            set_phase_transition_time(&mut new, &volume(&before));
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
