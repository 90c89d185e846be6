//! The containers of a pod as users of its volumes. Pure.

use std::{
    borrow::Cow,
    collections::BTreeSet,
    path::{Component, Path, PathBuf},
};

use k8s_openapi::api::core::v1::{Container, ContainerStatus, Pod, PodSpec, Volume, VolumeMount};

use crate::podspec::{ephemeral, init_containers};

/// The init, regular and ephemeral containers.
fn containers(pod: &Pod) -> impl Iterator<Item = Cow<'_, Container>> {
    pod.spec.iter().flat_map(|spec: &PodSpec| {
        let debuggers = ephemeral::all(spec).iter().map(|one| Cow::Owned(ephemeral::to_container(one)));
        init_containers(spec).iter().chain(&spec.containers).map(Cow::Borrowed).chain(debuggers)
    })
}

fn uses(container: &Container, volume: &str) -> bool {
    let mounts = container.volume_mounts.iter().flatten().map(|one| &one.name);
    let devices = container.volume_devices.iter().flatten().map(|one| &one.name);
    let sources = container.env.iter().flatten().filter_map(|one| one.value_from.as_ref());
    let files = sources.filter_map(|source| source.file_key_ref.as_ref()).map(|one| &one.volume_name);
    mounts.chain(devices).chain(files).any(|name| name == volume)
}

/// The volumes that a container uses. The others are not set up, so they cannot keep the pod from starting.
pub(super) fn volumes(pod: &Pod) -> impl Iterator<Item = &Volume> {
    let all = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
    all.filter(move |volume| containers(pod).any(|one| uses(&one, &volume.name)))
}

/// The volumes that an init or regular container uses. No other volume may keep such a container from starting.
pub(super) fn required_volumes(pod: &Pod) -> impl Iterator<Item = &Volume> {
    let own = move || pod.spec.iter().flat_map(|spec| init_containers(spec).iter().chain(&spec.containers));
    volumes(pod).filter(move |volume| own().any(|one| uses(one, &volume.name)))
}

/// Whether a container uses the volume as a raw block device.
pub(super) fn is_device(pod: &Pod, volume: &str) -> bool {
    containers(pod).any(|one| one.volume_devices.iter().flatten().any(|device| device.name == volume))
}

/// The statuses of the containers, except those that are known not to use the volume.
pub(super) fn statuses<'a>(pod: &'a Pod, volume: &'a str) -> impl Iterator<Item = &'a ContainerStatus> {
    let lists = pod.status.iter().flat_map(|status| {
        [&status.init_container_statuses, &status.container_statuses, &status.ephemeral_container_statuses]
    });
    let is_other = move |name: &str| containers(pod).any(|one| one.name == name && !uses(&one, volume));
    lists.flatten().flatten().filter(move |status| !is_other(&status.name))
}

/// Whether a container has run with the volume. After that, the modes and groups of its files are left alone.
pub(super) fn has_run(pod: &Pod, volume: &str) -> bool {
    statuses(pod, volume).any(|one| one.container_id.as_ref().is_some_and(|id| !id.is_empty()))
}

/// The `runAsUser` that all containers have in common.
pub(super) fn common_user(pod: &Pod) -> Option<u32> {
    let of_pod = pod.spec.as_ref()?.security_context.as_ref().and_then(|context| context.run_as_user);
    let user = |one: Cow<'_, Container>| {
        one.security_context.as_ref().and_then(|context| context.run_as_user).or(of_pod)
    };
    let mut users = containers(pod).map(user);
    let first = users.next()??;
    users.all(|user| user == Some(first)).then_some(first)?.try_into().ok()
}

/// The places inside the volume at which containers mount something else. A runtime cannot create them in a read-only
/// volume.
pub(super) fn nested_mount_points(pod: &Pod, volume: &str) -> BTreeSet<PathBuf> {
    let mut found = BTreeSet::new();
    for container in containers(pod) {
        let mounts = container.volume_mounts.as_deref().unwrap_or_default();
        for inner in mounts.iter().map(place) {
            let above = mounts.iter().filter(|one| place(one) != inner && inner.starts_with(place(one)));
            let outer = above.max_by_key(|one| place(one)).filter(|one| one.name == volume && is_whole(one));
            found.extend(outer.and_then(|outer| Some(inner.strip_prefix(place(outer)).ok()?.to_owned())));
        }
    }
    found
}

