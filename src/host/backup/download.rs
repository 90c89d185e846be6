//! Downloads and decrypts backups, and the archive files for a point in time.
//!
//! A restore that the bucket has interrupted leaves its downloads, and the next one goes on with them.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use host_base::{
    Error, Result,
    os::files::{self, create_private},
    sha256_hex,
};
use jiff::Timestamp;
use raft::backup::history::Files;
use tempfile::TempDir;

use super::{
    age::Identities,
    bucket::{Bucket, Cause, Patience, download::Received},
    check,
    folder::{self, Entry},
    remote::{Object, split_block},
};

/// The folder beside the new store in which a restore keeps what it has downloaded.
pub const DOWNLOADS_DIR: &str = "downloads";
/// The ending of an object that has not arrived whole.
const PARTIAL: &str = "partial";

/// Whether such a folder has a download that can be continued.
pub fn is_interrupted(downloads: &Path) -> bool {
    let found = files::entries(downloads).unwrap_or_default();
    found.iter().any(|file| file.extension().is_some_and(|end| end == PARTIAL))
}

/// The directories of a restore.
pub(super) struct Scratch {
    temporary: TempDir,
    downloads: PathBuf,
}

impl Scratch {
    /// The parent of `store` must be private.
    pub(super) fn beside(store: &Path) -> Result<Self> {
        Ok(Self {
            temporary: folder::temp_dir_beside(store)?,
            downloads: store.with_file_name(DOWNLOADS_DIR),
        })
    }

    pub(super) fn path(&self) -> &Path {
        self.temporary.path()
    }

    /// Removes the downloads that are kept for another attempt.
    pub(super) fn forget_downloads(&self) -> Result<()> {
        files::remove(&self.downloads)
    }

    /// Downloads an object as it is. `entry` has its key in the bucket.
    pub(super) fn download(&self, bucket: &Bucket, entry: &Entry) -> Result<PathBuf> {
        let whole = self.place(bucket, &[entry])?.with_extension("object");
        if whole.exists() {
            return Ok(whole);
        }
        let partial = whole.with_extension(PARTIAL);
        let unwritable = || Error::file("write", &partial);
        let opened = File::options().read(true).append(true).create(true).mode(0o600).open(&partial);
        let mut file = opened.map_err(unwritable())?;
        // A range must have a byte, and only a response has the checksum.
        let kept = file.metadata().map_err(unwritable())?.len().min(entry.size.saturating_sub(1));
        check::require_space(&partial, entry.size - kept)?;
        let received =
            file.set_len(kept).and_then(|()| Received::from_earlier(&file)).map_err(unwritable())?;
        if let Err(failed) = bucket.with(Patience::RESTORE).get_rest(&entry.key, received, &mut file) {
            if matches!(failed.cause, Cause::Missing | Cause::Unusable) {
                return files::remove(&partial).and(Err(failed.error));
            }
            return Err(Error::Refused(format!("{}. The next restore goes on from here", failed.error)));
        }
        file.sync_all().and_then(|()| fs::rename(&partial, &whole)).map_err(unwritable())?;
        Ok(whole)
    }

    /// Makes `path` a private file with the plain contents of objects, one after the other.
    pub(super) fn fetch(
        &self,
        bucket: &Bucket,
        identities: &Identities,
        objects: &[&Object],
        path: &Path,
    ) -> Result<()> {
        let entries =
            Vec::from_iter(objects.iter().map(|one| Entry { key: one.key.clone(), ..one.file.clone() }));
        let plain = match objects {
            [only] if only.suffix.is_empty() => self.download(bucket, &entries[0])?,
            _ => self.join(bucket, identities, &Vec::from_iter(&entries))?,
        };
        let parent = path.parent().unwrap_or(path);
        files::remove(path)?;
        fs::create_dir_all(parent)
            .and_then(|()| fs::hard_link(plain, path))
            .map_err(Error::file("create", path))
    }

    fn join(&self, bucket: &Bucket, identities: &Identities, entries: &[&Entry]) -> Result<PathBuf> {
        let joined = self.place(bucket, entries)?;
        if joined.exists() {
            return Ok(joined);
        }
        let growing = joined.with_extension("joining");
        let mut file = create_private(&growing)?;
        let mut pieces = Vec::new();
        for entry in entries {
            let name = bucket.url(&entry.key);
            let is_encrypted = !super::age::split_suffix(&entry.key).1.is_empty();
            if is_encrypted {
                identities.require(&name)?;
            }
            let piece = self.download(bucket, entry)?;
            check::require_space(&growing, entry.size)?;
            if is_encrypted {
                identities.decrypt(&name, &piece, &mut file)?;
            } else {
                let copied = File::open(&piece).and_then(|mut piece| io::copy(&mut piece, &mut file));
                copied.map_err(Error::file("write", &growing))?;
            }
            pieces.push(piece);
        }
        file.sync_all()
            .and_then(|()| fs::rename(&growing, &joined))
            .map_err(Error::file("write", &growing))?;
        pieces.iter().try_for_each(|piece| files::remove(piece))?;
        Ok(joined)
    }

