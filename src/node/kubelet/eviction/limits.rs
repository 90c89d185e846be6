//! A pod's own limits of disk space: those of its emptyDir volumes, of all its containers, and of each. Pure.

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};
use meta::{
    quantity::Quantity,
    rules::resources::{Amounts, is_sidecar, peak_of},
};

use super::rank::PodUsage;
use crate::podspec::{init_containers, resources::List, spec};

/// Name of the resource for the disk space of containers.
const EPHEMERAL_STORAGE: &str = "ephemeral-storage";

/// The quantity of a resource in a list, in its own notation.
pub(super) fn quantity(list: Option<&List>, resource: &str) -> Option<Quantity> {
    list?.get(resource)?.0.parse().ok()
}

fn container_limit(container: &Container) -> Option<Quantity> {
    quantity(container.resources.as_ref()?.limits.as_ref(), EPHEMERAL_STORAGE)
}

/// The limit for the whole pod. Containers without a limit add nothing, and a limit of zero counts.
fn pod_limit(spec: &PodSpec) -> Option<Quantity> {
    let amounts =
        |one: &Container| container_limit(one).map(|limit| (String::new(), limit)).into_iter().collect();
    let sum = peak_of::<Amounts>(spec, amounts).into_values().next()?;
    Some(sum.add(&quantity(spec.overhead.as_ref(), EPHEMERAL_STORAGE).unwrap_or_default()))
}

/// The names and the limits of the emptyDir volumes on disk that have one.
fn volume_limits(spec: &PodSpec) -> impl Iterator<Item = (&String, Quantity)> {
    spec.volumes.iter().flatten().filter_map(|volume| {
        let directory = volume.empty_dir.as_ref().filter(|one| one.medium.as_deref() != Some("Memory"))?;
        let limit = directory.size_limit.as_ref()?.0.parse::<Quantity>().ok()?;
        (limit.sign() > 0).then_some((&volume.name, limit))
    })
}

/// Whether a pod has a limit, so that its usage must be measured.
pub(super) fn is_limited(pod: &Pod) -> bool {
    let spec = spec(pod);
    volume_limits(&spec).next().is_some() || pod_limit(&spec).is_some()
}

/// The first limit that the pod exceeds: its name for metrics, and the eviction message.
pub(super) fn exceeded(pod: &Pod, used: &PodUsage) -> Option<(&'static str, String)> {
    let spec = spec(pod);
    let exceeds = |bytes: u64, limit: &Quantity| i128::from(bytes) > i128::from(limit.value());
    let is_full = |(name, limit): &(&String, Quantity)| {
        used.volumes.get(*name).is_some_and(|one| exceeds(one.bytes, limit))
    };
    if let Some((name, limit)) = volume_limits(&spec).find(is_full) {
        return Some((
            "emptydirfs.limit",
            format!("Usage of EmptyDir volume \"{name}\" exceeds the limit \"{limit}\". "),
        ));
    }
    // The limit is for the containers that run at one time, so each ended one is compared with it alone.
    let most = used.ended.iter().map(|one| one.space().bytes).fold(used.space().bytes, u64::max);
    if let Some(limit) = pod_limit(&spec).filter(|limit| exceeds(most, limit)) {
        let text =
            format!("Pod ephemeral local storage usage exceeds the total limit of containers {limit}. ");
        return Some(("ephemeralpodfs.limit", text));
    }
    let sidecars = init_containers(&spec).iter().filter(|one| is_sidecar(one));
    spec.containers.iter().chain(sidecars).find_map(|container| {
        let (name, own) = (&container.name, used.containers.get(&container.name)?);
        let limit = container_limit(container)
            .filter(|limit| !limit.is_zero() && exceeds(own.space().bytes, limit))?;
        let text = format!("Container {name} exceeded its local ephemeral storage limit \"{limit}\". ");
        Some(("ephemeralcontainerfs.limit", text))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::eviction::rank::{ContainerUsage, Space};

    /// The message for a pod whose `parts` are `KIND:LIMIT:MIB`, with `-` for no limit. Each is named after its kind.
    fn verdict(parts: &str) -> Option<String> {
        let (mut spec, mut used) =
            (json!({"containers": [], "initContainers": [], "volumes": []}), PodUsage::default());
        for part in parts.split(' ') {
            let [name, limit, mib] = part.split(':').collect::<Vec<_>>()[..] else { panic!("{part}") };
            let (limit, space) = (
                (limit != "-").then_some(limit),
                Space { bytes: mib.parse::<u64>().unwrap() << 20, inodes: 0 },
            );
            let limits = limit.map(|limit| json!({EPHEMERAL_STORAGE: limit}));
            let policy = (name == "sidecar").then_some("Always");
            let container = json!({"name": name, "restartPolicy": policy, "resources": {"limits": limits}});
            let (list, item) = match name {
                "volume" => ("volumes", json!({"name": name, "emptyDir": {"sizeLimit": limit}})),
                "init" | "sidecar" => ("initContainers", container),
                _ => ("containers", container),
            };
            spec[list].as_array_mut().unwrap().push(item);
            if name == "volume" {
                used.volumes.insert(name.into(), space);
            } else {
                used.containers.insert(name.into(), ContainerUsage { layer: space, ..Default::default() });
            }
        }
        let pod: Pod = serde_json::from_value(json!({"spec": spec})).unwrap();
        exceeded(&pod, &used).map(|(_, text)| text).inspect(|_| assert!(is_limited(&pod)))
    }

    #[test]
    fn limits_and_their_messages() {
        let total = |limit: &str| {
            Some(format!("Pod ephemeral local storage usage exceeds the total limit of containers {limit}. "))
        };
        let own = |name: &str| {
            Some(format!("Container {name} exceeded its local ephemeral storage limit \"3M\". "))
        };
        for (parts, expect) in [
            ("main:3Mi:3", None),
            ("main:3Mi:4", total("3Mi")),
            ("main:0:1", total("0")),
            ("main:3M:4 other:50Mi:0", own("main")),
            ("main:3M:0 other:2Mi:0 volume:-:8", total("5097152")),
            ("main:-:4 other:3000k:0", total("3M")),
            ("init:3Mi:0 main:-:4", total("3Mi")),
            ("init:3M:4 main:50Mi:0", None),
            // Kubernetes applies only the pod's limit to a sidecar.
            ("sidecar:3M:4 main:50Mi:0", own("sidecar")),
            ("main:-:900 volume:3Mi:3", None),
            ("main:-:0 volume:0:1", None),
            (
                "main:1Mi:0 volume:3000000:4",
                Some("Usage of EmptyDir volume \"volume\" exceeds the limit \"3M\". ".into()),
            ),
        ] {
            assert_eq!(verdict(parts), expect, "{parts}");
        }
    }
}
