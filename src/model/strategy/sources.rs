//! Validation of volume sources, such as `hostPath`, `nfs` and `csi`. Pods and PersistentVolumes share these
//! rules, whose paths are relative to the map that contains the source.

use super::{
    rules::{Check, Rule, has, text, texts},
    values::{is, number},
};
use api::meta::{
    field::{FieldError, Path},
    name,
};
use serde_json::{Map, Value};

type Json = Map<String, Value>;

const HOST_PATH_TYPES: &[&str] =
    &["", "BlockDevice", "CharDevice", "Directory", "DirectoryOrCreate", "File", "FileOrCreate", "Socket"];
const PARTITION: Rule = Rule::Within(0, 255, "must be between 1 and 255, inclusive");

const GCE_DISK: &[Check] = &[("pdName", Rule::Required("")), ("partition", PARTITION)];

pub(super) const SOURCES: &[Check] = &[
    ("hostPath.path", Rule::Required("")),
    ("hostPath.path", Rule::Like(no_backsteps)),
    ("hostPath.type", Rule::OneOf(HOST_PATH_TYPES)),
    ("csi.driver", Rule::Required("")),
    ("csi.driver", Rule::AtMost(63)),
    ("csi.driver", Rule::Like(driver)),
    ("nfs.server", Rule::Required("")),
    ("nfs.path", Rule::Required("")),
    ("nfs.path", Rule::Like(absolute)),
    ("iscsi.targetPortal", Rule::Required("")),
    ("iscsi.iqn", Rule::Required("")),
    ("iscsi.iqn", Rule::Like(iscsi_name)),
    ("iscsi.initiatorName", Rule::As("initiatorname", &Rule::Like(iscsi_name))),
    ("iscsi.lun", Rule::Between(0, 255)),
    ("iscsi", Rule::Code(iscsi_secret)),
    ("fc", Rule::Code(fibre_channel)),
    ("cephfs.monitors", Rule::Required("")),
    ("rbd.monitors", Rule::Required("")),
    ("rbd.image", Rule::Required("")),
    ("glusterfs.endpoints", Rule::Required("")),
    ("glusterfs.path", Rule::Required("")),
    ("cinder.volumeID", Rule::Required("")),
    ("cinder.secretRef.name", Rule::Required("")),
    ("awsElasticBlockStore.volumeID", Rule::Required("")),
    ("awsElasticBlockStore.partition", PARTITION),
    ("gcePersistentDisk", Rule::As("persistentDisk", &Rule::All(GCE_DISK))),
    ("azureFile.secretName", Rule::Required("")),
    ("azureFile.shareName", Rule::Required("")),
    ("azureDisk.diskName", Rule::Required("")),
    ("azureDisk.diskURI", Rule::Required("")),
    ("azureDisk.cachingMode", Rule::OneOf(&["None", "ReadOnly", "ReadWrite"])),
    ("azureDisk.kind", Rule::OneOf(&["Dedicated", "Managed", "Shared"])),
    ("azureDisk", Rule::Code(azure_link)),
    ("vsphereVolume.volumePath", Rule::Required("")),
    ("photonPersistentDisk.pdID", Rule::Required("")),
    ("portworxVolume.volumeID", Rule::Required("")),
    ("scaleIO.gateway", Rule::Required("")),
    ("scaleIO.system", Rule::Required("")),
    ("scaleIO.volumeName", Rule::Required("")),
    ("storageos.volumeName", Rule::Required("")),
    ("storageos.volumeName", Rule::Like(name::dns1123_label)),
    ("storageos.volumeNamespace", Rule::Like(name::dns1123_label)),
    ("storageos.secretRef.name", Rule::Required("")),
    ("quobyte.registry", Rule::Required(PAIRS)),
    ("quobyte.registry", Rule::Like(pairs)),
    ("quobyte", Rule::Code(quobyte_tenant)),
    ("quobyte.volume", Rule::Required("")),
    ("flocker", Rule::Code(flocker)),
    ("flexVolume.driver", Rule::Required("")),
    ("flexVolume.options", Rule::Code(flex_options)),
];

/// Rejects a path that contains `..`.
pub(super) fn no_backsteps(value: &str) -> Vec<String> {
    let up = value.split('/').any(|part| part == "..");
    up.then(|| "must not contain '..'".to_owned()).into_iter().collect()
}

fn absolute(value: &str) -> Vec<String> {
    (!value.starts_with('/')).then(|| "must be an absolute path".to_owned()).into_iter().collect()
}

