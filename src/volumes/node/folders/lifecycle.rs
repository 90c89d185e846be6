//! Relabels and removes folders, and cleans up after them. Each of these can also end a move.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use jiff::Timestamp;
use meta::rules::local_volume::Kind;
use volume_model::disk::{LABELS, Label, Relabel, Role};

use super::{
    CHANGED, CREATING_DIR, FOLDER, HELD, HOLD_ENDED, Hold, REMOVING_DIR, check_disk, data, entries, folder,
    image::{Image, delete_snapshot},
    inventory, kind, labels, locked, names, record_disk, records,
    space::Space,
    target,
    transfer::{
        self,
        standby::{Standby, record::Record},
    },
    trash::Trash,
};
use crate::{
    Error,
    error::Result,
    links,
    os::{mountpoints, tree},
};

/// The directory of the marks of staged folders in the trash. Once the folder is purged, only the mark tells its label
/// from that of a copy which has yet to begin.
const DISCARDED_DIR: &str = ".discarded";
/// The longest time that a removal waits for the end of a round that it has cancelled.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(2);
/// The time for which a standby that has taken over keeps its last snapshot, which the next standby may have too.
const SUCCESSION_PERIOD: Duration = Duration::from_secs(120);

/// Changes a label if it is the expected one. The folder need not exist.
pub(crate) fn relabel(root: &Path, name: &str, request: &Relabel) -> Result<()> {
    let write = || replace_label(root, name, request);
    let stays_standby = request.label.is_standby();
    match Standby::find(root, name)? {
        Some(standby) if !stays_standby && labels::read(root, name)? == request.expected => {
            standby.retire(&request.label, write)
        }
        _ => write(),
    }
}

fn replace_label(root: &Path, name: &str, request: &Relabel) -> Result<()> {
    let turn = HELD.lock();
    check_disk(root)?;
    let present = labels::read(root, name)?;
    if present.as_ref() == Some(&request.label) {
        // The kubelet may have been killed before the first request was synced.
        records::sync(&labels::path(root, name))?;
    } else if present == request.expected {
        let is_new_standby = request.label.is_standby() && !present.is_some_and(|label| label.is_standby());
        if is_new_standby && inventory::presences(root)?.contains_key(name) {
            return Err(Error::Volume(format!(
                "local volume {name} has data, which a standby would overwrite"
            )));
        }
        labels::write(root, name, &request.label)?;
        record_disk(root);
        transfer::target::cancel(&folder(root, name));
        tracing::info!(volume = name, label = ?request.label, "relabelled a local volume");
        CHANGED.notify_waiters();
    } else {
        let present = serde_json::json!(present);
        return Err(Error::Volume(format!("local volume {name} has another label than expected: {present}")));
    }
    records::remove(&discard_mark(root, name))?;
    if request.label.is_current() && Kind::of(name) == Kind::Image {
        // Pods may write, or have written, more than the recorded snapshot has.
        Record::remove(&folder(root, name))?;
    }
    drop(turn);
    if request.label.role != Role::Closed {
        transfer::source::release(&folder(root, name));
    }
    Ok(())
}

/// Moves a folder to the trash for the time `keep`. If that is zero, removes it with its content. An incomplete
/// folder or a standby is never kept.
///
/// # Errors
/// When a pod uses it, or the removal fails partway; the next call then continues.
pub(crate) fn remove(root: &Path, pods: &Path, name: &str, keep: Duration) -> Result<()> {
    check_disk(root)?;
    let Some(standby) = Standby::find(root, name)? else { return remove_folder(root, pods, name, keep) };
    standby.end(|| {
        Standby::find(root, name)?.ok_or_else(|| in_use(name, "a claim that has failed over to it"))?;
        remove_folder(root, pods, name, Duration::ZERO)?;
        let _turn = HELD.lock();
        remove_label(root, name)
    })
}

fn in_use(name: &str, user: &str) -> Error {
    Error::InUse(format!("local volume \"{name}\" is used by {user}"))
}

fn remove_folder(root: &Path, pods: &Path, name: &str, keep: Duration) -> Result<()> {
    let doomed = folder(root, REMOVING_DIR).join(name);
    let folder = folder(root, name);
    // The remains of an earlier call would block the rename. Removing them may be slow, so the lock is not held.
    tree::remove(&doomed).map_err(Error::file("remove", &doomed))?;
    let was_sending = transfer::source::release(&folder);
    let mut held = HELD.lock();
    if transfer::target::cancel(&folder) || was_sending {
        HOLD_ENDED.wait_while_for(&mut held, |held| held.contains(&folder), CANCEL_TIMEOUT);
        // Another round may have begun during the wait.
        transfer::target::cancel(&folder);
    }
    if let Some((pod, _)) = links::users(pods, &data(&folder)).map_err(Error::file("read", pods))?.pop() {
        return Err(in_use(name, &format!("the pod with uid {pod}")));
    }
    if held.contains(&folder) {
        return Err(in_use(name, "a copy or a starting pod"));
    }
    if Kind::of(name) == Kind::Image {
        mountpoints::unmount(&folder)?;
    }
    move_away(&root.join(FOLDER), name, keep).map_err(Error::file("move", &folder))?;
    discard_staged_label(root, name)?;
    let hold = Hold::exclusive(&mut held, root, name)?;
    drop(held);
    target::discard(root, name)?;
    drop(hold);
    tree::remove(&doomed).map_err(Error::file("remove", &doomed))
}

