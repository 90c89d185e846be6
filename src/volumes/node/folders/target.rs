//! A folder that is being created, as `.new/NAME`.
//!
//! Invariants:
//! - A folder appears only when it is complete and on the disk, and is never overwritten.
//! - Filling it stops before the node's disk reaches its eviction thresholds.

use std::{
    fs::{self, File, Permissions},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use meta::rules::local_volume::Kind;
use volume_model::disk::Label;

use super::{
    CHANGED, CREATING_DIR, FOLDER, HELD, Hold, data, entries, folder,
    image::{Image, sizing::MAX_FACTOR},
    kind, locked, record_disk, records,
    space::{Resource, Space},
};
use crate::{
    Error,
    error::Result,
    os::{self, mountpoints, tree},
};

/// The file in the folder of a snapshot with `NAMESPACE/NAME` of its volume's claim.
pub(super) const CLAIM_FILE: &str = "claim";
const PROGRESS_DIR: &str = ".transfers";
/// The amount of a stream that is written between two checks of the free space.
const STEP_BYTES: usize = 4 << 20;
/// The space that one step may need. Small files and directories take more on the disk than in a stream.
const STEP_SPACE: u64 = 24 << 20;
/// The most files in one step. Each takes at least one block of a tar archive.
const STEP_INODES: u64 = STEP_BYTES as u64 / 512;
/// The free space that an image has after a copy that may enlarge it, as a part of its files' size.
const ROOM_DIVISOR: u64 = 10;

/// The size of a new image, or the limit of a snapshot's archive if it is not zero.
#[derive(Clone, Copy)]
pub(crate) struct Size {
    pub(crate) bytes: u64,
    /// Whether the image is enlarged if its files need that.
    pub(crate) may_grow: bool,
}

/// An incomplete folder. It is removed on drop, unless it was committed or `is_kept`.
pub(super) struct Target<'a> {
    pub(super) partial: PathBuf,
    pub(super) is_kept: bool,
    space: &'a Space,
    name: &'a str,
    size: Size,
    owner: Option<Label>,
    /// The size beyond which the image is not enlarged.
    max_bytes: u64,
    /// The bytes that may be written before the next check of the free space.
    allowance: usize,
    written: u64,
    /// The reason why the image could not be enlarged.
    growth_failure: Option<Error>,
    hold: Hold,
}

impl<'a> Target<'a> {
    /// Begins an empty folder, for the volume with the label `owner`; `None` if the folder exists.
    pub(super) fn begin(
        space: &'a Space,
        name: &'a str,
        size: Size,
        owner: Option<Label>,
    ) -> Result<Option<Self>> {
        let Some(hold) = Hold::create(&space.root, name)? else { return Ok(None) };
        let target = Self::resume(space, name, size, owner, hold);
        target.reset()?;
        Ok(Some(target))
    }

    /// Takes the incomplete folder as it is.
    pub(super) fn resume(
        space: &'a Space,
        name: &'a str,
        size: Size,
        owner: Option<Label>,
        hold: Hold,
    ) -> Self {
        let partial = path(&space.root, name);
        Self {
            partial,
            is_kept: false,
            space,
            name,
            size,
            owner,
            max_bytes: u64::MAX,
            allowance: 0,
            written: 0,
            growth_failure: None,
            hold,
        }
    }

    /// Takes the complete image of a standby, to add a snapshot. Another node decides how much is written.
    pub(super) fn of_standby(space: &'a Space, name: &'a str, bytes: u64, hold: Hold) -> Self {
        let mut target = Self::resume(space, name, Size { bytes, may_grow: true }, None, hold);
        target.partial = target.hold.0.clone();
        target.is_kept = true;
        target.max_bytes = bytes.saturating_mul(MAX_FACTOR);
        target
    }

    /// Whether the image lacks space.
    pub(super) fn cannot_grow(&self) -> bool {
        self.growth_failure.is_some()
    }

    pub(super) fn has_max_size(&self) -> bool {
        Image(&self.partial).bytes() >= self.max_bytes
    }

    /// Replaces the incomplete folder with an empty one.
    pub(super) fn reset(&self) -> Result<()> {
        let partial = &self.partial;
        discard(&self.space.root, self.name)?;
        fs::create_dir_all(partial).map_err(Error::file("create", partial))?;
        set_mode(&self.space.root.join(FOLDER), 0o750)?;
        if kind(partial) == Kind::Image {
            let bytes = self.size.bytes;
            self.space.with(bytes, self.owner.as_ref(), || Image(partial).allocate(bytes))?;
            Image(partial).format()?;
        }
        if kind(partial) != Kind::Snapshot {
            set_mode(&data(partial), 0o777)?;
        } else if let Some(claim) = self.owner.as_ref().and_then(|owner| owner.claim.as_ref()) {
            fs::write(partial.join(CLAIM_FILE), claim).map_err(Error::file("write to", partial))?;
        }
        Ok(())
    }

