//! The disk work of a volume that has a standby. It keeps only the snapshot that the standby has, and the one on its way.

use std::io::Write;

use jiff::Timestamp;
use volume_model::{disk::Role, replication::Span};

use super::{
    btrfs, flags,
    source::check_closed,
    standby::record::Record,
    wire::{Frame, Writer},
};
use crate::{
    Error,
    error::Result,
    folders::{
        Hold,
        image::{Image, Snapshot},
        labels,
        space::Space,
    },
};

/// The difference between a volume and its standby.
pub(crate) enum Difference {
    /// The volume still equals the standby's snapshot of this time.
    None(Timestamp),
    /// The volume has changed since this snapshot; `None` if the two have none in common.
    Since(Option<Timestamp>),
}

/// A new snapshot that is ready to be sent.
pub(crate) struct Changes {
    snapshot: Snapshot,
    base: Option<Snapshot>,
    is_closed: bool,
    hold: Hold,
}

/// Compares a volume with its standby's snapshot `base`.
pub(crate) fn compare(space: &Space, name: &str, base: Option<Timestamp>) -> Result<Difference> {
    let hold = Hold::open(&space.root, name)?;
    let image = Image(&hold.0);
    let is_closed = labels::has_role(&space.root, name, &Role::Closed)?;
    let has_flags = |time| !flags::are_due(&hold.0, image.moment(time).path(), is_closed);
    match base.filter(|time| image.moment(*time).check().is_ok()) {
        Some(time) if has_flags(time) && image.is_unchanged_since(time)? => Ok(Difference::None(time)),
        base => Ok(Difference::Since(base)),
    }
}

/// As [`compare`], but also does the slow work before a snapshot, for which no pod is paused.
pub(crate) fn prepare(space: &Space, name: &str, base: Option<Timestamp>) -> Result<Difference> {
    let hold = Hold::open(&space.root, name)?;
    Image(&hold.0).remove_moments(base)?;
    let difference = compare(space, name, base)?;
    if matches!(difference, Difference::Since(_)) {
        btrfs::check_not_nested(&hold.0)?;
        space.reserve_for_moment(&hold.0, None)?;
    }
    Ok(difference)
}

impl Changes {
    /// Takes the snapshot with all writes before `time`.
    pub(crate) fn take(space: &Space, name: &str, base: Option<Timestamp>, time: Timestamp) -> Result<Self> {
        let hold = Hold::open(&space.root, name)?;
        let image = Image(&hold.0);
        let is_closed = labels::has_role(&space.root, name, &Role::Closed)?;
        Ok(Self {
            snapshot: image.snapshot(Some(time))?,
            base: base.map(|base| image.moment(base)),
            is_closed,
            hold,
        })
    }

    /// Repeats the checks of [`prepare`], because pods have run since.
    pub(crate) fn confirm(self, space: &Space) -> Result<Self> {
        btrfs::check_not_nested(&self.hold.0)?;
        space.reserve_for_moment(&self.hold.0, Some(&self.snapshot)).map(|()| self)
    }

    /// Writes the stream, and returns whether it was read to its end. The reason of a failure is part of it, and comes back in
    /// the standby's answer.
    pub(crate) fn send(self, mut output: impl Write + Send) -> bool {
        let mut writer = Writer::new(&mut output, &|| Ok(()));
        let last = match self.write(&mut writer) {
            Ok(fingerprint) => Frame::End(fingerprint),
            Err(_) if writer.is_cut => return false,
            Err(error) => Frame::Failure(error.chain()),
        };
        writer.write(last).is_ok()
    }

    /// Returns the snapshot's fingerprint.
    fn write(&self, writer: &mut Writer<'_>) -> Result<Vec<u8>> {
        let fingerprint = btrfs::send(&self.snapshot, self.base.as_ref(), writer)?;
        flags::send_in_cycle(&self.hold.0, self.snapshot.path(), self.is_closed, writer)?;
        self.snapshot.check().map(|()| fingerprint)
    }
}

/// Confirms that the standby has every write of a closed folder, which can then begin the next standby itself.
pub(crate) fn seal(space: &Space, name: &str, span: Span) -> Result<()> {
    let hold = Hold::open(&space.root, name)?;
    check_closed(space, name, || Ok(()))?;
    if !Image(&hold.0).is_unchanged_since(span.from)? {
        return Err(Error::Volume(format!("local volume {name} has changed since its last cycle")));
    }
    check_closed(space, name, || {
        Record { spans: vec![span], promoted: Some(Timestamp::UNIX_EPOCH) }.write(&hold.0)
    })
}
