//! Validation of a pod's volumes: exactly one source each, and the rules for sources that only pods have.

use super::{
    environment,
    spec::{Json, SpecOwner, validate_format},
};
use crate::{
    claim_spec::CLAIM_SPEC,
    kinds::{certificates::signer, pod_certificates::SIGNING},
    meta,
    rules::{Check, Rule, check, has, quantity, text},
    sources::{SOURCES, no_backsteps},
    values::{items, map},
};
use api::{
    Object,
    meta::{
        field::{FieldError, Path},
        name,
    },
};
use std::collections::{HashMap, HashSet};

/// The mode of a file.
const MODE: Rule = Rule::Within(0, 0o777, "must be a number between 0 and 0777 (octal), both inclusive");

/// The volume sources in Kubernetes' order. Only the first source of a volume is checked.
const KINDS: &str = "emptyDir hostPath gitRepo gcePersistentDisk awsElasticBlockStore secret nfs iscsi glusterfs \
    flocker persistentVolumeClaim rbd cinder cephfs quobyte downwardAPI fc flexVolume configMap azureFile \
    vsphereVolume photonPersistentDisk portworxVolume azureDisk storageos projected scaleIO csi ephemeral image";

const NAME: &[Check] = &[("name", Rule::Required("")), ("name", Rule::Like(name::dns1123_label))];

const ROWS: &[Check] = &[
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
    ("projected.sources[].clusterTrustBundle", Rule::All(TRUST_BUNDLE)),
    ("projected.sources[].podCertificate", Rule::All(POD_CERTIFICATE)),
    ("persistentVolumeClaim.claimName", Rule::Required("")),
    ("csi.nodePublishSecretRef.name", Rule::Required("")),
    ("ephemeral.volumeClaimTemplate", Rule::Given("")),
    ("ephemeral.volumeClaimTemplate.metadata", Rule::Code(validate_claim_metadata)),
    ("ephemeral.volumeClaimTemplate.spec", Rule::All(CLAIM_SPEC)),
    ("image.pullPolicy", Rule::OneOf(&["Always", "IfNotPresent", "Never"])),
    ("gitRepo.repository", Rule::Required("")),
    ("gitRepo.directory", Rule::Like(descending)),
];

const TRUST_BUNDLE: &[Check] = &[
    ("path", Rule::Required("")),
    ("path", Rule::Like(file_name)),
    ("signerName", Rule::Like(signer)),
    ("labelSelector", Rule::Selector),
    ("", Rule::Code(validate_bundle_choice)),
];

const POD_CERTIFICATE: &[Check] = &[
    ("keyType", Rule::OneOf(&["RSA3072", "RSA4096", "ECDSAP256", "ECDSAP384", "ECDSAP521", "ED25519"])),
    ("credentialBundlePath", Rule::Like(file_name)),
    ("keyPath", Rule::Like(file_name)),
    ("certificateChainPath", Rule::Like(file_name)),
    ("", Rule::Code(validate_certificate_source)),
];

/// The fields of projected sources that are the path of one file.
const SINGLE_FILES: [(&str, &str); 4] = [
    ("clusterTrustBundle", "path"),
    ("podCertificate", "credentialBundlePath"),
    ("podCertificate", "keyPath"),
    ("podCertificate", "certificateChainPath"),
];

