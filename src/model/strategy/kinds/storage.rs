//! The kinds of `storage.k8s.io`, such as StorageClass, CSIDriver, CSINode and VolumeAttachment.

use super::volumes;
use crate::{
    podcheck::warnings::deprecated,
    rules::{self, Check, IMMUTABLE, Rule, has, text, texts},
    simple::{Kind, PLAIN, Simple},
    sources::driver,
    values::{MAX, by_field, immutable_as, items, same},
};
use api::{
    Object,
    meta::{
        field::{FieldError, Path},
        name,
    },
};
use serde_json::{Map, Value};
use std::collections::{BTreeMap, BTreeSet, HashSet};

type Json = Map<String, Value>;

const GROUP: &str = "storage.k8s.io";

pub(super) const KINDS: &[Kind] = &[
    (
        GROUP,
        "CSIDriver",
        Simple {
            defaults: &[
                ("spec.attachRequired", "true"),
                ("spec.podInfoOnMount", "false"),
                ("spec.storageCapacity", "false"),
                ("spec.fsGroupPolicy", "\"ReadWriteOnceWithFSType\""),
                ("spec.requiresRepublish", "false"),
                ("spec.seLinuxMount", "false"),
                ("spec.volumeLifecycleModes", "[\"Persistent\"]"),
            ],
            rules: DRIVER,
            warn: token_warnings,
            ..PLAIN
        },
    ),
    (GROUP, "CSINode", Simple { rules: CSI_NODE, ..PLAIN }),
    (GROUP, "CSIStorageCapacity", Simple { rules: CAPACITY, warn: deprecated_topology_warnings, ..PLAIN }),
    (
        GROUP,
        "StorageClass",
        Simple {
            defaults: &[("reclaimPolicy", "\"Delete\""), ("volumeBindingMode", "\"Immediate\"")],
            rules: STORAGE_CLASS,
            warn: |class, _| rules::warnings(class, DEPRECATED_TOPOLOGY_KEYS),
            ..PLAIN
        },
    ),
    (
        GROUP,
        "VolumeAttachment",
        Simple {
            defaults: &[("spec.source.inlineVolumeSpec.hostPath.type", "\"\"")],
            status: true,
            rules: ATTACHMENT,
            status_rules: ATTACHMENT_STATUS,
            ..PLAIN
        },
    ),
    (GROUP, "VolumeAttributesClass", Simple { rules: ATTRIBUTES_CLASS, ..PLAIN }),
];

const STORAGE_CLASS: &[Check] = &[
    ("provisioner", Rule::Required("")),
    ("provisioner", Rule::Like(provisioner)),
    ("provisioner", Rule::Kept("updates to provisioner are forbidden.")),
    ("parameters", Rule::Kept("updates to parameters are forbidden.")),
    ("parameters", Rule::Code(parameters)),
    ("reclaimPolicy", Rule::OrEmpty(&Rule::OneOf(&["Delete", "Retain"]))),
    ("reclaimPolicy", Rule::Kept("updates to reclaimPolicy are forbidden.")),
    ("volumeBindingMode", Rule::OneOf(&["Immediate", "WaitForFirstConsumer"])),
    ("volumeBindingMode", IMMUTABLE),
    ("allowedTopologies[].matchLabelExpressions[].key", Rule::Like(name::qualified_name)),
    ("allowedTopologies[].matchLabelExpressions[].values", Rule::Required("")),
    ("allowedTopologies[].matchLabelExpressions[].values", Rule::Unique("")),
    ("allowedTopologies[].matchLabelExpressions", Rule::Unique("key")),
    ("", Rule::Code(distinct_topologies)),
];

const DEPRECATED_TOPOLOGY_KEYS: &[Check] = &[(
    "allowedTopologies[].matchLabelExpressions[].key",
    Rule::Like(|key| deprecated(key).map(str::to_owned).into_iter().collect()),
)];

/// The maximum total size in bytes of a class's parameters, and of an attachment's metadata.
const MAX_SIZE: usize = 256 << 10;

fn parameters(all: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    const MAX_PARAMETERS: usize = 512;
    if all.len() > MAX_PARAMETERS {
        return errors.push(FieldError::too_long(path, MAX_PARAMETERS));
    }
    if all.contains_key("") {
        errors.push(FieldError::invalid(path, "", "field can not be empty."));
    }
    validate_total_size(all, path, errors);
}

