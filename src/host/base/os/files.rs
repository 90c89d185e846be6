//! Private files, and the removal of what a cluster has written to a host.
//!
//! Invariants:
//! - Nothing is deleted across a mount, or through a symbolic link inside a folder.
//! - The operator's mount points, and links to folders, stay.

use std::{
    ffi::OsStr,
    fs::{self, File},
    io::ErrorKind,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

pub use pki::Mode;

use crate::{Error, Result, os::mounts::Mounts};

/// The name of every folder that holds what a command has set aside.
pub const SET_ASIDE: &str = "trireme-set-aside";

/// The largest text file that is read, in bytes.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// Reads a text file, removing a byte-order mark and converting CRLF line ends. A missing file is empty.
pub fn read_text(path: &Path) -> Result<String> {
    let refused = |why: &str| Error::Refused(format!("{} {why}", path.display()));
    let bytes = match fs::metadata(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(String::new()),
        Ok(found) if found.len() > MAX_FILE_BYTES => {
            return Err(refused("is larger than 1 MiB: is it the right file?"));
        }
        _ => fs::read(path).map_err(Error::file("read", path))?,
    };
    let text = String::from_utf8(bytes).ok().filter(|text| !text.contains('\0'));
    let text = text.ok_or_else(|| refused("is not UTF-8 text: save it with that encoding"))?;
    Ok(text.trim_start_matches('\u{feff}').replace("\r\n", "\n"))
}

/// Creates an empty file with mode 0600. An existing file is removed first, because it would keep its mode.
///
/// # Errors
/// If the file cannot be created.
pub fn create_private(path: &Path) -> Result<File> {
    let _ = fs::remove_file(path);
    File::options().write(true).create_new(true).mode(0o600).open(path).map_err(Error::file("write", path))
}

/// Writes a file unless it has this text already. Returns whether it was written.
pub fn update(path: &Path, text: &str, mode: pki::Mode) -> Result<bool> {
    if fs::read(path).is_ok_and(|present| present == text.as_bytes()) {
        return Ok(false);
    }
    Ok(pki::write(path, text, mode).map(|()| true)?)
}

/// Removes a file, and its folder unless that holds other files.
pub fn remove_with_empty_folder(path: &Path) -> Result<()> {
    remove(path)?;
    let _ = path.parent().map(fs::remove_dir);
    Ok(())
}

/// Removes a file or folder if it exists. A folder that is a mount point, or a link to a folder, is emptied
/// and stays. So does a link whose target is missing, because its disk may not be mounted.
///
/// # Errors
/// If something is mounted inside the folder. Nothing is deleted then.
pub fn remove(path: &Path) -> Result<()> {
    remove_given(path, Mounts::read)
}

fn remove_given(path: &Path, mounts: impl FnOnce() -> Result<Mounts>) -> Result<()> {
    let Some(real) = resolve(path)? else { return Ok(()) };
    if !real.is_dir() {
        return ignore_missing(fs::remove_file(path), path);
    }
    let mounts = mounts()?;
    if let Some(point) = mounts.below(&real).next() {
        return Err(mounted_error(path, point));
    }
    for entry in entries(&real)? {
        let is_folder = entry.is_dir() && !entry.is_symlink();
        ignore_missing(if is_folder { fs::remove_dir_all(&entry) } else { fs::remove_file(&entry) }, &entry)?;
    }
    if path.is_symlink() || mounts.contains(&real) {
        return Ok(());
    }
    match fs::remove_dir(&real) {
        Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty && entries(&real)?.is_empty() => Ok(()),
        removed => ignore_missing(removed, path),
    }
}

/// The error for a folder that cannot be removed because of a mount.
pub fn mounted_error(folder: &Path, point: &Path) -> Error {
    Error::Refused(format!(
        "cannot remove {}: {} is a mount point, and its files are not Trireme's to delete. Unmount it, and run the \
         command again",
        folder.display(),
        point.display()
    ))
}

/// The path without symbolic links; `None` if nothing is there.
pub fn resolve(path: &Path) -> Result<Option<PathBuf>> {
    match fs::canonicalize(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        resolved => resolved.map(Some).map_err(Error::file("resolve", path)),
    }
}

/// The entries of a folder, sorted; none if it is missing. `lost+found` and what was set aside are left out.
pub fn entries(folder: &Path) -> Result<Vec<PathBuf>> {
    let listed = match fs::read_dir(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        listed => listed.and_then(|all| all.map(|entry| Ok(entry?.path())).collect()),
    };
    let mut paths: Vec<PathBuf> = listed.map_err(Error::file("read", folder))?;
    paths.retain(|path| !matches!(path.file_name().and_then(OsStr::to_str), Some("lost+found" | SET_ASIDE)));
    paths.sort();
    Ok(paths)
}

fn ignore_missing(removed: std::io::Result<()>, path: &Path) -> Result<()> {
    match removed {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(Error::file("remove", path)(error)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn a_private_file_does_not_keep_the_mode_of_an_earlier_one() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("backup.part");
        fs::write(&path, "earlier").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        let made = create_private(&path).unwrap().metadata().unwrap();
        assert_eq!((made.permissions().mode() & 0o777, made.len()), (0o600, 0));
    }

    /// A folder with these files, and its resolved path.
    fn tree(files: &[&str]) -> (tempfile::TempDir, PathBuf) {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().canonicalize().unwrap();
        files.iter().for_each(|file| pki::write(&root.join(file), file, pki::Mode::Public).unwrap());
        (folder, root)
    }

    fn mounted(point: &Path) -> impl FnOnce() -> Result<Mounts> {
        move || Ok(Mounts::parse(format!("disk {} ext4", point.display()).as_bytes()))
    }

    #[test]
    fn a_mount_behind_a_link_stops_the_removal_before_it_begins() {
        let (_folder, root) = tree(&["data/a", "data/pods/volume/theirs"]);
        symlink(root.join("data"), root.join("kubelet")).unwrap();
        let error = remove_given(&root.join("kubelet"), mounted(&root.join("data/pods/volume"))).unwrap_err();
        assert!(error.to_string().contains("data/pods/volume is a mount point"), "{error}");
        assert!(root.join("data/a").exists() && root.join("data/pods/volume/theirs").exists());
    }

    #[test]
    fn a_linked_or_mounted_folder_is_emptied_and_stays() {
        let (_folder, root) = tree(&["data/a/b", "disk/a", "full/lost+found/1", "full/trireme-set-aside/1"]);
        symlink(root.join("data"), root.join("link")).unwrap();
        symlink(root.join("unmounted"), root.join("dangling")).unwrap();
        for name in ["link", "disk", "full", "dangling", "missing"] {
            remove_given(&root.join(name), mounted(&root.join("disk"))).unwrap();
            assert_eq!(entries(&root.join(name)).unwrap(), Vec::<PathBuf>::new());
        }
        assert!(
            root.join("link").is_dir() && root.join("disk").is_dir() && root.join("dangling").is_symlink()
        );
        assert!(root.join("full/lost+found/1").exists() && root.join("full/trireme-set-aside/1").exists());
    }

    #[test]
    fn links_inside_a_folder_and_links_to_files_are_not_followed() {
        let (_folder, root) = tree(&["ours/deep/a", "theirs/file"]);
        for link in ["ours/link", "ours/deep/link"] {
            symlink(root.join("theirs"), root.join(link)).unwrap();
        }
        symlink(root.join("theirs/file"), root.join("file")).unwrap();
        remove(&root.join("ours")).and(remove(&root.join("file"))).unwrap();
        assert_eq!(entries(&root).unwrap(), [root.join("theirs")]);
        assert!(root.join("theirs/file").exists());
    }
}
