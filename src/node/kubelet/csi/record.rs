//! On-disk records of CSI volumes, at the same paths as those of upstream's kubelet.
//!
//! Invariants:
//! - A record is synced before the driver is called and removed after the driver has undone its work, so a kubelet
//!   that was killed at any point finds everything that is left to undo.
//! - A directory in which a driver may have mounted something is never emptied.

use std::{
    fs, io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};

/// The record's file name, next to the mount point.
const FILE: &str = "vol_data.json";
/// Relative to the root directory: one directory per driver, with one directory per volume.
const STAGING_DIR: &str = "plugins/kubernetes.io/csi";
/// Relative to a pod's directory: one directory per volume.
const PUBLISH_DIR: &str = "volumes/kubernetes.io~csi";

/// A volume and its driver.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Record {
    pub(crate) driver_name: String,
    pub(crate) volume_handle: String,
    /// The name of the VolumeAttachment, if the driver requires attachment.
    #[serde(rename = "attachmentID", skip_serializing_if = "String::is_empty")]
    pub(crate) attachment: String,
    /// The name of the PersistentVolume, or of the inline volume in the pod.
    #[serde(rename = "specVolID", skip_serializing_if = "String::is_empty")]
    pub(crate) spec_name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) node_name: String,
    /// `Persistent` or `Ephemeral`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) volume_lifecycle_mode: String,
}

impl Record {
    /// The volume's name in the node's status.
    pub(crate) fn unique_name(&self) -> String {
        meta::rules::storage::csi_volume(&self.driver_name, &self.volume_handle)
    }

    pub(super) fn is_ephemeral(&self) -> bool {
        self.volume_lifecycle_mode == "Ephemeral"
    }

    fn is_same_volume(&self, other: &Self) -> bool {
        (&self.driver_name, &self.volume_handle) == (&other.driver_name, &other.volume_handle)
    }

    /// Writes the record atomically into the directory.
    pub(super) fn write(&self, folder: &Path) -> io::Result<()> {
        fs::DirBuilder::new().recursive(true).mode(0o750).create(folder)?;
        crate::os::atomic_file::write_synced(&folder.join(FILE), &serde_json::to_vec(self)?)
    }
}

/// A record and its directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct StoredRecord {
    pub(super) folder: PathBuf,
    pub(super) record: Record,
}

impl StoredRecord {
    /// The path at which the driver mounts the volume for the pod.
    pub(super) fn target(&self) -> PathBuf {
        target(&self.folder)
    }

    /// Removes the record; the kubelet will not unmount the volume afterwards.
    pub(super) fn remove_record(&self) -> io::Result<()> {
        ignore_not_found(fs::remove_file(self.folder.join(FILE)))
    }

    /// Removes the staging directory and the record; fails if the directory is still mounted or not empty.
    pub(super) fn remove_staged(&self) -> io::Result<()> {
        ignore_not_found(fs::remove_dir(staging(&self.folder)))?;
        self.remove_record()?;
        // Without the record there is no retry, but a leftover directory is harmless.
        let _ = fs::remove_file(self.folder.join(format!("{FILE}.new")));
        let _ = fs::remove_dir(&self.folder);
        Ok(())
    }
}

fn ignore_not_found(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}

/// The directory of a staged volume, which all pods of the node share.
pub(super) fn staged_folder(root: &Path, record: &Record) -> PathBuf {
    root.join(STAGING_DIR).join(&record.driver_name).join(meta::rules::storage::digest(&record.volume_handle))
}

/// The path at which the driver stages a volume for all pods.
pub(super) fn staging(folder: &Path) -> PathBuf {
    folder.join("globalmount")
}

/// Creates the staging path without a `stat`, which could hang on a mount whose server is unreachable.
pub(super) fn make_staging(folder: &Path) -> io::Result<()> {
    match fs::create_dir(staging(folder)) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        other => other,
    }
}

/// The directory of a pod's volume.
pub(super) fn published_folder(pod: &Path, spec_name: &str) -> PathBuf {
    pod.join(PUBLISH_DIR).join(spec_name)
}

