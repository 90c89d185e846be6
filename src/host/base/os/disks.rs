//! Disks that this machine should have mounted, according to `/etc/fstab` and its enabled mount units, and has not.
//!
//! A folder on such a disk must not be used: its files would go to the disk below the mount point, and be
//! hidden when the right one is mounted.

use std::{
    fs,
    path::{Component, Path, PathBuf},
};

use process::Limit;

use crate::{Error, Result, os::mounts::Mounts};

const FSTAB: &str = "/etc/fstab";
const UNIT_DIR: &str = "/etc/systemd/system";
/// The kernel's limit of symbolic links in a path.
const MAX_LINKS: usize = 40;

/// The mount point of a disk that `path` needs and that is not mounted.
pub fn unmounted(path: &Path) -> Option<PathBuf> {
    let fstab = fs::read(FSTAB).unwrap_or_default();
    let declared = declared(&String::from_utf8_lossy(&fstab), &enabled_units(Path::new(UNIT_DIR)));
    find_unmounted(path, &declared, &Mounts::read().ok()?)
}

/// The text of the mount units that another unit wants or requires.
fn enabled_units(folder: &Path) -> String {
    let ending_in = |folder: PathBuf, endings: &'static [&'static str]| {
        let paths = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
        paths.filter(move |path| path.extension().is_some_and(|end| endings.iter().any(|one| end == *one)))
    };
    let units =
        ending_in(folder.into(), &["wants", "requires"]).flat_map(|links| ending_in(links, &["mount"]));
    units.filter_map(|file| fs::read_to_string(file).ok()).map(|text| text + "\n").collect()
}

/// Fails if `path` needs a disk that is not mounted.
pub fn check(path: &Path) -> Result<()> {
    unmounted(path).map_or(Ok(()), |point| Err(Error::Refused(message(path, &point))))
}

/// The statement that the disk at `point` is missing, with the remedy.
pub fn message(path: &Path, point: &Path) -> String {
    format!(
        "{} needs the disk at {1}, which is not mounted: run mount {1}. If that disk is lost, mount an empty one \
         there, or remove its entry from {FSTAB} or disable its mount unit",
        path.display(),
        point.display()
    )
}

/// Asks systemd to mount the disk that `path` lacks, if any. systemd does not mount a disk that appears after
/// the boot has given up on it.
pub fn request_mount(path: &Path) {
    if let Some(point) = unmounted(path) {
        // A failure is reported as the missing disk.
        let _ = process::output(
            "systemctl",
            &["start".as_ref(), "--no-block".as_ref(), point.as_os_str()],
            Limit::BRIEF,
        );
    }
}

/// The mount points in the text of an fstab and of mount units. An entry with `noauto` may be a retired disk with
/// outdated data, so it does not count.
fn declared(fstab: &str, units: &str) -> Mounts {
    let is_manual = |line: &str| {
        line.split_whitespace().nth(3).is_some_and(|all| all.split(',').any(|one| one == "noauto"))
    };
    let entries = fstab.lines().filter(|line| !line.trim_start().starts_with('#') && !is_manual(line));
    let of_fstab = entries.filter_map(|line| line.split_whitespace().nth(1)).map(str::to_owned);
    let of_units = units.lines().filter_map(|line| line.trim().strip_prefix("Where="));
    let points = of_fstab.chain(of_units.map(|point| point.trim().replace(' ', "\\040")));
    Mounts::parse(points.map(|point| format!("- {point}\n")).collect::<String>().as_bytes())
}

fn find_unmounted(path: &Path, declared: &Mounts, mounted: &Mounts) -> Option<PathBuf> {
    let is_missing = |point: &&Path| {
        // The root is not in the mount table of a chroot.
        point.parent().is_some()
            && declared.contains(point)
            && !mounted.contains(&fs::canonicalize(point).unwrap_or_else(|_| point.to_path_buf()))
    };
    let forms = std::iter::successors(Some(path.to_owned()), |path| follow_first_link(path));
    // The outermost disk must be mounted first.
    forms.take(MAX_LINKS).find_map(|path| path.ancestors().filter(is_missing).last().map(Path::to_owned))
}

/// `path` with its first symbolic link replaced by the target, which need not exist.
fn follow_first_link(path: &Path) -> Option<PathBuf> {
    let link = path.ancestors().filter(|part| part.is_symlink()).last()?;
    let mut followed = link.parent()?.to_owned();
    for part in fs::read_link(link).ok()?.components() {
        match part {
            Component::ParentDir => drop(followed.pop()),
            Component::CurDir => {}
            _ => followed.push(part),
        }
    }
    followed.extend(path.strip_prefix(link).ok()?);
    Some(followed)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn a_declared_disk_that_is_not_mounted_is_found() {
        let fstab = "# /dev/old /none/old ext4\nUUID=1 / ext4\n/swap none swap\nUUID=2\t/none/data/  xfs nofail\n\
            UUID=3 /none/data/my\\040disk xfs\nUUID=4 /none/old xfs nofail,noauto\n";
        let declared = declared(fstab, "[Mount]\nWhat=nas:/\nWhere=/none/the nas\n");
        let check = |path: &str, mounted: &str, expect: Option<&str>| {
            let found = find_unmounted(Path::new(path), &declared, &Mounts::parse(mounted.as_bytes()));
            assert_eq!(found.as_deref(), expect.map(Path::new), "{path}");
        };
        check("/none/data/trireme/store", "", Some("/none/data"));
        check("/none/data/trireme/store", "a /none/data xfs", None);
        check("/none/data/my disk/store", "", Some("/none/data"));
        check("/none/data/my disk/store", "a /none/data xfs", Some("/none/data/my disk"));
        check("/none/the nas", "", Some("/none/the nas"));
        check("/none/data2/store", "", None);
        check("/none/old/store", "", None);
    }

    #[test]
    fn only_enabled_mount_units_count() {
        let folder = tempfile::tempdir().unwrap();
        let at = |path: &str| folder.path().join(path);
        fs::write(at("new.mount"), "Where=/new").unwrap();
        fs::write(at("old.mount"), "Where=/old").unwrap();
        fs::create_dir(at("local-fs.target.wants")).unwrap();
        symlink("../new.mount", at("local-fs.target.wants/new.mount")).unwrap();
        assert_eq!(enabled_units(folder.path()), "Where=/new\n");
    }

    #[test]
    fn links_are_followed_even_if_their_target_is_missing() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().canonicalize().unwrap();
        fs::create_dir(root.join("lib")).unwrap();
        symlink("../second/kubelet", root.join("lib/kubelet")).unwrap();
        symlink(root.join("data"), root.join("second")).unwrap();
        symlink("loop", root.join("loop")).unwrap();
        let table = format!("disk {}/data xfs", root.display());
        let find = |path, mounted: &str| {
            find_unmounted(&root.join(path), &declared(&table, ""), &Mounts::parse(mounted.as_bytes()))
        };
        assert_eq!(find("lib/kubelet/pods", ""), Some(root.join("data")));
        assert_eq!(find("lib/kubelet/pods", &table), None);
        assert_eq!(find("loop/store", ""), None);
    }
}
