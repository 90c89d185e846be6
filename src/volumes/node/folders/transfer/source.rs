//! The sending side of a move. Between the rounds of an image, it keeps the snapshots that the target may have.
//!
//! They are known only in memory. After a restart, `tidy` deletes them and the next round sends everything.

use std::{
    collections::BTreeMap,
    io::{Read, Write},
    path::{Path, PathBuf},
    time::{Duration, Instant, SystemTime},
};

use meta::rules::local_volume::Kind;
use parking_lot::Mutex;
use prost::Message;
use volume_model::disk::Role;

use super::{
    btrfs, flags, walk,
    wire::{self, Frame, Head, Request, Writer},
};
use crate::{
    Error,
    error::Result,
    folders::{HELD, Hold, data, folder, image::Snapshot, labels, space::Space},
    links,
};

/// The time without a round after which a move counts as abandoned.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// A request has 18 bytes for each file of a directory.
const MAX_REQUEST_BYTES: u64 = 512 << 20;

/// The moves by folder. A [`Base`] is never dropped under this lock, because that is slow and takes `HELD`.
static MOVES: Mutex<BTreeMap<PathBuf, Move>> = Mutex::new(BTreeMap::new());

enum Move {
    /// The round with this ID runs.
    Sending(String),
    Idle {
        base: Base,
        since: Instant,
    },
}

/// The snapshots of an image, the newest last. They are dropped before the hold.
struct Base {
    snapshots: Vec<Snapshot>,
    _hold: Hold,
}

/// Ends the move of a folder, with its running round. Returns whether there was one.
pub(in crate::folders) fn release(folder: &Path) -> bool {
    let ended = MOVES.lock().remove(folder);
    ended.is_some()
}

/// Releases the snapshots of abandoned moves, and those whose space the application needs.
pub(in crate::folders) fn expire(root: &Path, now: Instant) {
    let has_expired = |one: &Move| match one {
        Move::Sending(_) => false,
        Move::Idle { base, since } => {
            now >= *since + IDLE_TIMEOUT || base.snapshots.iter().any(|snapshot| snapshot.check().is_err())
        }
    };
    let expired: Vec<_> =
        MOVES.lock().extract_if(.., |folder, one| folder.starts_with(root) && has_expired(one)).collect();
    drop(expired);
}

/// A round that is ready to be sent.
pub(crate) struct Round<'a> {
    space: &'a Space,
    name: &'a str,
    folder: PathBuf,
    request: Request,
    is_last: bool,
    /// The files of a directory that have not changed since this time get a stamp.
    settled: Option<SystemTime>,
    snapshots: Vec<Snapshot>,
    hold: Option<Hold>,
}

impl<'a> Round<'a> {
    /// Reads a target's request, and prepares the answer.
    pub(crate) fn open(space: &'a Space, name: &'a str, request: impl Read, is_last: bool) -> Result<Self> {
        let request = read_request(request, name)?;
        let hold = Hold::open(&space.root, name)?;
        let folder = hold.0.clone();
        // From here on, reopening the folder cancels the round.
        let before = MOVES.lock().insert(folder.clone(), Move::Sending(request.round.clone()));
        let snapshots = match before {
            Some(Move::Idle { base, .. }) => base.snapshots,
            _ => Vec::new(),
        };
        let mut round =
            Self { space, name, folder, request, is_last, settled: None, snapshots, hold: Some(hold) };
        round.check_closed()?;
        if round.request.is_image {
            round.take_snapshot()?;
        } else if !is_last {
            round.settled = walk::settle(&round.folder)?;
        }
        Ok(round)
    }

    fn take_snapshot(&mut self) -> Result<()> {
        let base = &self.request.base;
        self.snapshots.retain(|one| Some(btrfs::name(one)) == *base && one.check().is_ok());
        btrfs::check_not_nested(&self.folder)?;
        self.snapshots.push(self.space.snapshot(&self.folder)?);
        Ok(())
    }