/// Checks the volumes, and returns the names of the valid ones with the kind of their source.
pub(super) fn validate<'a>(
    spec: &'a Json,
    path: &Path,
    owner: SpecOwner,
    errors: &mut Vec<FieldError>,
) -> HashMap<&'a str, &'a str> {
    let mut volumes = HashMap::new();
    for (i, volume) in items(spec, "volumes").into_iter().enumerate() {
        let (at, name, before) = (path.index(i), text(volume, "name"), errors.len());
        let kinds: Vec<&str> = KINDS.split(' ').filter(|kind| has(volume, kind)).collect();
        let (kind, others) = kinds.split_first().unwrap_or((&"", &[]));
        if others.is_empty() {
            validate_source(volume, &at, owner, errors);
        } else {
            let mut first = volume.clone();
            first.retain(|field, _| !others.contains(&field.as_str()));
            validate_source(&first, &at, owner, errors);
        }
        for other in others {
            let shown = match *other {
                "cephfs" => "cephFS",
                "downwardAPI" => "downwarAPI",
                other => other,
            };
            errors.push(FieldError::forbidden(&at.child(shown), "may not specify more than 1 volume type"));
        }
        let portal = map(volume, "iscsi").filter(|iscsi| has(iscsi, "initiatorName"));
        if portal.is_some_and(|iscsi| name.len() + 1 + text(iscsi, "targetPortal").len() > 64) {
            let why = "Total length of <volume name>:<iscsi.targetPortal> must be under 64 characters if iscsi.initiatorName is specified.";
            errors.push(FieldError::invalid(&at.child("name"), name, why));
        }
        check(volume, &at, NAME, errors);
        if volumes.contains_key(name) {
            errors.push(FieldError::duplicate(&at.child("name"), name));
        }
        if errors.len() == before {
            volumes.insert(name, *kind);
        }
    }
    volumes
}

fn validate_source(volume: &Json, at: &Path, owner: SpecOwner, errors: &mut Vec<FieldError>) {
    check(volume, at, ROWS, errors);
    check(volume, at, SOURCES, errors);
    let image = map(volume, "image").filter(|_| owner == SpecOwner::Pod);
    if image.is_some_and(|image| text(image, "reference").is_empty()) {
        errors.push(FieldError::required(&at.child("image").child("reference"), ""));
    }
    let limit = map(volume, "emptyDir").and_then(|dir| quantity(dir.get("sizeLimit")?));
    if limit.is_some_and(|limit| limit.sign() < 0) {
        let why = "SizeLimit field must be a valid resource quantity";
        errors.push(FieldError::forbidden(&at.child("emptyDir").child("sizeLimit"), why));
    }
    let secret = map(volume, "csi").and_then(|csi| map(csi, "nodePublishSecretRef"));
    if let Some(name) = secret.map(|secret| text(secret, "name")).filter(|name| !name.is_empty()) {
        validate_format(name, name::dns1123_subdomain, &at.child("csi").child("name"), errors);
    }
    if let Some(source) = map(volume, "downwardAPI") {
        validate_files(source, &at.child("downwardAPI"), errors);
    }
    if let Some(projected) = map(volume, "projected") {
        validate_projected(projected, &at.child("projected"), errors);
    }
}

/// The claim of an ephemeral volume may have only labels and annotations.
fn validate_claim_metadata(metadata: &Json, at: &Path, errors: &mut Vec<FieldError>) {
    errors.extend(meta::annotations(map(metadata, "annotations"), &at.child("annotations")));
    errors.extend(meta::labels(map(metadata, "labels"), &at.child("labels")));
    for field in metadata.keys().filter(|field| has(metadata, field)) {
        let shown = match field.as_str() {
            "labels" | "annotations" => continue,
            "uid" => "uID",
            other => other,
        };
        errors.push(FieldError::forbidden(&at.child(shown), "cannot be set"));
    }
}

/// Validates the volumes of a Pod against its name and service account, which a template does not have yet.
pub(crate) fn validate_of_pod(pod: &Object, spec: &Json, errors: &mut Vec<FieldError>) {
    let volumes = items(spec, "volumes");
    let claim_of = |volume: &Json| {
        let named = has(volume, "ephemeral") && !pod.name().is_empty() && !text(volume, "name").is_empty();
        named.then(|| format!("{}-{}", pod.name(), text(volume, "name")))
    };
    let created: HashSet<String> = volumes.iter().copied().filter_map(claim_of).collect();
    for (i, volume) in volumes.into_iter().enumerate() {
        let at = Path::new("spec.volumes").index(i);
        if let Some(claim) = claim_of(volume) {
            for why in name::dns1123_subdomain(&claim) {
                let why = format!("PVC name {claim:?}: {why}");
                errors.push(FieldError::invalid(&at.child("name"), text(volume, "name"), why));
            }
        }
        let claim = map(volume, "persistentVolumeClaim").map_or("", |claim| text(claim, "claimName"));
        if created.contains(claim) {
            let why = "must not reference a PVC that gets created for an ephemeral volume";
            errors.push(FieldError::invalid(&at.child("persistentVolumeClaim.claimName"), claim, why));
        }
        let projected = map(volume, "projected").filter(|_| text(spec, "serviceAccountName").is_empty());
        for (i, source) in projected.into_iter().flat_map(|all| items(all, "sources")).enumerate() {
            if has(source, "serviceAccountToken") {
                let at = at.child("projected.sources").index(i).child("serviceAccountToken");
                errors.push(FieldError::forbidden(
                    &at,
                    "must not be specified when serviceAccountName is not set",
                ));
            }
        }
    }
}

