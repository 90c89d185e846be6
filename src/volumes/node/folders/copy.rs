//! Copies the files of a folder as a tar archive. Clones, snapshots, backups and restores all work this way.
//!
//! Invariants:
//! - An archive has the files of one moment, unless its [`Source`] says that it is in use.
//! - A copy ends before it takes space that the volume's pods need.

use std::{
    fs::File,
    io::{self, PipeWriter, Read, Write},
    path::Path,
};

use meta::rules::local_volume::Kind;
use process::Program;

pub(crate) use super::target::Size;
use super::{
    Hold, data,
    image::{Image, Snapshot},
    kind, labels,
    space::Space,
    target::Target,
    transfer::flags::archive::{self as flags, Flags},
};
use crate::{
    Error,
    error::Result,
    links,
    os::{mountpoints, program},
};

/// The file in the folder of a snapshot.
pub(super) const ARCHIVE: &str = "volume.tar";
const BUFFER_BYTES: usize = 64 << 10;
/// The endings of the messages of tar(1) about a file that was removed or replaced while it was read, and of its summary.
const REPLACED_FILE_MESSAGES: [&str; 5] = [
    "Cannot open: Too many levels of symbolic links",
    "Cannot open: No such device or address",
    "Cannot readlink: Invalid argument",
    "No such file or directory",
    "Exiting with failure status due to previous errors",
];

const TAR_OPTIONS: [&str; 5] =
    ["--file=-", "--numeric-owner", "--xattrs", "--xattrs-include=*", "--warning=none"];
/// The archive of unchanged files is the same each time, so that a backup can share its parts with the one before.
const CREATE_OPTIONS: [&str; 5] = [
    "--create",
    "--format=pax",
    "--pax-option=exthdr.name=%d/PaxHeaders/%f,delete=atime,delete=ctime",
    "--sort=name",
    "--sparse",
];

/// A folder that is being read. The snapshot is dropped before the hold.
pub(crate) struct Source<'a> {
    snapshot: Option<Snapshot>,
    hold: Hold,
    pods: &'a Path,
    /// Whether pods can change the files while they are read.
    pub(crate) is_in_use: bool,
}

impl<'a> Source<'a> {
    /// Opens a folder. A directory that pods use is refused, unless the copy `is_backup`.
    pub(crate) fn open(space: &'a Space, name: &str, is_backup: bool) -> Result<Self> {
        let hold = Hold::open(&space.root, name)?;
        let mut source = Self { snapshot: None, hold, pods: &space.pods, is_in_use: false };
        if Kind::of(name) == Kind::Image {
            match space.snapshot(&source.hold.0) {
                Err(error) if source.has_writers()? => return Err(error),
                // On a node without space for headroom, the files of an unused image are read as those of a directory.
                taken => source.snapshot = taken.ok(),
            }
        } else {
            source.is_in_use = is_backup && source.has_writers()?;
        }
        source.check()?;
        Ok(source)
    }

    fn has_writers(&self) -> Result<bool> {
        Ok(!links::users(self.pods, &super::data(&self.hold.0))
            .map_err(Error::file("read", self.pods))?
            .is_empty())
    }

    /// Fails when the copy must end.
    fn check(&self) -> Result<()> {
        if let Some(snapshot) = &self.snapshot {
            return snapshot.check();
        }
        if self.is_in_use || !self.has_writers()? {
            return Ok(());
        }
        Err(Error::Volume(
            "a plain directory, or an image without headroom, can be copied as of one moment only while no pod uses \
             it: stop its pods"
                .into(),
        ))
    }

    /// Writes the archive.
    pub(crate) fn write(self, mut output: PipeWriter) -> Result<()> {
        let folder = &self.hold.0;
        if kind(folder) == Kind::Snapshot {
            let copied =
                File::open(folder.join(ARCHIVE)).and_then(|mut file| io::copy(&mut file, &mut output));
            return copied.map(drop).map_err(Error::file("copy the archive in", folder));
        }
        let files = match &self.snapshot {
            Some(snapshot) => snapshot.path().to_owned(),
            None => super::data(folder),
        };
        // A Btrfs subvolume has a device number of its own, so tar(1) cannot tell it from a mount.
        let has_mounts = !mountpoints::inside(&files)?.is_empty();
        flags::write(&files, &mut output, || self.check())?;
        self.archive(&files, has_mounts, output)?;
        // After the archive, the walk finds its metadata in the cache.
        check_paths(&files, has_mounts)
    }

