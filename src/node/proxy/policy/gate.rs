//! The file that tells the kubelet which pods may start containers (`--network-policy-gate-file`).
//!
//! Each line is `*` for all pods, `UID` for a pod that no policy selects, or `UID ADDRESS` for a pod whose rules are in
//! the kernel for that address. The file must be in a directory that a reboot clears, as it clears the rules.

use std::net::IpAddr;
use std::path::PathBuf;

use serve::file::{Durability, write};

/// The gate file, if the proxy has one.
#[derive(Clone, Debug)]
pub(crate) struct Gate(pub(crate) Option<PathBuf>);

impl Gate {
    /// Lets all pods start; false if that failed.
    pub(crate) fn open(&self) -> bool {
        self.write("*\n")
    }

    /// Lets only these pods start; false if that failed.
    pub(crate) fn admit(&self, pods: &[(&str, Option<IpAddr>)]) -> bool {
        let line = |(uid, address): &(&str, Option<IpAddr>)| match address {
            Some(address) => format!("{uid} {address}\n"),
            None => format!("{uid}\n"),
        };
        self.write(&pods.iter().map(line).collect::<String>())
    }

    fn write(&self, text: &str) -> bool {
        let Some(path) = &self.0 else { return true };
        if std::fs::read(path).is_ok_and(|old| old == text.as_bytes()) {
            return true;
        }
        let written = write(path, text.as_bytes(), 0o600, Durability::Unsynced);
        if let Err(error) = &written {
            tracing::error!(file = %path.display(), %error, "cannot write --network-policy-gate-file, so new pods wait");
        }
        written.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_format_is_the_one_that_the_kubelet_reads() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("gate");
        let (gate, read) = (Gate(Some(file.clone())), || std::fs::read_to_string(&file).unwrap());
        assert!(gate.open());
        assert_eq!(read(), "*\n");
        assert!(gate.admit(&[("a", None), ("b", Some([10, 244, 1, 2].into()))]));
        assert_eq!(read(), "a\nb 10.244.1.2\n");
        assert!(!Gate(Some(file.join("below"))).open());
    }
}
