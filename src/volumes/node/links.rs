//! The symlinks that record which paths of the node a pod uses, one for each of its local and hostPath claims.
//!
//! They are outside `volumes`, where a backup agent would take them for volumes.

use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use crate::os::tree;

/// The directory of the links, below the pod's directory.
pub const DIR: &str = "claims";

/// The link of a pod's volume.
pub fn path(pod: &Path, volume: &str) -> PathBuf {
    pod.join(DIR).join(volume)
}

/// The file beside a link that exists until the pod has joined the volume's users. A volume's name has no dot.
pub fn pending_marker(link: &Path) -> PathBuf {
    link.with_extension("joining")
}

/// Makes `link` point to `target`.
pub fn set(link: &Path, target: &Path) -> io::Result<()> {
    if fs::read_link(link).is_ok_and(|known| known == target) {
        return Ok(());
    }
    link.parent().map_or(Ok(()), fs::create_dir_all)?;
    tree::remove(link)?;
    symlink(target, link)
}

/// The paths that a pod uses, by volume name.
pub fn targets(pod: &Path) -> BTreeMap<String, PathBuf> {
    let named = |(link, target): (PathBuf, PathBuf)| Some((link.file_name()?.to_str()?.to_owned(), target));
    all(pod).unwrap_or_default().into_iter().filter_map(named).collect()
}

/// Ends a pod's use of its volumes. The next pod may then start as their first user, before this one's teardown.
pub fn release(pod: &Path) {
    for (link, _) in all(pod).unwrap_or_default() {
        // The teardown removes a link that stays.
        let _ = fs::remove_file(link);
    }
}

/// The UIDs of the pods that use the path, each with its link.
pub fn users(pods: &Path, path: &Path) -> io::Result<Vec<(String, PathBuf)>> {
    Ok(users_by_path(pods)?.remove(path).unwrap_or_default())
}

/// The [`users`] of every path that has some.
pub fn users_by_path(pods: &Path) -> io::Result<BTreeMap<PathBuf, Vec<(String, PathBuf)>>> {
    let mut users: BTreeMap<PathBuf, Vec<_>> = BTreeMap::new();
    for pod in list(pods)?.iter().filter(|pod| pod.file_type().is_ok_and(|kind| !kind.is_file())) {
        let uid = pod.file_name().to_string_lossy().into_owned();
        for (link, target) in all(&pod.path())? {
            users.entry(target).or_default().push((uid.clone(), link));
        }
    }
    Ok(users)
}

/// The path that a link records; `None` if the link does not exist.
pub fn target(link: &Path) -> io::Result<Option<PathBuf>> {
    match fs::read_link(link) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some),
    }
}

/// A pod's links, with their targets.
fn all(pod: &Path) -> io::Result<Vec<(PathBuf, PathBuf)>> {
    let mut links = Vec::new();
    for entry in list(&pod.join(DIR))? {
        if entry.file_type().is_ok_and(|kind| kind.is_symlink())
            && let Some(target) = target(&entry.path())?
        {
            links.push((entry.path(), target));
        }
    }
    Ok(links)
}

/// The entries of a directory; none if it does not exist.
pub fn list(directory: &Path) -> io::Result<Vec<fs::DirEntry>> {
    match fs::read_dir(directory) {
        Ok(entries) => entries.collect(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}
