//! A record of the cluster that this host was last a master of. It survives a reset, so that `trireme
//! restore` can detect a backup of a different cluster.
//!
//! The record is not secret: it is the SHA-256 of `sa.pub`, which a CA rotation does not change.

use std::{fs, path::Path};

use host_base::{Error, Result, sha256_hex};
use host_config::paths::{FORMER_CLUSTER_FILE, HostPaths};

use crate::records::Record;

/// The file below `pki/` that identifies a cluster.
pub const IDENTITY_FILE: &str = "sa.pub";

/// The identity of the cluster that `pki` belongs to; `None` on a worker.
pub fn identity(pki: &Path) -> Option<String> {
    fs::read(pki.join(IDENTITY_FILE)).ok().map(|key| sha256_hex(&key))
}

/// The identity of the cluster that this host is a master of, or was last.
pub fn present_or_former() -> Option<String> {
    identity(&HostPaths::standard().pki()).or_else(|| Record::public(FORMER_CLUSTER_FILE).text().ok()?)
}

pub fn record(file: &Path, identity: &str) -> Result<()> {
    Record::public(file).write_text(&format!("{identity}\n"))
}

/// Fails if `identity`, the cluster identity of a backup, differs from the one recorded in `file`.
pub fn check(file: &Path, identity: &str) -> Result<()> {
    match Record::public(file).text() {
        Ok(Some(former)) if former.trim() != identity => Err(other_cluster_error()),
        _ => Ok(()),
    }
}

/// The error for a backup of another cluster.
pub fn other_cluster_error() -> Error {
    Error::Refused(
        "the backup is of another cluster than the one that this host was a master of, so that cluster's workers \
         could not reconnect. Nothing was changed: use that cluster's backup, or add --other-cluster to restore this \
         one anyway"
            .into(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_former_master_knows_its_cluster() {
        let folder = tempfile::tempdir().unwrap();
        let (pki, note) = (folder.path(), folder.path().join("lib/note"));
        assert_eq!(identity(pki), None, "a worker");
        assert!(check(&note, &sha256_hex(b"other")).is_ok(), "a new host takes any backup");
        fs::write(pki.join(IDENTITY_FILE), "ours").unwrap();
        record(&note, &identity(pki).unwrap()).unwrap();
        assert!(check(&note, &sha256_hex(b"ours")).is_ok());
        let error = check(&note, &sha256_hex(b"other")).unwrap_err().to_string();
        assert!(error.contains("of another cluster") && error.contains("--other-cluster"), "{error}");
    }
}
