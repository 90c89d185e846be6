//! Detects that the disk of a volume is not mounted, so that nothing is read, created or deleted below its mount point.
//!
//! A disk is expected where `/etc/fstab` names one, and where the local volumes were last used.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use serve::file::{self, Durability};

use crate::{Error, error::Result, os::mountpoints};

const FSTAB: &str = "/etc/fstab";
/// The file in the root directory that names the mount point of the local volumes' file system.
const RECORD: &str = "local-volumes.mount";

/// Fails unless the disk of `volumes`, the directory of the local volumes below `root`, is mounted.
pub(super) fn check_local(root: &Path, volumes: &Path) -> Result<()> {
    let problem =
        |text: String| Error::DiskMissing(format!("the disk of the local volumes is not mounted: {text}"));
    if let Ok(target) = fs::read_link(volumes)
        && !volumes.exists()
    {
        let (link, target) = (volumes.display(), target.display());
        return Err(problem(format!("{link} links to {target}, which does not exist. Mount its disk")));
    }
    let (path, mounted) = (mountpoints::resolve(volumes), mountpoints::all()?);
    let record = root.join(RECORD);
    let recorded = fs::read_to_string(&record).map(|text| PathBuf::from(text.trim_end_matches('\n')));
    if let Some(point) = unmounted(&path, fstab(volumes), &mounted) {
        return Err(problem(advice(&point, &format!("remove it from {FSTAB}"))));
    }
    match unmounted(&path, recorded.ok(), &mounted) {
        Some(point) => Err(problem(advice(&point, &format!("run on the node: rm {}", record.display())))),
        None => Ok(()),
    }
}

/// Checks that the path of an administrator's `local` PersistentVolume exists, on the disk that `/etc/fstab` names.
pub fn check_static(path: &Path) -> Result<()> {
    if let Some(point) = unmounted(&mountpoints::resolve(path), fstab(path), &mountpoints::all()?) {
        let advice = advice(&point, &format!("remove it from {FSTAB}"));
        return Err(Error::DiskMissing(format!("the disk of {} is not mounted: {advice}", path.display())));
    }
    if !path.exists() {
        return Err(Error::Volume(format!("path \"{}\" does not exist", path.display())));
    }
    Ok(())
}

fn advice(point: &Path, give_up: &str) -> String {
    format!("mount it at {}. To go on without that disk and its data, {give_up}", point.display())
}

/// Records the mount point of the file system that holds `volumes`.
pub(super) fn record(root: &Path, volumes: &Path) -> io::Result<()> {
    let (path, mounted) = (mountpoints::resolve(volumes), mountpoints::all().map_err(io::Error::other)?);
    let point = mounted.iter().filter(|point| path.starts_with(point)).max();
    let record = root.join(RECORD);
    let text = format!("{}\n", point.map_or(Path::new("/"), PathBuf::as_path).display());
    if fs::read_to_string(&record).is_ok_and(|known| known == text) {
        return Ok(());
    }
    file::write(&record, text.as_bytes(), 0o600, Durability::Synced)
}

/// The first of the `expected` mount points that contains `path` and is not mounted. A file system that is mounted
/// closer to `path` makes it irrelevant.
fn unmounted(
    path: &Path,
    expected: impl IntoIterator<Item = PathBuf>,
    mounted: &[PathBuf],
) -> Option<PathBuf> {
    let is_covered = |point: &Path| mounted.iter().any(|one| one.starts_with(point) && path.starts_with(one));
    // In a chroot, the mount table has no entry for the root.
    expected
        .into_iter()
        .find(|point| point.parent().is_some() && path.starts_with(point) && !is_covered(point))
}

/// The mount points in `/etc/fstab`. Only those above `path` are resolved, because another may be a network file system
/// that hangs.
fn fstab(path: &Path) -> Vec<PathBuf> {
    let points = fstab_points(&fs::read_to_string(FSTAB).unwrap_or_default()).into_iter();
    points.map(|point| if path.starts_with(&point) { mountpoints::resolve(&point) } else { point }).collect()
}

/// The mount points of the file systems that are mounted at boot.
fn fstab_points(text: &str) -> Vec<PathBuf> {
    let point = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let is_manual = fields.get(3).is_some_and(|options| options.split(',').any(|one| one == "noauto"));
        let point = fields.get(1).filter(|point| point.starts_with('/') && !is_manual)?;
        (!fields[0].starts_with('#')).then(|| mountpoints::unescape(point))
    };
    text.lines().filter_map(point).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_disk_above_the_volumes_is_missed() {
        let check = |expected: &str, mounted: &[&str]| {
            let mounted: Vec<PathBuf> = mounted.iter().map(PathBuf::from).collect();
            unmounted(Path::new("/srv/data/volumes"), [expected.into()], &mounted).is_some()
        };
        assert!(check("/srv/data", &["/", "/srv", "/srv/data/other"]));
        assert!(check("/srv/data/volumes", &["/", "/srv/data"]));
        assert!(!check("/srv/data", &["/", "/srv/data"]));
        assert!(
            !check("/srv/data", &["/", "/srv/data/volumes"]),
            "the volumes have moved to a disk of their own"
        );
        assert!(!check("/srv/dat", &["/"]) && !check("/", &[]) && !check("", &["/"]));
    }

    #[test]
    fn fstab_names_the_disks_of_a_boot() {
        let text = "# /old ext4\n #/dev/sdc /old ext4 defaults\n\nUUID=1\t/my\\040disk ext4 nofail 0 2\n\
                    /dev/sdb /usb vfat user,noauto\n/swap none swap sw\n";
        assert_eq!(fstab_points(text), [Path::new("/my disk")]);
    }
}
