//! The cluster that a host was last a master of, so that `trireme restore` knows another one's backup after a reset.
//!
//! Keeps true: the note has nothing secret. It is the SHA-256 of `sa.pub`, which no rotation of authorities changes.

use std::{fs, path::Path};

use admin::Mode;
use sha2::{Digest, Sha256};

use crate::{Error, Result};

/// Where the note is.
pub(crate) const FILE: &str = "/var/lib/trireme/former-cluster";
/// The file below `pki/` that tells one cluster from another.
pub(crate) const KEY: &str = "sa.pub";

/// SHA-256, as text.
pub(crate) fn sum(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

/// The cluster whose keys these are; a worker has none.
pub(crate) fn identity(pki: &Path) -> Option<String> {
    fs::read(pki.join(KEY)).ok().map(|key| sum(&key))
}

pub(crate) fn remember(file: &Path, identity: &str) -> Result<()> {
    Ok(admin::write(file, &format!("{identity}\n"), Mode::Public)?)
}

/// Refuses a backup with this identity if the note names another cluster.
pub(crate) fn check(file: &Path, identity: &str) -> Result<()> {
    match fs::read_to_string(file) {
        Ok(former) if former.trim() != identity => Err(Error::Refused(
            "the backup is of another cluster than the one that this host was a master of, whose workers would not find \
             theirs again. Nothing was changed: use that cluster's backup, or add --other-cluster if this one is meant"
                .into(),
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_former_master_knows_its_cluster() {
        let folder = tempfile::tempdir().unwrap();
        let (pki, note) = (folder.path(), folder.path().join("lib/note"));
        assert_eq!(identity(pki), None, "a worker");
        assert!(check(&note, &sum(b"other")).is_ok(), "a new host takes any backup");
        fs::write(pki.join(KEY), "ours").unwrap();
        remember(&note, &identity(pki).unwrap()).unwrap();
        assert!(check(&note, &sum(b"ours")).is_ok());
        let error = check(&note, &sum(b"other")).unwrap_err().to_string();
        assert!(error.contains("of another cluster") && error.contains("--other-cluster"), "{error}");
    }
}
