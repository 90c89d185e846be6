//! Writes a set of files so that a reader sees either the old set or the new one. As in upstream's atomic writer,
//! each version is a directory, and the `..data` symlink is replaced by a rename.
//!
//! A failed write leaves no partial version behind, and the next write completes any missing links.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsStr,
    fs,
    io::{ErrorKind, Write},
    os::unix::fs::{PermissionsExt, fchown, symlink},
    path::{Component, Path, PathBuf},
};

use volume_node::os::tree::{self, GroupAccess};

use super::{files::make_dir, ownership};
use crate::{Error, error::Result};

/// A file of a volume.
#[derive(Debug, Clone)]
pub(super) struct File {
    pub(super) content: Vec<u8>,
    pub(super) mode: u32,
    /// The user ID of the owner, unless that is root.
    pub(super) owner: Option<u32>,
}

/// Files by relative path.
#[derive(Debug, Default)]
pub(super) struct Files(BTreeMap<PathBuf, File>);

impl Files {
    /// Adds or replaces a file. `a/b` and `./a//b` are the same.
    pub(super) fn insert(&mut self, path: &str, file: File) -> Result<()> {
        let parts = || Path::new(path).components().filter(|part| *part != Component::CurDir);
        let plain: PathBuf = parts().collect();
        let is_reserved = plain.as_os_str().as_encoded_bytes().starts_with(b"..");
        if is_reserved
            || parts().next().is_none()
            || !parts().all(|part| matches!(part, Component::Normal(_)))
        {
            return Err(Error::Volume(format!("invalid path \"{path}\" in a volume")));
        }
        self.0.insert(plain, file);
        Ok(())
    }
}

const DATA_LINK: &str = "..data";

/// Makes `directory` contain exactly these files, with the fsGroup `group`; returns true if anything changed.
pub(super) fn write(directory: &Path, files: &Files, group: Option<u32>) -> Result<bool> {
    // Refreshes can overlap, and each would remove the version that the other is writing.
    let lock = fs::File::open(directory).and_then(|open| open.lock().map(|()| open));
    let _lock = lock.map_err(Error::file("lock", directory))?;
    let old = fs::read_link(directory.join(DATA_LINK)).ok();
    let changes = !old.is_some_and(|old| is_same(&directory.join(old), files));
    let written = if changes { publish(directory, files, group) } else { Ok(()) };
    remove_old_versions(directory);
    written?;
    let changes = link_names(directory, files)? || changes;
    if changes {
        ownership::apply(directory, group, GroupAccess::Read)?;
    }
    Ok(changes)
}

/// Writes a new version and makes it the current one.
fn publish(directory: &Path, files: &Files, group: Option<u32>) -> Result<()> {
    let (now, random) = (jiff::Timestamp::now(), uuid::Uuid::new_v4().as_fields().0);
    let version = format!("..{}.{random}", now.strftime("%Y_%m_%d_%H_%M_%S"));
    let target = directory.join(&version);
    make_dir(&target, 0o755)?;
    for (path, file) in &files.0 {
        let parents: Vec<&Path> = path.ancestors().skip(1).collect();
        parents.iter().rev().try_for_each(|parent| make_dir(&target.join(parent), 0o755))?;
        write_file(&target.join(path), file)?;
    }
    // A reader that depends on the group must not see the files without it.
    ownership::apply(&target, group, GroupAccess::Read)?;
    let fresh = directory.join("..data_tmp");
    let _ = fs::remove_file(&fresh);
    symlink(&version, &fresh).map_err(Error::file("link", &fresh))?;
    fs::rename(&fresh, directory.join(DATA_LINK)).map_err(Error::file("rename", &fresh))
}

/// Removes all versions but the current one.
fn remove_old_versions(directory: &Path) {
    let current = match fs::read_link(directory.join(DATA_LINK)) {
        Ok(current) => current,
        Err(error) if error.kind() == ErrorKind::NotFound => PathBuf::new(),
        Err(_) => return,
    };
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let name = entry.file_name();
        if name.as_encoded_bytes().starts_with(b"..") && name != DATA_LINK && name != current.as_os_str() {
            let _ = tree::remove(&entry.path());
        }
    }
}

fn is_same(version: &Path, files: &Files) -> bool {
    let same = |(path, file): (&PathBuf, &File)| {
        fs::read(version.join(path)).is_ok_and(|known| known == file.content)
    };
    count(version) == files.0.len() && files.0.iter().all(same)
}

fn count(directory: &Path) -> usize {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| if entry.path().is_dir() { count(&entry.path()) } else { 1 }).sum()
}

fn write_file(path: &Path, wanted: &File) -> Result<()> {
    let mut file = fs::File::create(path).map_err(Error::file("write", path))?;
    let mode = fs::Permissions::from_mode(wanted.mode);
    file.set_permissions(mode).map_err(Error::file("change the mode of", path))?;
    fchown(&file, wanted.owner, None).map_err(Error::file("change the owner of", path))?;
    file.write_all(&wanted.content).map_err(Error::file("write", path))
}

/// Keeps one symlink per top-level name and removes stale ones; returns true if one was missing.
fn link_names(directory: &Path, files: &Files) -> Result<bool> {
    let names: BTreeSet<&OsStr> = files.0.keys().filter_map(|path| path.iter().next()).collect();
    let mut linked = false;
    for name in &names {
        let link = directory.join(name);
        if fs::symlink_metadata(&link).is_err() {
            symlink(Path::new(DATA_LINK).join(name), &link).map_err(Error::file("link", &link))?;
            linked = true;
        }
    }
    for entry in fs::read_dir(directory).map_err(Error::file("read directory", directory))?.flatten() {
        let name = entry.file_name();
        // Other entries are mount points.
        let is_link = entry.file_type().is_ok_and(|kind| kind.is_symlink());
        if is_link && !name.as_encoded_bytes().starts_with(b"..") && !names.contains(name.as_os_str()) {
            let _ = fs::remove_file(entry.path());
        }
    }
    Ok(linked)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_replaces_all_previous_files() {
        let directory = std::env::temp_dir().join(format!("trireme-atomic-{}", uuid::Uuid::new_v4()));
        fs::create_dir_all(&directory).unwrap();
        let file = |text: &str| File { content: text.into(), mode: 0o644, owner: None };
        let files = |list: &[(&str, &str)]| {
            let mut files = Files::default();
            list.iter().for_each(|(path, text)| files.insert(path, file(text)).unwrap());
            files
        };
        let write = |directory: &Path, files: &Files| write(directory, files, None);
        assert!(write(&directory, &files(&[("a", "1"), ("./d//b", "2")])).unwrap());
        assert_eq!(fs::read_to_string(directory.join("d/b")).unwrap(), "2");
        assert!(!write(&directory, &files(&[("a", "1"), ("d/b", "2")])).unwrap());
        assert!(write(&directory, &files(&[("a", "3")])).unwrap());
        assert_eq!(fs::read_to_string(directory.join("a")).unwrap(), "3");
        assert!(!directory.join("d").exists());
        // As if the disk had been full, or the kubelet killed, in the middle of a write.
        fs::remove_file(directory.join("a")).unwrap();
        fs::create_dir(directory.join("..half")).unwrap();
        assert!(write(&directory, &files(&[("a", "3")])).unwrap(), "fsGroup has to follow");
        assert!(directory.join("a").exists() && !directory.join("..half").exists());
        for path in ["../x", "a/../b", "/a", "", ".", "./..data"] {
            assert!(Files::default().insert(path, file("3")).is_err(), "{path}");
        }
        fs::remove_dir_all(&directory).unwrap();
    }
}
