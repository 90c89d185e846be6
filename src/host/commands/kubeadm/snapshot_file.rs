//! A private copy of a snapshot of etcd, which may be larger than the memory.

use std::{
    fs::File,
    io::{self, Read},
    path::{Path, PathBuf},
};

use backup::spool::check_space;
use host_base::{Error, Result};
use raft::backup::{EtcdSnapshot, EtcdSnapshotError};

/// The folder for temporary files that may be larger than the memory.
pub(crate) fn temporary_dir() -> PathBuf {
    std::env::var_os("TMPDIR").map_or_else(|| "/var/tmp".into(), PathBuf::from)
}

/// Reads a file that `etcdctl snapshot save` has written.
pub(crate) fn read(path: &Path) -> Result<EtcdSnapshot> {
    let mut copy = SnapshotFile::new()?;
    let file = File::open(path).map_err(Error::file("read", path))?;
    copy.append(&file, file.metadata().map_err(Error::file("read", path))?.len())?;
    copy.open().map_err(|why| Error::Refused(format!("{} {why}", path.display())))
}

/// A file without a name.
pub(crate) struct SnapshotFile(File);

impl SnapshotFile {
    pub(crate) fn new() -> Result<Self> {
        let file = tempfile::tempfile_in(temporary_dir());
        file.map(Self).map_err(Error::file("create a temporary file in", temporary_dir()))
    }

    pub(crate) fn append(&mut self, mut part: impl Read, length: u64) -> Result<()> {
        check_space(&temporary_dir(), length)
            .and_then(|()| io::copy(&mut part, &mut self.0))
            .map(drop)
            .map_err(Error::file("copy the snapshot to", temporary_dir()))
    }

    pub(crate) fn open(self) -> std::result::Result<EtcdSnapshot, EtcdSnapshotError> {
        EtcdSnapshot::open(self.0)
    }
}