/// Validates the name of a CSI driver, ignoring case.
pub(super) fn driver(value: &str) -> Vec<String> {
    name::dns1123_subdomain(&value.to_lowercase())
}

/// The name of an iSCSI target or initiator: `iqn.2026-01.com.example:disk`, or a number after `eui.` or `naa.`.
fn iscsi_name(value: &str) -> Vec<String> {
    let letters =
        |text: &str, count: usize| text.len() == count && text.bytes().all(|b| b.is_ascii_alphanumeric());
    let qualified = |text: &str| {
        let (owner, disk) = text.split_once(':')?;
        let (date, domain) = owner.split_at_checked(8)?;
        let date = date
            .bytes()
            .zip("dddd-dd.".bytes())
            .all(|(b, form)| b == form || (form == b'd' && b.is_ascii_digit()));
        let plain = domain.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'.'));
        let odd = disk.chars().any(|c| c.is_whitespace() || ",;*&$|".contains(c));
        Some(date && plain && !domain.is_empty() && !odd && !disk.is_empty())
    };
    let good = match value.split_at_checked(4) {
        Some(("iqn.", rest)) => qualified(rest).unwrap_or(false),
        Some(("eui.", rest)) => letters(rest, 16),
        Some(("naa.", rest)) => letters(rest, 32),
        _ => false,
    };
    let known = ["iqn", "eui", "naa"].iter().any(|start| value.starts_with(start));
    match (good, known) {
        (true, _) => Vec::new(),
        (_, true) => vec!["must be valid format".to_owned()],
        _ => vec!["must be valid format starting with iqn, eui, or naa".to_owned()],
    }
}

fn iscsi_secret(iscsi: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let asks = is(iscsi, "chapAuthDiscovery") || is(iscsi, "chapAuthSession");
    if asks && !has(iscsi, "secretRef") {
        errors.push(FieldError::required(&path.child("secretRef"), ""));
    }
}

fn fibre_channel(disk: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let (targets, at) = (texts(disk, "targetWWNs"), path.child("targetWWNs"));
    match (targets.is_empty(), texts(disk, "wwids").is_empty()) {
        (true, true) => {
            let why = "must specify either targetWWNs or wwids, but not both";
            errors.push(FieldError::required(&at, why));
        }
        (false, false) => {
            let why = "targetWWNs and wwids can not be specified simultaneously";
            errors.push(FieldError::invalid(&at, targets.clone(), why));
        }
        _ => {}
    }
    match number(disk, "lun") {
        _ if targets.is_empty() => {}
        None => {
            let why = "lun is required if targetWWNs is specified";
            errors.push(FieldError::required(&path.child("lun"), why));
        }
        Some(0..=255) => {}
        Some(lun) => {
            let why = "must be between 0 and 255, inclusive";
            errors.push(FieldError::invalid(&path.child("lun"), lun, why));
        }
    }
}

/// Checks that an Azure disk's URI fits its `kind`: a resource ID for a managed disk, a blob URL otherwise.
fn azure_link(disk: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let (start, form) = match text(disk, "kind") {
        "Managed" => (
            "/subscriptions/",
            "/subscriptions/{sub-id}/resourcegroups/{group-name}/providers/microsoft.compute/disks/{disk-id}",
        ),
        _ => ("https://", "https://{account-name}.blob.core.windows.net/{container-name}/{disk-name}.vhd"),
    };
    let link = text(disk, "diskURI");
    if !link.starts_with(start) {
        errors.push(FieldError::not_supported(&path.child("diskURI"), link, &[form]));
    }
}

const PAIRS: &str = "must be a host:port pair or multiple pairs separated by commas";

fn pairs(value: &str) -> Vec<String> {
    let odd = |pair: &&str| {
        pair.rsplit_once(':').is_none_or(|(host, _)| host.contains(':') && !host.ends_with(']'))
    };
    value.split(',').filter(odd).map(|_| PAIRS.to_owned()).collect()
}

fn quobyte_tenant(volume: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    if text(volume, "tenant").len() > 64 && !text(volume, "registry").is_empty() {
        let why = "must be a UUID and may not exceed a length of 64 characters";
        errors.push(FieldError::required(&path.child("tenant"), why));
    }
}

