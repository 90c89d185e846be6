//! Keeps what a command replaces, in a dated folder that only root can read.
//!
//! Invariants:
//! - A thing is always whole in one place: in its own, or set aside.
//! - Nothing that was set aside is overwritten. A path that is set aside twice gets a second name.
//! - A store stays on its disk. `contents.json` in the dated folder lists every place.

mod missing;

use std::{
    fs::{self, DirBuilder},
    io,
    os::unix::fs::{DirBuilderExt, MetadataExt, symlink},
    path::{Path, PathBuf},
};

use host_base::{
    Error, Result,
    os::{
        files::{self, SET_ASIDE},
        mounts::Mounts,
    },
};
use pki::Mode;
use serde::{Deserialize, Serialize};
use serve::file::sync;

/// The parent of the folder [`SET_ASIDE`]. It is outside `/var/lib/trireme`, which a reset deletes.
const PARENT: &str = "/var/lib";
const CONTENTS_FILE: &str = "contents.json";

/// The things that one command has set aside. Nothing is written until there is a thing to keep.
#[derive(Debug)]
pub struct SetAside {
    folder: PathBuf,
    contents: Contents,
}

#[derive(Debug, Default, Deserialize, Serialize)]
struct Contents {
    command: String,
    finished: bool,
    items: Vec<Item>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
struct Item {
    from: PathBuf,
    to: PathBuf,
    state: State,
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
enum State {
    /// A complete copy.
    Copied,
    /// A store whose entries are on their way, in either direction.
    Moving,
    /// A complete store.
    Moved,
}

impl SetAside {
    /// Continues the folder of an interrupted run of `command`, or chooses a new one.
    pub fn begin(command: &str) -> Result<Self> {
        Self::begin_in(Path::new(PARENT), command)
    }

    /// [`Self::begin`] below another folder than `/var/lib`.
    pub fn begin_in(parent: &Path, command: &str) -> Result<Self> {
        let root = parent.join(SET_ASIDE);
        let empty = || Contents { command: command.into(), ..Contents::default() };
        let open = |folder: PathBuf| {
            let contents = if is_just_created(&folder, command) {
                empty()
            } else {
                serde_json::from_slice(&fs::read(folder.join(CONTENTS_FILE)).ok()?).ok()?
            };
            (contents.command == command || !contents.items.is_empty()).then_some(Self { folder, contents })
        };
        // A run that another command has followed is not continued.
        let last = files::entries(&root)?.into_iter().rev().find_map(open);
        let name = format!("{}-{command}", jiff::Timestamp::now().strftime("%Y%m%dT%H%M%SZ"));
        let new = || Self { folder: unused(&root.join(name)), contents: empty() };
        Ok(last
            .filter(|last| last.contents.command == command && !last.contents.finished)
            .unwrap_or_else(new))
    }

    /// Sets aside a file or a small folder, if it exists, and removes it as [`files::remove`] does.
    pub fn take(&mut self, path: &Path) -> Result<()> {
        self.copy(path)?;
        files::remove(path)
    }

    /// Keeps a copy of a file or a small folder, if it exists.
    pub fn copy(&mut self, path: &Path) -> Result<()> {
        let Some(real) = with_content(path)? else { return Ok(()) };
        let to = self.folder.join(path.strip_prefix("/").unwrap_or(path));
        self.create()?;
        // The folders in between get the usual mode, so that copying them back does not close /etc to other users.
        fs::create_dir_all(to.parent().unwrap_or(&self.folder))
            .map_err(Error::file("create", &self.folder))?;
        self.copy_to(path, &real, &to)
    }

    /// Moves a store's data without copying it. A mount point or a link stays, with an empty folder.
    pub fn take_store(&mut self, store: &Path) -> Result<()> {
        let Some(real) = with_content(store)? else { return Ok(()) };
        let (entries, mounts) = (files::entries(&real)?, Mounts::read()?);
        if let Some(point) = mounts.below(&real).next() {
            return Err(files::mounted_error(store, point));
        }
        let is_begun = |item: &Item| {
            let is_free = |entry: &PathBuf| !item.to.join(entry.file_name().unwrap_or_default()).exists();
            item.from == store && item.state == State::Moving && entries.iter().all(is_free)
        };
        let index = match self.contents.items.iter().position(is_begun) {
            Some(index) => index,
            None => {
                let to = unused(&self.place_on_disk(&real, &mounts)?);
                self.add(Item { from: store.into(), to, state: State::Moving })?
            }
        };
        move_entries(&real, &self.contents.items[index].to)?;
        self.set_state(index, State::Moved)?;
        files::remove(store)
    }

    /// Keeps a copy of a store, on the store's disk. The store must not be running.
    pub fn copy_store(&mut self, store: &Path) -> Result<()> {
        let Some(real) = with_content(store)? else { return Ok(()) };
        let to = self.place_on_disk(&real, &Mounts::read()?)?;
        self.copy_to(store, &real, &to)
    }

