//! Pure functions of a pod's API object, which all other modules share.

pub(crate) mod downward;
pub(crate) mod ephemeral;
pub(crate) mod image_volume;
pub mod resources;
pub(crate) mod sysctl;

use std::{borrow::Cow, collections::BTreeMap};

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};
use sha2::{Digest, Sha256};

/// The pod's spec. The API server never admits a pod without one.
pub(crate) fn spec(pod: &Pod) -> Cow<'_, PodSpec> {
    pod.spec.as_ref().map_or_else(Default::default, Cow::Borrowed)
}

pub(crate) fn uid(pod: &Pod) -> &str {
    pod.metadata.uid.as_deref().unwrap_or_default()
}

pub(crate) fn name(pod: &Pod) -> &str {
    pod.metadata.name.as_deref().unwrap_or_default()
}

pub(crate) fn namespace(pod: &Pod) -> &str {
    pod.metadata.namespace.as_deref().unwrap_or("default")
}

/// `NAME_NAMESPACE(UID)`, the form that upstream's messages use.
pub(crate) fn full_name(pod: &Pod) -> String {
    format!("{}_{}({})", name(pod), namespace(pod), uid(pod))
}

/// The pod's annotations as runtimes and the downward API get them: with its source, and the time of its arrival.
/// That is the creation time here, so that a restart of the kubelet changes no file. Static pods have their own values.
pub(crate) fn annotations(pod: &Pod) -> BTreeMap<String, String> {
    let mut all = pod.metadata.annotations.clone().unwrap_or_default();
    let seen = pod.metadata.creation_timestamp.as_ref().map(|time| time.0).unwrap_or_default();
    all.entry("kubernetes.io/config.seen".into()).or_insert_with(|| format!("{seen:.9}"));
    all.entry("kubernetes.io/config.source".into()).or_insert_with(|| "api".into());
    all
}

pub(crate) fn init_containers(spec: &PodSpec) -> &[Container] {
    spec.init_containers.as_deref().unwrap_or_default()
}

/// A regular or init container by name.
pub(crate) fn find<'a>(spec: &'a PodSpec, name: &str) -> Option<&'a Container> {
    init_containers(spec).iter().chain(&spec.containers).find(|container| container.name == name)
}

/// A regular, init or ephemeral container by name.
pub(crate) fn find_any<'a>(spec: &'a PodSpec, name: &str) -> Option<Cow<'a, Container>> {
    let ephemeral = || ephemeral::all(spec).iter().find(|one| one.name == name);
    find(spec, name)
        .map(Cow::Borrowed)
        .or_else(|| ephemeral().map(|one| Cow::Owned(ephemeral::to_container(one))))
}

/// Hash of the fields whose change restarts a container: its name and image.
#[must_use]
pub(crate) fn container_hash(container: &Container) -> String {
    let image = container.image.as_deref().unwrap_or_default();
    let digest = Sha256::digest(format!("{}\0{image}", container.name));
    hex::encode(&digest[..4])
}

#[cfg(test)]
mod tests {
    use api::{Catalog, Object, schema::types::Shape};
    use serde_json::{Value, json};

    use super::*;

    /// A value of this shape in which every field is set.
    fn full(shape: &Shape) -> Value {
        match shape.target().and_then(|of| of.underlying.as_ref()).unwrap_or(shape) {
            Shape::String("date-time") => json!("2026-01-01T00:00:00Z"),
            Shape::String(_) => json!("1"),
            Shape::Integer(_) | Shape::Number => json!(1),
            Shape::Boolean => json!(true),
            Shape::Any | Shape::Object => json!({}),
            Shape::List(item) => json!([full(item)]),
            Shape::Map(value) => json!({"key": full(value)}),
            shape => {
                shape.target().unwrap().fields.iter().map(|field| (field.name, full(&field.shape))).collect()
            }
        }
    }

    /// Controllers copy templates through these types, which are older than the API: see `meta::kinds`.
    #[test]
    fn the_typed_spec_has_every_field_that_the_api_server_keeps() {
        let resource = Catalog::builtin().stored("", "podtemplates").unwrap().clone();
        let template = resource.schema.as_ref().unwrap().definition().unwrap().field("template").unwrap();
        let mut object = Object::try_from(json!({"template": full(&template.shape)})).unwrap();
        strategy::prepare_create(&resource, &mut object);
        let kept = object.get("template.spec").unwrap();
        assert!(
            kept["workloadRef"].is_object()
                && kept["volumes"][0]["projected"]["sources"][0]["podCertificate"].is_object()
        );
        assert_eq!(json!(serde_json::from_value::<PodSpec>(kept.clone()).unwrap()), *kept);
    }
}
