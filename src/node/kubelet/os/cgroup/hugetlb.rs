//! Limits of huge pages. systemd does not manage this controller, so they are written directly with either driver.

use std::{fs, io, path::Path};

use super::write_if_exists;
use crate::os::huge_pages::Size;

/// Limits a cgroup to a number of bytes for each size. Does nothing if the machine lacks the controller.
pub(super) fn limit(mount: &Path, is_unified: bool, path: &str, limits: &[(Size, i64)]) -> io::Result<()> {
    let (root, file) =
        if is_unified { (mount.to_owned(), "max") } else { (mount.join("hugetlb"), "limit_in_bytes") };
    let group = root.join(path.trim_matches('/'));
    if is_unified {
        let parents: Vec<&Path> =
            group.ancestors().skip(1).take_while(|parent| parent.starts_with(&root)).collect();
        // Without the controller this fails, and the files below do not exist.
        parents
            .iter()
            .rev()
            .for_each(|parent| drop(fs::write(parent.join("cgroup.subtree_control"), "+hugetlb")));
    } else if root.join("cgroup.procs").exists() {
        fs::create_dir_all(&group)?;
    }
    // The limit of reservations fails `mmap`. The other one alone would kill the process when it touches the page.
    for (size, bytes) in limits {
        for kind in ["", "rsvd."] {
            write_if_exists(&group.join(format!("hugetlb.{}.{kind}{file}", size.in_cgroups())), bytes)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_limits_are_written_in_either_version() {
        for (is_unified, group, file) in
            [(true, "pods/a", "max"), (false, "hugetlb/pods/a", "limit_in_bytes")]
        {
            let mount = tempfile::tempdir().unwrap();
            let files =
                ["", "rsvd."].map(|kind| mount.path().join(group).join(format!("hugetlb.2MB.{kind}{file}")));
            fs::create_dir_all(mount.path().join(group)).unwrap();
            files.iter().for_each(|file| fs::write(file, "max").unwrap());
            limit(
                mount.path(),
                is_unified,
                "/pods/a",
                &[(Size { kib: 2048 }, 4 << 20), (Size { kib: 64 }, 0)],
            )
            .unwrap();
            assert_eq!(files.map(|file| fs::read_to_string(file).unwrap()), ["4194304"; 2]);
            assert_eq!(mount.path().join("pods/cgroup.subtree_control").exists(), is_unified);
        }
    }
}