    /// Checks that no pod can write during the last round.
    fn check_closed(&self) -> Result<()> {
        if self.is_last { check_closed(self.space, self.name, || Ok(())) } else { Ok(()) }
    }

    /// Writes the changes. The reason of a failure is written too, for the target to report.
    pub(crate) fn send(mut self, mut output: impl Write + Send) -> Result<()> {
        let check = || check_running(&MOVES.lock(), &self.folder, &self.request.round);
        let mut writer = Writer::new(&mut output, &check);
        let Err(error) = self.write(&mut writer) else { return Ok(()) };
        if writer.is_cut {
            // The target cannot have the new snapshot.
            self.snapshots.pop();
        } else {
            // The base may be the cause.
            self.snapshots.clear();
            let _ = writer.write(Frame::Failure(error.chain()));
        }
        Err(error)
    }

    fn write(&self, writer: &mut Writer<'_>) -> Result<()> {
        let mut head = Head { round: self.request.round.clone(), is_last: self.is_last, ..Head::default() };
        let mut fingerprint = Vec::new();
        if let Some((snapshot, older)) = self.snapshots.split_last() {
            head.snapshot = btrfs::name(snapshot);
            head.base = older.first().map(btrfs::name);
            writer.write(Frame::Head(head))?;
            fingerprint = btrfs::send(snapshot, older.first(), writer)?;
        } else {
            writer.write(Frame::Head(head))?;
            walk::send(&self.folder, &self.request.stamps, self.settled, self.is_last, writer)?;
        }
        if self.is_last {
            flags::send(self.snapshots.last().map_or(&self.folder, |snapshot| snapshot.path()), writer)?;
            self.snapshots.last().map_or(Ok(()), Snapshot::check)?;
        }
        self.check_closed()?;
        writer.write(Frame::End(fingerprint))
    }
}

impl Drop for Round<'_> {
    fn drop(&mut self) {
        let mut moves = MOVES.lock();
        if check_running(&moves, &self.folder, &self.request.round).is_err() {
            return;
        }
        moves.remove(&self.folder);
        if !self.snapshots.is_empty()
            && let Some(hold) = self.hold.take()
        {
            let base = Base { snapshots: std::mem::take(&mut self.snapshots), _hold: hold };
            moves.insert(self.folder.clone(), Move::Idle { base, since: Instant::now() });
        }
    }
}

/// Checks that no pod can write to a folder. It stays so during `then`.
pub(super) fn check_closed(space: &Space, name: &str, then: impl FnOnce() -> Result<()>) -> Result<()> {
    let _turn = HELD.lock();
    if !labels::has_role(&space.root, name, &Role::Closed)? {
        return Err(Error::Volume(format!("local volume {name} is not closed to new pods")));
    }
    let pods = &space.pods;
    match links::users(pods, &data(&folder(&space.root, name))).map_err(Error::file("read", pods))?.pop() {
        Some((pod, _)) => {
            Err(Error::Volume(format!("local volume {name} is used by the pod with uid {pod}")))
        }
        None => then(),
    }
}

fn check_running(moves: &BTreeMap<PathBuf, Move>, folder: &Path, round: &str) -> Result<()> {
    match moves.get(folder) {
        Some(Move::Sending(running)) if running == round => Ok(()),
        _ => Err(Error::Volume("the volume was relabelled or deleted while it was sent".into())),
    }
}

fn read_request(input: impl Read, name: &str) -> Result<Request> {
    let mut bytes = Vec::new();
    input.take(MAX_REQUEST_BYTES).read_to_end(&mut bytes).map_err(wire::invalid)?;
    let request = Request::decode(bytes.as_slice()).map_err(wire::invalid)?;
    if request.round.is_empty() {
        return Err(wire::invalid("the round has no ID"));
    }
    let wanted = if request.is_image { Kind::Image } else { Kind::Directory };
    if Kind::of(name) != wanted {
        return Err(Error::Volume(format!("local volume {name} can move only to a folder of its own kind")));
    }
    Ok(request)
}
