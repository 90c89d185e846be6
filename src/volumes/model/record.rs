//! The state of a volume in the store. A PersistentVolume holds it in its spec and annotations.

use std::fmt;

use jiff::Timestamp;
use meta::rules::local_volume::Location;
use serde::{Deserialize, Serialize};

use crate::{backups::Backup, mutant::Mutant};

/// The part of a volume that the state machine changes.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Record {
    /// The current copy.
    pub at: Location,
    /// Rises with each switch. It is at least the switch's time in milliseconds, so that it also rises in a store that
    /// was set back.
    pub generation: u64,
    /// Whether pods may use the current copy.
    pub phase: Phase,
    /// The transition that this volume leads.
    pub transition: Option<Transition>,
    /// Why its last transition or its filling has failed.
    pub failure: Option<Failure>,
    /// The backup with its latest known state.
    pub last_backup: Option<BackupRef>,
    /// Whether the cluster was restored on a new host, and the copy has not been seen since.
    pub is_in_doubt: bool,
    /// The last standby that was chosen. It outlasts a switch, which can be given up.
    pub standby: Option<Standby>,
}

/// A copy on another node that follows a volume's changes.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Standby {
    /// The folder.
    pub at: Location,
    /// The copy that it follows. Each switch gives a volume another one, so this is the standby's epoch.
    pub of: Location,
    /// The time since which there is a better place for it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inferior_since: Option<Timestamp>,
    /// The standby that it replaces, until it has data itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub predecessor: Option<Location>,
}

/// Whether pods may use a volume's current copy.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Phase {
    /// Pods may mount the copy.
    Open,
    /// The copy has yet to be made, as for a clone.
    Filling(Source),
    /// The volume is about to get another node, and no pod is scheduled meanwhile.
    Leaving,
    /// The copy is complete. The labels and the pods have yet to follow.
    Switching(Option<Former>),
}

/// The copy that a volume is leaving.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Former {
    /// The folder.
    pub at: Location,
    /// Whether the new copy has all of its data.
    pub is_moved: bool,
}

/// A failed attempt.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Failure {
    /// When it was given up.
    pub time: Timestamp,
    /// The number of failures just before it.
    pub repeats: u32,
    /// The reason.
    pub why: String,
}

/// The switch of a pod's volumes to other copies on one node. The first volume holds it, so that one write decides for all.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Transition {
    /// The generation that the volumes get.
    pub generation: u64,
    /// The store's revision at its start.
    pub revision: u64,
    /// Whether it replaces lost data, without a person's request.
    pub is_automatic: bool,
    /// Whether it follows pods that were evicted, without a person's request.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_for_drain: bool,
    /// How far it has come.
    pub stage: Stage,
    /// One part for each volume.
    pub parts: Vec<Part>,
}

/// The stages of a transition. Before `Committed`, giving it up changes nothing for its volumes.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Stage {
    /// The new copies are made while pods run.
    Copying,
    /// Pods stop, and their last changes are sent.
    Stopping,
    /// The new copies are complete, and the volumes are pointed at them.
    Committed,
    /// The volumes are pointed back, before a pod has used the new copies.
    Returning,
}

/// One volume's share of a transition.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Part {
    /// The volume's name.
    pub volume: String,
    /// The volume's generation before the transition.
    pub generation: u64,
    /// The current copy before the transition.
    pub from: Location,
    /// The new copy.
    pub to: Location,
    /// The new copy's data.
    pub source: Source,
    /// The space that the new copy is expected to take.
    pub bytes: u64,
    /// The volume's last backup before the transition.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_backup: Option<BackupRef>,
}

/// The origin of a new copy's data.
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Source {
    /// The `dataSourceRef` of the volume's claim.
    #[serde(rename = "dataSource")]
    Claim,
    /// A backup.
    Backup(BackupRef),
    /// The local volume with this name.
    Volume(String),
    /// The volume's own data, with all writes until its pods stop.
    Present,
    /// The data that the volume's standby has of this moment.
    Standby(Timestamp),
    /// A former copy, which is used where it is.
    Former,
    /// No data, because no pod has used the volume yet.
    Empty,
}

