//! Reads backups back, repairs the repository, and lets restic upload again what the bucket has lost.
//!
//! `restic check` finds missing objects, but cannot be told to read just the new ones. An object's name is the SHA-256 of
//! its content, so those are read and compared here.
//!
//! Invariant: a backup is called damaged only after a repair has not helped.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    time::Duration,
};

use backup::{bucket::Bucket, folder::Entry};
use host_base::{Error, Result, sha256_hex};
use host_config::time::before;
use jiff::Timestamp;
use process::Limit;
use serde::{Deserialize, Serialize};
use volume_model::backups::{Backup, Health};

use super::{
    Listed, Repository, checked,
    object::{self, Fault, hash_in},
    sample::Position,
};

/// The folders whose objects are named by their content.
const HASHED: [&str; 4] = ["data/", "index/", "keys/", "snapshots/"];
/// The number of faulty objects at which the reading stops until they are mended.
const MAX_FAULTS: usize = 10;
/// The repairs that are tried for new damage. restic leaves out of the index what it could not download in one.
const REPAIRS: usize = 2;
/// The pause before a repair is tried again for the same damage.
const REPAIR_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// The checks' progress in one repository. It is kept also if one fails.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Progress {
    #[serde(flatten)]
    position: Position,
    /// The objects that are faulty and still in the bucket, by key.
    faults: BTreeMap<String, Fault>,
    /// The time of the last repair, and a digest of the damage that it has left.
    repaired: Option<(Timestamp, String)>,
    /// Whether a repair that has yet to succeed has read the lists.
    has_read_lists: bool,
}

/// The result of `restic check`.
#[derive(Debug, Default)]
pub struct Findings {
    /// The backups, each with its health.
    pub backups: Vec<Backup>,
    /// A fault that restic has not traced to particular backups.
    pub unexplained: Option<String>,
}

impl Findings {
    /// Adds those of another repository.
    pub(super) fn add(&mut self, other: Self) {
        self.backups.extend(other.backups);
        self.backups.sort_by_key(|backup| backup.time);
        self.unexplained = self.unexplained.take().or(other.unexplained);
    }
}

/// A digest of the damage that a check has found; `None` if there is none.
fn damage(findings: &Result<Findings>) -> Option<String> {
    let Ok(findings) = findings else { return Some("error".into()) };
    let damaged = findings.backups.iter().filter(|backup| backup.health == Health::Damaged);
    let mut text: String = damaged.map(|backup| &*backup.id).collect();
    text.extend(findings.unexplained.is_some().then_some('?'));
    (!text.is_empty()).then(|| sha256_hex(text.as_bytes()))
}

impl Repository {
    /// Reads the objects that are due, and examines and repairs the repository. Fails while an object cannot be read.
    pub(super) async fn check(&self, progress: &mut Progress, now: Timestamp) -> Result<Findings> {
        self.read_back(progress, now).await?;
        let mut findings = self.examine().await;
        let is_known = |(time, left): &(Timestamp, String)| {
            Some(left) == damage(&findings).as_ref() && (before(now, REPAIR_INTERVAL)..=now).contains(time)
        };
        if !progress.repaired.as_ref().is_some_and(is_known) {
            for _ in 0..REPAIRS {
                if damage(&findings).is_some() {
                    self.repair(progress, now).await?;
                    findings = self.examine().await;
                }
            }
            progress.repaired = damage(&findings).map(|left| (now, left));
        }
        progress.has_read_lists = false;
        findings
    }

    /// Reads the faulty objects, the new ones and a sample.
    async fn read_back(&self, progress: &mut Progress, now: Timestamp) -> Result<()> {
        let (objects, listed) = self.objects().await?;
        let known = std::mem::take(&mut progress.faults);
        for (object, fault) in objects.iter().filter_map(|one| Some((one, known.get(&one.key)?))) {
            self.mend(object, fault.clone(), progress, now).await?;
        }
        for (object, next) in progress.position.steps(&objects, listed.unwrap_or(now), now) {
            if progress.faults.len() >= MAX_FAULTS {
                break;
            }
            if !known.contains_key(&object.key) {
                self.mend(object, Fault::default(), progress, now).await?;
            }
            progress.position = next;
        }
        progress.require_readable()
    }