fn validate_total_size(all: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    if all.keys().map(|key| key.len() + text(all, key).len()).sum::<usize>() > MAX_SIZE {
        errors.push(FieldError::too_long(path, MAX_SIZE));
    }
}

fn distinct_topologies(class: &Json, _: &Path, errors: &mut Vec<FieldError>) {
    // Kubernetes reports a term without labels as a duplicate too.
    let mut seen = HashSet::from([BTreeMap::new()]);
    for (i, term) in items(class, "allowedTopologies").into_iter().enumerate() {
        let labels = items(term, "matchLabelExpressions").into_iter();
        let labels: BTreeMap<&str, BTreeSet<&str>> =
            labels.map(|label| (text(label, "key"), texts(label, "values").into_iter().collect())).collect();
        if !seen.insert(labels) {
            let at = Path::new("allowedTopologies").index(i).child("matchLabelExpressions");
            errors.push(FieldError::duplicate(&at, ""));
        }
    }
}

fn provisioner(value: &str) -> Vec<String> {
    name::qualified_name(&value.to_lowercase())
}

const ATTRIBUTES_CLASS: &[Check] = &[
    ("driverName", Rule::Required("")),
    ("driverName", Rule::Like(provisioner)),
    ("driverName", Rule::Kept("updates to driverName are forbidden.")),
    ("parameters", Rule::Required("must contain at least one key/value pair")),
    ("parameters", Rule::Code(parameters)),
    ("parameters", Rule::Kept("updates to parameters are forbidden.")),
];

const CAPACITY: &[Check] = &[
    ("nodeTopology", Rule::Selector),
    ("nodeTopology", IMMUTABLE),
    ("storageClassName", Rule::Like(name::dns1123_subdomain)),
    ("storageClassName", IMMUTABLE),
    ("capacity", Rule::NotNegative),
];

fn deprecated_topology_warnings(capacity: &Object, _: Option<&Object>) -> Vec<String> {
    let mut found = rules::warnings(
        capacity,
        &[("nodeTopology.matchExpressions[].key", Rule::Like(volumes::deprecated_label_warning))],
    );
    for label in capacity.map_at("nodeTopology.matchLabels").into_iter().flat_map(Json::keys) {
        found.extend(deprecated(label).map(|why| format!("nodeTopology.matchLabels.{label}: {why}")));
    }
    found
}

fn token_warnings(driver: &Object, old: Option<&Object>) -> Vec<String> {
    const TOKENS: &str = "spec.tokenRequests";
    let changed = old.is_none_or(|old| !same(old.get(TOKENS), driver.get(TOKENS)));
    let exposed =
        !driver.list_at(TOKENS).is_empty() && driver.get("spec.serviceAccountTokenInSecrets").is_none();
    let why = "spec.serviceAccountTokenInSecrets: not set, so the driver gets its tokens in the volume context, which may be logged; set it to true if the driver can read them from the request's secrets";
    (changed && exposed).then(|| why.to_owned()).into_iter().collect()
}

const DRIVER: &[Check] = &[
    (
        "",
        Rule::Change(|new, old, errors| {
            errors.extend(immutable_as(new, old, "spec.attachRequired", "spec.attachedRequired"))
        }),
    ),
    ("spec.fsGroupPolicy", Rule::OneOf(&["File", "None", "ReadWriteOnceWithFSType"])),
    ("spec.volumeLifecycleModes", Rule::Each(&Rule::OneOf(&["Persistent", "Ephemeral"]))),
    ("spec.volumeLifecycleModes", IMMUTABLE),
    ("spec", Rule::Code(audiences)),
    (
        "spec.tokenRequests[].expirationSeconds",
        Rule::Within(600, i64::MAX, "may not specify a duration less than 10 minutes"),
    ),
    (
        "spec.tokenRequests[].expirationSeconds",
        Rule::Within(i64::MIN, 1 << 32, "may not specify a duration larger than 2^32 seconds"),
    ),
    (
        "spec.nodeAllocatableUpdatePeriodSeconds",
        Rule::Within(10, i64::MAX, "must be greater than or equal to 10 seconds"),
    ),
];

