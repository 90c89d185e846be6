//! The daily reading of the objects that a restore of the latest time would take from this master's part of the bucket.
//!
//! Invariants: an object is read at most once a day, or once an hour while it has a fault. It is uploaded again only if it
//! is known to be unusable: after a failure of the service, it may be sounder than the host's file.

use std::{collections::BTreeMap, time::Duration};

use host_base::Result;
use host_config::time::before;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::bucket::{Cause, Failed};

const INTERVAL: Duration = Duration::from_secs(86_400);
const FAULT_INTERVAL: Duration = Duration::from_secs(3600);

/// What is known of those objects, by key.
#[derive(Debug, Default, Deserialize, Serialize)]
pub(super) struct Audit(BTreeMap<String, Known>);

#[derive(Debug, Default, Deserialize, Serialize)]
struct Known {
    /// The SHA-256 of the upload. An object that was encrypted and sent in parts does not state it.
    sha256: Option<String>,
    read: Option<Timestamp>,
    fault: Option<String>,
}

impl Audit {
    pub(super) fn uploaded(&mut self, key: &str, sha256: String) {
        // Each round replaces the archive's last block. The time of its reading stays, which bounds the cost.
        self.0.entry(key.into()).or_default().sha256 = Some(sha256);
    }

    pub(super) fn retain(&mut self, is_needed: impl Fn(&str) -> bool) {
        self.0.retain(|key, _| is_needed(key));
    }

    pub(super) fn make_faults_due(&mut self) {
        self.0.values_mut().filter(|known| known.fault.is_some()).for_each(|known| known.read = None);
    }

    /// Why objects cannot be restored.
    pub(super) fn faults(&self) -> impl Iterator<Item = &str> {
        self.0.values().filter_map(|known| known.fault.as_deref())
    }

    pub(super) fn has_fault(&self, key: &str) -> bool {
        self.0.get(key).is_some_and(|known| known.fault.is_some())
    }

    /// Reads an object if that is due, and repairs it. `read` and `upload` return its SHA-256; `upload` returns `None` if
    /// the host's file no longer exists.
    pub(super) fn examine(
        &mut self,
        key: &str,
        now: Timestamp,
        read: impl Fn() -> std::result::Result<String, Failed>,
        upload: impl FnOnce() -> Result<Option<String>>,
    ) {
        let known = self.0.entry(key.into()).or_default();
        let interval = if known.fault.is_some() { FAULT_INTERVAL } else { INTERVAL };
        if known.read.is_some_and(|time| (before(now, interval)..=now).contains(&time)) {
            return;
        }
        let check = |expected: &Option<String>| match read() {
            Ok(found) if expected.as_ref().is_none_or(|expected| *expected == found) => Ok(()),
            Ok(_) => Err((Cause::Unusable, format!("{key} is not what was uploaded"))),
            Err(failed) => Err((failed.cause, failed.error.to_string())),
        };
        known.fault = match check(&known.sha256) {
            Ok(()) => None,
            Err((Cause::Missing | Cause::Unusable, why)) => match upload() {
                Ok(Some(sha256)) => {
                    known.sha256 = Some(sha256);
                    check(&known.sha256).err().map(|(_, why)| why)
                }
                Ok(None) => Some(why),
                Err(error) => Some(format!("{why}; {}", error.with_cause())),
            },
            Err((_, why)) => Some(why),
        };
        known.read = Some(now);
    }
}