pub(super) fn target(folder: &Path) -> PathBuf {
    folder.join("mount")
}

/// Whether the directory has a record, so that the driver may have mounted the volume.
pub(super) fn has_record(folder: &Path) -> bool {
    folder.join(FILE).exists()
}

/// The records of all staged volumes.
pub(super) fn staged(root: &Path) -> io::Result<Vec<StoredRecord>> {
    let mut all = Vec::new();
    for driver in list(&root.join(STAGING_DIR))? {
        all.extend(records(&driver)?);
    }
    Ok(all)
}

/// The records of a pod's published volumes.
pub(super) fn published(pod: &Path) -> io::Result<Vec<StoredRecord>> {
    records(&pod.join(PUBLISH_DIR))
}

/// The UIDs of the pods that have a record for the volume.
pub(super) fn users(pods: &Path, record: &Record) -> io::Result<Vec<String>> {
    let mut users = Vec::new();
    for pod in list(pods)? {
        if published(&pod)?.iter().any(|found| found.record.is_same_volume(record)) {
            users.extend(pod.file_name().map(|uid| uid.to_string_lossy().into_owned()));
        }
    }
    Ok(users)
}

fn records(folder: &Path) -> io::Result<Vec<StoredRecord>> {
    let mut all = Vec::new();
    for folder in list(folder)? {
        let text = match fs::read(folder.join(FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            other => other?,
        };
        match serde_json::from_slice(&text) {
            Ok(record) => all.push(StoredRecord { folder, record }),
            Err(error) => {
                tracing::warn!(folder = %folder.display(), %error, "cannot parse {FILE}, skipping the volume");
            }
        }
    }
    Ok(all)
}

fn list(folder: &Path) -> io::Result<Vec<PathBuf>> {
    match fs::read_dir(folder) {
        Ok(entries) => {
            let mut all = entries.map(|one| Ok(one?.path())).collect::<io::Result<Vec<_>>>()?;
            all.retain(|path| path.is_dir());
            all.sort();
            Ok(all)
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_list_the_remaining_mounts() {
        let place = tempfile::tempdir().unwrap();
        let (root, pods) = (place.path(), place.path().join("pods"));
        let record = Record { driver_name: "d.io".into(), volume_handle: "v/1".into(), ..Record::default() };
        let folder = staged_folder(root, &record);
        record.write(&folder).unwrap();
        record.write(&published_folder(&pods.join("u1"), "pv1")).unwrap();
        fs::create_dir_all(published_folder(&pods.join("u2"), "pv1")).unwrap();
        assert_eq!(staged(root).unwrap(), [StoredRecord { folder: folder.clone(), record: record.clone() }]);
        assert_eq!(users(&pods, &record).unwrap(), ["u1"]);
        let is_known = |uid: &str| has_record(&published_folder(&pods.join(uid), "pv1"));
        assert!(is_known("u1") && !is_known("u2"));

        // A mount that a driver left behind looks like a non-empty directory.
        let found = &staged(root).unwrap()[0];
        fs::create_dir_all(staging(&folder).join("data")).unwrap();
        assert!(found.remove_staged().is_err());
        fs::remove_dir(staging(&folder).join("data")).unwrap();
        // A killed kubelet left a partial record.
        fs::write(folder.join(format!("{FILE}.new")), "{").unwrap();
        found.remove_staged().unwrap();
        assert!(staged(root).unwrap().is_empty() && !folder.exists());
    }

    #[test]
    fn a_record_of_upstream_is_understood() {
        let text = r#"{"attachmentID":"csi-1","driverName":"d.io","nodeName":"w1","seLinuxMountContext":"",
            "specVolID":"pv1","volumeHandle":"v1","volumeLifecycleMode":"Persistent"}"#;
        let record: Record = serde_json::from_str(text).unwrap();
        assert_eq!((record.attachment.as_str(), record.spec_name.as_str()), ("csi-1", "pv1"));
        assert_eq!(record.unique_name(), "kubernetes.io/csi/d.io^v1");
    }
}