/// Token audiences must be unique, including the empty one, which means the API server.
/// `serviceAccountTokenInSecrets` requires token requests.
fn audiences(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let requests = spec.get("tokenRequests").and_then(Value::as_array).into_iter().flatten();
    let audiences: Vec<&str> = requests.filter_map(Value::as_object).map(|r| text(r, "audience")).collect();
    let in_secrets = spec.get("serviceAccountTokenInSecrets").filter(|value| !value.is_null());
    if let Some(value) = in_secrets.filter(|_| audiences.is_empty()) {
        let why = "serviceAccountTokenInSecrets is set but no tokenRequests are specified";
        errors.push(FieldError::invalid(&path.child("serviceAccountTokenInSecrets"), value.clone(), why));
    }
    let mut seen = HashSet::new();
    for (i, audience) in audiences.iter().enumerate().filter(|(_, audience)| !seen.insert(**audience)) {
        let path = path.child("tokenRequests").index(i).child("audience");
        errors.push(FieldError::duplicate(&path, *audience));
    }
}

const CSI_NODE: &[Check] = &[
    ("spec.drivers[].name", Rule::Required("")),
    ("spec.drivers[].name", Rule::AtMost(63)),
    ("spec.drivers[].name", Rule::Like(driver)),
    ("spec.drivers", Rule::Unique("name")),
    ("spec.drivers[].nodeID", Rule::Required("")),
    ("spec.drivers[].nodeID", Rule::Like(node_id)),
    ("spec.drivers[].allocatable.count", Rule::NotNegative),
    ("spec.drivers[]", Rule::Code(topology_keys)),
    ("", Rule::Change(validate_drivers_update)),
];

fn node_id(value: &str) -> Vec<String> {
    let long = value.len() > 256;
    long.then(|| "must be 256 characters or less".to_owned()).into_iter().collect()
}

fn topology_keys(driver: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let keys = texts(driver, "topologyKeys");
    let mut seen = HashSet::new();
    for key in &keys {
        if key.is_empty() {
            errors.push(FieldError::required(path, ""));
        }
        if !seen.insert(*key) {
            errors.push(FieldError::duplicate(path, *key));
        }
        let mistakes = name::qualified_name(key).into_iter();
        errors.extend(mistakes.map(|why| FieldError::invalid(path, *key, why)));
    }
}

/// A CSINode's driver entry can be added or removed, but only its `allocatable` may change.
fn validate_drivers_update(new: &Object, old: &Object, errors: &mut Vec<FieldError>) {
    let immutable_part = |driver: &Value| {
        let mut driver = driver.clone();
        driver.as_object_mut().map(|driver| driver.remove("allocatable"));
        driver
    };
    let before = by_field(old.list_at("spec.drivers"), "name");
    for driver in new.list_at("spec.drivers") {
        if before.get(&driver["name"]).is_some_and(|before| immutable_part(before) != immutable_part(driver))
        {
            let path = Path::new("spec").child("drivers");
            errors.push(FieldError::invalid(&path, driver.clone(), "field is immutable"));
        }
    }
}

const ATTACHMENT: &[Check] = &[
    ("spec.attacher", Rule::Required("")),
    ("spec.nodeName", Rule::Like(name::dns1123_subdomain)),
    ("spec.source", Rule::Code(validate_attachment_source)),
    (
        "",
        Rule::Create(|attachment, errors| {
            rules::check(&attachment.0, &Path::root(), ATTACHMENT_NAMES, errors)
        }),
    ),
    ("spec", IMMUTABLE),
];

const ATTACHMENT_NAMES: &[Check] = &[
    ("spec.attacher", Rule::AtMost(63)),
    ("spec.attacher", Rule::Like(driver)),
    ("spec.source.persistentVolumeName", Rule::Like(name::dns1123_subdomain)),
];

const ATTACHMENT_STATUS: &[Check] = &[
    ("status.attachmentMetadata", Rule::Code(validate_total_size)),
    ("status.attachError", Rule::All(VOLUME_ERROR)),
    ("status.detachError", Rule::All(VOLUME_ERROR)),
];

const VOLUME_ERROR: &[Check] = &[("message", Rule::AtMost(1024)), ("errorCode", Rule::Between(0, MAX))];

fn validate_attachment_source(source: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let why = "must specify exactly one of inlineVolumeSpec and persistentVolumeName";
    match (has(source, "inlineVolumeSpec"), has(source, "persistentVolumeName")) {
        (false, false) => errors.push(FieldError::required(path, why)),
        (true, true) => errors.push(FieldError::forbidden(path, why)),
        (true, false) => rules::check(
            source,
            path,
            &[("inlineVolumeSpec", Rule::Code(volumes::validate_inline_spec))],
            errors,
        ),
        (false, true) => {
            let rule = Rule::Required("must specify non empty persistentVolumeName");
            rules::check(source, path, &[("persistentVolumeName", rule)], errors);
        }
    }
}
