//! The objects that a pod refers to, such as Secrets, ConfigMaps and claims. These are the edges of the Node
//! authorizer's graph; NodeRestriction forbids them in mirror pods.

use api::Object;
use serde_json::Value;

/// The kinds a pod can refer to by name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReferenceKind {
    Secret,
    ConfigMap,
    Claim,
    ServiceAccount,
    ResourceClaim,
}

const CONTAINERS: [&str; 3] = ["spec.containers", "spec.initContainers", "spec.ephemeralContainers"];

/// Volume sources that name a Secret, with the path to the name.
const SECRET_VOLUMES: &[(&str, &[&str])] = &[
    ("secret", &["secretName"]),
    ("azureFile", &["secretName"]),
    ("cephfs", &["secretRef", "name"]),
    ("cinder", &["secretRef", "name"]),
    ("flexVolume", &["secretRef", "name"]),
    ("iscsi", &["secretRef", "name"]),
    ("rbd", &["secretRef", "name"]),
    ("scaleIO", &["secretRef", "name"]),
    ("storageos", &["secretRef", "name"]),
    ("csi", &["nodePublishSecretRef", "name"]),
];

/// The objects that a pod lets its node read.
#[derive(Debug)]
pub(crate) struct References {
    pub(crate) namespace: Box<str>,
    all: Box<[(ReferenceKind, Box<str>)]>,
}

impl References {
    /// A mirror pod has none, because the node creates it itself.
    pub(crate) fn of(pod: &Object) -> Self {
        let mut all = Vec::new();
        if pod.annotation("kubernetes.io/config.mirror").is_none() {
            visit(pod, &mut |kind, name| all.push((kind, Box::<str>::from(name))));
        }
        Self { namespace: pod.namespace().into(), all: all.into() }
    }

    pub(crate) fn names(&self, kind: ReferenceKind) -> impl Iterator<Item = &str> {
        self.all.iter().filter(move |(of, _)| *of == kind).map(|(_, name)| &**name)
    }
}

/// The kind of the pod's first reference to any object, including its service account.
pub(crate) fn refers_to_something(pod: &Object) -> Option<ReferenceKind> {
    let mut first = None;
    visit(pod, &mut |kind, _| first = first.or(Some(kind)));
    first
}

/// Names of the claims of the pod, generic ephemeral volumes included.
pub(crate) fn claims(pod: &Object) -> Vec<String> {
    let mut claims = Vec::new();
    visit(pod, &mut |kind, name| {
        if kind == ReferenceKind::Claim {
            claims.push(name.to_owned());
        }
    });
    claims
}

/// Calls `found` with the kind and the name of each object that the pod refers to.
pub(crate) fn visit(pod: &Object, found: &mut dyn FnMut(ReferenceKind, &str)) {
    let mut named = |kind: ReferenceKind, name: &str| {
        if !name.is_empty() {
            found(kind, name);
        }
    };
    named(ReferenceKind::ServiceAccount, pod.str_at("spec.serviceAccountName"));
    for secret in pod.list_at("spec.imagePullSecrets") {
        named(ReferenceKind::Secret, text(secret, &["name"]));
    }
    for container in CONTAINERS.iter().flat_map(|path| pod.list_at(path)) {
        visit_container(container, &mut named);
    }
    for volume in pod.list_at("spec.volumes") {
        visit_volume(pod.name(), volume, &mut named);
    }
    for claim in pod.list_at("status.resourceClaimStatuses") {
        named(ReferenceKind::ResourceClaim, text(claim, &["resourceClaimName"]));
    }
    for claim in pod.list_at("spec.resourceClaims") {
        named(ReferenceKind::ResourceClaim, text(claim, &["resourceClaimName"]));
    }
}

fn visit_container(container: &Value, named: &mut dyn FnMut(ReferenceKind, &str)) {
    for source in list(container, "envFrom") {
        named(ReferenceKind::Secret, text(source, &["secretRef", "name"]));
        named(ReferenceKind::ConfigMap, text(source, &["configMapRef", "name"]));
    }
    for variable in list(container, "env") {
        named(ReferenceKind::Secret, text(variable, &["valueFrom", "secretKeyRef", "name"]));
        named(ReferenceKind::ConfigMap, text(variable, &["valueFrom", "configMapKeyRef", "name"]));
    }
}

fn visit_volume(pod: &str, volume: &Value, named: &mut dyn FnMut(ReferenceKind, &str)) {
    for (kind, path) in SECRET_VOLUMES {
        if let Some(source) = volume.get(kind) {
            named(ReferenceKind::Secret, text(source, path));
        }
    }
    named(ReferenceKind::ConfigMap, text(volume, &["configMap", "name"]));
    named(ReferenceKind::Claim, text(volume, &["persistentVolumeClaim", "claimName"]));
    if volume.get("ephemeral").is_some_and(|source| !source.is_null()) {
        named(ReferenceKind::Claim, &format!("{pod}-{}", text(volume, &["name"])));
    }
    for source in volume.get("projected").map_or(&[][..], |projected| list(projected, "sources")) {
        named(ReferenceKind::Secret, text(source, &["secret", "name"]));
        named(ReferenceKind::ConfigMap, text(source, &["configMap", "name"]));
    }
}

fn list<'a>(value: &'a Value, field: &str) -> &'a [Value] {
    value.get(field).and_then(Value::as_array).map_or(&[], Vec::as_slice)
}

fn text<'a>(value: &'a Value, path: &[&str]) -> &'a str {
    path.iter().try_fold(value, |value, field| value.get(field)).and_then(Value::as_str).unwrap_or_default()
}

/// The fields of a PersistentVolume that refer to a Secret which the kubelet needs. The flag says whether the
/// Secret's namespace defaults to the claim's. `controllerPublishSecretRef` and `controllerExpandSecretRef`
/// are left out, because only the CSI driver's controller uses them.
const VOLUME_SECRETS: &[(&str, bool)] = &[
    ("spec.cephfs.secretRef", true),
    ("spec.cinder.secretRef", false),
    ("spec.csi.nodeExpandSecretRef", false),
    ("spec.csi.nodePublishSecretRef", false),
    ("spec.csi.nodeStageSecretRef", false),
    ("spec.flexVolume.secretRef", true),
    ("spec.iscsi.secretRef", true),
    ("spec.rbd.secretRef", true),
    ("spec.scaleIO.secretRef", true),
    ("spec.storageos.secretRef", false),
];

/// Whether a kubelet needs this Secret to mount a PersistentVolume.
pub(crate) fn volume_needs(volume: &Object, namespace: &str, name: &str) -> bool {
    let references = VOLUME_SECRETS.iter().filter_map(|(path, has_default)| {
        let secret = volume.get(path)?;
        Some((text(secret, &["namespace"]), text(secret, &["name"]), *has_default))
    });
    let azure =
        (volume.str_at("spec.azureFile.secretNamespace"), volume.str_at("spec.azureFile.secretName"), true);
    references.chain([azure]).any(|(own, secret, has_default)| {
        let own = if own.is_empty() && has_default { volume.str_at("spec.claimRef.namespace") } else { own };
        !own.is_empty() && own == namespace && secret == name
    })
}