    /// Finds space for the next `bytes` of a stream.
    pub(super) fn reserve(&mut self, bytes: usize) -> Result<()> {
        self.written += bytes as u64;
        if kind(&self.partial) == Kind::Snapshot && (1..self.written).contains(&self.size.bytes) {
            return Err(Error::Volume(
                "the volume's files are much larger than the size that its quota counts: enlarge the claim, and take \
                 a new snapshot".into(),
            ));
        }
        if bytes > self.allowance {
            if kind(&self.partial) != Kind::Image {
                self.space.with(STEP_SPACE, self.owner.as_ref(), || self.check_inodes())?;
            } else if self.has_max_size() {
                let why = format!("the copy takes {MAX_FACTOR} times its claim's size: enlarge the claim");
                self.growth_failure = Some(Error::Volume(why));
            } else if self.size.may_grow {
                // The rest may still fit.
                self.growth_failure = self.space.extend(&self.partial, STEP_SPACE).err();
            }
            self.allowance = STEP_BYTES;
        }
        self.allowance = self.allowance.saturating_sub(bytes);
        Ok(())
    }

    fn check_inodes(&self) -> Result<()> {
        let Some((free, total)) = os::free_inodes(&self.partial) else { return Ok(()) };
        if free.saturating_sub(STEP_INODES) < (self.space.threshold)(Resource::Inodes, total) {
            return Err(Error::Volume(
                "the node's disk has too few inodes above the eviction thresholds: delete files there".into(),
            ));
        }
        Ok(())
    }

    /// Adds to the failure of a write why the image was not enlarged.
    pub(super) fn explain(&self, error: Error) -> Error {
        match &self.growth_failure {
            Some(cause) => Error::Volume(format!("{}; {}", error.chain(), cause.chain())),
            None => error,
        }
    }

    /// Writes the files to the disk.
    pub(super) fn sync(&self) -> Result<()> {
        if kind(&self.partial) == Kind::Image {
            return Image(&self.partial).sync();
        }
        let files = File::open(&self.partial);
        files.and_then(|files| Ok(rustix::fs::syncfs(files)?)).map_err(Error::file("sync", &self.partial))
    }

    /// Gives the folder its name.
    pub(super) fn commit(self) -> Result<()> {
        self.commit_if(|| Ok(()))
    }

    /// As [`Self::commit`], if `check` succeeds. No label changes between the two.
    pub(super) fn commit_if(self, check: impl FnOnce() -> Result<()>) -> Result<()> {
        let partial = &self.partial;
        let folder = &self.hold.0;
        let is_empty = kind(partial) == Kind::Directory && entries(partial).next().is_none();
        if !is_empty {
            self.sync()?;
        }
        if let Err(error) = self.leave_room() {
            tracing::warn!(volume = self.name, error = error.chain(), "a new local volume is nearly full");
        }
        mountpoints::unmount(partial)?;
        File::open(partial).and_then(|open| open.sync_all()).map_err(Error::file("sync", partial))?;
        let turn = HELD.lock();
        check()?;
        locked::rename(partial, folder).map_err(Error::file("create", folder))?;
        // The folder must survive a loss of power, because it is not created twice.
        folder.ancestors().take(2).try_for_each(records::sync)?;
        drop(turn);
        record_disk(&self.space.root);
        CHANGED.notify_waiters();
        Ok(())
    }

    /// Enlarges an image in which the application could hardly write.
    fn leave_room(&self) -> Result<()> {
        if kind(&self.partial) != Kind::Image || !self.size.may_grow {
            return Ok(());
        }
        let used = Image(&self.partial).usage()?.used;
        self.space.extend(&self.partial, STEP_SPACE.max(used / ROOM_DIVISOR))
    }
}

impl Drop for Target<'_> {
    fn drop(&mut self) {
        if !self.is_kept
            && let Err(error) = discard(&self.space.root, self.name)
        {
            tracing::warn!(error = error.chain(), "an incomplete local volume is removed later");
        }
    }
}

/// The place of a folder until it is complete.
pub(super) fn path(root: &Path, name: &str) -> PathBuf {
    folder(root, CREATING_DIR).join(name)
}

/// The file in which a move records what an incomplete folder has.
pub(super) fn progress_path(root: &Path, name: &str) -> PathBuf {
    folder(root, PROGRESS_DIR).join(name)
}

pub(super) fn forget_progress(root: &Path, name: &str) -> Result<()> {
    records::remove(&progress_path(root, name))
}

/// Removes an incomplete folder. The caller has the only hold.
pub(super) fn discard(root: &Path, name: &str) -> Result<()> {
    let partial = path(root, name);
    forget_progress(root, name)?;
    mountpoints::unmount(&partial)?;
    tree::remove(&partial).map_err(Error::file("remove", &partial))
}

fn set_mode(path: &Path, mode: u32) -> Result<()> {
    fs::set_permissions(path, Permissions::from_mode(mode)).map_err(Error::file("set the mode of", path))
}
