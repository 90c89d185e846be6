//! Reads backups back, and lets restic upload again what the bucket has lost.
//!
//! `restic check` finds missing objects, but cannot be told to read just the new ones. An object's name is the SHA-256 of
//! its content, so those are read and compared here.

use std::{collections::BTreeSet, fs, path::Path, process::Stdio, time::Duration};

use host_base::{Error, Result, os::files::create_private};
use jiff::Timestamp;
use sha2::{Digest, Sha256};
use tokio::task::spawn_blocking;
use volume_model::backups::{Backup, Health};

use super::{Listed, Repository};
use crate::{bucket::Bucket, folder::Entry};

/// The folder for damaged objects, of which restic's own tools may still save parts.
const DAMAGED_DIR: &str = "/var/backups/trireme-damaged";
/// The time in which the samples add up to the whole repository.
const SAMPLE_PERIOD: Duration = Duration::from_secs(30 * 24 * 3600);

/// The objects that a check reads.
#[derive(Clone, Debug, Default)]
pub struct Sample {
    /// All objects that the bucket has written since this time by its clock; all of them if it is `None`.
    pub since: Option<Timestamp>,
    /// The older objects that follow this key.
    pub after: String,
    /// The time that they stand for. It decides how many are read.
    pub elapsed: Duration,
    /// The least amount of them.
    pub min_bytes: u64,
}

/// The result of reading a sample.
pub struct Reading {
    /// The keys of the objects whose content has changed.
    pub corrupt: Vec<String>,
    /// The sample that goes on from this one.
    pub next: Sample,
}

impl Sample {
    /// The new and the old objects to read, of all in the order of their keys.
    fn select<'a>(&self, objects: &'a [Entry]) -> (Vec<&'a Entry>, Vec<&'a Entry>) {
        let (new, mut old): (Vec<_>, Vec<_>) =
            objects.iter().partition(|object| Some(object.modified) >= self.since);
        let start = old.partition_point(|object| object.key <= self.after);
        old.rotate_left(start);
        let per_second = old.iter().map(|object| object.size).sum::<u64>().div_ceil(SAMPLE_PERIOD.as_secs());
        let mut left = per_second.saturating_mul(self.elapsed.as_secs()).max(self.min_bytes);
        old.retain(|object| {
            let is_due = left > 0;
            left = left.saturating_sub(object.size);
            is_due
        });
        (new, old)
    }
}

impl Repository {
    /// Reads objects, and compares them with their names.
    pub async fn read_back(&self, sample: &Sample) -> Result<Reading> {
        let (mut objects, now) = self.on_data(Bucket::list).await?;
        objects.retain(|object| hash_in(&object.key).is_some());
        objects.sort_by(|a, b| a.key.cmp(&b.key));
        let (new, old) = sample.select(&objects);
        let mut corrupt = Vec::new();
        for object in new.iter().chain(&old) {
            let key = object.key.clone();
            // The second reading rules out a fault on the way.
            if !self.on_data(move |data| Ok(is_intact(data, &key)? || is_intact(data, &key)?)).await? {
                corrupt.push(object.key.clone());
            }
        }
        let after = old.last().map_or(&sample.after, |object| &object.key).clone();
        let since = now.or_else(|| objects.iter().map(|object| object.modified).max());
        Ok(Reading { corrupt, next: Sample { since, after, ..Sample::default() } })
    }

    /// Moves a corrupt object from the bucket to this master. New backups would otherwise rely on it.
    pub async fn set_aside(&self, key: String) -> Result<()> {
        let path = Path::new(DAMAGED_DIR).join(hash_in(&key).unwrap_or_default());
        tracing::warn!(path = %path.display(), "setting a corrupt object of the volumes' backups aside");
        self.on_data(move |data| {
            fs::create_dir_all(DAMAGED_DIR).map_err(Error::file("create", DAMAGED_DIR))?;
            let mut copy = create_private(&path)?;
            data.get(&key, &mut copy)?;
            copy.sync_all().map_err(Error::file("write", &path))?;
            match data.delete(&key)? {
                Some(why) => {
                    Err(Error::Refused(format!("{} is corrupt, and must be deleted: {why}", data.url(&key))))
                }
                None => Ok(()),
            }
        })
        .await
    }

