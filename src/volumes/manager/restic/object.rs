//! Reads one object of the repository back, and removes it if it is corrupt: new backups would rely on it.
//!
//! Invariant: an object is deleted only if two readings of all its bytes agree on a wrong content, and this master has
//! saved that.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use backup::{bucket::Bucket, check, folder::Entry};
use host_base::{Error, Result, os::files};
use host_config::time::before;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// The pause before a reading is repeated that has downloaded bytes in vain.
const READ_INTERVAL: Duration = Duration::from_secs(3600);

/// The repository's folders on this master.
#[derive(Clone)]
pub(super) struct Paths {
    /// The encrypted copy of the index, which saves its download for each backup.
    pub(super) cache: PathBuf,
    /// The corrupt objects that were removed from the bucket.
    pub(super) damaged: PathBuf,
}

/// Why an object that is still in the bucket cannot be used.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Fault {
    pub(super) why: String,
    /// The time of the version that was found corrupt, which need not be read again.
    corrupt: Option<Timestamp>,
    /// When bytes of it were last downloaded in vain.
    downloaded: Option<Timestamp>,
}

/// The SHA-256 that an object's key states.
pub(super) fn hash_in(key: &str) -> Option<&str> {
    key.rsplit('/')
        .next()
        .filter(|name| name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

/// Returns the fault that remains. `known` is that of the last check.
pub(super) fn mend(
    bucket: &Bucket,
    paths: &Paths,
    object: &Entry,
    known: Fault,
    now: Timestamp,
) -> Option<Fault> {
    if known.downloaded.is_some_and(|time| (before(now, READ_INTERVAL)..=now).contains(&time)) {
        return Some(known);
    }
    let fault = |error: Error| Fault { why: error.with_cause(), ..Fault::default() };
    if known.corrupt != Some(object.modified) {
        let found = match bucket.get(&object.key, &mut io::sink()) {
            Ok(sha256) if object.key.ends_with(&sha256) => return None,
            Ok(sha256) => sha256,
            Err(failed) => {
                return Some(Fault { downloaded: failed.has_begun.then_some(now), ..fault(failed.error) });
            }
        };
        match save_if_corrupt(bucket, &paths.damaged, object, &found) {
            Ok(true) => {}
            Ok(false) => return None,
            Err(error) => return Some(Fault { downloaded: Some(now), ..fault(error) }),
        }
    }
    let error = replace_or_remove(bucket, &paths.cache, &object.key).err()?;
    Some(Fault { corrupt: Some(object.modified), ..fault(error) })
}

/// Reads an object a second time, to rule out a fault on the way. `first` is the first reading's SHA-256. A corrupt one
/// stays in `folder`, because restic's own tools may still save parts of it.
fn save_if_corrupt(bucket: &Bucket, folder: &Path, object: &Entry, first: &str) -> Result<bool> {
    let path = folder.join(hash_in(&object.key).unwrap_or_default());
    check::require_space(&path, object.size)?;
    fs::create_dir_all(folder).map_err(Error::file("create", folder))?;
    let mut copy = files::create_private(&path)?;
    let second = bucket.get(&object.key, &mut copy);
    let size = copy.sync_all().and_then(|()| copy.metadata()).map_err(Error::file("write", &path))?.len();
    if second.as_deref().is_ok_and(|second| second == first) && size == object.size {
        tracing::warn!(path = %path.display(), "setting a corrupt object of the volumes' backups aside");
        return Ok(true);
    }
    files::remove(&path)?;
    if object.key.ends_with(&second?) {
        return Ok(false);
    }
    let name = bucket.url(&object.key);
    Err(Error::Refused(format!(
        "{name} does not arrive as it is listed: check the service, and any proxy before it"
    )))
}

fn replace_or_remove(bucket: &Bucket, cache: &Path, key: &str) -> Result<()> {
    if let Some(bytes) = cached(cache, key) {
        return bucket.put(key, &bytes).map(drop);
    }
    let why = if key.starts_with("keys/") {
        "it has the repository's key, so put an earlier version or a copy of it back".into()
    } else if let Some(why) = bucket.delete(key)? {
        format!("it must be deleted, so that it is uploaded again: {why}")
    } else {
        return Ok(());
    };
    Err(Error::Refused(format!("{} is corrupt; {why}", bucket.url(key))))
}

/// An intact copy from restic's cache, which has the index, the list of backups and their directories.
fn cached(cache: &Path, key: &str) -> Option<Vec<u8>> {
    let hash = hash_in(key)?;
    let file = Path::new(key.split('/').next()?).join(&hash[..2]).join(hash);
    let repositories = fs::read_dir(cache).ok()?.flatten();
    let mut copies = repositories.filter_map(|repository| fs::read(repository.path().join(&file)).ok());
    copies.find(|bytes| hex::encode(Sha256::digest(bytes)) == hash)
}
