//! PodSecurity: applies the Pod Security Standards that a namespace's labels select. Violating pods are
//! rejected, warned about or audited, depending on the mode; workloads are never rejected.
//!
//! The checks are pure functions of the policy and the pod. This file looks up their inputs.

mod authors;
mod checks;
mod pod;
mod policy;
mod privileged;
mod settings;
#[cfg(test)]
mod tests;

use super::review::{Operation, Plugin, Review};
use crate::{blocking, registry::Reads};
use api::meta::phrase::Phrase;
use api::{Object, meta::status::Status};
pub(super) use authors::RestrictAuthors;
use checks::{Violation, violations};
use pod::{Pod, quoted};
use policy::{Level, LevelVersion, PREFIX, Policy};
pub(super) use privileged::AllowPrivileged;
use serde_json::Value;
pub(super) use settings::Settings;
use std::{collections::BTreeMap, sync::Arc};

pub(crate) struct PodSecurity;

/// The kinds with a pod template: group, plural, and the template's path.
const TEMPLATES: &[(&str, &str, &str)] = &[
    ("", "podtemplates", "template"),
    ("", "replicationcontrollers", "spec.template"),
    ("apps", "daemonsets", "spec.template"),
    ("apps", "deployments", "spec.template"),
    ("apps", "replicasets", "spec.template"),
    ("apps", "statefulsets", "spec.template"),
    ("batch", "cronjobs", "spec.jobTemplate.spec.template"),
    ("batch", "jobs", "spec.template"),
];

/// Pod subresources that cannot change any checked field.
const IGNORED_SUBRESOURCES: &[&str] =
    &["attach", "binding", "eviction", "exec", "log", "portforward", "proxy", "status"];

/// Maximum number of existing pods checked when a namespace's labels change.
const MAX_PODS: usize = 3000;

impl Plugin for PodSecurity {
    async fn validate(&self, review: &Review<'_>) -> api::Result<()> {
        let writes = matches!(review.operation, Operation::Create | Operation::Update);
        let Some(object) = review.object.as_deref().filter(|_| writes) else { return Ok(()) };
        if review.is("", "namespaces") {
            return namespace(review, object).await;
        }
        if let Some(pod) = written_pod(review).filter(|pod| !is_exempt(review, *pod)) {
            let policy = namespace_policy(review).await?;
            annotate(review, "enforce-policy", || Some(policy.enforce.to_string()));
            audit(review, pod, policy.audit);
            let found = violations(pod, policy.enforce);
            if !found.is_empty() {
                let why =
                    format!("violates PodSecurity \"{}\": {}", policy.enforce, format_violations(&found));
                return Err(review.forbidden(why));
            }
            warn(review, pod, policy.warn);
        } else if let Some((_, _, at)) = TEMPLATES.iter().find(|row| review.is(row.0, row.1))
            && let Some(pod) = pod_at(object, at).filter(|pod| !is_exempt(review, *pod))
        {
            let policy = namespace_policy(review).await?;
            audit(review, pod, policy.audit);
            warn(review, pod, policy.warn);
        }
        Ok(())
    }
}

/// The pod that a write creates, or whose containers or images it changes.
fn written_pod<'a>(review: &'a Review<'_>) -> Option<Pod<'a>> {
    let is_pod = review.is_any("", "pods") && !IGNORED_SUBRESOURCES.contains(&review.scope.subresource);
    let is_changed = |new: &&Object| is_pod && review.old.is_none_or(|old| is_significant_update(new, old));
    pod_at(review.object.as_deref().filter(is_changed)?, "")
}

/// Whether the configuration exempts the request. The audit event gets the reason.
fn is_exempt(review: &Review<'_>, pod: Pod<'_>) -> bool {
    let (settings, class) = (Settings::of(review.scope.server), pod::text(pod.spec, "runtimeClassName"));
    let reason = settings.exemption(review.scope.namespace, &review.user.name, class);
    annotate(review, "exempt", || reason.map(str::to_owned));
    reason.is_some()
}

/// The request's namespace.
async fn namespace_of(review: &Review<'_>) -> api::Result<Arc<Object>> {
    let (server, name) = (review.scope.server, review.scope.namespace);
    let namespaces = server.resource("", "namespaces");
    match server.cached_get(&namespaces, "", name) {
        Some(namespace) => Ok(namespace),
        // The cache may not have a new namespace yet.
        None => Ok(server.get(&namespaces, "", name).await?.into()),
    }
}

async fn namespace_policy(review: &Review<'_>) -> api::Result<Policy> {
    Ok(Policy::of(&*namespace_of(review).await?, Settings::of(review.scope.server).defaults).0)
}

fn warn(review: &Review<'_>, pod: Pod<'_>, demand: LevelVersion) {
    would_violate(pod, demand).into_iter().for_each(|text| review.warn(text));
}

fn audit(review: &Review<'_>, pod: Pod<'_>, demand: LevelVersion) {
    annotate(review, "audit-violations", || would_violate(pod, demand));
}