    /// The backups, each with its health. If objects are missing, only a repair of the index tells which backups
    /// lack them; it also makes the next backups upload those data again.
    pub async fn examine(&self, may_repair: bool) -> Result<Vec<Backup>> {
        let listed = self.snapshots().await?;
        let mut faults = if listed.is_empty() { String::new() } else { self.faults().await? };
        if may_repair && unexplained(&faults).is_some() {
            self.prepare().await?;
            self.run(&["rebuild-index", "--quiet"], Duration::MAX).await?;
            faults = self.faults().await?;
        }
        if let Some(line) = unexplained(&faults) {
            return Err(Error::Refused(format!("the bucket has lost data of the volumes' backups: {line}")));
        }
        let trees: BTreeSet<&str> = faults.lines().filter_map(damaged_tree).collect();
        let examine = |snapshot: &Listed| {
            let is_damaged = trees.iter().any(|tree| snapshot.tree.starts_with(tree));
            Some(Backup {
                health: if is_damaged { Health::Damaged } else { Health::Verified },
                ..snapshot.backup()?
            })
        };
        Ok(listed.iter().filter_map(examine).collect())
    }

    /// The errors that `restic check` finds in the repository; empty if there are none.
    async fn faults(&self) -> Result<String> {
        let output = self.spawn(&["check", "--no-lock", "--quiet"], Stdio::null())?.wait_with_output().await;
        match output.as_ref().map(|output| String::from_utf8_lossy(&output.stderr).into_owned()) {
            Ok(said)
                if ["repository contains errors", "LoadIndex returned errors"]
                    .iter()
                    .any(|end| said.contains(end)) =>
            {
                Ok(said)
            }
            _ => self.result("check", output).map(|_| String::new()),
        }
    }

    async fn on_data<T: Send + 'static>(
        &self,
        call: impl FnOnce(&Bucket) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let data = self.bucket.folder("data");
        spawn_blocking(move || call(&data)).await.map_err(Error::api("read the bucket"))?
    }
}

fn hash_in(key: &str) -> Option<&str> {
    key.rsplit('/')
        .next()
        .filter(|name| name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

fn is_intact(data: &Bucket, key: &str) -> Result<bool> {
    let mut digest = Sha256::new();
    data.get(key, &mut digest)?;
    Ok(hash_in(key) == Some(&hex::encode(digest.finalize())))
}

/// The beginning of the ID of the directory that a line of `restic check` calls damaged.
fn damaged_tree(line: &str) -> Option<&str> {
    line.split_once("error for tree ")?.1.get(..8)
}

/// A fault that restic has not traced to particular backups.
fn unexplained(faults: &str) -> Option<&str> {
    if faults.lines().all(|line| damaged_tree(line).is_none()) {
        return faults.lines().find(|line| !line.trim().is_empty());
    }
    faults.lines().find(|line| line.starts_with("pack ") && !line.contains("not referenced"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_new_objects_are_read_and_the_old_ones_in_turn() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let objects = [("a", 1), ("b", 9), ("c", 1), ("d", 1), ("e", 1)].map(|(key, second)| Entry {
            key: key.into(),
            size: SAMPLE_PERIOD.as_secs(),
            modified: at(second),
        });
        let check = |since: Option<i64>, after: &str, elapsed, min_bytes| {
            let (new, old) =
                Sample { since: since.map(at), after: after.into(), elapsed, min_bytes }.select(&objects);
            [new, old].map(|read| read.iter().map(|object| &*object.key).collect::<String>())
        };
        assert_eq!(check(None, "", Duration::ZERO, 0), ["abcde", ""]);
        assert_eq!(check(Some(9), "", Duration::ZERO, 1), ["b", "a"]);
        assert_eq!(check(Some(9), "d", SAMPLE_PERIOD / 2, 0), ["b", "ea"]);
        assert_eq!(check(Some(10), "b", Duration::MAX, 0), ["", "cdeab"]);
    }

    #[test]
    fn a_fault_belongs_to_a_backup_or_to_the_repository() {
        let tree =
            "error for tree 49d0479d:\n  tree 49d0479d99: file \"a_b.tar\" blob 1c68 not found in index\n";
        let pack = "pack 6d72dcb2: does not exist";
        assert_eq!(tree.lines().filter_map(damaged_tree).collect::<Vec<_>>(), ["49d0479d"]);
        assert_eq!([unexplained(""), unexplained(tree)], [None, None]);
        assert_eq!([unexplained(pack), unexplained(&format!("{tree}{pack}"))], [Some(pack); 2]);
    }
}
