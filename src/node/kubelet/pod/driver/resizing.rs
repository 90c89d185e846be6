//! Actuation of in-place resizes.
//!
//! Invariants:
//! - The limits of the pod's cgroup are never below those of its containers.
//! - No memory limit is set below the current usage, which would kill the container.

use std::{path::PathBuf, sync::Arc};

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec, ResourceRequirements};

use super::{
    super::machine::{Change, Failure},
    shared::Shared,
};
use crate::{
    context::Context,
    error::Error,
    pod::cri_config::container,
    podspec::{
        find,
        resources::{List, amount, container_memory_limit, pod_limit},
        spec, uid,
    },
};

fn larger(one: Option<&List>, other: Option<&List>) -> Option<List> {
    // A missing limit means unlimited.
    let (one, other) = (one?, other?);
    let mut result = one.clone();
    for name in ["cpu", "memory"] {
        let (Some(_), Some(value)) = (one.get(name), other.get(name)) else {
            result.remove(name);
            continue;
        };
        if amount(Some(other), name) > amount(Some(one), name) {
            result.insert(name.to_owned(), value.clone());
        }
    }
    Some(result)
}

/// The spec with the larger of the old and the new limits.
fn with_larger_limits(spec: &PodSpec, changes: &[Change]) -> PodSpec {
    let mut spec = spec.clone();
    let all = spec.init_containers.iter_mut().flatten().chain(&mut spec.containers);
    for container in all {
        let Some(change) = changes.iter().find(|change| change.name == container.name) else { continue };
        let limits = larger(change.from.limits.as_ref(), change.to.limits.as_ref());
        container.resources = Some(ResourceRequirements { limits, ..change.to.clone() });
    }
    spec
}

fn failure(message: String) -> Failure {
    Failure::new("Error", message)
}

/// The error when a new memory limit is below the current usage.
fn below_usage_error(context: &Context, spec: &PodSpec, group: &str, changes: &[Change]) -> Option<String> {
    let check = |what: &str, limit: i64, group: &str| {
        let limit = u64::try_from(limit).ok().filter(|limit| *limit > 0)?;
        let used = context.cgroups.needed_memory(group).filter(|used| *used > limit)?;
        Some(format!("attempting to set {what} memory limit ({limit}) below current usage ({used})"))
    };
    let staying = || changes.iter().filter(|change| !change.restart);
    let containers = staying().filter_map(|change| Some((change, find(spec, &change.name)?)));
    let of_containers = containers.filter_map(|(change, container)| {
        let own = context.config.cgroups.container(group, &change.id);
        check(&format!("container \"{}\"", change.name), container_memory_limit(spec, container), &own)
    });
    let of_pod = staying().next().and_then(|_| check("pod", pod_limit(spec, "memory")? / 1000, group));
    match &of_pod.into_iter().chain(of_containers).collect::<Vec<_>>()[..] {
        [] => None,
        [one] => Some(format!("cannot decrease memory limits: {one}")),
        all => Some(format!("cannot decrease memory limits: [{}]", all.join(", "))),
    }
}

/// Actuates a resize: widens the pod's cgroup, updates each container, then sets the cgroup's final limits.
pub(super) async fn run(shared: Shared, pod: Arc<Pod>, changes: Vec<Change>) -> Result<(), Failure> {
    let context = &shared.context;
    let spec = spec(&pod);
    let group = PathBuf::from(container::pod_cgroup(context, &pod));
    let set = async |spec: &PodSpec| {
        let made =
            context.cgroups.create(uid(&pod), spec).await.map_err(Error::file("resize cgroup", &group));
        made.map_err(|error| failure(error.chain()))
    };
    if let Some(message) = below_usage_error(context, &spec, &group.to_string_lossy(), &changes) {
        return Err(failure(message));
    }
    set(&with_larger_limits(&spec, &changes)).await?;
    for change in changes.iter().filter(|change| !change.restart) {
        let Some(container) = find(&spec, &change.name) else { continue };
        update(&shared, &pod, container, &change.id).await?;
    }
    // A container that is restarted for its new limits still has the old ones.
    if changes.iter().any(|change| change.restart) { Ok(()) } else { set(&spec).await }
}

async fn update(shared: &Shared, pod: &Pod, container: &Container, id: &str) -> Result<(), Failure> {
    let context = &shared.context;
    let mut resources = container::linux_resources(context, pod, container);
    // In the CRI, 0 means "unchanged".
    if resources.cpu_quota == 0 {
        resources.cpu_quota = -1;
    }
    let updated = context.runtime.update_resources(id, resources).await;
    updated.map_err(|error| failure(error.to_string()))
}
