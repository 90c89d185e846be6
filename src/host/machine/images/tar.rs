//! A reproducible tar archive: no timestamps, and root as the owner.

use tar::{Builder, EntryType, Header};

/// An archive being built in memory, where writes cannot fail.
pub(super) struct Tar(Builder<Vec<u8>>);

impl Default for Tar {
    fn default() -> Self {
        Self(Builder::new(Vec::new()))
    }
}

impl Tar {
    pub(super) fn folder(&mut self, path: &str, mode: u32) {
        self.0.append_data(&mut header(EntryType::Directory, mode, 0), path, &[][..]).expect(IN_MEMORY);
    }

    pub(super) fn file(&mut self, path: &str, mode: u32, contents: &[u8]) {
        let mut header = header(EntryType::Regular, mode, contents.len());
        self.0.append_data(&mut header, path, contents).expect(IN_MEMORY);
    }

    pub(super) fn link(&mut self, path: &str, target: &str) {
        self.0.append_link(&mut header(EntryType::Symlink, 0o777, 0), path, target).expect(IN_MEMORY);
    }

    pub(super) fn finish(self) -> Vec<u8> {
        self.0.into_inner().expect(IN_MEMORY)
    }
}

const IN_MEMORY: &str = "writing short names to an archive in memory cannot fail";

fn header(kind: EntryType, mode: u32, size: usize) -> Header {
    let mut header = Header::new_gnu();
    header.set_entry_type(kind);
    header.set_mode(mode);
    header.set_size(size as u64);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    header
}
