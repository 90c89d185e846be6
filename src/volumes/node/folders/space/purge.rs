//! Empties the trash, and decides in which order.

use std::{collections::BTreeSet, fs, io, path::Path};

use jiff::Timestamp;
use meta::rules::local_volume::Kind;
use volume_model::disk::{Label, Role, may_displace};

use super::{folders, label, name_of};
use crate::{
    folders::{
        FOLDER, HELD,
        image::Image,
        target::CLAIM_FILE,
        trash::{Entry, Trash},
    },
    os::tree,
};

/// The value of a folder in the trash. The lowest is deleted first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Worth {
    Expired,
    /// The data are in another folder too.
    Duplicate,
    /// The data of the requesting namespace, or of none.
    Ordinary,
    /// The data of another namespace.
    Foreign,
    /// The data of a claim that was created again. No request for space deletes them.
    Predecessor,
}

fn worth(is_expired: bool, label: Option<&Label>, trash: &[Label], live: &[Label]) -> Worth {
    match label.map(|label| &label.role) {
        _ if is_expired => Worth::Expired,
        Some(Role::Staged | Role::Moved(_)) => Worth::Duplicate,
        _ if may_displace(label, trash, live) => Worth::Ordinary,
        _ => Worth::Predecessor,
    }
}

/// The entries of the trash. `owner` is the label of the volume that needs space.
pub(super) fn ranked(root: &Path, now: Timestamp, owner: Option<&Label>) -> Vec<(Worth, Entry)> {
    let all = root.join(FOLDER);
    let mut entries: Vec<Entry> = Trash::of(&all).entries().collect();
    if entries.is_empty() {
        return Vec::new();
    }
    let live: Vec<Label> =
        folders(root).filter_map(|folder| label(root, name_of(&folder))).chain(owner.cloned()).collect();
    let trash: Vec<Label> = entries.iter().filter_map(|entry| label(root, &entry.name)).collect();
    let requester = owner.and_then(|owner| namespace(owner.claim.as_ref()?));
    let mut snapshotted = BTreeSet::new();
    let rank = |entry: Entry| {
        let label = label(root, &entry.name);
        let worth = worth(entry.expires <= now, label.as_ref(), &trash, &live);
        let claim = if Kind::of(&entry.name) == Kind::Snapshot {
            // Only a claim's last deleted snapshot is protected, or a schedule of snapshots would occupy the whole disk.
            let file = Trash::of(&all).path(&entry.name, entry.expires).join(CLAIM_FILE);
            fs::read_to_string(file).ok().filter(|claim| snapshotted.insert(claim.clone()))
        } else {
            label.and_then(|label| label.claim)
        };
        let is_foreign =
            worth == Worth::Ordinary && claim.is_some_and(|claim| namespace(&claim) != requester);
        (if is_foreign { Worth::Foreign } else { worth }, entry)
    };
    entries.sort();
    entries.into_iter().rev().map(rank).collect()
}

fn namespace(claim: &str) -> Option<&str> {
    claim.split('/').next()
}

/// Deletes the folders that have expired, and then others for as long as their space `is_needed`.
pub(super) fn purge(
    root: &Path,
    now: Timestamp,
    owner: Option<&Label>,
    is_needed: impl Fn(Worth) -> bool,
) -> io::Result<()> {
    let all = root.join(FOLDER);
    let mut is_synced = true;
    while let Some((worth, entry)) = ranked(root, now, owner).into_iter().min() {
        if worth != Worth::Expired {
            if !is_needed(worth) {
                break;
            }
            // Btrfs counts the space of deleted files as free only after a commit.
            if !is_synced {
                rustix::fs::syncfs(fs::File::open(&all)?)?;
                is_synced = true;
                continue;
            }
        }
        let turn = HELD.lock();
        let doomed = match Trash::of(&all).condemn(&entry) {
            // It was taken back in between.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            condemned => condemned?,
        };
        drop(turn);
        tracing::info!(volume = entry.name, expires = %entry.expires, "deleting the data of a deleted local volume");
        if Kind::of(&entry.name) == Kind::Image {
            Image(&doomed).free_blocks();
        }
        tree::remove(&doomed)?;
        is_synced = false;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::{fs, time::Duration};

    use super::*;
    use crate::folders::{check, folder, is_in_trash, lifecycle::remove, restore, tests::create};

    #[test]
    fn a_removed_volume_is_kept_until_it_expires_or_the_disk_is_short() {
        let place = tempfile::tempdir().unwrap();
        let root = place.path();
        let pods = root.join("pods");
        let hour = Duration::from_secs(3600);
        for (name, hours) in [("c", 1), ("b", 3), ("a", 5), ("d", 7)] {
            create(root, name).unwrap();
            fs::write(folder(root, name).join("file"), name).unwrap();
            remove(root, &pods, name, hour * hours).unwrap();
            // The provisioner repeats a request whose answer was lost.
            remove(root, &pods, name, hour).unwrap();
            assert!(check(root, name).is_err());
        }
        let kept =
            || ["a", "b", "c", "d"].into_iter().filter(|name| is_in_trash(root, name)).collect::<String>();
        purge(root, Timestamp::now() + hour * 2, None, |_| false).unwrap();
        assert_eq!(kept(), "abd");
        purge(root, Timestamp::now(), None, |_| kept().len() > 2).unwrap();
        assert_eq!(kept(), "ad");
        assert!(restore(root, "b").unwrap_err().to_string().contains("is missing"));
        restore(root, "a").unwrap();
        purge(root, Timestamp::MAX, None, |_| true).unwrap();
        assert_eq!(kept(), "");
        assert_eq!(fs::read_to_string(folder(root, "a").join("file")).unwrap(), "a");
    }
}
