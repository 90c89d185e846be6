//! Performs a `Plan` on the bucket.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, ErrorKind, Read, Seek, SeekFrom},
    path::Path,
    time::Duration,
};

use host_base::{Error, Result};
use host_config::time::before;
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::{
    age::Cipher,
    audit::Audit,
    bucket::Bucket,
    check,
    folder::{Entry, Folder},
    local::Record,
    plan::{Plain, Plan},
    remote::{BLOCK_BYTES, record_key, split_block},
};

/// The pause before a declined deletion is tried again.
const DELETE_RETRY: Duration = Duration::from_secs(86_400);
/// The declined deletions after which a round tries no more.
const MAX_DECLINED: usize = 20;

/// The objects that the bucket has declined to delete, because they are locked or the credentials may not.
#[derive(Debug, Default, Deserialize, Serialize)]
pub(super) struct Declined {
    /// The time of each one's last attempt.
    pub(super) objects: BTreeMap<String, Timestamp>,
    /// The last reason.
    pub(super) why: String,
}

/// A cluster's folder on this host and in the bucket.
pub(super) struct Mirror<'a> {
    pub(super) folder: &'a Folder,
    pub(super) bucket: &'a Bucket,
    pub(super) cipher: &'a Cipher,
    /// The file that names an unfinished upload in parts.
    pub(super) journal: &'a Path,
}

impl Declined {
    fn delete(&mut self, bucket: &Bucket, keys: &[String], now: Timestamp) -> Result<()> {
        self.try_each(keys.iter().map(|key| (key, || bucket.delete(key))), now)
    }

    /// Makes the deletions that are due. Each returns the reason if its object stays.
    fn try_each<'a>(
        &mut self,
        deletions: impl Iterator<Item = (&'a String, impl FnOnce() -> Result<Option<String>>)>,
        now: Timestamp,
    ) -> Result<()> {
        let mut count = 0;
        for (key, delete) in deletions {
            let is_recent = |tried: &Timestamp| (before(now, DELETE_RETRY)..=now).contains(tried);
            if count >= MAX_DECLINED || self.objects.get(key).is_some_and(is_recent) {
                continue;
            }
            self.objects.remove(key);
            if let Some(why) = delete()? {
                self.objects.insert(key.clone(), now);
                self.why = why;
                count += 1;
            }
        }
        Ok(())
    }
}

impl Mirror<'_> {
    /// `record` returns the master's record with its current token.
    pub(super) fn perform(
        &self,
        plan: &Plan,
        record: impl FnOnce() -> Result<Record>,
        declined: &mut Declined,
        audit: &mut Audit,
        now: Timestamp,
    ) -> Result<()> {
        self.bucket.abort_interrupted(self.journal);
        declined.objects.retain(|key, _| plan.deletions().any(|planned| planned == key));
        // This error is returned last, so that it does not block uploads.
        let expired = declined.delete(self.bucket, &plan.expired, now);
        if plan.has_record {
            let record = record()?;
            self.bucket.put(&record_key(&record), record.text().as_bytes())?;
        }
        audit.retain(|key| plan.needed.iter().chain(&plan.uploads).any(|(_, needed)| needed == key));
        let mut is_complete = true;
        for (piece, key) in &plan.uploads {
            match self.upload(piece, key)? {
                Some(sha256) => audit.uploaded(key, sha256),
                None => is_complete = false,
            }
        }
        for (piece, key) in &plan.needed {
            let read = || self.bucket.get(key, &mut io::sink());
            audit.examine(key, now, read, || self.upload(piece, key));
        }
        if !is_complete {
            return expired;
        }
        if audit.faults().next().is_none() {
            declined.delete(self.bucket, &plan.superseded, now)?;
        }
        let replace = |object: &Plain| match self.encrypt(object) {
            Ok(()) => self.bucket.delete(&object.key),
            Err(error) => Ok(Some(error.with_cause())),
        };
        let plain = plan.plain.iter().filter(|object| !audit.has_fault(&self.successor(object)));
        declined.try_each(plain.map(|object| (&object.key, || replace(object))), now)?;
        expired
    }

    fn successor(&self, object: &Plain) -> String {
        format!("{}{}", object.key, self.cipher.suffix)
    }

    /// Uploads the encrypted successor of a plain object, and reads it back.
    fn encrypt(&self, object: &Plain) -> Result<()> {
        let key = self.successor(object);
        if object.has_successor {
            return Ok(self.bucket.get(&key, &mut io::sink()).map(drop)?);
        }
        let path = &self.folder.path;
        check::require_space(&path.join("plain"), object.size)?;
        let mut file = tempfile::tempfile_in(path).map_err(Error::file("create a file in", path))?;
        self.bucket.get(&object.key, &mut file)?;
        let size = file.stream_position().map_err(Error::file("read a file in", path))?;
        let sent = self.send(file, 0, size, &key, path)?;
        self.read_back(&key, &sent)
    }

    fn read_back(&self, key: &str, sha256: &str) -> Result<()> {
        if self.bucket.get(key, &mut io::sink())? == sha256 {
            return Ok(());
        }
        Err(Error::Refused(format!("{} is not what was uploaded", self.bucket.url(key))))
    }

    /// Returns the object's SHA-256, or `None` if the store has renamed or removed the file. The next round picks up the
    /// result.
    fn upload(&self, piece: &Entry, key: &str) -> Result<Option<String>> {
        let (name, block) = split_block(&piece.key).unwrap_or((&piece.key, 0));
        let path = self.folder.path.join(name);
        let file = match File::open(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            opened => opened.map_err(Error::file("read", &path))?,
        };
        self.send(file, block * BLOCK_BYTES, piece.size, key, &path).map(Some)
    }

    /// Uploads `size` bytes of a file, and returns the object's SHA-256.
    fn send(&self, mut file: File, start: u64, size: u64, key: &str, path: &Path) -> Result<String> {
        let unreadable = || Error::file("read", path);
        let is_large = self.cipher.stored_size(size) > self.bucket.part_bytes;
        // The age format has checksums of its own.
        let sha256 = if is_large && self.cipher.is_plain() {
            Some(pki::file_sha256(&file).map_err(unreadable())?)
        } else {
            None
        };
        file.seek(SeekFrom::Start(start)).map_err(unreadable())?;
        let mut stream = self.cipher.apply(file.take(size))?;
        if is_large {
            return self.bucket.put_in_parts(key, size, sha256, stream, self.journal);
        }
        let mut bytes = Vec::new();
        stream.read_to_end(&mut bytes).map_err(unreadable())?;
        self.bucket.put(key, &bytes)
    }
}