    /// Mends corrupt lists, and builds the index from the data. Only that tells which backups lack data; it also makes
    /// the next backups upload those again.
    async fn repair(&self, progress: &mut Progress, now: Timestamp) -> Result<()> {
        for object in self.objects().await?.0.iter().filter(|object| !object.key.starts_with("data/")) {
            if !progress.has_read_lists && progress.faults.len() < MAX_FAULTS {
                self.mend(object, Fault::default(), progress, now).await?;
            }
        }
        progress.has_read_lists = progress.faults.len() < MAX_FAULTS;
        progress.require_readable()?;
        self.prepare().await?;
        self.run(&["rebuild-index", "--quiet"], Limit::BULK).await.map(drop)
    }

    async fn mend(&self, entry: &Entry, known: Fault, progress: &mut Progress, now: Timestamp) -> Result<()> {
        let paths = self.paths.clone();
        let own = entry.clone();
        let fault = self.on_bucket(move |bucket| Ok(object::mend(bucket, &paths, &own, known, now))).await?;
        progress.faults.extend(fault.map(|fault| (entry.key.clone(), fault)));
        Ok(())
    }

    /// Reads objects of at least `bytes`, from a random place. Fails for one that is corrupt, and changes nothing.
    pub(super) async fn read_sample(&self, bytes: u64) -> Result<()> {
        let (mut objects, _) = self.objects().await?;
        let start = Timestamp::now().subsec_nanosecond().unsigned_abs() as usize % objects.len().max(1);
        objects.rotate_left(start);
        let mut left = bytes;
        for Entry { key, size, .. } in objects {
            let name = self.bucket.url(&key);
            let is_intact =
                self.on_bucket(move |bucket| Ok(key.ends_with(&bucket.get(&key, &mut io::sink())?)));
            if !is_intact.await? {
                return Err(Error::Refused(format!("the object {name} of the volumes' backups is corrupt")));
            }
            left = left.saturating_sub(size);
            if left == 0 {
                break;
            }
        }
        Ok(())
    }

    /// The objects that are named by their content, in the order of their keys, and the bucket's time.
    async fn objects(&self) -> Result<(Vec<Entry>, Option<Timestamp>)> {
        let (mut objects, now) = self.on_bucket(Bucket::list).await?;
        objects.retain(|object| {
            HASHED.iter().any(|folder| object.key.starts_with(folder)) && hash_in(&object.key).is_some()
        });
        objects.sort_by(|a, b| a.key.cmp(&b.key));
        Ok((objects, now))
    }

    /// Runs `restic check`, and changes nothing.
    pub(super) async fn examine(&self) -> Result<Findings> {
        let listed = self.snapshots().await?;
        let faults = if listed.is_empty() { String::new() } else { self.faults().await? };
        let trees: BTreeSet<&str> = faults.lines().filter_map(damaged_tree).collect();
        let examine = |snapshot: &Listed| {
            let is_damaged = trees.iter().any(|tree| snapshot.tree.starts_with(tree));
            Some(Backup {
                health: if is_damaged { Health::Damaged } else { Health::Verified },
                ..snapshot.backup()?
            })
        };
        let unexplained = unexplained(&faults)
            .map(|line| format!("the bucket has lost data of the volumes' backups: {line}"));
        Ok(Findings { backups: listed.iter().filter_map(examine).collect(), unexplained })
    }

    /// The errors that `restic check` finds in the repository; empty if there are none.
    async fn faults(&self) -> Result<String> {
        let output = self.program(&["check", "--no-lock", "--quiet"], Limit::BULK).output_async().await?;
        if ["repository contains errors", "LoadIndex returned errors"]
            .iter()
            .any(|end| output.errors.contains(end))
        {
            return Ok(output.errors);
        }
        checked(output).map(|_| String::new())
    }
}

impl Progress {
    fn require_readable(&self) -> Result<()> {
        let Some(Fault { why, .. }) = self.faults.values().next() else { return Ok(()) };
        let count = match self.faults.len() {
            MAX_FAULTS.. => format!("{MAX_FAULTS} or more"),
            count => count.to_string(),
        };
        Err(Error::Refused(format!(
            "{count} of their objects cannot be used, which any backup may need: {why}"
        )))
    }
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
    fn a_fault_belongs_to_a_backup_or_to_the_repository() {
        let tree =
            "error for tree 49d0479d:\n  tree 49d0479d99: file \"a_b.tar\" blob 1c68 not found in index\n";
        let pack = "pack 6d72dcb2: does not exist";
        assert_eq!(tree.lines().filter_map(damaged_tree).collect::<Vec<_>>(), ["49d0479d"]);
        assert_eq!([unexplained(""), unexplained(tree)], [None, None]);
        assert_eq!([unexplained(pack), unexplained(&format!("{tree}{pack}"))], [Some(pack); 2]);
    }
}
