//! The keys under which pods are indexed by their labels, and selectors by one label that they require, their anchor.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::select::Labels;

/// The labels that usually select the fewest pods, the best anchor first.
const PREFERRED: [&str; 4] =
    ["statefulset.kubernetes.io/pod-name", "app.kubernetes.io/instance", "app.kubernetes.io/name", "app"];

/// Labels that would take an index entry for each pod, although a selector hardly ever has only these.
const UNINDEXED: [&str; 2] = ["apps.kubernetes.io/pod-index", "batch.kubernetes.io/job-completion-index"];

pub(super) fn indexed(labels: Option<&Labels>) -> impl Iterator<Item = (&String, &String)> {
    labels.into_iter().flatten().filter(|(key, _)| !UNINDEXED.contains(&key.as_str()))
}

pub(super) fn anchor(required: Option<&Labels>) -> Option<(&String, &String)> {
    let rank = |key: &str| PREFERRED.iter().position(|known| *known == key).unwrap_or(PREFERRED.len());
    indexed(required).min_by_key(|(key, _)| rank(key.as_str()))
}

pub(super) fn entry(namespace: &str, label: Option<(&String, &String)>) -> String {
    match label {
        Some((key, value)) => [namespace, "/", key.as_str(), "=", value.as_str()].concat(),
        None => namespace.to_owned(),
    }
}

pub(super) fn namespace(meta: &ObjectMeta) -> &str {
    meta.namespace.as_deref().unwrap_or_default()
}

/// The keys of an object's labels.
pub(crate) fn of_labels<'a>(
    meta: &'a ObjectMeta,
    labels: Option<&'a Labels>,
) -> impl Iterator<Item = String> {
    indexed(labels).map(|label| entry(namespace(meta), Some(label)))
}

/// The key of an object whose selector requires these labels, and perhaps more.
pub(crate) fn of_selector(meta: &ObjectMeta, required: Option<&Labels>) -> String {
    entry(namespace(meta), anchor(required))
}
