//! Reports the node's folders to the masters.
//!
//! Invariant: a folder that exists is never reported as missing. A read error fails the whole report, and no folder is
//! renamed or relabelled while it is made.

use std::{collections::BTreeMap, fs, path::Path};

use meta::rules::local_volume::{Kind, is_name};
use volume_model::disk::{Folder, Inventory, LABELS, Presence, Usage};

use super::{
    FOLDER, HELD, Hold, check, check_disk,
    copy::ARCHIVE,
    data, folder,
    image::{self, Image},
    labels, names, peers,
    space::Space,
    transfer::{standby::Standby, walk},
    trash::Trash,
};
use crate::{
    Error,
    error::Result,
    links,
    os::{mountpoints, tree},
};

/// Lists the folders and labels. This mounts nothing, runs no program, and enters no volume.
pub(crate) fn read(space: &Space) -> Result<Inventory> {
    check_disk(&space.root)?;
    let folders = folders(&space.root, &space.pods)?;
    // The disk may have been unmounted in the meantime.
    check_disk(&space.root)?;
    let has_images = image::obstacle(&space.root.join(FOLDER)).is_none();
    Ok(Inventory { folders, available: space.available(), has_images, peers: peers::read(&space.root) })
}

pub(crate) fn folders(root: &Path, pods: &Path) -> Result<BTreeMap<String, Folder>> {
    let _turn = HELD.lock();
    let mut presences = presences(root)?;
    for name in names(&folder(root, LABELS), fs::FileType::is_file)? {
        presences.entry(name).or_insert(Presence::Missing);
    }
    let mut links = links::users_by_path(pods).map_err(Error::file("read", pods))?;
    let mut folders = BTreeMap::new();
    for (name, presence) in presences {
        let own = links.remove(&data(&folder(root, &name))).unwrap_or_default();
        let mut users: Vec<String> = own.into_iter().map(|(uid, _)| uid).collect();
        users.sort();
        users.dedup();
        let label = labels::read(root, &name)?;
        let bytes = bytes(root, &name, presence).unwrap_or_default();
        let standby = label.as_ref().and_then(|label| Standby::labelled(root, &name, label));
        let replication = standby.map(|standby| standby.report()).unwrap_or_default();
        folders.insert(name, Folder { presence, label, users, bytes, replication });
    }
    Ok(folders)
}

/// The folders that are present or in the trash. The caller has the lock.
pub(super) fn presences(root: &Path) -> Result<BTreeMap<String, Presence>> {
    let all = root.join(FOLDER);
    let mut presences = BTreeMap::new();
    // `Trash` takes a directory that it cannot read for an empty one.
    links::list(&Trash::of(&all).directory()).map_err(Error::file("read the trash in", &all))?;
    for name in Trash::of(&all).names().filter(|name| is_name(name)) {
        presences.insert(name, Presence::Trashed);
    }
    // Pods can use a folder that an administrator has replaced with a symlink to another disk.
    for name in names(&all, |kind| kind.is_dir() || kind.is_symlink())? {
        presences.insert(name, Presence::Present);
    }
    Ok(presences)
}

fn bytes(root: &Path, name: &str, presence: Presence) -> Option<u64> {
    let path = || match presence {
        Presence::Present => Some(folder(root, name)),
        Presence::Trashed => Trash::of(&root.join(FOLDER)).find(name),
        Presence::Missing => None,
    };
    match Kind::of(name) {
        Kind::Image => Some(Image(&path()?).bytes()),
        Kind::Snapshot => Some(fs::metadata(path()?.join(ARCHIVE)).ok()?.len()),
        Kind::Directory => None,
    }
}

/// A value that changes whenever one of a folder's files does; `None` if one has just changed.
pub(crate) fn digest(space: &Space, name: &str) -> Result<Option<String>> {
    let hold = Hold::open(&space.root, name)?;
    walk::digest(&data(&hold.0))
}

/// The paths whose files an archive lacks: the subvolumes that pods have made in an image, or the mounts in a directory.
pub(crate) fn subvolumes(space: &Space, name: &str) -> Result<Vec<String>> {
    let hold = Hold::open(&space.root, name)?;
    if Kind::of(name) != Kind::Image {
        return Ok(mountpoints::inside(&hold.0)?.iter().map(|path| path.display().to_string()).collect());
    }
    Image(&hold.0).nested_subvolumes()
}

/// Measures a folder. An image is mounted for that, and a directory is walked.
pub(crate) fn usage(space: &Space, name: &str) -> Result<Usage> {
    if Kind::of(name) == Kind::Image {
        let hold = Hold::open(&space.root, name)?;
        return Image(&hold.0).usage();
    }
    check(&space.root, name)?;
    let folder = mountpoints::resolve(&folder(&space.root, name));
    let (used, _) = tree::size(&folder).map_err(Error::file("measure", &folder))?;
    let free = if Kind::of(name) == Kind::Directory { space.available() } else { 0 };
    Ok(Usage { used, free })
}
