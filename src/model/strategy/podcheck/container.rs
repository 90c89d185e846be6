//! Validation of regular, init and ephemeral containers: the common rules, and the fields that each type
//! forbids.

use super::{
    environment, mounts, probe, resources, security,
    spec::{Json, SpecOwner, containers},
};
use crate::{
    rules::{Check, Rule, check, has, is_empty, text},
    values::{by_name, is, items, list, number},
};
use api::{
    meta::{
        field::{FieldError, Path},
        name,
    },
    schema::defaults::pod::CONTAINERS,
};
use std::collections::{HashMap, HashSet};

const CONTAINER: &[Check] = &[
    ("name", Rule::Required("")),
    ("name", Rule::Like(name::dns1123_label)),
    ("image", Rule::Required("")),
    ("imagePullPolicy", Rule::OneOf(&["Always", "IfNotPresent", "Never"])),
    ("terminationMessagePolicy", Rule::OneOf(&["File", "FallbackToLogsOnError"])),
    ("ports[].name", Rule::Like(name::port_name)),
    ("ports[].containerPort", Rule::Required("")),
    ("ports[].containerPort", Rule::Port),
    ("ports[].hostPort", Rule::Port),
    ("ports[].protocol", Rule::OneOf(&["SCTP", "TCP", "UDP"])),
];

/// Fields that an ephemeral container may not have, because it is not part of the pod's workload.
const NOT_EPHEMERAL: [&str; 9] = [
    "ports",
    "resources",
    "livenessProbe",
    "readinessProbe",
    "startupProbe",
    "lifecycle",
    "resizePolicy",
    "restartPolicy",
    "restartPolicyRules",
];

pub(super) fn validate(
    spec: &Json,
    volumes: &HashMap<&str, &str>,
    path: &Path,
    owner: SpecOwner,
    errors: &mut Vec<FieldError>,
) {
    if items(spec, "containers").is_empty() {
        errors.push(FieldError::required(&path.child("containers"), ""));
    }
    if owner == SpecOwner::Template && !items(spec, "ephemeralContainers").is_empty() {
        let why = "ephemeral containers not allowed in pod template";
        errors.push(FieldError::forbidden(&path.child("ephemeralContainers"), why));
    }
    let grace = number(spec, "terminationGracePeriodSeconds");
    let claims = resources::Claims::of(spec);
    let sources = by_name(spec, "volumes");
    let others = ["containers", "initContainers"].into_iter().flat_map(|field| list(spec, field));
    let targets: HashSet<&str> = others.filter_map(|other| other["name"].as_str()).collect();
    for (field, at, container) in containers(spec, path) {
        check(container, &at, CONTAINER, errors);
        let image = text(container, "image");
        if (owner == SpecOwner::Pod || field == "ephemeralContainers") && image.trim() != image {
            let why = "must not have leading or trailing whitespace";
            errors.push(FieldError::invalid(&at.child("image"), image, why));
        }
        validate_ports(container, &at.child("ports"), errors);
        environment::validate(container, &sources, &at, errors);
        mounts::validate(container, volumes, &at, errors);
        resources::validate_container(spec, &claims, container, &at, errors);
        security::validate_container(spec, container, &at.child("securityContext"), errors);
        match field {
            "ephemeralContainers" => validate_ephemeral(&targets, container, &at, errors),
            "initContainers" if text(container, "restartPolicy") != "Always" => {
                probe::validate_restarts(container, &at, errors);
                validate_init(container, &at, errors);
            }
            "initContainers" => {
                if !items(container, "restartPolicyRules").is_empty() {
                    let why =
                        "restartPolicyRules are not allowed for init containers with restart policy Always";
                    errors.push(FieldError::forbidden(&at.child("restartPolicyRules"), why));
                }
                probe::validate(container, grace, &at, errors);
            }
            _ => {
                probe::validate_restarts(container, &at, errors);
                probe::validate(container, grace, &at, errors);
            }
        }
    }
    validate_names(spec, path, errors);
    validate_host_ports(spec, path, owner, errors);
}

fn validate_names(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let mut names = HashSet::new();
    // A duplicate name is reported on the list that comes later in this order.
    for field in [CONTAINERS[1], CONTAINERS[0], CONTAINERS[2]] {
        for (i, container) in items(spec, field).into_iter().enumerate() {
            let name = text(container, "name");
            if !names.insert(name) {
                errors.push(FieldError::duplicate(&path.child(field).index(i).child("name"), name));
            }
        }
    }
}

fn validate_ports(container: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let mut names = HashSet::new();
    for (i, port) in items(container, "ports").into_iter().enumerate() {
        let name = text(port, "name");
        if !name.is_empty() && !names.insert(name) {
            errors.push(FieldError::duplicate(&path.index(i).child("name"), name));
        }
    }
}

/// Host ports must be unique across containers. Init containers run one at a time, so each is checked alone.
fn validate_host_ports(spec: &Json, path: &Path, owner: SpecOwner, errors: &mut Vec<FieldError>) {
    for field in ["containers", "initContainers"] {
        let mut taken = HashSet::new();
        for (i, container) in items(spec, field).into_iter().enumerate() {
            if field == "initContainers" {
                taken.clear();
            }
            for (j, port) in items(container, "ports").into_iter().enumerate() {
                // Kubernetes reports each init container as the first one.
                let i = if field == "containers" { i } else { 0 };
                let at = || path.child(field).index(i).child("ports").index(j).child("hostPort");
                let (inside, outside) =
                    (number(port, "containerPort").unwrap_or(0), number(port, "hostPort").unwrap_or(0));
                let given = owner == SpecOwner::Pod || outside != 0;
                if field == "containers" && is(spec, "hostNetwork") && given && inside != outside {
                    let why = "must match `containerPort` when `hostNetwork` is true";
                    errors.push(FieldError::invalid(&at(), outside, why));
                }
                let key = || format!("{}/{}/{outside}", text(port, "protocol"), text(port, "hostIP"));
                if outside != 0 && !taken.insert(key()) {
                    errors.push(FieldError::duplicate(&at(), key()));
                }
            }
        }
    }
}

fn validate_init(container: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    for field in ["lifecycle", "livenessProbe", "readinessProbe", "startupProbe"] {
        if has(container, field) {
            let why = "may not be set for init containers without restartPolicy=Always";
            errors.push(FieldError::forbidden(&path.child(field), why));
        }
    }
}

fn validate_ephemeral(targets: &HashSet<&str>, container: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    const WHY: &str = "cannot be set for an Ephemeral Container";
    let set = |field: &str| has(container, field) && (field != "resources" || !is_empty(&container[field]));
    for field in NOT_EPHEMERAL.into_iter().filter(|field| set(field)) {
        errors.push(FieldError::forbidden(&path.child(field), WHY));
    }
    for (i, mount) in items(container, "volumeMounts").into_iter().enumerate() {
        for field in ["subPath", "subPathExpr"].into_iter().filter(|field| !text(mount, field).is_empty()) {
            errors.push(FieldError::forbidden(&path.child("volumeMounts").index(i).child(field), WHY));
        }
    }
    let target = text(container, "targetContainerName");
    if !target.is_empty() && !targets.contains(target) {
        errors.push(FieldError::not_found(&path.child("targetContainerName"), target));
    }
}
