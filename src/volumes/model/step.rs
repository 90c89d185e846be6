//! The steps of a plan.
//!
//! Invariant: the steps of one plan are independent. Any of them can be performed, in any order, before the next plan.

use meta::rules::local_volume::Location;

use crate::{Record, Source, disk::Relabel};

/// One action of the executor.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Step {
    /// Replaces the record of the volume with this name, unless it has changed.
    Write(String, Box<Record>),
    /// Changes a folder's label.
    Relabel(Location, Box<Relabel>),
    /// Starts a copy, unless it runs. A later world has its outcome.
    Copy(Job),
    /// Deletes a pod.
    Stop {
        /// The pod's UID.
        pod: String,
        /// Whether its node is down, and would never confirm the deletion.
        is_forced: bool,
    },
    /// Takes a folder out of the trash.
    TakeBack(Location),
    /// Moves a folder to the trash whose data are elsewhere too. A standby is deleted at once.
    Discard(Location),
    /// Creates a Released volume for a folder that has none.
    Keep {
        /// The folder.
        at: Location,
        /// The name of the volume that it is a copy of, if that exists.
        of: Option<String>,
    },
    /// Deletes such a Released volume, without its folder.
    Forget(String),
    /// Lets pods use the volume with this name in the present history, unless it has changed.
    Confirm(String),
    /// Tells the owner of a volume why it waits.
    Report(String, String),
}

/// The making of a copy. A repeated job changes nothing once its folder is complete.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Job {
    /// The volume's name.
    pub volume: String,
    /// The generation that the copy is for. Two transitions can have the same standby as their target.
    pub generation: u64,
    /// The data.
    pub source: Source,
    /// The new folder.
    pub to: Location,
    /// Whether it completes the folder. Otherwise it sends changes while pods run.
    pub is_final: bool,
}
