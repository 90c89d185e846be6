//! Random changes of a directory tree, and its comparison with another.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs::{self, File, Permissions},
    io,
    os::unix::{
        ffi::OsStrExt,
        fs::{FileExt, MetadataExt, PermissionsExt, lchown, symlink},
    },
    path::{Path, PathBuf},
};

use rand::{RngExt, rngs::StdRng, seq::IndexedRandom};
use rustix::fs::{CWD, FallocateFlags, FileType, Mode, RenameFlags, XattrFlags};
use sha2::{Digest, Sha256};

use crate::os::tree;

/// The names are few, so that changes collide. Their order as paths differs from their order as bytes.
const NAMES: [&[u8]; 4] = [b"a", b"a.b", b"-c", b"\xff\n"];
const EXTENDED: &str = "user.test";

fn random_path(root: &Path, random: &mut StdRng) -> PathBuf {
    let mut path = root.to_owned();
    loop {
        path.push(OsStr::from_bytes(NAMES.choose(random).unwrap()));
        if !path.is_dir() || random.random_bool(0.2) {
            return path;
        }
    }
}

/// Tries `count` changes. Some fail, because they do not fit the file's type.
pub(super) fn change(root: &Path, random: &mut StdRng, count: usize) {
    for _ in 0..count {
        let _ = change_one(&random_path(root, random), &random_path(root, random), random);
    }
}

fn change_one(path: &Path, other: &Path, random: &mut StdRng) -> io::Result<()> {
    let open = || File::options().read(true).write(true).create(true).truncate(false).open(path);
    let offset = random.random_range(0..200_000);
    match random.random_range(0..19) {
        0..=2 => open()?.write_all_at(&vec![random.random(); random.random_range(1..150_000)], offset),
        3 => open()?.set_len(offset),
        4 => overwrite_keeping_time(&open()?, random.random()),
        5..=7 => {
            let _ = fs::remove_file(path);
            fs::create_dir(path)
        }
        8 => tree::remove(path),
        9 => fs::rename(path, other),
        10 => Ok(rustix::fs::renameat_with(CWD, path, CWD, other, RenameFlags::EXCHANGE)?),
        11 | 12 => fs::hard_link(path, other),
        13 => symlink(format!("nowhere/{offset}"), path),
        14 => Ok(rustix::fs::mknodat(
            CWD,
            path,
            *[FileType::Fifo, FileType::Socket].choose(random).unwrap(),
            Mode::RWXU,
            0,
        )?),
        15 => {
            lchown(path, Some(random.random_range(0..9)), Some(random.random_range(0..9)))?;
            fs::set_permissions(path, Permissions::from_mode(random.random_range(0..0o10000)))
        }
        16 => Ok(rustix::fs::lsetxattr(path, EXTENDED, &offset.to_be_bytes(), XattrFlags::empty())?),
        17 => Ok(rustix::fs::lremovexattr(path, EXTENDED)?),
        _ => Ok(rustix::fs::fallocate(
            open()?,
            FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
            offset,
            20_000,
        )?),
    }
}

pub(super) fn overwrite_keeping_time(file: &File, byte: u8) -> io::Result<()> {
    let modified = file.metadata()?.modified()?;
    file.write_all_at(&[byte], 0)?;
    file.set_modified(modified)
}

/// A line for each file with all that a move must keep.
pub(super) fn describe(root: &Path) -> Vec<String> {
    let mut lines = Vec::new();
    let mut first_paths = BTreeMap::new();
    let mut pending = vec![PathBuf::new()];
    while let Some(path) = pending.pop() {
        let place = root.join(&path);
        let found = fs::symlink_metadata(&place).unwrap();
        if found.is_dir() {
            pending.extend(fs::read_dir(&place).unwrap().map(|entry| path.join(entry.unwrap().file_name())));
            pending.sort();
        }
        let content = found.is_file().then(|| hex::encode(Sha256::digest(fs::read(&place).unwrap())));
        let mut extended = [0_u8; 8];
        let _ = rustix::fs::lgetxattr(&place, EXTENDED, &mut extended);
        let first = first_paths.entry(found.ino()).or_insert(path.clone());
        // `btrfs receive` creates files in the root under temporary names, and does not always set its time back.
        let modified = (place != root).then(|| found.modified().unwrap());
        let properties = (found.mode(), found.uid(), found.gid(), modified, extended);
        lines.push(format!("{path:?} {first:?} {properties:?} {content:?} {:?}", fs::read_link(&place).ok()));
    }
    lines
}