fn flocker(volume: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let name = text(volume, "datasetName");
    match (name, text(volume, "datasetUUID")) {
        ("", "") => {
            errors.push(FieldError::required(path, "one of datasetName and datasetUUID is required"));
        }
        ("", _) | (_, "") => {}
        _ => {
            let why = "datasetName and datasetUUID can not be specified simultaneously";
            errors.push(FieldError::invalid(path, "resource", why));
        }
    }
    if name.contains('/') {
        errors.push(FieldError::invalid(&path.child("datasetName"), name, "must not contain '/'"));
    }
}

/// Rejects FlexVolume options in the namespaces that are reserved for the kubelet's own options.
fn flex_options(options: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    for key in options.keys() {
        let domain = format!(".{}", key.split('/').next().unwrap_or_default().to_lowercase());
        if [".kubernetes.io", ".k8s.io"].iter().any(|own| domain.ends_with(own)) {
            let why = "kubernetes.io and k8s.io namespaces are reserved";
            errors.push(FieldError::invalid(&path.key(key), key.as_str(), why));
        }
    }
}

/// Additional rules for the sources of PersistentVolumes: references to Secrets and Endpoints need a
/// namespace.
pub(super) const CLUSTER_WIDE: &[Check] = &[
    ("local.path", Rule::Required("")),
    ("local.path", Rule::Like(no_backsteps)),
    ("csi.volumeHandle", Rule::Required("")),
    ("csi.controllerPublishSecretRef", Rule::All(SECRET)),
    ("csi.controllerExpandSecretRef", Rule::All(SECRET)),
    ("csi.nodePublishSecretRef", Rule::All(SECRET)),
    ("csi.nodeExpandSecretRef", Rule::All(SECRET)),
    ("iscsi.secretRef.name", Rule::Required("")),
    ("azureFile", Rule::Code(azure_namespace)),
    ("cinder.secretRef.namespace", Rule::Required("")),
    ("storageos.secretRef.namespace", Rule::Required("")),
    ("glusterfs.endpointsNamespace", Rule::Like(name::dns1123_label)),
];

fn azure_namespace(file: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    if has(file, "secretNamespace") && text(file, "secretNamespace").is_empty() {
        errors.push(FieldError::required(&path.child("secretNamespace"), ""));
    }
}

const SECRET: &[Check] = &[
    ("name", Rule::Required("")),
    ("name", Rule::Like(name::dns1123_subdomain)),
    ("namespace", Rule::Required("")),
    ("namespace", Rule::Like(name::dns1123_label)),
];

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn names_of_iscsi() {
        let check = |name: &str, good: bool| assert_eq!(iscsi_name(name).is_empty(), good, "{name}");
        check("iqn.2015-02.example.com:test", true);
        check("iqn.2015-02.example.com:test:1", true);
        check("eui.0123456789abcdef", true);
        check("naa.60014055f3dd2cbc1a54b5a8d0f0a9c1", true);
        for bad in
            ["2015-02.example.com:x", "iqn.15-02.a:b", "iqn.2015-02.a", "iqn.2015-02.a:b;c", "eui.01", "iqn"]
        {
            check(bad, false);
        }
    }

    #[test]
    fn invalid_volume_sources_are_rejected() {
        let check = |source: serde_json::Value, expect: &[&str]| {
            let mut errors = Vec::new();
            super::super::rules::check(source.as_object().unwrap(), &Path::root(), SOURCES, &mut errors);
            let found: Vec<String> = errors.iter().map(ToString::to_string).collect();
            assert_eq!(found, expect, "{source}");
        };
        check(json!({"fc": {"targetWWNs": ["a"], "lun": 2}}), &[]);
        check(
            json!({"fc": {"targetWWNs": ["a"]}}),
            &["fc.lun: Required value: lun is required if targetWWNs is specified"],
        );
        check(
            json!({"iscsi": {"targetPortal": "a", "iqn": "iqn.2015-02.a:b", "chapAuthSession": true}}),
            &["iscsi.secretRef: Required value"],
        );
        check(json!({"azureDisk": {"diskName": "a", "diskURI": "https://a", "kind": "Shared"}}), &[]);
        check(
            json!({"flexVolume": {"driver": "a/b", "options": {"x.kubernetes.io/y": "z"}}}),
            &[
                r#"flexVolume.options[x.kubernetes.io/y]: Invalid value: "x.kubernetes.io/y": kubernetes.io and k8s.io namespaces are reserved"#,
            ],
        );
        check(json!({"quobyte": {"registry": "a:1,b:2", "volume": "v"}}), &[]);
    }
}
