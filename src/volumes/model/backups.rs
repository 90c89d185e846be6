//! Chooses among the backups of a repository, and decides which expire.
//!
//! Invariants:
//! - Only a backup of this history or of its ancestors is chosen, unless a person names its ID.
//! - A volume's last backup never expires, nor does its last verified one, unless the volume was ephemeral.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use crate::mutant::Mutant;

/// A backup of a volume.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Backup {
    /// restic's ID.
    pub id: String,
    /// The moment of its files.
    pub time: Timestamp,
    /// The history of the cluster that made it.
    pub history: String,
    /// `NAMESPACE/NAME` of the claim.
    pub claim: String,
    /// The name of the PersistentVolume; `None` for a backup without that tag.
    pub volume: Option<String>,
    /// The volume's generation.
    pub generation: u64,
    /// The bytes that the volume's files took, if known.
    pub bytes: Option<u64>,
    /// Whether it is of a directory in use, and thus not of one moment.
    pub is_live: bool,
    /// Whether it lacks the files in Btrfs subvolumes that a pod has made.
    pub is_partial: bool,
    /// Whether its claim ends with its pod.
    pub is_ephemeral: bool,
    /// The result of its last check.
    pub health: Health,
}

/// The result of reading a backup back.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub enum Health {
    /// No check has covered the backup yet.
    #[default]
    Unchecked,
    /// The backup has passed its last check.
    Verified,
    /// The backup cannot be restored.
    Damaged,
}

/// A cluster's history with its ancestors.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Lineage {
    /// The ID of the present history.
    pub own: String,
    /// The ID of each ancestor, with the time at which its successor began. A copy of the cluster may have continued it.
    pub ancestors: BTreeMap<String, Timestamp>,
}

/// The contents of the repository, as one cluster sees them.
#[derive(Clone, Debug, Default)]
pub struct Catalog {
    /// All backups, oldest first.
    pub backups: Vec<Backup>,
    /// The cluster's lineage.
    pub lineage: Lineage,
}

/// A volume whose backups are looked for.
#[derive(Clone, Copy, Debug)]
pub struct Subject<'a> {
    /// The name of the PersistentVolume.
    pub volume: &'a str,
    /// `NAMESPACE/NAME` of its claim.
    pub claim: &'a str,
    /// The creation time of the PersistentVolume.
    pub created: Timestamp,
    /// The earliest generation whose data it is known to continue.
    pub generation: u64,
    /// The ID of the backup that it names as its last, or the beginning of that ID.
    pub named: Option<&'a str>,
}

impl Subject<'_> {
    /// Whether a backup is of this volume, and not of an earlier one of its claim.
    #[must_use]
    pub fn owns(&self, backup: &Backup) -> bool {
        match &backup.volume {
            Some(volume) => volume == self.volume,
            None => backup.claim == self.claim && backup.time >= self.created,
        }
    }
}

impl Catalog {
    /// The backup whose ID begins so.
    #[must_use]
    pub fn find(&self, id: &str) -> Option<&Backup> {
        self.backups.iter().find(|backup| backup.id.starts_with(id))
    }

    /// Whether this cluster or an ancestor made a backup.
    #[must_use]
    pub fn is_ours(&self, backup: &Backup) -> bool {
        let Lineage { own, ancestors } = &self.lineage;
        backup.history == *own
            || ancestors.get(&backup.history).is_some_and(|end| backup.time <= *end)
            || Mutant::AnyHistory.is_on()
    }

    /// Our backups that are not known to be damaged, oldest first.
    pub fn usable(&self) -> impl DoubleEndedIterator<Item = &Backup> {
        self.backups.iter().filter(|backup| self.is_ours(backup) && backup.health != Health::Damaged)
    }

    /// The backup with the newest data of a volume. A backup of an earlier generation can be newer than the named one,
    /// but has data that were given up by a restore.
    #[must_use]
    pub fn newest(&self, subject: &Subject<'_>) -> Option<&Backup> {
        let named = subject.named.and_then(|id| self.find(id));
        if Mutant::TrustsNamedBackup.is_on() {
            return named;
        }
        let own = || self.usable().filter(|backup| subject.owns(backup));
        let current = own().filter(|backup| backup.generation >= subject.generation);
        current.max_by_key(|backup| (backup.generation, backup.time)).or_else(|| match named {
            Some(named) if named.health != Health::Damaged => Some(named),
            Some(named) => own().rfind(|backup| backup.time <= named.time),
            None => own().next_back(),
        })
    }

    /// The backups of the present history that are older than `limit` and not needed. `named` are the IDs that volumes
    /// refer to, or their beginnings.
    #[must_use]
    pub fn expired(&self, named: &[String], limit: Timestamp) -> Vec<&Backup> {
        let own = || self.backups.iter().filter(|backup| backup.history == self.lineage.own);
        let is_superseded = |old: &Backup| {
            let mut later = own().rev().take_while(|new| new.time > old.time);
            later.any(|new| {
                let is_same = new.volume == old.volume && new.claim == old.claim;
                is_same && (new.health == Health::Verified || old.health == new.health)
            })
        };
        own()
            .filter(|backup| backup.time < limit && !named.iter().any(|id| backup.id.starts_with(id)))
            .filter(|backup| {
                backup.is_ephemeral || is_superseded(backup) || Mutant::ExpiresLastBackup.is_on()
            })
            .collect()
    }
}
