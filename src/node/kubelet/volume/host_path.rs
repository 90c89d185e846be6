//! hostPath volumes.

use std::{fs, os::unix::fs::FileTypeExt, path::Path};

use super::files::{chmod, system_error};
use crate::{Error, error::Result};

/// Checks or creates the path according to its hostPath type.
pub(super) fn prepare(path: &Path, kind: &str) -> Result<()> {
    let found = fs::metadata(path).ok().map(|metadata| metadata.file_type());
    let check = |fine: bool, what: &str| {
        if fine {
            Ok(())
        } else {
            Err(Error::Volume(format!("hostPath type check failed: {} is not {what}", path.display())))
        }
    };
    match kind {
        "DirectoryOrCreate" if found.is_none() => {
            fs::create_dir_all(path).map_err(system_error("mkdir", path))?;
            chmod(path, 0o755)
        }
        "FileOrCreate" if found.is_none() => {
            let file = fs::File::options().append(true).create(true).open(path);
            file.map_err(system_error("open", path))?;
            chmod(path, 0o644)
        }
        "Directory" | "DirectoryOrCreate" => check(found.is_some_and(|kind| kind.is_dir()), "a directory"),
        "File" | "FileOrCreate" => check(found.is_some_and(|kind| kind.is_file()), "a file"),
        "Socket" => check(found.is_some_and(|kind| kind.is_socket()), "a socket file"),
        "CharDevice" => check(found.is_some_and(|kind| kind.is_char_device()), "a character device"),
        "BlockDevice" => check(found.is_some_and(|kind| kind.is_block_device()), "a block device"),
        other => Err(Error::Volume(format!("hostPath type {other} is not known"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn types_are_checked() {
        let place = tempfile::tempdir().unwrap();
        for (name, kind, expect) in [
            ("new/dir", "DirectoryOrCreate", ""),
            ("new/dir", "Directory", ""),
            ("file", "FileOrCreate", ""),
            ("file", "File", ""),
            ("none", "Directory", "hostPath type check failed: /none is not a directory"),
            ("file", "DirectoryOrCreate", "hostPath type check failed: /file is not a directory"),
            ("new", "Socket", "hostPath type check failed: /new is not a socket file"),
            ("none/file", "FileOrCreate", "open /none/file: no such file or directory"),
        ] {
            let error = prepare(&place.path().join(name), kind).err().map(|error| error.chain());
            assert_eq!(error.unwrap_or_default().replace(place.path().to_str().unwrap(), ""), expect);
        }
    }
}
