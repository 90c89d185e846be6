//! One manifest of a static pod: its encodings, its syntax, and the rules that it must follow.

use api::{Catalog, Resource, schema::defaults::pod::default_pod};
use k8s_openapi::api::core::v1::{Pod, PodSpec, PodStatus, Toleration};
use kube::api::ObjectMeta;
use meta::{Object, field};
use serde_json::Value;
use serde_saphyr::options::DuplicateKeyPolicy;

use crate::podspec::{init_containers, spec};

/// The annotation for a pod's source, which tools use to recognize static pods.
const SOURCE_ANNOTATION: &str = "kubernetes.io/config.source";
const SEEN_ANNOTATION: &str = "kubernetes.io/config.seen";
/// The annotation for the manifest's hash, which is also the pod's UID.
pub(super) const HASH_ANNOTATION: &str = "kubernetes.io/config.hash";

/// A parsed manifest.
pub(super) struct Manifest {
    /// The pod with the defaults that its mirror gets from the API server, and without its UID.
    pod: Pod,
    /// The pod in a form that does not depend on how the manifest is written.
    canonical: Object,
    /// The reason why the pod must not start.
    pub(super) violation: Option<String>,
    /// The paths of the fields that a pod does not have.
    pub(super) unknown_fields: Vec<String>,
}

/// The text of a file in UTF-8, or in UTF-16 with a byte order mark.
pub(super) fn decode(bytes: &[u8]) -> String {
    let unit = match bytes {
        [0xff, 0xfe, ..] => u16::from_le_bytes,
        [0xfe, 0xff, ..] => u16::from_be_bytes,
        _ => return String::from_utf8_lossy(bytes).into_owned(),
    };
    String::from_utf16_lossy(&bytes.as_chunks().0.iter().copied().map(unit).collect::<Vec<_>>())
}

/// The first document of a text, as Kubernetes reads it: YAML 1.1, in which 0440 is octal.
fn first_document(text: &str) -> Result<Option<Value>, String> {
    let text = text.trim_start_matches('\u{feff}');
    if let Ok(value) = serde_json::from_str(text) {
        return Ok(value);
    }
    let options =
        serde_saphyr::options! { legacy_octal_numbers: true, duplicate_keys: DuplicateKeyPolicy::LastWins };
    let mut bytes = text.as_bytes();
    let first = serde_saphyr::read_with_options::<_, Value>(&mut bytes, options).next().transpose();
    // The snippet of an error may hold a secret.
    Ok(first.map_err(|error| error.without_snippet().to_string())?.filter(|value| !value.is_null()))
}

impl Manifest {
    /// Parses a manifest for a node; `None` if it has nothing but comments.
    pub(super) fn parse(text: &str, node: &str) -> Result<Option<Self>, String> {
        let Some(mut value) = first_document(text)? else { return Ok(None) };
        if value["apiVersion"] != "v1" || value["kind"] != "Pod" {
            return Err("apiVersion must be v1 and kind Pod".into());
        }
        let catalog = Catalog::builtin();
        let resource = catalog.find("", "v1", "pods").ok_or("the catalog has no pods")?;
        let schema = resource.schema.as_ref().ok_or("the schema of pods is missing")?;
        schema.decode(&value).map_err(|status| status.message().to_string())?;
        let unknown_fields = schema.prune(&mut value);
        schema.default(&mut value);
        if let Some(error) = schema.validate(&value, &field::Path::root()).first() {
            return Err(error.to_string());
        }
        let mut object = Object::try_from(value).map_err(|status| status.message().to_string())?;
        default_pod(&mut object);
        let pod = serde_json::from_value(object.into_value()).map_err(|error| error.to_string())?;
        let pod = bind(pod, node)?;
        let mut canonical =
            Object::try_from(serde_json::json!(pod)).map_err(|status| status.message().to_string())?;
        schema.canonicalize(&mut canonical);
        Ok(Some(Self { violation: violation(resource, &canonical, &pod), pod, canonical, unknown_fields }))
    }

    /// Whether two manifests differ only in their form: comments, layout, order of keys, or defaults.
    pub(super) fn is_same_pod(&self, other: &Self) -> bool {
        self.canonical == other.canonical
    }

