//! Image volumes: which ones a container mounts, and which runtimes can mount them. Pure.
//!
//! An older runtime would silently ignore the image or its subPath. The CRI does not report this feature, so the
//! runtime's version decides.

use k8s_openapi::api::core::v1::{Container, ImageVolumeSource, PodSpec, VolumeMount};

/// Major and minor version.
type Release = (u32, u32);

/// Runtimes by name, with the first release that mounts an image and the first that mounts a subPath of one.
const RUNTIMES: [(&str, Release, Release); 2] = [("containerd", (2, 1), (2, 2)), ("cri-o", (1, 31), (1, 33))];

/// The image volumes that a container mounts, with their names.
pub(crate) fn mounted_by<'a>(
    spec: &'a PodSpec,
    container: &Container,
) -> Vec<(&'a str, &'a ImageVolumeSource)> {
    let is_mounted = |name: &str| container.volume_mounts.iter().flatten().any(|mount| mount.name == name);
    let volumes = spec.volumes.iter().flatten().filter(|volume| is_mounted(&volume.name));
    volumes.filter_map(|volume| Some((volume.name.as_str(), volume.image.as_ref()?))).collect()
}

/// Checks that a runtime can mount the volume as the pod's containers specify it.
///
/// # Errors
/// Names the runtimes that can.
pub(crate) fn check(spec: &PodSpec, volume: &str, runtime: &str, version: &str) -> Result<(), String> {
    let containers = spec.init_containers.iter().flatten().chain(&spec.containers);
    let mut mounts = containers.flat_map(|container| container.volume_mounts.iter().flatten());
    let sub_path = mounts.any(|mount| mount.name == volume && has_sub_path(mount));
    let needed = RUNTIMES.map(|(name, whole, part)| (name, if sub_path { part } else { whole }));
    if needed.iter().any(|(name, least)| *name == runtime && release(version) >= Some(*least)) {
        return Ok(());
    }
    let what = if sub_path { "a subPath of an image volume" } else { "an image volume" };
    let choices = needed.map(|(name, (major, minor))| format!("{name} {major}.{minor}")).join(" or ");
    Err(format!("{runtime} {version} cannot mount {what}: install at least {choices} on this node"))
}

fn has_sub_path(mount: &VolumeMount) -> bool {
    mount.sub_path.iter().chain(&mount.sub_path_expr).any(|path| !path.is_empty())
}

fn release(version: &str) -> Option<Release> {
    let mut numbers = version.trim_start_matches('v').split(|letter: char| !letter.is_ascii_digit());
    Some((numbers.next()?.parse().ok()?, numbers.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn spec(sub_path: &str) -> PodSpec {
        let mounts = json!([{"name": "data", "mountPath": "/a"}, {"name": "tmp", "mountPath": "/tmp", "subPath": "x"},
            {"name": "data", "mountPath": "/b", "subPath": sub_path}]);
        let volumes = json!([{"name": "data", "image": {"reference": "data:1"}}, {"name": "tmp", "emptyDir": {}},
            {"name": "unused", "image": {"reference": "unused:1"}}]);
        let container = json!({"name": "c", "image": "web:1", "volumeMounts": mounts});
        serde_json::from_value(json!({"containers": [container], "volumes": volumes})).unwrap()
    }

    #[test]
    fn the_runtimes_version_decides() {
        for (runtime, version, expect) in [
            ("containerd", "1.6.20~ds1", [false, false]),
            ("containerd", "v2.0.5", [false, false]),
            ("containerd", "v2.1.4-k3s1", [true, false]),
            ("containerd", "2.2.0", [true, true]),
            ("containerd", "2.10.0", [true, true]),
            ("containerd", "", [false, false]),
            ("cri-o", "1.31.0", [true, false]),
            ("cri-o", "1.35.1", [true, true]),
            ("docker", "28.0.1", [false, false]),
        ] {
            let got = ["", "etc"].map(|sub_path| check(&spec(sub_path), "data", runtime, version).is_ok());
            assert_eq!(got, expect, "{runtime} {version}");
        }
        assert_eq!(
            check(&spec(""), "data", "containerd", "1.6.20").unwrap_err(),
            "containerd 1.6.20 cannot mount an image volume: install at least containerd 2.1 or cri-o 1.31 on this node"
        );
    }

    #[test]
    fn mounted_images_are_pulled_once() {
        let spec = spec("");
        let container = &spec.containers[0];
        let names: Vec<&str> = mounted_by(&spec, container).into_iter().map(|(name, _)| name).collect();
        assert_eq!(names, ["data"]);
    }
}
