//! The receiving side of a move. What an incomplete folder has is recorded in `.transfers/NAME`.
//!
//! Invariant: the record is written after the data are synced, and removed before they are changed.

use std::{
    collections::BTreeMap,
    fs,
    io::Read,
    path::{Path, PathBuf},
};

use meta::rules::local_volume::Kind;
use parking_lot::Mutex;
use prost::Message;
use volume_model::disk::Role;

use super::{
    btrfs,
    mirror::Mirror,
    wire::{self, Frame, Head, Pair, Reader, Request},
};
use crate::{
    Error,
    error::Result,
    folders::{
        HELD, Hold, check, folder,
        image::Image,
        labels, records,
        space::Space,
        target::{self, Size, Target, forget_progress, progress_path},
    },
    os::mountpoints,
};

/// The ID of each folder's latest round, until that round ends.
static ROUNDS: Mutex<BTreeMap<PathBuf, String>> = Mutex::new(BTreeMap::new());

/// The record of what an incomplete folder has.
#[derive(Message)]
struct Progress {
    /// The snapshot of an image's last complete round.
    #[prost(string, optional, tag = "1")]
    base: Option<String>,
    /// The paths of a directory's complete files, with their stamps.
    #[prost(message, repeated, tag = "2")]
    files: Vec<Pair>,
}

impl Progress {
    /// `None` if the move must start afresh.
    fn load(root: &Path, name: &str) -> Option<Self> {
        if !target::path(root, name).exists() {
            return None;
        }
        Self::decode(fs::read(progress_path(root, name)).ok()?.as_slice()).ok()
    }
}

/// Whether an incomplete folder waits for another round.
pub(in crate::folders) fn is_resumable(root: &Path, name: &str) -> Result<bool> {
    Ok(progress_path(root, name).exists() && labels::has_role(root, name, &Role::Staged)?)
}

/// Makes the latest round of a folder fail. Returns whether there was one.
pub(in crate::folders) fn cancel(folder: &Path) -> bool {
    ROUNDS.lock().remove(folder).is_some()
}

/// Begins a round, and returns the request for the source; `None` if the folder is complete. A folder in the trash does
/// not count, because it has the outdated data of a move that was given up.
pub(crate) fn begin(root: &Path, name: &str) -> Result<Option<Vec<u8>>> {
    if Kind::of(name) == Kind::Snapshot {
        return Err(Error::Volume("a snapshot cannot be the target of a move".into()));
    }
    let turn = HELD.lock();
    match check(root, name) {
        Err(Error::Missing(_)) => {}
        checked => return checked.map(|()| None),
    }
    if !labels::has_role(root, name, &Role::Staged)? {
        return Err(Error::Volume(format!("local volume {name} is not labelled as the target of a copy")));
    }
    let round = uuid::Uuid::new_v4().to_string();
    ROUNDS.lock().insert(folder(root, name), round.clone());
    drop(turn);
    let Progress { base, files } = Progress::load(root, name).unwrap_or_default();
    let stamps = files.into_iter().map(|file| file.value).collect();
    Ok(Some(Request { round, is_image: Kind::of(name) == Kind::Image, base, stamps }.encode_to_vec()))
}

/// Applies the changes of a round. `bytes` is the least size of an image.
pub(crate) fn receive(space: &Space, name: &str, bytes: u64, mut input: impl Read + Send) -> Result<()> {
    let Frame::Head(head) = wire::read(&mut input)? else { return Err(wire::out_of_order()) };
    let root = &space.root;
    let round = Round { root, name, folder: folder(root, name), head };
    let owner = labels::read(root, name)?;
    let Some(hold) = round.hold()? else { return Ok(()) };
    let mut target = Target::resume(space, name, Size { bytes, may_grow: true }, owner, hold);
    let check = || round.check_latest();
    let mut reader = Reader::new(&mut input, &check);
    if Kind::of(name) == Kind::Image {
        round.receive_image(&mut target, &mut reader)?;
    } else {
        round.receive_directory(&mut target, &mut reader)?;
    }
    if round.head.is_last { target.commit_if(check) } else { Ok(()) }
}

/// A round that is being received. After a failure, the target is kept only if the stream was cut off. Otherwise it may
/// be the cause, and the next round starts afresh.
struct Round<'a> {
    root: &'a Path,
    name: &'a str,
    folder: PathBuf,
    head: Head,
}

impl Round<'_> {
    /// `None` if the folder is complete.
    fn hold(&self) -> Result<Option<Hold>> {
        let mut held = HELD.lock();
        match check(self.root, self.name) {
            Err(Error::Missing(_)) => self.check_latest()?,
            checked => return checked.map(|()| None),
        }
        Hold::exclusive(&mut held, self.root, self.name).map(Some)
    }

    fn check_latest(&self) -> Result<()> {
        if ROUNDS.lock().get(&self.folder) == Some(&self.head.round) {
            return Ok(());
        }
        Err(Error::Volume(
            "these changes are outdated: the move was given up, or a later round has begun".into(),
        ))
    }

    fn receive_image(&self, target: &mut Target<'_>, reader: &mut Reader<'_>) -> Result<()> {
        let Head { base, snapshot, is_last, .. } = &self.head;
        match base {
            Some(base) => self.return_to(base, &target.partial)?,
            None => target.reset()?,
        }
        if let Err(error) = btrfs::receive(target, snapshot, reader) {
            target.is_kept = reader.is_cut && base.is_some();
            return Err(error);
        }
        if *is_last {
            forget_progress(self.root, self.name)?;
            return btrfs::promote(&target.partial, snapshot);
        }
        self.keep(target, &Progress { base: Some(snapshot.clone()), files: Vec::new() })?;
        if base.is_some() {
            return btrfs::prune(&target.partial, std::slice::from_ref(snapshot));
        }
        // This drops the whole volume from the page cache, which would otherwise delay the last round.
        mountpoints::unmount(&target.partial)
    }

    /// Mounts an incomplete image, and deletes what interrupted rounds have left in it.
    fn return_to(&self, base: &str, partial: &Path) -> Result<()> {
        if Progress::load(self.root, self.name).unwrap_or_default().base.as_deref() != Some(base) {
            return Err(Error::Volume("the snapshot to which these changes apply is lost".into()));
        }
        Image(partial).mount()?;
        btrfs::prune(partial, &[base.into()])
    }

    fn receive_directory(&self, target: &mut Target<'_>, reader: &mut Reader<'_>) -> Result<()> {
        let progress = Progress::load(self.root, self.name);
        match progress {
            Some(_) => forget_progress(self.root, self.name)?,
            None => target.reset()?,
        }
        let mut mirror = Mirror::new(&target.partial, progress.unwrap_or_default().files);
        let applied = mirror.apply(target, reader);
        if reader.is_cut || (applied.is_ok() && !self.head.is_last) {
            self.keep(target, &Progress { base: None, files: mirror.into_stamps() })?;
        }
        applied
    }

    /// Keeps the target for the next round.
    fn keep(&self, target: &mut Target<'_>, progress: &Progress) -> Result<()> {
        target.sync()?;
        records::write(&progress_path(self.root, self.name), &progress.encode_to_vec())?;
        target.is_kept = true;
        Ok(())
    }
}

impl Drop for Round<'_> {
    fn drop(&mut self) {
        ROUNDS.lock().retain(|_, latest| *latest != self.head.round);
    }
}