/// The path of a file in a volume.
const FILE: &[Check] = &[("path", Rule::Required("")), ("path", Rule::Like(file_name))];

/// Validates the files of a downward API volume.
fn validate_files(source: &Json, at: &Path, errors: &mut Vec<FieldError>) {
    for file in items(source, "items") {
        check(file, at, FILE, errors);
        match (map(file, "fieldRef"), map(file, "resourceFieldRef")) {
            (Some(field), resource) => {
                environment::validate_field(field, environment::FILES, &at.child("fieldRef"), errors);
                let why = "fieldRef and resourceFieldRef can not be specified simultaneously";
                errors.extend(resource.map(|_| FieldError::invalid(at, "resource", why)));
            }
            (None, Some(resource)) => {
                environment::validate_resource(resource, true, &at.child("resourceFieldRef"), errors);
            }
            (None, None) => {
                errors.push(FieldError::required(at, "one of fieldRef and resourceFieldRef is required"));
            }
        }
        check(file, at, &[("mode", MODE)], errors);
    }
}

fn validate_projected(projected: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    const LIFETIME: &[Check] = &[
        ("expirationSeconds", Rule::Within(600, i64::MAX, "may not specify a duration less than 10 minutes")),
        (
            "expirationSeconds",
            Rule::Within(i64::MIN, 1 << 32, "may not specify a duration larger than 2^32 seconds"),
        ),
    ];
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
            check(token, &at.child("serviceAccountToken"), LIFETIME, errors);
            check(token, path, FILE, errors);
        }
        for file in SINGLE_FILES.iter().filter_map(|(kind, field)| map(source, kind)?.get(*field)?.as_str()) {
            if !file.is_empty() && !paths.insert(file) {
                errors.push(FieldError::invalid(path, file, "conflicting duplicate paths"));
            }
        }
        for kind in ["secret", "configMap", "downwardAPI"] {
            let Some(files) = map(source, kind) else { continue };
            for file in items(files, "items").into_iter().map(|file| text(file, "path")) {
                if !file.is_empty() && !paths.insert(file) {
                    let shown = if kind == "downwardAPI" { file } else { text(files, "name") };
                    errors.push(FieldError::invalid(path, shown, "conflicting duplicate paths"));
                }
            }
        }
    }
}

fn validate_bundle_choice(source: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    match (has(source, "name"), has(source, "signerName")) {
        (true, true) => {
            errors.push(FieldError::forbidden(path, "only one of name and signerName may be used"))
        }
        (false, false) => {
            errors.push(FieldError::required(path, "either name or signerName must be specified"))
        }
        (true, false) if text(source, "name").is_empty() => {
            errors.push(FieldError::required(&path.child("name"), ""))
        }
        (true, false) if has(source, "labelSelector") => {
            errors.push(FieldError::forbidden(
                &path.child("labelSelector"),
                "must be unset if name is specified",
            ));
        }
        _ => {}
    }
}

fn validate_certificate_source(source: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    check(source, path, SIGNING, errors);
    if SINGLE_FILES.iter().all(|(_, field)| !has(source, field)) {
        let why = "specify at least one of credentialBundlePath, keyPath and certificateChainPath";
        errors.push(FieldError::required(path, why));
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
    if value.starts_with("..") && !value.starts_with("../") {
        errors.push("must not start with '..'".to_owned());
    }
    errors
}
