//! Volumes in memory: mounts of tmpfs and of huge pages, and the size of a memory-backed emptyDir, which follows its
//! pod's memory limit.

use std::path::Path;

use k8s_openapi::api::core::v1::{EmptyDirVolumeSource, PodSpec};
use nix::{
    errno::Errno,
    mount::{MsFlags, mount},
    sys::statvfs::statvfs,
};
use volume_node::os::mountpoints::{is_mounted, is_tmpfs};

use crate::{
    Error,
    error::Result,
    os::huge_pages::{self, Size},
    podspec::resources::{List, milli, pod_limit, pod_request, units},
};

/// Mounts a tmpfs, with the mode 1777, unless the path is already a mount point.
pub(super) fn tmpfs(path: &Path, size: Option<u64>) -> Result<()> {
    if is_mounted(path) {
        return Ok(());
    }
    mount_tmpfs(path, MsFlags::empty(), size).map_err(Error::errno("mount a tmpfs on", path))
}

/// Keeps the files out of swap. Linux before 6.4 refuses that option, and so does a remount of a tmpfs that lacks it.
fn mount_tmpfs(path: &Path, flags: MsFlags, size: Option<u64>) -> nix::Result<()> {
    let size = size.map(|size| format!("size={size}"));
    let with = |more: Option<&str>| {
        let options: Vec<&str> = size.as_deref().into_iter().chain(more).collect();
        mount(Some("tmpfs"), path, Some("tmpfs"), flags, Some(options.join(",").as_str()))
    };
    match with(Some("noswap")) {
        Err(Errno::EINVAL) => with(None),
        other => other,
    }
}

/// Mounts huge pages for the medium `HugePages` or `HugePages-SIZE`, unless the path is already a mount point.
pub(super) fn hugetlbfs(path: &Path, medium: &str, pod: &PodSpec) -> Result<()> {
    if is_mounted(path) {
        return Ok(());
    }
    let options = huge_options(medium, pod, huge_pages::pools().into_iter().map(|(size, _)| size))
        .map_err(Error::Volume)?;
    mount(Some("nodev"), path, Some("hugetlbfs"), MsFlags::empty(), Some(options.as_str()))
        .map_err(Error::errno("mount huge pages on", path))
}

/// The mount options for the one size of the medium that the pod requests. The volume holds at most that request.
fn huge_options(
    medium: &str,
    pod: &PodSpec,
    sizes: impl Iterator<Item = Size>,
) -> std::result::Result<String, String> {
    let wanted = medium.split_once('-').map(|(_, size)| milli(size));
    let sizes =
        sizes.filter(|size| wanted.is_none_or(|wanted| wanted == Some(i128::from(size.kib) * 1_024_000)));
    let requested =
        sizes.map(|size| (size, pod_request(pod, &size.resource()) / 1000)).filter(|(_, bytes)| *bytes > 0);
    match requested.collect::<Vec<_>>()[..] {
        [(size, bytes)] => Ok(format!("pagesize={}K,size={bytes},mode=0777", size.kib)),
        [] => Err(format!("the medium is {medium}, but the pod requests no such huge pages")),
        _ => Err("the pod requests several sizes of huge pages: name one in the medium, as in HugePages-2Mi"
            .into()),
    }
}

/// The size of a tmpfs in bytes: the least of the `sizeLimit`, the pod's memory limit and the node's allocatable
/// memory.
pub(super) fn size(source: &EmptyDirVolumeSource, pod: &PodSpec, allocatable: &List) -> Option<u64> {
    let own = source.size_limit.as_ref().and_then(|size| milli(&size.0)).map(|milli| milli / 1000);
    let of_pod = pod_limit(pod, "memory").map(|milli| i128::from(milli / 1000));
    let of_node = i128::from(units(Some(allocatable), "memory"));
    let all = [own, of_pod, Some(of_node)].into_iter().flatten();
    all.filter_map(|bytes| u64::try_from(bytes).ok()).filter(|bytes| *bytes > 0).min()
}

/// Changes the size of the tmpfs at `path`, if there is one. It keeps its size while its files exceed the new one.
pub(super) fn resize(path: &Path, size: u64) -> Result<()> {
    // A container may have mounted another file system on top.
    if !is_tmpfs(path) {
        return Ok(());
    }
    let stat = statvfs(path).map_err(Error::errno("read the size of", path))?;
    if stat.blocks() == size.div_ceil(stat.fragment_size().max(1)) {
        return Ok(());
    }
    match mount_tmpfs(path, MsFlags::MS_REMOUNT, Some(size)) {
        Err(Errno::EINVAL) => Ok(()),
        other => other.map_err(Error::errno("resize the tmpfs on", path)),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn huge_pages_have_the_one_requested_size() {
        let options = |medium: &str, requests: serde_json::Value| {
            let pod = serde_json::from_value(
                json!({"containers": [{"name": "a", "resources": {"requests": requests}}]}),
            );
            huge_options(medium, &pod.unwrap(), [2048, 1 << 20].map(|kib| Size { kib }).into_iter()).ok()
        };
        let (small, both) =
            (json!({"hugepages-2Mi": "4Mi"}), json!({"hugepages-2Mi": "4Mi", "hugepages-1Gi": "1Gi"}));
        let expect = Some("pagesize=2048K,size=4194304,mode=0777".to_owned());
        assert_eq!(
            [options("HugePages", small.clone()), options("HugePages-2Mi", both.clone())],
            [expect.clone(), expect]
        );
        assert_eq!(
            [options("HugePages-1Gi", small), options("HugePages", both), options("HugePages", json!({}))],
            [None, None, None]
        );
    }

    #[test]
    fn the_size_is_the_smallest_limit() {
        let check = |own: Option<&str>, limits: &[Option<&str>], mebibytes: u64| {
            let container = |limit: &Option<&str>| json!({"name": "c", "resources": {"limits": limit.map(|limit| json!({"memory": limit}))}});
            let pod = json!({"containers": limits.iter().map(container).collect::<Vec<_>>()});
            let source = serde_json::from_value(json!({"sizeLimit": own})).unwrap();
            let node = serde_json::from_value(json!({"memory": "1Gi"})).unwrap();
            assert_eq!(size(&source, &serde_json::from_value(pod).unwrap(), &node), Some(mebibytes << 20));
        };
        check(None, &[None], 1024);
        check(Some("0"), &[Some("64Mi"), Some("32Mi")], 96);
        check(None, &[Some("64Mi"), None], 1024);
        check(Some("16Mi"), &[Some("64Mi")], 16);
        check(Some("2Gi"), &[Some("64Mi")], 64);
        check(Some("2Gi"), &[None], 1024);
    }
}
