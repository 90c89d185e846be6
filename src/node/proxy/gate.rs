//! The file that tells the kubelet which pods may start containers (`--network-policy-gate-file`).
//!
//! Each line is `*` for all pods, `UID` for a pod that no policy selects, or `UID ADDRESS` for a pod whose rules are in
//! the kernel for that address. The file must be in a directory that a reboot clears, as it clears the rules.
//!
//! Invariant: the file is created only after the node has got its Service rules and its routes. Until then no pod starts,
//! and the Node does not become Ready.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use serve::file::{Durability, write};

/// A part of the node's network.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Part {
    Services,
    Routes,
}

/// The gate file, if the proxy has one. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Gate(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    path: Option<PathBuf>,
    missing: BTreeSet<Part>,
    /// The text that is not in the file yet.
    pending: Option<String>,
}

impl Gate {
    pub(crate) fn new(path: Option<PathBuf>) -> Self {
        // The rules and routes of an earlier run are still in the kernel.
        let is_new = path.as_ref().is_some_and(|path| !path.exists());
        let missing = if is_new { [Part::Services, Part::Routes].into() } else { BTreeSet::new() };
        Self(Arc::new(Mutex::new(State { path, missing, pending: None })))
    }

    /// Records that a part was synced with this host's Node.
    pub(crate) fn record_synced(&self, part: Part) {
        let mut state = self.0.lock();
        state.missing.remove(&part);
        state.flush();
    }

    /// Lets all pods start; false if that failed.
    pub(crate) fn open(&self) -> bool {
        self.write("*\n".into())
    }

    /// Lets only these pods start; false if that failed.
    pub(crate) fn admit(&self, pods: &[(&str, Option<IpAddr>)]) -> bool {
        let line = |(uid, address): &(&str, Option<IpAddr>)| match address {
            Some(address) => format!("{uid} {address}\n"),
            None => format!("{uid}\n"),
        };
        self.write(pods.iter().map(line).collect())
    }

    fn write(&self, text: String) -> bool {
        let mut state = self.0.lock();
        state.pending = Some(text);
        state.flush()
    }
}

impl State {
    /// Writes the pending text, unless a part is missing; false if that failed.
    fn flush(&mut self) -> bool {
        let (Some(path), Some(text), true) = (&self.path, &self.pending, self.missing.is_empty()) else {
            return true;
        };
        if std::fs::read(path).ok().as_deref() != Some(text.as_bytes())
            && let Err(error) = write(path, text.as_bytes(), 0o600, Durability::Unsynced)
        {
            tracing::error!(file = %path.display(), %error, "cannot write --network-policy-gate-file, so new pods wait");
            return false;
        }
        self.pending = None;
        true
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn synced(file: &Path) -> Gate {
        let gate = Gate::new(Some(file.into()));
        gate.record_synced(Part::Services);
        gate.record_synced(Part::Routes);
        gate
    }

    #[test]
    fn the_format_is_the_one_that_the_kubelet_reads() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("gate");
        let (gate, read) = (synced(&file), || std::fs::read_to_string(&file).unwrap());
        assert!(gate.open());
        assert_eq!(read(), "*\n");
        assert!(gate.admit(&[("a", None), ("b", Some([10, 244, 1, 2].into()))]));
        assert_eq!(read(), "a\nb 10.244.1.2\n");
        assert!(!synced(&file.join("below")).open());
    }

    #[test]
    fn only_the_first_file_since_the_boot_waits_for_services_and_routes() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("gate");
        let (gate, read) = (Gate::new(Some(file.clone())), || std::fs::read_to_string(&file).ok());
        assert!(gate.open());
        gate.record_synced(Part::Routes);
        assert_eq!(read(), None);
        gate.record_synced(Part::Services);
        assert_eq!(read().as_deref(), Some("*\n"));
        assert!(Gate::new(Some(file.clone())).admit(&[]));
        assert_eq!(read().as_deref(), Some(""));
    }
}
