//! Bugs that a test can switch on, to show that the simulation finds them.

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Mutant {
    /// A worker that leaves deletes its folders.
    #[cfg(test)]
    LeaveDeletes,
    /// Pods are stopped before their new data are there.
    SwitchesFirst,
    /// One of a pod's claims fails over without the others.
    FailsOverAlone,
    /// A failover goes on although its node has returned.
    IgnoresReturn,
    /// A store that was set back overrules the disks.
    IgnoresLabels,
    /// The backups of a copy of the cluster count.
    AnyHistory,
    /// A new volume takes the space of its predecessor's data.
    DisplacesPredecessor,
    /// The last backup of a deleted volume expires.
    ExpiresLastBackup,
    /// A lost volume gets the backup that the store names.
    TrustsNamedBackup,
    /// A standby records a snapshot that is not on its disk yet.
    AcknowledgesBeforeSync,
    /// A standby records a snapshot whose stream can still be cut.
    PromotesPartialCopy,
    /// The standby of a former copy counts as that of the current one.
    IgnoresEpoch,
    /// A claim for which nobody has set a lag accepts the loss of a minute's writes.
    AssumesLag,
    /// The pods of a node that does not answer count as stopped.
    TrustsSilence,
    /// The lag ends at a node's last answer, and not when its pods stop.
    IgnoresLateWrites,
    /// A claim that no pod uses excludes no node.
    ForgetsLastPod,
    /// Pods start after the store was set back, before a master has read the labels.
    #[cfg(test)]
    StartsUnchecked,
}

#[cfg(test)]
thread_local! {
    pub(crate) static PLANTED: std::cell::Cell<Option<Mutant>> = const { std::cell::Cell::new(None) };
}

impl Mutant {
    #[cfg(test)]
    pub(crate) fn is_on(self) -> bool {
        PLANTED.get() == Some(self)
    }

    #[cfg(not(test))]
    pub(crate) fn is_on(self) -> bool {
        false
    }
}
