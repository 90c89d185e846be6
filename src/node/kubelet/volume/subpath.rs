//! subPath mounts.
//!
//! A subPath never escapes its volume, whatever symlinks a container creates: after they are resolved, the kernel opens
//! the result below the volume's root without following any, and that file descriptor is bind-mounted.

use std::{
    ffi::OsStr,
    fs, io,
    os::fd::OwnedFd,
    path::{Component, Path, PathBuf},
    sync::atomic::AtomicBool,
};

use nix::{
    errno::Errno,
    fcntl::{OFlag, OpenHow, ResolveFlag, open, openat2},
    sys::stat::{Mode, fchmod, fstat, mkdirat},
};

use super::{bind, files::system_error};
use crate::{Error, error::Result, os::blocking};

/// A part of a volume, and the place to mount it.
pub(crate) struct SubPath {
    pub(crate) volume: PathBuf,
    pub(crate) part: PathBuf,
    pub(crate) target: PathBuf,
    /// The mount and its container, for errors.
    pub(crate) user: String,
}

/// Checks that a subPath is relative and has no `..`.
pub(crate) fn check(part: &Path) -> std::result::Result<(), String> {
    let shown = part.display();
    if part.is_absolute() {
        return Err(format!("error SubPath `{shown}` must not be an absolute path"));
    }
    if part.components().any(|one| one == Component::ParentDir) {
        return Err(format!("unable to provision SubPath `{shown}`: must not contain '..'"));
    }
    Ok(())
}

impl SubPath {
    /// Mounts the part for the pod with this UID, after creating it if it is missing. Returns the target.
    ///
    /// # Errors
    /// When the part is outside the volume or cannot be mounted, or the volume does not respond.
    pub(crate) async fn mount(self, pod: &str) -> Result<PathBuf> {
        let volume = self.volume.clone();
        let work = move |abandoned: &AtomicBool| self.mount_now(abandoned).map(|()| self.target);
        blocking::call(&volume, pod, blocking::TIMEOUT, work).await.map_err(Error::file("reach", &volume))?
    }

    pub(super) fn mount_now(&self, abandoned: &AtomicBool) -> Result<()> {
        check(&self.part).map_err(Error::Volume)?;
        let failed =
            |what: &str, why: String| Error::Volume(format!("failed to {what} for {}: {why}", self.user));
        let unprepared = |error: io::Error| failed("prepare subPath", error.to_string());
        let real = fs::canonicalize(&self.volume).map_err(system_error("stat", &self.volume))?;
        let (existing, missing) = locate(&real, &self.part).map_err(unprepared)?;
        let root = open(&real, OFlag::O_PATH | OFlag::O_DIRECTORY | OFlag::O_CLOEXEC, Mode::empty());
        let root = root.map_err(|errno| unprepared(errno.into()))?;
        let found = below(&root, &existing, OFlag::O_PATH).map_err(|errno| unprepared(errno.into()))?;
        let made = missing.iter().try_fold(found, |parent, name| make(&root, &parent, name));
        let source = made.map_err(|errno| failed("create subPath directory", errno.desc().to_owned()))?;
        bind::file(&source, &self.target, abandoned).map_err(|error| failed("prepare subPath", error.chain()))
    }
}

/// Splits `part` into the beginning that exists in the volume, with its symlinks resolved, and the rest.
fn locate(volume: &Path, part: &Path) -> io::Result<(PathBuf, PathBuf)> {
    let part: PathBuf = part.components().filter(|one| *one != Component::CurDir).collect();
    for beginning in part.ancestors() {
        let real = match fs::canonicalize(volume.join(beginning)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            other => other?,
        };
        let inside =
            real.strip_prefix(volume).map_err(|_| io::Error::other("a symlink leaves the volume"))?;
        return Ok((Path::new(".").join(inside), part.iter().skip(beginning.iter().count()).collect()));
    }
    Err(io::ErrorKind::NotFound.into())
}

fn below(parent: &OwnedFd, path: &Path, flags: OFlag) -> nix::Result<OwnedFd> {
    let stay = ResolveFlag::RESOLVE_BENEATH | ResolveFlag::RESOLVE_NO_SYMLINKS;
    openat2(parent, path, OpenHow::new().flags(flags | OFlag::O_CLOEXEC).resolve(stay))
}

/// Creates and opens a directory with the mode of the volume's root.
fn make(root: &OwnedFd, parent: &OwnedFd, name: &OsStr) -> nix::Result<OwnedFd> {
    let mode = Mode::from_bits_truncate(fstat(root)?.st_mode);
    let is_new = match mkdirat(parent, name, mode) {
        Ok(()) => true,
        // Another pod of the volume was faster.
        Err(Errno::EEXIST) => false,
        Err(errno) => return Err(errno),
    };
    let made = below(parent, Path::new(name), OFlag::O_DIRECTORY)?;
    if is_new {
        // The umask has cleared some of the bits.
        fchmod(&made, mode)?;
    }
    Ok(made)
}