    fn archive(&self, files: &Path, has_mounts: bool, output: PipeWriter) -> Result<()> {
        let tar = tar(files, &CREATE_OPTIONS)
            .with(|command| command.args(has_mounts.then_some("--one-file-system")).arg(".").stdout(output));
        if !self.is_in_use {
            return program::checked(tar.output_while(|| self.check())?).map(drop);
        }
        let exit =
            tar.ignoring(|line| REPLACED_FILE_MESSAGES.iter().any(|end| line.ends_with(end))).output()?;
        if matches!(exit.status.code(), Some(1 | 2)) && exit.errors.is_empty() {
            return Ok(());
        }
        program::checked(exit).map(drop)
    }
}

/// Fails if a path is too long for the kernel. tar(1) archives such a file, but cannot extract it.
fn check_paths(files: &Path, has_mounts: bool) -> Result<()> {
    const PATH_MAX: usize = 4096;
    let find = program::command("find").with(|find| {
        find.arg(".").args(has_mounts.then_some("-xdev"));
        find.args(["-path", &("?".repeat(PATH_MAX) + "*"), "-print", "-quit"]).current_dir(files)
    });
    // find(1) fails if a file vanishes from a directory in use.
    let found = find.output()?.text();
    if found.is_empty() {
        return Ok(());
    }
    let beginning = format!("{found:.60}");
    Err(Error::Volume(format!(
        "a path of {PATH_MAX} bytes or more could not be restored: shorten the one that begins with {beginning:?}"
    )))
}

/// Creates a folder from an archive, unless it exists. `archive` must fail if it is cut off.
pub(crate) fn import(space: &Space, name: &str, size: Size, archive: impl Read + Send) -> Result<()> {
    let Some(mut target) = Target::begin(space, name, size, labels::read(&space.root, name)?)? else {
        return Ok(());
    };
    fill(&mut target, archive)?;
    target.commit()
}

/// Creates the folder `to` from another on this node, unless it exists.
pub(crate) fn duplicate(space: &Space, from: &str, to: &str, size: Size) -> Result<()> {
    let is_snapshot = Kind::of(to) == Kind::Snapshot;
    let space = if is_snapshot { &space.for_snapshot() } else { space };
    let owner = labels::read(&space.root, if is_snapshot { from } else { to })?;
    let Some(mut target) = Target::begin(space, to, size, owner.clone())? else {
        return Ok(());
    };
    let source = Source::open(space, from, false)?;
    if Kind::of(from) == Kind::Image && is_snapshot {
        space.check(Image(&source.hold.0).usage()?.used, owner.as_ref())?;
    }
    let (input, output) = program::pipe()?;
    // Each side fails after the other one has.
    match program::together(|| source.write(output), || fill(&mut target, input)) {
        (Err(written), Err(read)) => Err(Error::Volume(format!("{}; {}", written.chain(), read.chain()))),
        (written, read) => written.and(read).and_then(|()| target.commit()),
    }
}

fn fill(target: &mut Target<'_>, mut archive: impl Read + Send) -> Result<()> {
    if kind(&target.partial) == Kind::Snapshot {
        let path = target.partial.join(ARCHIVE);
        let file = File::create(&path).map_err(Error::file("create", &path))?;
        return pass_on(&mut archive, file, target);
    }
    let (flags, mut archive) = Flags::read(archive).map_err(incomplete)?;
    let (input, output) = program::pipe()?;
    let tar = tar(&data(&target.partial), &["--extract", "--preserve-permissions"])
        .with(|command| command.stdin(input));
    let (exit, passed) = program::together(|| tar.output(), || pass_on(&mut archive, output, target));
    passed?;
    exit.map_err(Error::from).and_then(program::checked).map_err(|error| target.explain(error))?;
    // tar stops at the end mark, and the sender can still report a failure after that.
    io::copy(&mut archive, &mut io::sink()).map_err(incomplete)?;
    flags.apply(&data(&target.partial))
}

/// Passes an archive on, as far as the target has space for it and `output` is read.
fn pass_on(archive: &mut impl Read, mut output: impl Write, target: &mut Target<'_>) -> Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let count = archive.read(&mut buffer).map_err(incomplete)?;
        if count == 0 {
            return Ok(());
        }
        target.reserve(count)?;
        match output.write_all(&buffer[..count]) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
            written => written.map_err(Error::file("write to", &target.partial))?,
        }
    }
}

fn incomplete(error: io::Error) -> Error {
    Error::Volume(format!("the archive has not arrived completely: {error}"))
}

fn tar(directory: &Path, options: &[&str]) -> Program {
    let tar = program::command("tar").args(TAR_OPTIONS).args(options);
    tar.with(|command| command.current_dir(directory).env_remove("TAR_OPTIONS"))
}
