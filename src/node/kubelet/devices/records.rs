//! Records of one kind that belong to pods: in memory, and as the files `pods/UID/KIND/NAME.json`.
//!
//! A record is saved before a container or a driver relies on it, so a restarted kubelet knows it.

use std::{
    collections::BTreeMap,
    fs, io,
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use parking_lot::{Mutex, MutexGuard};
use serde::{Serialize, de::DeserializeOwned};

use crate::{Error, error::Result, os::atomic_file};

/// A pod's UID, and the name of one of its records.
pub(super) type Key = (String, String);

pub(super) struct Records<T> {
    pods: PathBuf,
    kind: &'static str,
    all: Mutex<BTreeMap<Key, T>>,
}

impl<T: Clone + Serialize + DeserializeOwned + Sync> Records<T> {
    pub(super) fn load(pods: &Path, kind: &'static str) -> Self {
        let entries = |folder: &Path| fs::read_dir(folder).into_iter().flatten().flatten();
        let mut all = BTreeMap::new();
        for pod in entries(pods) {
            for file in entries(&pod.path().join(kind)) {
                let name = file.file_name();
                let Some(name) = name.to_str().and_then(|name| name.strip_suffix(".json")) else { continue };
                all.extend(
                    read(&file.path()).map(|one| ((pod.file_name().display().to_string(), name.into()), one)),
                );
            }
        }
        Self { pods: pods.into(), kind, all: Mutex::new(all) }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, BTreeMap<Key, T>> {
        self.all.lock()
    }

    pub(super) fn get(&self, key: &Key) -> Option<T> {
        self.lock().get(key).cloned()
    }

    pub(super) fn of_pod(&self, pod: &str) -> Vec<(Key, T)> {
        let all = self.lock();
        let own = all.range((pod.to_owned(), String::new())..).take_while(|((uid, _), _)| uid == pod);
        own.map(|(key, record)| (key.clone(), record.clone())).collect()
    }

    fn file(&self, (pod, name): &Key) -> PathBuf {
        self.pods.join(pod).join(self.kind).join(format!("{name}.json"))
    }

    pub(super) async fn save(&self, key: &Key, record: T) -> Result<()> {
        write(&self.file(key), &record).await?;
        self.lock().insert(key.clone(), record);
        Ok(())
    }

    pub(super) async fn remove(&self, key: &Key) -> Result<()> {
        let file = self.file(key);
        match tokio::fs::remove_file(&file).await {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(Error::file("remove", &file)(error));
            }
            _ => drop(self.lock().remove(key)),
        }
        Ok(())
    }
}

/// Reads a file of [`write`]; `None` if it is missing or damaged.
pub(super) fn read<T: DeserializeOwned>(file: &Path) -> Option<T> {
    let read = fs::read(file).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
    if let Some(error) = read.as_ref().err().filter(|error| error.kind() != io::ErrorKind::NotFound) {
        tracing::error!(file = %file.display(), %error, "cannot read a record of devices: restart the pods that have them");
    }
    read.ok()
}

/// Writes a file that survives a loss of power.
pub(super) async fn write(file: &Path, value: &(impl Serialize + Sync)) -> Result<()> {
    let (text, own) = (serde_json::json!(value).to_string(), file.to_owned());
    let write = move || {
        fs::DirBuilder::new().recursive(true).mode(0o750).create(serve::file::folder(&own))?;
        atomic_file::write_private(&own, text.as_bytes())
    };
    tokio::task::spawn_blocking(write)
        .await
        .map_err(io::Error::other)
        .flatten()
        .map_err(Error::file("write", file))
}
