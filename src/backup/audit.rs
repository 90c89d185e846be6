//! The daily reading of the objects that a restore of the latest time would take from this master's part of the bucket.
//!
//! Invariants: an object is read at most once a day. One that cannot be read is uploaded again, and is a fault only if
//! that does not help; it is then tried once an hour.

use std::{collections::BTreeMap, time::Duration};

use host_base::{Error, Result};
use host_config::time::before;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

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

    /// Reads an object if that is due, and repairs it. `read` and `upload` return its SHA-256; `upload` returns `None` if
    /// the host's file no longer exists.
    pub(super) fn examine(
        &mut self,
        key: &str,
        now: Timestamp,
        read: impl Fn() -> Result<String>,
        upload: impl FnOnce() -> Result<Option<String>>,
    ) {
        let known = self.0.entry(key.into()).or_default();
        let interval = if known.fault.is_some() { FAULT_INTERVAL } else { INTERVAL };
        if known.read.is_some_and(|time| (before(now, interval)..=now).contains(&time)) {
            return;
        }
        let check = |expected: &Option<String>| match read()? {
            found if expected.as_ref().is_none_or(|expected| *expected == found) => Ok(()),
            _ => Err(Error::Refused(format!("{key} is not what was uploaded"))),
        };
        let outcome = check(&known.sha256).or_else(|fault| {
            tracing::warn!("uploading an object again: {fault}");
            match upload() {
                Ok(Some(sha256)) => {
                    known.sha256 = Some(sha256);
                    check(&known.sha256)
                }
                Ok(None) => Err(fault),
                Err(error) => Err(Error::Refused(format!("{fault}; {}", error.with_cause()))),
            }
        });
        known.read = Some(now);
        known.fault = outcome.err().map(|error| error.with_cause());
    }
}