fn would_violate(pod: Pod<'_>, demand: LevelVersion) -> Option<String> {
    let found = violations(pod, demand);
    (!found.is_empty())
        .then(|| format!("would violate PodSecurity \"{demand}\": {}", format_violations(&found)))
}

/// Adds an audit annotation, if the request is being audited.
fn annotate(review: &Review<'_>, name: &str, value: impl FnOnce() -> Option<String>) {
    if let Some(record) = review.scope.record.filter(|record| record.is_audited())
        && let Some(value) = value()
    {
        record.annotate(&format!("{PREFIX}{name}"), value);
    }
}

/// Returns the pod spec and annotations at the path `at` in `object`, which is a Pod or has a pod template.
fn pod_at<'a>(object: &'a Object, at: &str) -> Option<Pod<'a>> {
    let path = |field: &str| if at.is_empty() { field.to_owned() } else { format!("{at}.{field}") };
    let annotations = object.map_at(&path("metadata.annotations"));
    Some(Pod { annotations, spec: object.map_at(&path("spec"))? })
}

/// Whether a pod update changes its containers or images, and so needs a new check.
fn is_significant_update(new: &Object, old: &Object) -> bool {
    let images = |pod: &Object| -> Vec<(Option<Value>, Option<Value>)> {
        let containers = pod_at(pod, "").into_iter().flat_map(Pod::containers);
        containers.map(|c| (c.get("name").cloned(), c.get("image").cloned())).collect()
    };
    images(new) != images(old)
}

/// Formats violations as `REASON (DETAIL), REASON (DETAIL)`.
fn format_violations(found: &[Violation]) -> String {
    let texts = found.iter().map(|v| format!("{} ({})", v.reason, v.detail));
    texts.collect::<Vec<_>>().join(", ")
}

/// Rejects new errors in a namespace's PodSecurity labels. If the enforce level gets stricter, warns about
/// existing pods that violate it.
async fn namespace(review: &Review<'_>, namespace: &Object) -> api::Result<()> {
    let settings = Settings::of(review.scope.server);
    let (policy, mistakes) = Policy::of(namespace, settings.defaults);
    let (before, known) = review.old.map(|old| Policy::of(old, settings.defaults)).unwrap_or_default();
    if !mistakes.is_empty() && mistakes != known {
        return Err(Status::invalid(&review.scope.resource.group_kind(), namespace.name(), mistakes));
    }
    let (now, old) = (policy.enforce, before.enforce);
    let relaxed = now.version == old.version && now.level <= old.level;
    let has_changed = now != old && now.level != Level::Privileged && policy != settings.defaults;
    if has_changed && settings.exemption(namespace.name(), "", "").is_some() {
        review.warn(format!(
            "namespace {:?} is exempt from Pod Security, so its labels are ignored",
            namespace.name()
        ));
    } else if review.old.is_some() && now != old && now.level != Level::Privileged && !relaxed {
        // Wait for the cache, so that recently created pods are included.
        review.scope.server.cache().wait_until_fresh().await?;
        let pods = review.scope.server.resource("", "pods");
        let (pods, _) = review.scope.server.cache().list(&pods, namespace.name());
        let warnings = blocking::run(blocking::is_long(pods.iter().map(|pod| pod.len())), || {
            existing_pod_warnings(namespace.name(), pods.iter().map(|pod| pod.parse()), now)
        });
        warnings.into_iter().for_each(|text| review.warn(text));
    }
    Ok(())
}

/// The warnings about a namespace's existing pods: one line for each set of reasons.
fn existing_pod_warnings(
    namespace: &str,
    pods: impl ExactSizeIterator<Item = Object>,
    demand: LevelVersion,
) -> Vec<String> {
    let mut found: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let all = pods.len();
    for pod in pods.take(MAX_PODS) {
        let violations = pod_at(&pod, "").map(|pod| violations(pod, demand)).unwrap_or_default();
        let reasons: Vec<&str> = violations.iter().map(|v| v.reason.as_str()).collect();
        if !reasons.is_empty() {
            found.entry(reasons.join(", ")).or_default().push(pod.name().to_owned());
        }
    }
    let mut texts = Vec::new();
    if all > MAX_PODS {
        texts.push(format!(
            "new PodSecurity enforce level only checked against the first {MAX_PODS} of {all} existing pods"
        ));
    }
    if !found.is_empty() {
        let namespace = quoted([namespace]);
        texts.push(format!(
            "{} {namespace} violate the new PodSecurity enforce level \"{demand}\"",
            Phrase::PodsViolateLevel
        ));
    }
    let mut lines: Vec<String> = found
        .into_iter()
        .map(|(reasons, names)| {
            let first = names.iter().min().cloned().unwrap_or_default();
            match names.len() - 1 {
                0 => format!("{first}: {reasons}"),
                1 => format!("{first} (and 1 other pod): {reasons}"),
                others => format!("{first} (and {others} other pods): {reasons}"),
            }
        })
        .collect();
    lines.sort();
    texts.extend(lines);
    texts
}
