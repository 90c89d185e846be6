//! Downloads and decrypts backups, and the archive files for a point in time.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use host_base::{Error, Result, os::files::create_private};
use jiff::Timestamp;
use raft::backup::history::Files;

use super::{
    age::Identities,
    bucket::Bucket,
    check,
    remote::{Object, split_block},
};

/// Writes the plain contents of objects into one private file, one after the other.
pub(super) fn fetch(
    bucket: &Bucket,
    identities: &Identities,
    objects: &[&Object],
    path: &Path,
) -> Result<()> {
    // An encrypted object is on the disk twice while it is decrypted.
    check::require_space(
        path,
        objects.iter().map(|one| one.file.size * if one.suffix.is_empty() { 1 } else { 2 }).sum(),
    )?;
    let parent = path.parent().unwrap_or(path);
    fs::create_dir_all(parent).map_err(Error::file("create", parent))?;
    let (mut file, encrypted) = (create_private(path)?, path.with_added_extension("age"));
    for Object { key, suffix, .. } in objects {
        if suffix.is_empty() {
            bucket.get(key, &mut file)?;
            continue;
        }
        identities.require(&bucket.url(key))?;
        bucket.get(key, &mut create_private(&encrypted)?)?;
        identities.decrypt(&bucket.url(key), &encrypted, &mut file)?;
        fs::remove_file(&encrypted).map_err(Error::file("remove", &encrypted))?;
    }
    Ok(())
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
    use super::{super::folder::Entry, *};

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
