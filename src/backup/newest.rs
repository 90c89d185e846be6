//! A host's record of the newest history that it has seen, and the way back to an older one.
//!
//! API servers refuse a host that has seen a history which began after theirs. So a history that
//! `trireme restore --roll-back` resumes gets the time of that command as its start.

use std::{fs, path::Path, time::Duration};

use admin::Mode;
use bytes::Bytes;
use host_base::{Result, error::warn_once, os::files};
use host_config::setup::Setup;
use jiff::Timestamp;
use tokio::runtime::Handle;

use super::{
    detached::detached,
    kv::{Kv, with_runtime},
};

/// The start of the newest history, in milliseconds. `trireme reset` of every release deletes its folder.
pub const SEEN_FILE: &str = "/var/lib/trireme/config/history-seen";
/// The time of a roll-back, until the store has it. That may lack its majority for long.
const RESUMED_FILE: &str = "/var/lib/trireme/config/history-resumed";
/// The key from which API servers read the start of their history.
const KEY: Bytes = Bytes::from_static(b"/trireme/history-start");
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Lets this host obey any history. Its components must be restarted afterwards.
pub fn forget() -> Result<()> {
    files::remove(Path::new(SEEN_FILE))
}

/// Makes the history of this master's store the newest, as soon as that runs.
pub fn resume() -> Result<()> {
    let now = Timestamp::now().as_millisecond();
    Ok(admin::write(Path::new(RESUMED_FILE), &now.to_string(), Mode::Public)?)
}

/// The agent's part of [`resume`]. It returns when nothing is left to do.
pub async fn publish() {
    let mut last_error = String::new();
    while let Ok(text) = fs::read(RESUMED_FILE) {
        tokio::time::sleep(RETRY_DELAY).await;
        let resumed = number(&text);
        warn_once(detached(move || with_runtime(|handle| raise(resumed, handle))).await, &mut last_error);
    }
}

fn raise(start: u64, handle: &Handle) -> Result<()> {
    let kv = Kv::new(&Setup::read()?.host, handle, KEY, "the start of the cluster's history")?;
    let found = kv.read()?;
    let is_later = found.value.is_some_and(|value| number(&value) >= start);
    if is_later || kv.write(start.to_string().into(), found.written)? {
        files::remove(Path::new(RESUMED_FILE))?;
    }
    Ok(())
}

fn number(text: &[u8]) -> u64 {
    str::from_utf8(text).ok().and_then(|text| text.parse().ok()).unwrap_or(0)
}