    /// The static pod with this UID.
    pub(super) fn pod(&self, uid: &str) -> Pod {
        let mut pod = self.pod.clone();
        pod.metadata.uid = Some(uid.to_owned());
        let seen = jiff::Timestamp::now().to_string();
        let own = [(SOURCE_ANNOTATION, "file"), (HASH_ANNOTATION, uid), (SEEN_ANNOTATION, seen.as_str())];
        let annotations = pod.metadata.annotations.get_or_insert_default();
        annotations.extend(own.map(|(key, value)| (key.to_owned(), value.to_owned())));
        pod.status = Some(PodStatus { phase: Some("Pending".into()), ..PodStatus::default() });
        pod
    }
}

/// Names the pod after its node and binds it there. A manifest may have been saved from the API, so the fields that
/// the API server sets are dropped.
fn bind(pod: Pod, node: &str) -> Result<Pod, String> {
    let ObjectMeta { name, namespace, labels, annotations, .. } = pod.metadata;
    let name = format!("{}-{node}", name.unwrap_or_default());
    if let Some(wrong) = meta::name::dns1123_subdomain(&name).first() {
        return Err(format!("metadata.name: \"{name}\": {wrong}"));
    }
    let namespace = namespace.filter(|name| !name.is_empty()).or(Some("default".into()));
    let metadata = ObjectMeta { name: Some(name), namespace, labels, annotations, ..ObjectMeta::default() };
    let mut spec = pod.spec.unwrap_or_default();
    spec.node_name = Some(node.to_owned());
    // Static pods are not evicted by taints.
    let always = Toleration {
        effect: Some("NoExecute".into()),
        operator: Some("Exists".into()),
        ..Toleration::default()
    };
    let tolerations = spec.tolerations.get_or_insert_default();
    match tolerations
        .iter_mut()
        .find(|one| Toleration { toleration_seconds: None, ..(*one).clone() } == always)
    {
        Some(one) => *one = always,
        None => tolerations.push(always),
    }
    Ok(Pod { metadata, spec: Some(spec), status: None })
}

fn violation(resource: &Resource, object: &Object, pod: &Pod) -> Option<String> {
    // The error's value may be a secret.
    let invalid = strategy::validation_errors(resource, "", object, None).into_iter().next();
    let invalid = invalid.map(|error| field::FieldError { value: None, ..error }.to_string());
    invalid
        .or_else(|| referenced_kind(&spec(pod)).map(|kind| format!("static pods may not reference {kind}")))
}

/// A kind of API object that the pod refers to. A node is not authorized to read those for its static pods.
fn referenced_kind(spec: &PodSpec) -> Option<&'static str> {
    let containers = || init_containers(spec).iter().chain(&spec.containers);
    let values =
        || containers().flat_map(|one| one.env.iter().flatten()).filter_map(|one| one.value_from.as_ref());
    let sources = || containers().flat_map(|one| one.env_from.iter().flatten());
    let volumes = || spec.volumes.iter().flatten();
    let projected = || volumes().filter_map(|one| one.projected.as_ref()?.sources.as_ref()).flatten();
    let secrets = spec.image_pull_secrets.iter().flatten().next().is_some()
        || values().any(|one| one.secret_key_ref.is_some())
        || sources().any(|one| one.secret_ref.is_some())
        || volumes().any(|one| one.secret.is_some())
        || projected().any(|one| one.secret.is_some());
    let config_maps = values().any(|one| one.config_map_key_ref.is_some())
        || sources().any(|one| one.config_map_ref.is_some())
        || volumes().any(|one| one.config_map.is_some())
        || projected().any(|one| one.config_map.is_some());
    let claims = volumes().any(|one| one.persistent_volume_claim.is_some() || one.ephemeral.is_some());
    let kinds = [
        (spec.service_account_name.as_ref().is_some_and(|name| !name.is_empty()), "serviceaccounts"),
        (secrets, "secrets"),
        (config_maps, "configmaps"),
        (claims, "persistentvolumeclaims"),
        (volumes().any(|one| one.csi.is_some()), "csidrivers"),
        (projected().any(|one| one.cluster_trust_bundle.is_some()), "clustertrustbundles"),
        (projected().any(|one| one.pod_certificate.is_some()), "podcertificates"),
        (spec.resource_claims.iter().flatten().next().is_some(), "resourceclaims"),
    ];
    kinds.into_iter().find_map(|(is_referenced, kind)| is_referenced.then_some(kind))
}

#[cfg(test)]
pub(super) mod tests;