    /// Returns each thing to its place, and deletes what the command has written there. Of a path that was
    /// set aside twice, the first version returns and the second stays.
    pub fn put_back(mut self) -> Result<()> {
        let mut index = 0;
        let mut returned: Vec<PathBuf> = Vec::new();
        while let Some(Item { from, to, state }) = self.contents.items.get(index).cloned() {
            if returned.contains(&from) {
                index += 1;
                continue;
            }
            if state != State::Moving {
                files::remove(&from)?;
            }
            if state == State::Copied {
                copy_tree(&to, &from).map_err(Error::file("put back", &from))?;
            } else {
                self.set_state(index, State::Moving)?;
                move_entries(&to, &from)?;
            }
            self.contents.items.remove(index);
            self.save()?;
            files::remove(&to)?;
            returned.push(from);
        }
        if self.contents.items.is_empty() { files::remove(&self.folder) } else { self.finish().map(drop) }
    }

    /// Ends the command's use of the folder. Returns the [`Self::sentence`].
    pub fn finish(mut self) -> Result<Option<String>> {
        self.contents.finished = true;
        if !self.contents.items.is_empty() {
            self.save()?;
        }
        Ok(self.sentence())
    }

    /// The sentence that says where the things are; `None` if nothing was set aside.
    pub fn sentence(&self) -> Option<String> {
        let places = self.contents.items.iter().map(|item| &item.to);
        let elsewhere = places.filter(|to| !to.starts_with(&self.folder));
        let stores: String = elsewhere.map(|to| format!(", and the store in {}", to.display())).collect();
        (!self.contents.items.is_empty()).then(|| {
            format!(
                "The former files are set aside in {}{stores}. They hold the cluster's secrets: delete them when you \
                 no longer need them.",
                self.folder.display()
            )
        })
    }

    /// Creates the folder with its list, by which the next run finds the keys of an interrupted copy.
    fn create(&self) -> Result<()> {
        create_private_folder(&self.folder).map_err(Error::file("create", &self.folder))?;
        if self.contents.items.is_empty() { self.save() } else { Ok(()) }
    }

    fn copy_to(&mut self, path: &Path, real: &Path, to: &Path) -> Result<()> {
        let (to, part) = (unused(to), to.with_added_extension("part"));
        files::remove(&part)?;
        let parent = to.parent().unwrap_or(&self.folder);
        let copied = create_private_folder(parent)
            .and_then(|()| copy_tree(real, &part))
            .and_then(|()| fs::rename(&part, &to))
            .and_then(|()| sync(parent));
        // A copy that has filled the disk must not stay.
        copied
            .map_err(Error::file("set aside a copy of", path))
            .inspect_err(|_| drop(files::remove(&part)))?;
        self.add(Item { from: path.into(), to, state: State::Copied }).map(drop)
    }

    /// The place for a store on its own file system: in the dated folder, beside the store, or inside it.
    fn place_on_disk(&self, store: &Path, mounts: &Mounts) -> Result<PathBuf> {
        self.create()?;
        let disk = |path: &Path| {
            let real = fs::canonicalize(path).ok()?;
            Some((fs::metadata(&real).ok()?.dev(), mounts.holder(&real).map(Path::to_owned)))
        };
        if disk(&self.folder) == disk(store) {
            return Ok(self.folder.join("store"));
        }
        let parent = store.parent().filter(|parent| disk(parent) == disk(store)).unwrap_or(store);
        Ok(parent.join(SET_ASIDE).join(self.folder.file_name().unwrap_or_default()).join("store"))
    }

    fn add(&mut self, item: Item) -> Result<usize> {
        self.contents.items.push(item);
        self.save().map(|()| self.contents.items.len() - 1)
    }

    fn set_state(&mut self, index: usize, state: State) -> Result<()> {
        self.contents.items[index].state = state;
        self.save()
    }

