//! A host's record of the newest history that it has seen, and the commands' ways to make a store's history newer.
//!
//! API servers refuse a host that has seen a history which began after theirs. So a history that a command begins or
//! resumes gets a new start.
//!
//! Invariant: a start only grows, and exceeds every one that this master knows of, whatever its clock says.

use std::{fmt, fs, path::Path, time::Duration};

use bytes::Bytes;
use host_base::{Result, error::warn_once, os::files, printable};
use host_config::{
    components::Host,
    paths::{HISTORY_RESUMED_FILE, HISTORY_SEEN_FILE},
};
use jiff::Timestamp;
use machine::records::setup;
use pki::Mode;
use serde::Deserialize;
use tokio::runtime::Handle;

use super::{
    detached::detached,
    kv::{ATTEMPTS, Kv, with_runtime},
};

/// The key from which API servers read the start of their history.
const KEY: Bytes = Bytes::from_static(meta::history::START_KEY.as_bytes());
/// The key in which API servers note a [`Newer`], for as long as they refuse its host.
const REFUSED_KEY: Bytes = Bytes::from_static(meta::history::REFUSED_KEY.as_bytes());
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A history that a host has seen, and that is newer than the store's.
#[derive(Debug, Deserialize, Eq, PartialEq)]
pub struct Newer {
    pub host: String,
    pub start: u64,
}

impl fmt::Display for Newer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} has seen a newer history", printable(&self.host))?;
        match i64::try_from(self.start).map(Timestamp::from_millisecond) {
            Ok(Ok(time)) => write!(f, " (of {time:.0})"),
            _ => Ok(()),
        }
    }
}

/// Lets this host obey any history. Its components must be restarted afterwards.
pub fn forget() -> Result<()> {
    files::remove(Path::new(HISTORY_SEEN_FILE))
}

/// The start of the newest history that this host has seen or begun; zero if there is none.
pub fn known() -> u64 {
    read(HISTORY_SEEN_FILE).max(read(HISTORY_RESUMED_FILE))
}

/// Makes the history of this master's store newer than all that this host knows and than the start `floor`, as soon as
/// the store runs.
pub fn resume(floor: u64) -> Result<()> {
    let start = after(floor.max(known()), Timestamp::now());
    Ok(pki::write(Path::new(HISTORY_RESUMED_FILE), &start.to_string(), Mode::Public)?)
}

/// As [`resume`], for a store that has its majority. It returns when the store has the new start.
pub fn keep(host: &Host, floor: u64, handle: &Handle) -> Result<()> {
    let kv = start_key(host, handle)?;
    for _ in 0..ATTEMPTS {
        let found = kv.read()?;
        let start = after(floor.max(known()).max(number(&found.value.unwrap_or_default())), Timestamp::now());
        if kv.write(start.to_string().into(), found.written)? {
            return Ok(());
        }
    }
    Err(kv.contended())
}

/// The newest history for which this master's cluster refuses a host.
pub fn refused(host: &Host, handle: &Handle) -> Result<Option<Newer>> {
    let own = Newer { host: host.name.clone(), start: read(HISTORY_SEEN_FILE) };
    let note = Kv::new(host, handle, REFUSED_KEY, "the history of refused hosts")?.read()?.value;
    let start = start_key(host, handle)?.read()?.value;
    Ok(newer(number(&start.unwrap_or_default()), own, &note.unwrap_or_default()))
}

fn newer(start: u64, own: Newer, note: &[u8]) -> Option<Newer> {
    let seen = [own].into_iter().chain(serde_json::from_slice(note).ok());
    seen.filter(|seen| seen.start > start).max_by_key(|seen| seen.start)
}

/// The start of a history that follows the one of `floor`.
fn after(floor: u64, now: Timestamp) -> u64 {
    start_at(now).max(floor.saturating_add(1))
}

/// The start of a history that begins at `time`.
pub fn start_at(time: Timestamp) -> u64 {
    time.as_millisecond().try_into().unwrap_or(0)
}

/// The agent's part of [`resume`]. It returns when nothing is left to do.
pub async fn publish() {
    let mut last_error = String::new();
    while let Ok(text) = fs::read(HISTORY_RESUMED_FILE) {
        tokio::time::sleep(RETRY_DELAY).await;
        let resumed = number(&text);
        warn_once(detached(move || with_runtime(|handle| raise(resumed, handle))).await, &mut last_error);
    }
}

fn raise(start: u64, handle: &Handle) -> Result<()> {
    let kv = start_key(&setup::read()?.host, handle)?;
    let found = kv.read()?;
    let is_later = found.value.is_some_and(|value| number(&value) >= start);
    if is_later || kv.write(start.to_string().into(), found.written)? {
        files::remove(Path::new(HISTORY_RESUMED_FILE))?;
    }
    Ok(())
}

fn start_key<'a>(host: &Host, handle: &'a Handle) -> Result<Kv<'a>> {
    Kv::new(host, handle, KEY, "the start of the cluster's history")
}

fn read(file: &str) -> u64 {
    number(&fs::read(file).unwrap_or_default())
}

fn number(text: &[u8]) -> u64 {
    str::from_utf8(text).ok().and_then(|text| text.trim().parse().ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_is_behind_does_not_make_a_history_older() {
        let at = |milliseconds| Timestamp::from_millisecond(milliseconds).unwrap();
        assert_eq!([900, 500, 7, -900].map(|now| after(500, at(now))), [900, 501, 501, 501]);
    }

    #[test]
    fn only_a_history_after_the_stores_is_reported() {
        let check = |start, own, note: &str| {
            newer(start, Newer { host: "m1".into(), start: own }, note.as_bytes()).map(|one| one.to_string())
        };
        let note = r#"{"host":"w1","start":2000}"#;
        assert_eq!(check(0, 1000, note).unwrap(), "w1 has seen a newer history (of 1970-01-01T00:00:02Z)");
        assert!(check(0, 3000, note).unwrap().starts_with("m1 has"));
        assert_eq!([check(2000, 2000, note), check(0, 0, ""), check(5, 5, "{")], [None, None, None]);
        assert_eq!(check(0, u64::MAX, "").unwrap(), "m1 has seen a newer history");
    }
}
