//! A folder into which an operator puts files for the agent: manifests or image archives.

use std::{
    collections::BTreeMap,
    fs::{self, Metadata},
    io::ErrorKind,
    os::unix::fs::MetadataExt,
    path::Path,
    time::Duration,
};

use host_base::{Error, Result};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// A file that changed less than this long ago may still be being written.
pub const DEBOUNCE: Duration = Duration::from_secs(1);

/// Identifies a version of a file without reading it.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct FileVersion {
    pub modified: Timestamp,
    /// The inode's change time. `modified` is not enough, because `cp -p` and `rsync` preserve it.
    changed: Timestamp,
    size: u64,
}

impl FileVersion {
    pub fn of(file: &Metadata) -> Self {
        let time = |second, nanos| Timestamp::new(second, i32::try_from(nanos).unwrap_or(0));
        Self {
            modified: time(file.mtime(), file.mtime_nsec()).unwrap_or_default(),
            changed: time(file.ctime(), file.ctime_nsec()).unwrap_or_default(),
            size: file.len(),
        }
    }

    /// The version of a file that is part of this program.
    pub fn built_in(modified: Timestamp) -> Self {
        Self { modified, ..Self::default() }
    }

    /// Whether the writer seems to have finished.
    pub fn is_stable(self, now: Timestamp) -> bool {
        now.duration_since(self.changed).unsigned_abs() >= DEBOUNCE
    }
}

/// Whether a file with this name is read. Hidden files and other extensions, such as editor backups, are
/// skipped.
pub fn is_wanted(name: &str, endings: &[&str]) -> bool {
    let name = name.to_lowercase();
    !name.starts_with('.') && endings.iter().any(|ending| name.ends_with(ending))
}

/// The wanted files in `folder` and its subfolders, by relative path. A missing folder has none.
pub fn list(folder: &Path, endings: &[&str]) -> Result<BTreeMap<String, FileVersion>> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(BTreeMap::new()),
        entries => entries.map_err(Error::file("read", folder))?,
    };
    let mut files = BTreeMap::new();
    for entry in entries {
        let entry = entry.map_err(Error::file("read", folder))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if !name.starts_with('.') && entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            let inner = list(&entry.path(), endings)?;
            files.extend(inner.into_iter().map(|(path, stamp)| (format!("{name}/{path}"), stamp)));
        } else if is_wanted(&name, endings) {
            match fs::metadata(entry.path()) {
                Ok(file) if file.is_file() => files.insert(name, FileVersion::of(&file)),
                // Reading a pipe would block.
                Ok(_) => None,
                // A dangling link is listed, so that the failure to read it is reported.
                Err(_) => files.insert(name, FileVersion::default()),
            };
        }
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backups_and_hidden_files_are_skipped() {
        let folder = tempfile::tempdir().unwrap();
        let wanted = ["B.YAML", "a.yaml", "sub/c.yaml"];
        let skipped = [
            "a.yaml~",
            ".a.yaml.swp",
            ".#a.yaml",
            "#a.yaml#",
            "a.yaml.bak",
            "a.yaml.dpkg-old",
            ".git/d.yaml",
        ];
        for name in wanted.iter().chain(&skipped) {
            let path = folder.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, "").unwrap();
        }
        std::os::unix::fs::symlink(".", folder.path().join("loop")).unwrap();
        let files = list(folder.path(), &[".yaml"]).unwrap();
        assert_eq!(files.keys().collect::<Vec<_>>(), wanted);
        let stamp = files["a.yaml"];
        assert!(!stamp.is_stable(stamp.changed) && stamp.is_stable(stamp.changed + DEBOUNCE));
        assert!(stamp.is_stable(Timestamp::UNIX_EPOCH), "a clock that was set back delays nothing");
        assert!(list(&folder.path().join("missing"), &[".yaml"]).unwrap().is_empty());
    }
}
