//! The folder of a master's store, and the permission to start without data in it.
//!
//! Invariants:
//! - Only `init` and `join` permit an empty store. The permission is a file in the store's own folder, so it is
//!   lost with the store.
//! - The permission is withdrawn as soon as the store has data.

use std::{
    fs::{self, DirBuilder},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use host_base::{Error, Result, os::files};
use pki::Mode;

use host_config::{components::Host, options::Options};

use crate::sources;

/// The file that permits a start without data.
const FIRST_START_FILE: &str = "first-start";

/// The folder in which this master's store runs. A `--data-dir` among the store's extra flags overrides the setup's.
pub fn of(host: &Host) -> PathBuf {
    with_options(host, &sources::current_options())
}

/// [`of`], with options that are not saved yet.
pub fn with_options(host: &Host, options: &Options) -> PathBuf {
    overridden(options).unwrap_or_else(|| host.paths.store.clone())
}

fn overridden(options: &Options) -> Option<PathBuf> {
    let flags = options.arguments("store");
    let folder = flags.iter().rev().find_map(|flag| flag.strip_prefix("--data-dir="))?;
    // A unit's working directory is the root.
    Some(Path::new("/").join(folder))
}

fn has_entries(folder: &Path) -> bool {
    fs::read_dir(folder).is_ok_and(|mut entries| entries.next().is_some())
}

/// Whether a member has run in this folder, or was restored to it.
pub fn has_data(store: &Path) -> bool {
    has_entries(&store.join("member/log"))
}

/// Whether the folder has any part of a member's data, even a damaged one or etcd's.
pub fn is_used(store: &Path) -> bool {
    has_entries(&store.join("member"))
}

/// Whether this master had a store, and does not have it now.
pub fn is_lost(store: &Path) -> bool {
    !has_data(store) && !store.join(FIRST_START_FILE).exists()
}

/// Creates the folder of a new master's store, which may then start without data.
pub fn create(store: &Path) -> Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(store).map_err(Error::file("create", store))?;
    Ok(pki::write(&store.join(FIRST_START_FILE), "This store has not started yet.\n", Mode::Public)?)
}

/// Withdraws the permission to start without data, if the store has data.
pub fn confirm(store: &Path) -> Result<()> {
    if has_data(store) { files::remove(&store.join(FIRST_START_FILE)) } else { Ok(()) }
}

/// Gives a folder the data of a member, as far as this module looks at them. For tests.
pub fn fill(store: &Path) {
    pki::write(&store.join("member/log/CURRENT"), "", Mode::Public).expect("the folder is writable");
}

#[cfg(test)]
mod tests {
    use host_config::sources::Sources;

    use super::*;

    #[test]
    fn an_extra_flag_may_move_the_store() {
        let check = |config: &str, expect: Option<&str>| {
            let options = Sources { config: config.into() }.options().unwrap();
            assert_eq!(overridden(&options).as_deref(), expect.map(Path::new));
        };
        check("store-arg: [--snapshot-count=5]\nkubelet-arg: --data-dir=/other", None);
        check("store-arg: [--data-dir=/old, data-dir=ssd/store]", Some("/ssd/store"));
    }

    #[test]
    fn only_a_new_store_may_be_empty() {
        let folder = tempfile::tempdir().unwrap();
        let store = folder.path().join("data/store");
        assert!(is_lost(&store), "the folder is missing");
        create(&store).unwrap();
        confirm(&store).unwrap();
        assert!(!is_lost(&store) && !is_used(&store), "it has not started yet");
        fill(&store);
        confirm(&store).unwrap();
        assert!(!is_lost(&store) && is_used(&store));
        fs::write(store.join("member/identity"), "").unwrap();
        fs::remove_file(store.join("member/log/CURRENT")).unwrap();
        assert!(is_lost(&store) && is_used(&store), "an identity alone would start a new cluster");
        fs::remove_dir_all(store.join("member")).unwrap();
        assert!(is_lost(&store), "the folder is empty");
    }
}