    fn save(&self) -> Result<()> {
        let text =
            serde_json::to_string_pretty(&self.contents).map_err(Error::api("list what is set aside"))?;
        Ok(pki::write(&self.folder.join(CONTENTS_FILE), &text, Mode::Secret)?)
    }
}

/// Whether `command` created the folder, and was interrupted before it wrote the list or kept anything.
fn is_just_created(folder: &Path, command: &str) -> bool {
    let is_content = |entry: &PathBuf| entry.is_dir() || entry.ends_with(CONTENTS_FILE);
    folder.to_string_lossy().ends_with(&format!("Z-{command}"))
        && files::entries(folder).is_ok_and(|entries| !entries.iter().any(is_content))
}

/// The resolved path of a file, or of a folder that is not empty.
fn with_content(path: &Path) -> Result<Option<PathBuf>> {
    match files::resolve(path)? {
        Some(real) if real.is_dir() && files::entries(&real)?.is_empty() => Ok(None),
        real => Ok(real),
    }
}

/// `path`, or else the first of `path.2`, `path.3` and so on that does not exist.
fn unused(path: &Path) -> PathBuf {
    let (mut candidate, mut number) = (path.to_owned(), 1);
    while candidate.symlink_metadata().is_ok() {
        number += 1;
        candidate = path.with_added_extension(number.to_string());
    }
    candidate
}

fn create_private_folder(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Renames the entries of a store. Its data is the single entry `member`, which therefore moves at once.
fn move_entries(from: &Path, to: &Path) -> Result<()> {
    create_private_folder(to).map_err(Error::file("create", to))?;
    for entry in files::entries(from)? {
        let target = to.join(entry.file_name().unwrap_or_default());
        fs::rename(&entry, target).map_err(Error::file("move", &entry))?;
    }
    sync(to).map_err(Error::file("write", to))
}

/// Copies a file or a folder durably. Links inside a folder are copied as links.
fn copy_tree(from: &Path, to: &Path) -> io::Result<()> {
    if !from.is_dir() {
        to.parent().map_or(Ok(()), fs::create_dir_all)?;
        return fs::copy(from, to).and_then(|_| sync(to));
    }
    fs::create_dir_all(to)?;
    fs::set_permissions(to, fs::metadata(from)?.permissions())?;
    for entry in files::entries(from).map_err(|error| io::Error::other(error.with_cause()))? {
        let target = to.join(entry.file_name().unwrap_or_default());
        if entry.is_symlink() {
            symlink(fs::read_link(&entry)?, target)?;
        } else if entry.is_dir() || entry.is_file() {
            copy_tree(&entry, &target)?;
        }
    }
    sync(to)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(path: &Path, text: &str) {
        pki::write(path, text, Mode::Secret).unwrap();
    }

    fn read(path: &Path) -> String {
        fs::read_to_string(path).unwrap()
    }

    #[test]
    fn a_repeated_command_keeps_the_first_version_and_can_put_it_back() {
        let root = tempfile::tempdir().unwrap();
        let (store, pki) = (root.path().join("store"), root.path().join("pki"));
        let fill = |text| [store.join("member/log"), pki.join("etcd/ca.key")].map(|file| write(&file, text));
        let run = || {
            let mut aside = SetAside::begin_in(root.path(), "restore").unwrap();
            aside
                .take_store(&store)
                .and(aside.take(&pki))
                .and(aside.take(&root.path().join("none")))
                .unwrap();
            assert!(!store.exists() && !pki.exists());
            aside
        };
        fill("old");
        let folder = run().folder;
        assert_eq!(fs::metadata(&folder).unwrap().mode() & 0o777, 0o700);
        fill("interrupted");
        let again = run();
        assert!(again.sentence().unwrap().contains(&format!("in {}. ", folder.display())));
        fill("failed");
        again.put_back().unwrap();
        assert_eq!([read(&store.join("member/log")), read(&pki.join("etcd/ca.key"))], ["old", "old"]);
        assert_eq!(read(&folder.join("store.2/member/log")), "interrupted");
        assert_ne!(run().folder, folder, "a finished folder is not continued");
    }

    #[test]
    fn a_run_that_was_interrupted_before_its_first_copy_ended_is_continued() {
        let root = tempfile::tempdir().unwrap();
        let begin = |command| SetAside::begin_in(root.path(), command).unwrap();
        let (pki, folder) =
            (root.path().join("pki"), root.path().join(SET_ASIDE).join("20000101T000000Z-reset"));
        write(&pki.join("ca.key"), "key");
        create_private_folder(&folder).unwrap();
        assert_ne!(begin("recover").folder, folder);
        begin("reset").create().unwrap();
        let copy = folder.join(pki.strip_prefix("/").unwrap());
        write(&copy.with_extension("part").join("ca.key"), "key");
        begin("recover").create().unwrap();
        begin("reset").take(&pki).unwrap();
        assert_eq!(files::entries(copy.parent().unwrap()).unwrap(), [copy]);
        fs::remove_file(folder.join(CONTENTS_FILE)).unwrap();
        assert_ne!(begin("reset").folder, folder, "putting back would delete what no list names");
    }

    #[test]
    fn a_half_moved_store_ends_in_one_place_and_its_link_stays() {
        let root = tempfile::tempdir().unwrap();
        let (store, disk) = (root.path().join("store"), root.path().join("disk"));
        write(&disk.join("member/log"), "log");
        symlink(&disk, &store).unwrap();
        let mut aside = SetAside::begin_in(root.path(), "reset").unwrap();
        let to = aside.folder.join("store");
        write(&to.join("first"), "moved");
        aside.add(Item { from: store.clone(), to: to.clone(), state: State::Moving }).unwrap();
        SetAside::begin_in(root.path(), "reset").unwrap().take_store(&store).unwrap();
        assert_eq!([read(&to.join("first")), read(&to.join("member/log"))], ["moved", "log"]);
        assert!(store.is_symlink() && store.is_dir() && files::entries(&store).unwrap().is_empty());
    }

    #[test]
    fn a_store_stays_on_its_disk() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().canonicalize().unwrap();
        write(&root.join("disk/store/member/log"), "log");
        let aside = SetAside::begin_in(&root, "reset").unwrap();
        for point in [root.join("disk"), root.join("disk/store")] {
            let mounts = Mounts::parse(format!("disk {} ext4", point.display()).as_bytes());
            let place = aside.place_on_disk(&root.join("disk/store"), &mounts).unwrap();
            assert!(place.starts_with(point.join(SET_ASIDE)), "{}", place.display());
        }
        assert_eq!(aside.finish().unwrap(), None);
    }
}
