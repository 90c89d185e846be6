//! Writes a set of files so that a reader sees either the old set or the new one. As in upstream's atomic writer,
//! each version is a directory, and the `..data` symlink is replaced by a rename.
//!
//! A failed write leaves no partial version behind, and the next write completes any missing links.

use std::{
    collections::BTreeMap,
    fs,
    io::{ErrorKind, Write},
    os::unix::fs::{PermissionsExt, symlink},
    path::{Path, PathBuf},
};

use crate::{Error, error::Result};

/// Files by relative path, with their modes.
pub(super) type Files = BTreeMap<String, (Vec<u8>, u32)>;

const DATA_LINK: &str = "..data";

/// Makes `directory` contain exactly these files; returns true if anything changed.
pub(super) fn write(directory: &Path, files: &Files) -> Result<bool> {
    for path in files.keys() {
        check(path)?;
    }
    // Refreshes can overlap, and each would remove the version that the other is writing.
    let lock = fs::File::open(directory).and_then(|open| open.lock().map(|()| open));
    let _lock = lock.map_err(Error::file("lock", directory))?;
    let old = fs::read_link(directory.join(DATA_LINK)).ok();
    let changes = !old.is_some_and(|old| is_same(&directory.join(old), files));
    let written = if changes { publish(directory, files) } else { Ok(()) };
    remove_old_versions(directory);
    written?;
    Ok(link_names(directory, files)? || changes)
}

/// Writes a new version and makes it the current one.
fn publish(directory: &Path, files: &Files) -> Result<()> {
    let version = format!(
        "..{}.{}",
        jiff::Timestamp::now().strftime("%Y_%m_%d_%H_%M_%S"),
        uuid::Uuid::new_v4().simple()
    );
    let target = directory.join(&version);
    fs::create_dir(&target).map_err(Error::file("create directory", &target))?;
    super::files::chmod(&target, 0o755)?;
    for (path, (content, mode)) in files {
        write_file(&target.join(path), content, *mode)?;
    }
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
            let _ = super::tree::remove(&entry.path());
        }
    }
}

fn check(path: &str) -> Result<()> {
    let bad = path.is_empty()
        || path.starts_with('/')
        || path.starts_with("..")
        || path.split('/').any(|part| part == "..");
    if bad { Err(Error::Volume(format!("invalid path \"{path}\" in a volume"))) } else { Ok(()) }
}

fn is_same(version: &Path, files: &Files) -> bool {
    let same = |(path, (content, _)): (&String, &(Vec<u8>, u32))| {
        fs::read(version.join(path)).is_ok_and(|known| known == *content)
    };
    count(version) == files.len() && files.iter().all(same)
}

fn count(directory: &Path) -> usize {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| if entry.path().is_dir() { count(&entry.path()) } else { 1 }).sum()
}

fn write_file(path: &Path, content: &[u8], mode: u32) -> Result<()> {
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent).map_err(Error::file("create directory", parent))?;
    }
    let mut file = fs::File::create(path).map_err(Error::file("write", path))?;
    file.write_all(content).map_err(Error::file("write", path))?;
    file.set_permissions(fs::Permissions::from_mode(mode)).map_err(Error::file("change the mode of", path))
}

/// Keeps one symlink per top-level name and removes stale ones; returns true if one was missing.
fn link_names(directory: &Path, files: &Files) -> Result<bool> {
    let names: std::collections::BTreeSet<&str> =
        files.keys().map(|path| path.split('/').next().unwrap_or(path)).collect();
    let mut linked = false;
    for name in &names {
        let link = directory.join(name);
        if fs::symlink_metadata(&link).is_err() {
            symlink(Path::new(DATA_LINK).join(name), &link).map_err(Error::file("link", &link))?;
            linked = true;
        }
    }
    for entry in fs::read_dir(directory).map_err(Error::file("read directory", directory))?.flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if !name.starts_with("..") && !names.contains(name.as_str()) {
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
        let files = |list: &[(&str, &str)]| -> Files {
            list.iter().map(|(path, text)| ((*path).to_owned(), (text.as_bytes().to_vec(), 0o644))).collect()
        };
        assert!(write(&directory, &files(&[("a", "1"), ("d/b", "2")])).unwrap());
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
        assert!(write(&directory, &files(&[("../x", "3")])).is_err());
        fs::remove_dir_all(&directory).unwrap();
    }
}