/// Moves a folder to the trash, or to the folders that are being removed. The caller has the lock.
fn move_away(all: &Path, name: &str, keep: Duration) -> io::Result<()> {
    if !all.join(name).try_exists()? {
        return Ok(());
    }
    if keep.is_zero() {
        fs::create_dir_all(all.join(REMOVING_DIR))?;
        locked::rename(&all.join(name), &all.join(REMOVING_DIR).join(name))?;
    } else {
        Trash::of(all).put(name, Timestamp::now().saturating_add(keep).unwrap_or(Timestamp::MAX))?;
    }
    // After a loss of power, the folder must not return without its label.
    fs::File::open(all)?.sync_all()
}

/// Removes the label `Staged` of a deleted folder, or marks it if the trash has the folder. The caller has the lock.
fn discard_staged_label(root: &Path, name: &str) -> Result<()> {
    if !labels::has_role(root, name, &Role::Staged)? {
        return Ok(());
    }
    if inventory::presences(root)?.contains_key(name) {
        return records::write(&discard_mark(root, name), &[]);
    }
    remove_label(root, name)
}

fn discard_mark(root: &Path, name: &str) -> PathBuf {
    folder(root, DISCARDED_DIR).join(name)
}

fn remove_label(root: &Path, name: &str) -> Result<()> {
    records::remove(&labels::path(root, name))?;
    records::remove(&discard_mark(root, name))
}

impl Space {
    /// Empties the trash as far as needed, and cleans up after pods and copies.
    pub fn tidy(&self) -> Result<()> {
        self.purge().and(tidy(&self.root, &self.pods))
    }
}

/// Unmounts the images that nothing uses, and removes what copies and deleted folders have left. A failure does not
/// keep the rest from being done.
pub(crate) fn tidy(root: &Path, pods: &Path) -> Result<()> {
    transfer::source::expire(root, Instant::now());
    if check_disk(root).is_err() {
        return Ok(());
    }
    let mut outcome = tidy_labels(root);
    for name in names(&folder(root, CREATING_DIR), fs::FileType::is_dir)? {
        outcome = outcome.and(tidy_incomplete(root, &name));
    }
    for folder in entries(&root.join(FOLDER)) {
        if kind(&folder) == Kind::Image && data(&folder).exists() {
            outcome = outcome.and(tidy_image(root, &folder, pods));
        }
    }
    outcome
}

/// Removes an incomplete folder, unless it is being filled or waits for the next round of a move.
fn tidy_incomplete(root: &Path, name: &str) -> Result<()> {
    let mut held = HELD.lock();
    if transfer::target::is_resumable(root, name)? {
        return Ok(());
    }
    let Ok(_hold) = Hold::exclusive(&mut held, root, name) else { return Ok(()) };
    drop(held);
    target::discard(root, name)
}

/// A volume and its standby stay mounted, because each cycle would mount them again, and that writes to the disk.
fn tidy_image(root: &Path, folder: &Path, pods: &Path) -> Result<()> {
    let name = folder.file_name().unwrap_or_default().to_string_lossy();
    let label = labels::read(root, &name)?;
    let is_settled = fs::metadata(labels::path(root, &name))
        .and_then(|found| found.modified())
        .is_ok_and(|time| time.elapsed().is_ok_and(|age| age > SUCCESSION_PERIOD));
    match &label {
        Some(Label { role: Role::Standby(_), .. }) => return Ok(()),
        Some(Label { role: Role::Replaced(_), .. }) => Image(folder).remove_moments(None)?,
        Some(Label { role: Role::Current, standby: None, .. }) if is_settled => {
            Image(folder).remove_moments(None)?
        }
        _ => {}
    }
    left_snapshots(folder).iter().try_for_each(|snapshot| delete_snapshot(snapshot))?;
    let has_standby = label.is_some_and(|label| label.standby.is_some());
    let is_unused = || !has_standby && links::users(pods, &data(folder)).is_ok_and(|users| users.is_empty());
    let was_unused = is_unused();
    if was_unused {
        // Otherwise the unmount would write the data while it has the lock.
        Image(folder).sync()?;
    }
    let held = HELD.lock();
    if was_unused && !held.iter().any(|one| one == folder) && is_unused() {
        mountpoints::unmount(folder)?;
    }
    Ok(())
}

/// The temporary snapshots that no work uses any more. Their names never recur, so they can be deleted without the lock.
fn left_snapshots(folder: &Path) -> Vec<PathBuf> {
    let found = Vec::from_iter(Image(folder).snapshots());
    if HELD.lock().iter().any(|one| one == folder) {
        return Vec::new();
    }
    found.into_iter().filter(|snapshot| snapshot.exists()).collect()
}

/// Removes the labels that have outlived their folders and their use.
fn tidy_labels(root: &Path) -> Result<()> {
    let held = HELD.lock();
    let existing = inventory::presences(root)?;
    for name in names(&folder(root, LABELS), fs::FileType::is_file)? {
        if existing.contains_key(&name) || held.contains(&folder(root, &name)) {
            continue;
        }
        let is_obsolete = match labels::read(root, &name)?.map(|label| label.role) {
            Some(Role::Current | Role::Closed) => true,
            Some(Role::Staged) => discard_mark(root, &name).exists(),
            Some(Role::Standby(_)) => false,
            // A store that was set back can refer to a former copy again.
            Some(Role::Replaced(_) | Role::Moved(_)) | None => false,
        };
        if is_obsolete {
            remove_label(root, &name)?;
        }
    }
    Ok(())
}