fn is_whole(mount: &VolumeMount) -> bool {
    [&mount.sub_path, &mount.sub_path_expr].into_iter().flatten().all(String::is_empty)
}

/// A mount's path relative to the container's root, without `.` and `..`.
fn place(mount: &VolumeMount) -> PathBuf {
    let mut place = PathBuf::new();
    for part in Path::new(&mount.mount_path).components() {
        match part {
            Component::Normal(name) => place.push(name),
            Component::ParentDir => drop(place.pop()),
            _ => {}
        }
    }
    place
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(spec: &Value, status: &Value) -> Pod {
        serde_json::from_value(json!({"metadata": {}, "spec": spec, "status": status})).unwrap()
    }

    #[test]
    fn a_volume_needs_a_container() {
        let mount = |name: &str| json!([{"name": name, "mountPath": "/v"}]);
        let file = json!([{"name": "A", "valueFrom": {"fileKeyRef": {"volumeName": "env", "path": "a", "key": "A"}}}]);
        let spec = json!({
            "volumes": (["init", "device", "env", "unused", "debug"].map(|name| json!({"name": name}))),
            "initContainers": [{"name": "i", "volumeMounts": mount("init")}],
            "containers": [{"name": "c", "env": file, "volumeDevices": [{"name": "device", "devicePath": "/d"}]}],
            "ephemeralContainers": [{"name": "e", "volumeDevices": [{"name": "debug", "devicePath": "/d"}]}]});
        let pod =
            pod(&spec, &json!({"initContainerStatuses": [{"name": "i", "containerID": "containerd://1"}]}));
        let names: Vec<&str> = volumes(&pod).map(|volume| volume.name.as_str()).collect();
        assert_eq!(names, ["init", "device", "env", "debug"]);
        assert!(required_volumes(&pod).map(|volume| &volume.name).eq(["init", "device", "env"]));
        assert_eq!(["init", "device", "debug"].map(|name| is_device(&pod, name)), [false, true, true]);
        assert!(has_run(&pod, "init") && !has_run(&pod, "debug"));
    }

    #[test]
    fn all_containers_must_have_the_same_user() {
        for (of_pod, init, main, debug, expect) in [
            (Some(5), None, None, None, Some(5)),
            (Some(5), Some(7), Some(7), Some(7), Some(7)),
            (None, Some(0), Some(0), Some(0), Some(0)),
            (Some(5), Some(7), None, None, None),
            (None, Some(7), None, Some(7), None),
            (None, None, Some(7), Some(7), None),
            (Some(7), None, None, Some(8), None),
            (None, None, None, None, None),
        ] {
            let list = |user: Option<u32>| json!([{"name": "c", "securityContext": {"runAsUser": user}}]);
            let spec = json!({"securityContext": {"runAsUser": of_pod}, "initContainers": list(init),
                "containers": list(main), "ephemeralContainers": list(debug)});
            assert_eq!(common_user(&pod(&spec, &json!({}))), expect, "{spec}");
        }
    }

    #[test]
    fn mount_points_belong_to_the_nearest_volume() {
        let mounts = [
            ("m", "/m/"),
            ("e", "/m/in/ner"),
            ("e", "/m/in/ner/most"),
            ("e", "/more"),
            ("e", "m/./relative"),
            ("e", "/m/../out"),
        ];
        let mut mounts = mounts.map(|(name, path)| json!({"name": name, "mountPath": path})).to_vec();
        mounts.push(json!({"name": "m", "mountPath": "/part", "subPath": "a"}));
        mounts.push(json!({"name": "e", "mountPath": "/part/e"}));
        let pod = pod(&json!({"containers": [{"name": "c", "volumeMounts": mounts}]}), &json!({}));
        assert_eq!(nested_mount_points(&pod, "m"), ["in/ner", "relative"].map(PathBuf::from).into());
    }
}
