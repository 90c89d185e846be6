//! `status.volumesInUse` of the Node: the volumes that must stay attached.
//!
//! A volume is listed before it is staged and until it is unstaged. The attach/detach controller relies on this.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::record::Record;

/// The holder name for the staging mount; all other holders are pod UIDs.
const STAGING_HOLDER: &str = "";

/// The volumes in use, with their holders.
#[derive(Default)]
pub(crate) struct InUse {
    holders: Mutex<BTreeMap<String, BTreeSet<String>>>,
    /// Notified when the list changes.
    pub(crate) changed: Notify,
}

impl InUse {
    fn change(&self, change: impl FnOnce(&mut BTreeMap<String, BTreeSet<String>>)) {
        let mut holders = self.holders.lock();
        let before = holders.len();
        change(&mut holders);
        holders.retain(|_, holders| !holders.is_empty());
        if holders.len() != before {
            self.changed.notify_one();
        }
    }

    /// Marks the volume as needed by a pod.
    pub(crate) fn hold(&self, volume: &str, pod: &str) {
        self.change(|all| _ = all.entry(volume.to_owned()).or_default().insert(pod.to_owned()));
    }

    /// Releases all volumes of a pod.
    pub(super) fn release(&self, pod: &str) {
        self.change(|all| all.values_mut().for_each(|holders| _ = holders.remove(pod)));
    }

    /// Marks the volume as staged, or possibly staged.
    pub(super) fn staged(&self, record: &Record) {
        if !record.attachment.is_empty() {
            self.hold(&record.unique_name(), STAGING_HOLDER);
        }
    }

    /// Marks the volume as unstaged.
    pub(super) fn unstaged(&self, record: &Record) {
        let name = record.unique_name();
        self.change(|all| _ = all.get_mut(&name).map(|holders| holders.remove(STAGING_HOLDER)));
    }

    /// The unique names of the volumes, sorted.
    pub(crate) fn list(&self) -> Vec<String> {
        self.holders.lock().keys().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_is_in_use_until_it_is_unstaged() {
        let record = |attachment: &str| Record {
            driver_name: "d".into(),
            volume_handle: "v".into(),
            attachment: attachment.into(),
            ..Record::default()
        };
        let (all, name) = (InUse::default(), record("").unique_name());
        all.hold(&name, "u1");
        all.staged(&record("csi-1"));
        all.hold(&name, "u2");
        for pod in ["u1", "u2", "u3"] {
            all.release(pod);
            assert_eq!(all.list(), std::slice::from_ref(&name));
        }
        all.unstaged(&record("csi-1"));
        assert!(all.list().is_empty());
        all.staged(&record(""));
        assert!(all.list().is_empty(), "a driver that attaches nothing");
    }
}
