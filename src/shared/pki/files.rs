//! Atomic file writes: a temporary file in the same folder is written, synced and renamed.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use serve::file::{self, Durability};
use sha2::{Digest, Sha256};

use crate::Error;

/// The permissions of a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Mode {
    /// Readable by the owner only: private keys, tokens, kubeconfigs.
    Secret = 0o600,
    /// World-readable: certificates, public keys.
    Public = 0o644,
}

/// Writes a file atomically, and creates its folder if needed.
pub fn write(path: &Path, contents: &str, mode: Mode) -> Result<(), Error> {
    let failed = |source| Error::Write { path: path.to_path_buf(), source };
    create_folder(file::folder(path)).map_err(failed)?;
    let fill = |file: &mut fs::File| file.write_all(contents.as_bytes());
    file::replace(path, &temporary(path), mode as u32, Durability::Synced, fill).map_err(failed)
}

/// Creates a folder and its parents, so that they survive a power cut.
fn create_folder(folder: &Path) -> io::Result<()> {
    let missing: Vec<&Path> = folder.ancestors().take_while(|one| !one.exists()).collect();
    fs::create_dir_all(folder)?;
    missing.iter().try_for_each(|one| fs::File::open(file::folder(one))?.sync_all())
}

/// The path of the temporary file that will replace `path`.
pub(crate) fn temporary(path: &Path) -> PathBuf {
    let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
    path.with_file_name(format!(".{name}.{}", std::process::id()))
}

/// The file's text, or `None` when there is no such file.
pub(crate) fn read(path: &Path) -> Result<Option<String>, Error> {
    match fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(Error::Read { path: path.to_path_buf(), source }),
    }
}

/// The SHA-256 in hex of a file, from its current position to its end.
pub fn file_sha256(mut file: &fs::File) -> io::Result<String> {
    let mut digest = digest_io::IoWrapper(Sha256::new());
    io::copy(&mut file, &mut digest)?;
    Ok(hex::encode(digest.0.finalize()))
}

/// Prints a command's result. A broken pipe, as with `head`, is not an error.
pub fn print(text: &str) -> Result<(), Error> {
    match io::stdout().write_all(text.as_bytes()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        written => written.map_err(|source| Error::Write { path: "the standard output".into(), source }),
    }
}
