//! Finds the files that a container has deleted and still has open. They keep their space, and no walk sees them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    os::unix::fs::MetadataExt,
    path::Path,
};

use super::rank::Space;

/// A part of a pod's ephemeral storage.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// The container's writable layer, or a volume that its image declares.
    Layer,
    EmptyDir(String),
}

/// The mount ID and the place of a line of `mountinfo`. Claims and volumes in memory have no place.
fn place<'a>(line: &'a str, container: &str) -> Option<(&'a str, Place)> {
    let [id, _, _, source, target, ..] = line.split(' ').collect::<Vec<_>>()[..] else { return None };
    if target == "/" || source.split('/').any(|part| part == container) {
        return Some((id, Place::Layer));
    }
    let (_, volume) = source.split_once("/volumes/kubernetes.io~empty-dir/")?;
    Some((id, Place::EmptyDir(volume.split('/').next()?.to_owned())))
}

/// The deleted files of a container's processes. `seen` has the devices and inodes that are counted already.
pub(super) fn of(container: &str, pids: &[i32], seen: &mut BTreeSet<(u64, u64)>) -> Vec<(Place, Space)> {
    let mut found = Vec::new();
    for pid in pids {
        let process = Path::new("/proc").join(pid.to_string());
        let is_deleted = |open: &fs::DirEntry| {
            fs::read_link(open.path()).is_ok_and(|name| name.to_string_lossy().ends_with(" (deleted)"))
        };
        let open = fs::read_dir(process.join("fd")).into_iter().flatten().flatten();
        let mut deleted = open.filter(is_deleted).peekable();
        if deleted.peek().is_none() {
            continue;
        }
        let mounts = fs::read(process.join("mountinfo")).unwrap_or_default();
        let mounts = String::from_utf8_lossy(&mounts);
        let places: BTreeMap<_, _> = mounts.lines().filter_map(|line| place(line, container)).collect();
        found.extend(deleted.filter_map(|open| {
            // The mount is checked first, because a file on a network volume could hang.
            let info = fs::read_to_string(process.join("fdinfo").join(open.file_name())).ok()?;
            let place = places.get(info.lines().find_map(|line| line.strip_prefix("mnt_id:"))?.trim())?;
            let file = fs::metadata(open.path()).ok()?;
            let is_new = file.nlink() == 0 && seen.insert((file.dev(), file.ino()));
            is_new.then(|| (place.clone(), Space { bytes: file.blocks() * 512, inodes: 1 }))
        }));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ephemeral_mounts_have_a_place() {
        for (mount, expect) in [
            ("/ /", Some(Place::Layer)),
            ("/cri/containers/c1/volumes/9 /data", Some(Place::Layer)),
            ("/pods/u/volumes/kubernetes.io~empty-dir/work/part /w", Some(Place::EmptyDir("work".into()))),
            ("/ /dev/shm", None),
            ("/local-volumes/pvc-1 /data", None),
        ] {
            let line = format!("7 1 8:1 {mount} rw - ext4 /dev/sda1 rw");
            assert_eq!(place(&line, "c1"), expect.map(|place| ("7", place)), "{mount}");
        }
    }
}
