//! The mounts of a container: volumes and subPaths, /etc/hosts, and the termination message file. A mount that cannot
//! be made exactly as specified is an error.

use std::{
    borrow::Cow,
    path::{Path, PathBuf},
    sync::LazyLock,
};

use k8s_openapi::api::core::v1::{Container, Pod, VolumeDevice, VolumeMount};

use super::{container::ConfigInputs, env, userns};
use crate::{
    context::Context,
    pod::machine::Failure,
    podspec::{spec, uid},
    runtime::{cri, docker},
    volume::{
        self, Mounted, persistent,
        subpath::{self, SubPath},
    },
};

/// Whether the node has SELinux. Only then are runtimes asked to relabel files.
static HAS_SELINUX: LazyLock<bool> = LazyLock::new(|| Path::new("/sys/fs/selinux/enforce").exists());

fn failure(message: String) -> Failure {
    Failure::new("CreateContainerConfigError", message)
}

/// All mounts of a container.
pub(crate) async fn all(
    context: &Context,
    pod: &Pod,
    container: &Container,
    parts: &ConfigInputs<'_>,
) -> Result<Vec<cri::Mount>, Failure> {
    let mut result = Vec::new();
    for (index, wanted) in container.volume_mounts.iter().flatten().enumerate() {
        if let Some(image) = parts.volume_images.get(&wanted.name) {
            result.push(image_mount(wanted, image, parts.variables)?);
            continue;
        }
        let volume = find(context, pod, container, parts.volumes, &wanted.name).await?;
        persistent::check_present(context, pod, &volume).await.map_err(|error| failure(error.chain()))?;
        let place = Path::new("volume-subpaths").join(&volume.spec_name).join(&container.name);
        let place = context.config.pod_dir(uid(pod)).join(place).join(index.to_string());
        let source = source(pod, container, parts, wanted, &volume, place).await?;
        result.push(cri::Mount {
            container_path: absolute(&wanted.mount_path),
            host_path: source.to_string_lossy().into_owned(),
            readonly: wanted.read_only == Some(true) || volume.read_only,
            selinux_relabel: volume.managed && *HAS_SELINUX,
            propagation: propagation(wanted).into(),
            recursive_read_only: recursive_read_only(wanted, parts.recursive_read_only)?,
            ..Default::default()
        });
    }
    let has = |path: &str, list: &[cri::Mount]| list.iter().any(|mount| mount.container_path == path);
    if !has("/etc/hosts", &result) {
        result.push(file_mount("/etc/hosts", &parts.hosts_file));
    }
    let message_path = container.termination_message_path.as_deref().unwrap_or("/dev/termination-log");
    if !has(message_path, &result) {
        result.push(file_mount(message_path, &parts.message_file));
    }
    if spec(pod).host_users == Some(false)
        && let Some(users) = userns::of(&context.config.pods(), uid(pod))
    {
        for mount in &mut result {
            mount.uid_mappings.clone_from(&users.uids);
            mount.gid_mappings.clone_from(&users.gids);
        }
    }
    if context.host.runtime == docker::NAME {
        docker::check_mounts(&result).map_err(failure)?;
    }
    Ok(result)
}

/// The volume of this name. It is set up now if no container has used it before.
async fn find<'a>(
    context: &Context,
    pod: &Pod,
    container: &Container,
    known: &'a [Mounted],
    name: &str,
) -> Result<Cow<'a, Mounted>, Failure> {
    if let Some(volume) = known.iter().find(|volume| volume.name == name) {
        return Ok(Cow::Borrowed(volume));
    }
    let late = volume::set_up_late(context, pod, name).await.ok_or_else(|| {
        failure(format!("cannot find volume \"{name}\" to mount into container \"{}\"", container.name))
    })?;
    late.map(Cow::Owned).map_err(|error| failure(error.chain()))
}

/// A path in a container. A relative one starts at the root, whatever the working directory.
fn absolute(path: &str) -> String {
    if path.starts_with('/') { path.to_owned() } else { format!("/{path}") }
}

/// The raw block volumes of a container.
pub(crate) async fn devices(
    context: &Context,
    pod: &Pod,
    container: &Container,
    volumes: &[Mounted],
) -> Result<Vec<cri::Device>, Failure> {
    let mut result = Vec::new();
    for wanted in container.volume_devices.iter().flatten() {
        let volume = find(context, pod, container, volumes, &wanted.name).await?;
        result.push(device(wanted, &volume));
    }
    Ok(result)
}

fn device(wanted: &VolumeDevice, volume: &Mounted) -> cri::Device {
    cri::Device {
        container_path: wanted.device_path.clone(),
        host_path: volume.path.to_string_lossy().into_owned(),
        permissions: if volume.read_only { "r" } else { "mrw" }.into(),
    }
}

fn propagation(wanted: &VolumeMount) -> cri::MountPropagation {
    match wanted.mount_propagation.as_deref() {
        Some("HostToContainer") => cri::MountPropagation::PropagationHostToContainer,
        Some("Bidirectional") => cri::MountPropagation::PropagationBidirectional,
        _ => cri::MountPropagation::PropagationPrivate,
    }
}

