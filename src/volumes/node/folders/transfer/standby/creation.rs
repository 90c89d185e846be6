//! Creates the image of a standby: from the copy that its volume was moved from, or else an empty one.

use std::{fs, path::Path};

use meta::rules::local_volume::Location;
use volume_model::disk::{Label, Role};

use super::record::Record;
use crate::{
    Error,
    error::Result,
    folders::{
        FOLDER, HELD, Hold, check, folder,
        image::{Image, sizing},
        labels, records,
        space::Space,
        target::{Size, Target},
        trash::Trash,
    },
};

/// Holds the mounted image of a standby of `of`, which has at least its claim's size.
pub(super) fn open(space: &Space, name: &str, label: &Label, of: &Location) -> Result<Hold> {
    let bytes = label.image_bytes();
    adopt(&space.root, name, label, of)?;
    if let Some(target) = Target::begin(space, name, Size { bytes, may_grow: false }, Some(label.clone()))? {
        target.commit()?;
    }
    let hold = Hold::open(&space.root, name)?;
    if Image(&hold.0).bytes() < bytes {
        space.grow(name, bytes)?;
    }
    Ok(hold)
}

/// Takes the copy that was moved to `of` out of the trash, if that was sealed and the standby has no folder yet.
fn adopt(root: &Path, name: &str, label: &Label, of: &Location) -> Result<()> {
    let _turn = HELD.lock();
    if !matches!(check(root, name), Err(Error::Missing(_))) {
        return Ok(());
    }
    let all = root.join(FOLDER);
    let is_origin = |old: Label| old.volume == label.volume && old.role == Role::Moved(of.clone());
    let origin =
        Trash::of(&all).names().find(|old| labels::read(root, old).ok().flatten().is_some_and(is_origin));
    let Some(origin) = origin.and_then(|old| Trash::of(&all).find(&old)) else { return Ok(()) };
    if Record::read(&origin)?.spans.is_empty() {
        return Ok(());
    }
    Image(&origin).set_record(sizing::Record { is_new: true, ..Image(&origin).record()? })?;
    fs::rename(&origin, folder(root, name)).map_err(Error::file("take back", &origin))?;
    records::sync(&folder(root, name))
}
