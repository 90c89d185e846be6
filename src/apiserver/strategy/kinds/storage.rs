//! The kinds of `storage.k8s.io`, such as StorageClass, CSIDriver, CSINode and VolumeAttachment.

use crate::strategy::{
    rules::{Check, IMMUTABLE, Rule, has, text, texts},
    simple::{Kind, PLAIN, Simple},
    sources::driver,
    values::by_field,
};
use api::{
    Object,
    meta::{
        field::{FieldError, Path},
        name,
    },
};
use serde_json::{Map, Value};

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
            ..PLAIN
        },
    ),
    (GROUP, "CSINode", Simple { rules: NODE, ..PLAIN }),
    (GROUP, "CSIStorageCapacity", Simple { rules: CAPACITY, ..PLAIN }),
    (
        GROUP,
        "StorageClass",
        Simple {
            defaults: &[("reclaimPolicy", "\"Delete\""), ("volumeBindingMode", "\"Immediate\"")],
            rules: CLASS,
            ..PLAIN
        },
    ),
    (GROUP, "VolumeAttachment", Simple { status: true, rules: ATTACHMENT, ..PLAIN }),
    (GROUP, "VolumeAttributesClass", Simple { rules: ATTRIBUTES, ..PLAIN }),
];

const CLASS: &[Check] = &[
    ("provisioner", Rule::Required("")),
    ("provisioner", Rule::Like(provisioner)),
    ("provisioner", Rule::Kept("updates to provisioner are forbidden.")),
    ("parameters", Rule::Kept("updates to parameters are forbidden.")),
    ("reclaimPolicy", Rule::OneOf(&["Delete", "Retain"])),
    ("reclaimPolicy", Rule::Kept("updates to reclaimPolicy are forbidden.")),
    ("volumeBindingMode", Rule::OneOf(&["Immediate", "WaitForFirstConsumer"])),
    ("volumeBindingMode", IMMUTABLE),
    ("allowedTopologies[].matchLabelExpressions[].key", Rule::Like(name::qualified_name)),
    ("allowedTopologies[].matchLabelExpressions[].values", Rule::Required("")),
    ("allowedTopologies[].matchLabelExpressions[].values", Rule::Unique("")),
    ("allowedTopologies[].matchLabelExpressions", Rule::Unique("key")),
];

fn provisioner(value: &str) -> Vec<String> {
    name::qualified_name(&value.to_lowercase())
}

const ATTRIBUTES: &[Check] = &[
    ("driverName", Rule::Required("")),
    ("driverName", Rule::Like(provisioner)),
    ("driverName", Rule::Kept("updates to driverName are forbidden.")),
    ("parameters", Rule::Required("must contain at least one key/value pair")),
    ("parameters", Rule::Kept("updates to parameters are forbidden.")),
];

const CAPACITY: &[Check] = &[
    ("nodeTopology", Rule::Selector),
    ("nodeTopology", IMMUTABLE),
    ("storageClassName", Rule::Required("")),
    ("storageClassName", Rule::Like(name::dns1123_subdomain)),
    ("storageClassName", IMMUTABLE),
    ("capacity", Rule::NotNegative),
];

const DRIVER: &[Check] = &[
    ("spec.attachRequired", IMMUTABLE),
    ("spec.fsGroupPolicy", Rule::OneOf(&["File", "None", "ReadWriteOnceWithFSType"])),
    ("spec.volumeLifecycleModes[]", Rule::OneOf(&["Persistent", "Ephemeral"])),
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
    for (i, audience) in
        audiences.iter().enumerate().filter(|(i, audience)| audiences[..*i].contains(audience))
    {
        let path = path.child("tokenRequests").index(i).child("audience");
        errors.push(FieldError::duplicate(&path, *audience));
    }
}

const NODE: &[Check] = &[
    ("spec.drivers[].name", Rule::Required("")),
    ("spec.drivers[].name", Rule::AtMost(63)),
    ("spec.drivers[].name", Rule::Like(driver)),
    ("spec.drivers", Rule::Unique("name")),
    ("spec.drivers[].nodeID", Rule::Required("")),
    ("spec.drivers[].nodeID", Rule::Like(node_id)),
    ("spec.drivers[].allocatable.count", Rule::NotNegative),
    ("spec.drivers[]", Rule::Code(topology_keys)),
    ("", Rule::Change(drivers_stay)),
];

fn node_id(value: &str) -> Vec<String> {
    let long = value.len() > 256;
    long.then(|| "must be 256 characters or less".to_owned()).into_iter().collect()
}

fn topology_keys(driver: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let keys = texts(driver, "topologyKeys");
    for (i, key) in keys.iter().enumerate() {
        if keys[..i].contains(key) {
            errors.push(FieldError::duplicate(path, *key));
        }
        let mistakes = name::qualified_name(key).into_iter();
        errors.extend(mistakes.map(|why| FieldError::invalid(path, *key, why)));
    }
}

/// A CSINode's driver entry can be added or removed, but only its `allocatable` may change.
fn drivers_stay(new: &Object, old: &Object, errors: &mut Vec<FieldError>) {
    let fixed = |driver: &Value| {
        let mut driver = driver.clone();
        driver.as_object_mut().map(|driver| driver.remove("allocatable"));
        driver
    };
    let before = by_field(old.list_at("spec.drivers"), "name");
    for driver in new.list_at("spec.drivers") {
        if before.get(&driver["name"]).is_some_and(|before| fixed(before) != fixed(driver)) {
            let path = Path::new("spec").child("drivers");
            errors.push(FieldError::invalid(&path, driver.clone(), "field is immutable"));
        }
    }
}

const ATTACHMENT: &[Check] = &[
    ("spec.attacher", Rule::Required("")),
    ("spec.attacher", Rule::AtMost(63)),
    ("spec.attacher", Rule::Like(driver)),
    ("spec.nodeName", Rule::Required("")),
    ("spec.nodeName", Rule::Like(name::dns1123_subdomain)),
    ("spec.source", Rule::Code(one_volume)),
    ("spec.source.persistentVolumeName", Rule::Like(name::dns1123_subdomain)),
    ("spec", IMMUTABLE),
];

fn one_volume(source: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let why = "must specify exactly one of inlineVolumeSpec and persistentVolumeName";
    match (has(source, "inlineVolumeSpec"), has(source, "persistentVolumeName")) {
        (false, false) => errors.push(FieldError::required(path, why)),
        (true, true) => errors.push(FieldError::forbidden(path, why)),
        _ => {}
    }
}