/// The mount's `subPath` or expanded `subPathExpr`; empty for the whole volume.
fn sub_path(wanted: &VolumeMount, variables: &env::Variables) -> Result<String, Failure> {
    let sub = match &wanted.sub_path_expr {
        Some(text) if !text.is_empty() => env::expand_strictly(text, variables).map_err(failure)?,
        _ => wanted.sub_path.clone().unwrap_or_default(),
    };
    subpath::check(Path::new(&sub)).map_err(failure)?;
    Ok(sub)
}

/// The mount of an image volume. Runtimes refuse one that is writable or has a host path.
fn image_mount(
    wanted: &VolumeMount,
    image: &cri::ImageSpec,
    variables: &env::Variables,
) -> Result<cri::Mount, Failure> {
    let sub = sub_path(wanted, variables)?;
    Ok(cri::Mount {
        container_path: absolute(&wanted.mount_path),
        readonly: true,
        image: Some(image.clone()),
        image_sub_path: sub,
        ..Default::default()
    })
}

/// The host path of a mount: the volume's directory, or a bind mount of its subPath.
async fn source(
    pod: &Pod,
    container: &Container,
    parts: &ConfigInputs<'_>,
    wanted: &VolumeMount,
    volume: &Mounted,
    place: PathBuf,
) -> Result<PathBuf, Failure> {
    let sub = sub_path(wanted, parts.variables)?;
    if sub.is_empty() {
        return Ok(volume.path.clone());
    }
    let user = format!("volumeMount \"{}\" of container \"{}\"", wanted.name, container.name);
    let part = SubPath { volume: volume.path.clone(), part: sub.into(), target: place, user };
    part.mount(uid(pod)).await.map_err(|error| failure(error.chain()))
}

/// Resolves the mount's `recursiveReadOnly` mode.
fn recursive_read_only(wanted: &VolumeMount, supported: bool) -> Result<bool, Failure> {
    let refuse = |why: &str| {
        let volume = &wanted.name;
        let text = format!("volume \"{volume}\" requested recursive read-only mode, but it is {why}");
        Err(failure(format!("failed to resolve recursive read-only mode: {text}")))
    };
    let mode = wanted.recursive_read_only.as_deref().unwrap_or("Disabled");
    if mode == "Disabled" {
        return Ok(false);
    }
    if wanted.read_only != Some(true) {
        return refuse("not read-only");
    }
    match wanted.mount_propagation.as_deref() {
        None | Some("None") => {}
        Some(other) => return refuse(&format!("not compatible with propagation \"{other}\"")),
    }
    if mode == "Enabled" && !supported {
        return refuse("not supported by the runtime");
    }
    Ok(supported)
}

fn file_mount(inside: &str, outside: &Path) -> cri::Mount {
    cri::Mount {
        container_path: inside.to_owned(),
        host_path: outside.to_string_lossy().into_owned(),
        selinux_relabel: *HAS_SELINUX,
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_volumes_are_devices() {
        for (read_only, permissions) in [(false, "mrw"), (true, "r")] {
            let wanted = VolumeDevice { name: "v".into(), device_path: "/dev/x".into() };
            let got = device(&wanted, &Mounted { path: "/dev/sdb".into(), read_only, ..Mounted::default() });
            assert_eq!(
                [got.host_path, got.container_path, got.permissions],
                ["/dev/sdb", "/dev/x", permissions]
            );
        }
    }

    #[test]
    fn recursive_read_only_is_resolved() {
        let check = |mode: &str, read_only: bool, supported: bool, expect: Result<bool, &str>| {
            let mount = VolumeMount {
                name: "v".into(),
                read_only: Some(read_only),
                recursive_read_only: Some(mode.into()),
                ..VolumeMount::default()
            };
            let got = recursive_read_only(&mount, supported).map_err(|failure| failure.message);
            let expect = expect.map_err(|why| {
                format!("failed to resolve recursive read-only mode: volume \"v\" requested recursive read-only mode, but it is {why}")
            });
            assert_eq!(got, expect, "{mode}");
        };
        check("Disabled", false, true, Ok(false));
        check("IfPossible", true, false, Ok(false));
        check("IfPossible", true, true, Ok(true));
        check("Enabled", true, true, Ok(true));
        check("Enabled", true, false, Err("not supported by the runtime"));
        check("IfPossible", false, true, Err("not read-only"));
    }

    #[test]
    fn images_are_mounted_read_only_without_a_host_path() {
        let image = cri::ImageSpec { image: "sha256:1".into(), ..Default::default() };
        let variables = vec![("A".to_owned(), "etc".to_owned()), ("UP".to_owned(), "..".to_owned())];
        for (path, expression, expect) in [
            ("", "", Some("")),
            ("usr/lib", "", Some("usr/lib")),
            ("", "$(A)/ssl", Some("etc/ssl")),
            ("", "$(UP)/x", None),
            ("", "$(B)", None),
            ("/etc", "", None),
        ] {
            let wanted = VolumeMount {
                mount_path: "data".into(),
                sub_path: Some(path.into()),
                sub_path_expr: Some(expression.into()),
                ..VolumeMount::default()
            };
            let expect = expect.map(|sub| cri::Mount {
                container_path: "/data".into(),
                readonly: true,
                image: Some(image.clone()),
                image_sub_path: sub.into(),
                ..Default::default()
            });
            assert_eq!(image_mount(&wanted, &image, &variables).ok(), expect, "{path}{expression}");
        }
    }
}
