//! Reads and sets the owner, mode, time and extended attributes of a file in a directory that moves.

use std::{
    fs::{self, Metadata, Permissions},
    io,
    os::unix::fs::{MetadataExt, PermissionsExt, lchown},
    path::Path,
};

use rustix::{
    fs::{AtFlags, CWD, FileType, Timespec, Timestamps, XattrFlags},
    io::Errno,
};

use super::wire::{Attributes, Pair};

/// The kernel's limit for a list of extended attributes, and for each value.
const MAX_EXTENDED_BYTES: usize = 64 << 10;
const USUAL_EXTENDED_BYTES: usize = 256;
/// A node with SELinux gives this label to every new file. It can be replaced, but not removed.
const SELINUX: &[u8] = b"security.selinux";

impl Attributes {
    /// The attributes of the open file that `path` in `/proc/self/fd` stands for.
    pub(super) fn read(path: &Path, found: &Metadata) -> io::Result<Self> {
        let mut extended = Vec::new();
        for name in names(|buffer| rustix::fs::listxattr(path, buffer))? {
            match query(|buffer| rustix::fs::getxattr(path, name.as_slice(), buffer)) {
                // A pod has just removed it.
                Err(Errno::NODATA) => {}
                value => extended.push(Pair { name, value: value? }),
            }
        }
        Ok(Self {
            mode: found.mode(),
            uid: found.uid(),
            gid: found.gid(),
            modified_seconds: found.mtime(),
            modified_nanos: found.mtime_nsec(),
            device: found.rdev(),
            extended,
        })
    }

    pub(super) fn file_type(&self) -> FileType {
        FileType::from_raw_mode(self.mode)
    }

    /// Gives the attributes to a file of their type. The owner is first, because its change clears the setuid bit and
    /// a program's capabilities.
    pub(super) fn apply(&self, path: &Path) -> io::Result<()> {
        lchown(path, Some(self.uid), Some(self.gid))?;
        // Even a new file can have some, from its directory's default ACL.
        for name in names(|buffer| rustix::fs::llistxattr(path, buffer))? {
            if name != SELINUX {
                rustix::fs::lremovexattr(path, name.as_slice())?;
            }
        }
        for Pair { name, value } in &self.extended {
            rustix::fs::lsetxattr(path, name.as_slice(), value, XattrFlags::empty())?;
        }
        if self.file_type() != FileType::Symlink {
            fs::set_permissions(path, Permissions::from_mode(self.mode & 0o7777))?;
        }
        let times = Timestamps {
            last_access: Timespec { tv_sec: 0, tv_nsec: rustix::fs::UTIME_OMIT },
            last_modification: Timespec { tv_sec: self.modified_seconds, tv_nsec: self.modified_nanos },
        };
        Ok(rustix::fs::utimensat(CWD, path, &times, AtFlags::SYMLINK_NOFOLLOW)?)
    }
}

/// The sorted names of a file's extended attributes.
fn names(list: impl Fn(&mut [u8]) -> Result<usize, Errno>) -> io::Result<Vec<Vec<u8>>> {
    let list = match query(list) {
        Err(Errno::NOTSUP) => Vec::new(),
        list => list?,
    };
    let names = list.split(|byte| *byte == 0).filter(|name| !name.is_empty());
    let mut names: Vec<Vec<u8>> = names.map(<[u8]>::to_vec).collect();
    names.sort();
    Ok(names)
}

/// The result of a call that fills a buffer. A small one is enough for most files.
fn query(call: impl Fn(&mut [u8]) -> Result<usize, Errno>) -> Result<Vec<u8>, Errno> {
    let with_size = |size: usize| {
        let mut buffer = vec![0; size];
        call(&mut buffer).map(|count| buffer[..count].to_vec())
    };
    match with_size(USUAL_EXTENDED_BYTES) {
        Err(Errno::RANGE) => with_size(MAX_EXTENDED_BYTES),
        other => other,
    }
}