    /// A path that stands for these versions of objects.
    fn place(&self, bucket: &Bucket, entries: &[&Entry]) -> Result<PathBuf> {
        fs::create_dir_all(&self.downloads).map_err(Error::file("create", &self.downloads))?;
        let version =
            |entry: &&Entry| format!("{} {} {}\n", bucket.url(&entry.key), entry.size, entry.modified);
        Ok(self.downloads.join(sha256_hex(entries.iter().map(version).collect::<String>().as_bytes())))
    }
}

/// Maps each file of one member's folder that `time` needs to the objects that hold it. `None` means the latest time.
pub(super) fn files_needed<'a>(
    objects: &[&'a Object],
    time: Option<Timestamp>,
) -> BTreeMap<&'a str, Vec<&'a Object>> {
    let mut by_age = objects.to_vec();
    by_age.sort_by_key(|object| object.file.modified);
    // After a change of the encryption, a piece may exist twice.
    let newest: BTreeMap<&str, &Object> =
        by_age.into_iter().map(|object| (object.file.key.as_str(), object)).collect();
    let mut files: BTreeMap<&str, Vec<&Object>> = BTreeMap::new();
    for (key, object) in newest {
        let (file, number) = split_block(key).unwrap_or((key, 0));
        if files.get(file).map_or(0, Vec::len) as u64 == number {
            files.entry(file).or_default().push(object);
        }
    }
    // Only the last file can still be growing. Other blocks are left over, because their deletion failed.
    let names: Vec<&str> = files.keys().copied().collect();
    let is_left_over = |stem: &str| {
        names.iter().any(|name| name.strip_prefix(stem).is_some_and(|rest| rest.starts_with('-')))
    };
    files.retain(|file, _| {
        file.strip_suffix(".part").is_none_or(|stem| names.last() == Some(file) && !is_left_over(stem))
    });
    let all = Files::new(files.keys().map(PathBuf::from));
    let wanted = all.needed(time);
    files.retain(|file, _| wanted.contains(&Path::new(file)));
    files
}

/// Whether a member's folder has entries that no replay reaches, because a base or a part of the log is missing.
pub(super) fn has_gap(objects: &[&Object]) -> bool {
    // The first log index and the block of a piece. A whole file counts as its last block.
    let position = |object: &&Object| {
        let (file, block) = split_block(&object.file.key).unwrap_or((&object.file.key, u64::MAX));
        let first =
            file.rsplit_once("/log-").and_then(|(_, name)| name.split(['-', '.']).next()?.parse().ok());
        Some((first.or(object.file.base().map(|base| base.index))?, block))
    };
    let reached = files_needed(objects, None).values().flatten().filter_map(position).max();
    objects.iter().filter_map(position).max() > reached
}

#[cfg(test)]
mod tests {
    use super::*;

    fn objects(names: &[&str]) -> Vec<Object> {
        let entry = |(name, second)| Entry {
            key: format!("archive/c/m/{name}"),
            size: 1,
            modified: Timestamp::from_second(second).unwrap(),
        };
        names.iter().zip(0..).map(entry).filter_map(Object::parse).collect()
    }

    #[test]
    fn entries_beyond_a_missing_file_are_a_gap() {
        let is_gap = |names: &[&str]| has_gap(&Vec::from_iter(&objects(names)));
        let base = "base-1-1-1.db";
        assert!(!is_gap(&[base, "lock", "log-2-5", "log-2.part.00003", "log-6.part"]) && !is_gap(&["lock"]));
        assert!(!is_gap(&[base, "log-2-3", "base-7-7-7.db", "log-8.part.00000"]));
        assert!(is_gap(&[base, "log-2-3", "log-6.part"]) && is_gap(&["log-2-3"]));
        assert!(is_gap(&[base, "log-2.part.00000", "log-2.part.00002"]));
    }

    #[test]
    fn blocks_are_joined_unless_their_file_is_complete() {
        let check = |names: &[&str], expect: &[&[usize]]| {
            let objects = objects(names);
            let found: Vec<_> = files_needed(&Vec::from_iter(&objects), None).into_values().collect();
            let expect: Vec<Vec<_>> =
                expect.iter().map(|file| file.iter().map(|at| &objects[*at]).collect()).collect();
            assert_eq!(found, expect, "{names:?}");
        };
        let base = "base-1-1-1.db";
        check(
            &[base, "log-2.part.00000", "log-2-5", "log-6.part.00001", "log-6.part.00000"],
            &[&[0], &[2], &[4, 3]],
        );
        check(&[base, "log-2.part.00000", "log-2-5"], &[&[0], &[2]]);
        check(&[base, "log-2.part.00000", "log-2.part.00002"], &[&[0], &[1]]);
        check(&[base, "log-2.part.00000", "log-2.part.00000.ab.age"], &[&[0], &[2]]);
    }
}