/// The name of a backup.
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub struct BackupRef {
    /// The moment of its files.
    pub time: Timestamp,
    /// restic's ID, or its beginning.
    pub id: String,
    /// The generation of the volume that it was made of.
    #[serde(default)]
    pub generation: u64,
    /// The generation in which a person restored it, and thus gave up the data of the backups in between.
    #[serde(default, rename = "chosenIn", skip_serializing_if = "Option::is_none")]
    pub chosen_in: Option<u64>,
}

impl Record {
    /// The record of a volume that has never had another copy.
    #[must_use]
    pub fn new(at: Location) -> Self {
        Self {
            at,
            generation: 0,
            phase: Phase::Open,
            transition: None,
            failure: None,
            last_backup: None,
            is_in_doubt: false,
            standby: None,
        }
    }

    /// The standby of the current copy.
    #[must_use]
    pub fn standby(&self) -> Option<&Standby> {
        let standby = self.standby.as_ref()?;
        (standby.of == self.at || Mutant::IgnoresEpoch.is_on() && standby.at.host != self.at.host)
            .then_some(standby)
    }

    /// The host of that standby.
    #[must_use]
    pub fn standby_host(&self) -> Option<&str> {
        self.standby().map(|standby| standby.at.host.as_str())
    }

    /// Whether a folder is that standby.
    #[must_use]
    pub fn is_standby(&self, at: &Location) -> bool {
        self.standby().is_some_and(|standby| standby.at == *at)
    }

    /// The IDs of the backups that the volume has last made or is getting.
    #[must_use]
    pub fn backups(&self) -> Vec<String> {
        let filling = if let Phase::Filling(source) = &self.phase { Some(source) } else { None };
        let parts = self.transition.iter().flat_map(|transition| &transition.parts);
        let sources = parts.map(|part| &part.source).chain(filling);
        let restored = sources
            .filter_map(|source| if let Source::Backup(backup) = source { Some(backup) } else { None });
        restored.chain(&self.last_backup).map(|backup| backup.id.clone()).collect()
    }

    /// The record with a new transition.
    #[must_use]
    pub fn beginning(&self, transition: Transition) -> Self {
        let failure = self.failure.clone().filter(|_| transition.is_automatic || transition.is_for_drain);
        Self { transition: Some(transition), failure, ..self.clone() }
    }

    /// The record with its transition at another stage.
    pub(crate) fn at_stage(&self, stage: Stage) -> Self {
        let transition = self.transition.clone().map(|transition| Transition { stage, ..transition });
        Self { transition, ..self.clone() }
    }

    /// The record after its transition or its filling is given up.
    pub(crate) fn failed(&self, time: Timestamp, why: String) -> Self {
        let mut record = self.at_stage(Stage::Returning);
        if !self.transition.as_ref().is_some_and(Transition::is_committed) {
            record.transition = None;
        }
        let repeats = self.failure.as_ref().map_or(0, |last| last.repeats.saturating_add(1));
        Self { failure: Some(Failure { time, repeats, why }), ..record }
    }
}

impl Transition {
    pub(crate) fn is_committed(&self) -> bool {
        matches!(self.stage, Stage::Committed | Stage::Returning)
    }

    pub(crate) fn has(&self, volume: &str) -> bool {
        self.parts.iter().any(|part| part.volume == volume)
    }
}

impl From<&Backup> for BackupRef {
    fn from(backup: &Backup) -> Self {
        Self { time: backup.time, id: backup.id.clone(), generation: backup.generation, chosen_in: None }
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Claim => write!(f, "its data source"),
            Self::Backup(backup) => write!(f, "its backup of {:.0}", backup.time),
            Self::Volume(name) => write!(f, "a copy of the volume {name}"),
            Self::Present => write!(f, "its present data"),
            Self::Standby(moment) => write!(f, "its standby's data of {moment:.3}"),
            Self::Former => write!(f, "its former data"),
            Self::Empty => write!(f, "an empty volume"),
        }
    }
}
