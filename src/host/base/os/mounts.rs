//! The mount table. It is the only way to recognize a bind mount, whose device is that of its source.

use std::{
    ffi::OsString,
    fs,
    os::unix::ffi::OsStringExt,
    path::{Path, PathBuf},
};

use crate::{Error, Result};

const TABLE: &str = "/proc/self/mounts";

/// The mount points of this process, which contain no symbolic links, so a path must be resolved
/// before it is compared with them.
#[derive(Debug, Default)]
pub struct Mounts(Vec<PathBuf>);

impl Mounts {
    pub fn read() -> Result<Self> {
        fs::read(TABLE).map(|table| Self::parse(&table)).map_err(Error::file("read", TABLE))
    }

    pub fn parse(table: &[u8]) -> Self {
        let point = |line: &[u8]| line.split(|byte| *byte == b' ').nth(1).map(unescape);
        Self(table.split(|byte| *byte == b'\n').filter_map(point).collect())
    }

    /// Whether something is mounted at `path`.
    pub fn contains(&self, path: &Path) -> bool {
        self.0.iter().any(|point| point == path)
    }

    /// The mount points inside `folder`.
    pub fn below<'a>(&'a self, folder: &'a Path) -> impl Iterator<Item = &'a Path> {
        self.0.iter().map(PathBuf::as_path).filter(move |at| *at != folder && at.starts_with(folder))
    }

    /// The table as it will be when everything inside these folders is unmounted.
    pub fn without_those_below(mut self, folders: &[PathBuf]) -> Self {
        self.0.retain(|at| !folders.iter().any(|folder| at != folder && at.starts_with(folder)));
        self
    }

    /// The mount point of the file system that holds `path`.
    pub fn holder<'a>(&self, path: &'a Path) -> Option<&'a Path> {
        path.ancestors().find(|folder| self.contains(folder))
    }
}

/// Decodes the kernel's octal escapes, such as `\040` for a space.
fn unescape(mut field: &[u8]) -> PathBuf {
    let mut bytes = Vec::new();
    while let [first, rest @ ..] = field {
        let digits = rest.get(..3).filter(|_| *first == b'\\');
        let escaped = digits.and_then(|digits| u8::from_str_radix(std::str::from_utf8(digits).ok()?, 8).ok());
        bytes.push(escaped.unwrap_or(*first));
        field = if escaped.is_some() { &rest[3..] } else { rest };
    }
    OsString::from_vec(bytes).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_are_found_by_whole_names() {
        let mounts =
            Mounts::parse(b"a / x\nb /data x\nc /data/my\\040disk\\134 x\nd /data/k/v x\ne /data2 x\n");
        let below: Vec<_> = mounts.below(Path::new("/data")).collect();
        assert_eq!(below, [Path::new("/data/my disk\\"), Path::new("/data/k/v")]);
        assert_eq!(mounts.holder(Path::new("/data/k")), Some(Path::new("/data")));
        assert_eq!(mounts.holder(Path::new("/data3")), Some(Path::new("/")));
    }
}
