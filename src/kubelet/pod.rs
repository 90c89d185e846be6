//! Runs one pod: `view` reads its state from the runtime, `machine` decides what to do (pure), `driver` does it, and
//! `status` computes its API status (pure).

pub mod clock;
pub mod container;
mod credentials;
pub mod driver;
pub mod env;
mod env_file;
mod ephemeral;
pub mod hooks;
pub(crate) mod image_volume;
pub mod images;
mod isolation;
pub mod machine;
mod mounts;
pub mod probe;
pub mod qos;
pub mod resources;
pub mod sandbox;
pub mod status;
mod terms;
mod userns;
pub mod view;

use std::borrow::Cow;

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};

pub(crate) use isolation::{sysctl_name, sysctl_namespace};

/// The pod's spec. The API server never admits a pod without one.
pub(crate) fn spec(pod: &Pod) -> std::borrow::Cow<'_, PodSpec> {
    pod.spec.as_ref().map_or_else(Default::default, std::borrow::Cow::Borrowed)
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

pub(crate) fn inits(spec: &PodSpec) -> &[Container] {
    spec.init_containers.as_deref().unwrap_or_default()
}

/// A regular or init container by name.
pub(crate) fn find<'a>(spec: &'a PodSpec, name: &str) -> Option<&'a Container> {
    inits(spec).iter().chain(&spec.containers).find(|container| container.name == name)
}

/// A regular, init or ephemeral container by name.
pub(crate) fn find_any<'a>(spec: &'a PodSpec, name: &str) -> Option<Cow<'a, Container>> {
    let ephemeral = || ephemeral::all(spec).iter().find(|one| one.name == name);
    find(spec, name).map(Cow::Borrowed).or_else(|| ephemeral().map(|one| Cow::Owned(ephemeral::plain(one))))
}
