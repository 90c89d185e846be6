//! Creates folders, and copies their files as a tar archive. Clones, snapshots, backups and restores all work this way.
//!
//! Invariants:
//! - A folder appears only when it is complete and on the disk, and is never overwritten.
//! - An archive has the files of one moment.
//! - A copy ends before it takes space that the volume's pods need.

use std::{
    fs::{self, File},
    io::{self, PipeReader, PipeWriter, Read},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use meta::rules::local_volume::Kind;

use super::{
    CREATING_DIR, FOLDER, Hold, data, discard,
    image::{Image, Snapshot, too_full},
    kind, record_disk,
    space::Space,
};
use crate::{
    Error,
    error::Result,
    node::machine,
    volume::{links, mountpoints},
};

/// The file in the folder of a snapshot.
pub(super) const ARCHIVE: &str = "volume.tar";
/// The amount of a snapshot that is written between two checks of the free space.
const CHUNK_BYTES: u64 = 16 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(20);

const TAR_OPTIONS: [&str; 5] =
    ["--file=-", "--numeric-owner", "--xattrs", "--xattrs-include=*", "--warning=none"];
/// The archive of unchanged files is the same each time, so that a backup can share its parts with the one before.
const CREATE_OPTIONS: [&str; 7] = [
    "--create",
    "--format=pax",
    "--pax-option=exthdr.name=%d/PaxHeaders/%f,delete=atime,delete=ctime",
    "--sort=name",
    "--sparse",
    "--one-file-system",
    ".",
];

/// A folder that is being read. The snapshot is dropped before the hold.
pub(crate) struct Source<'a> {
    snapshot: Option<Snapshot>,
    hold: Hold,
    pods: &'a Path,
}

impl<'a> Source<'a> {
    /// Opens a folder. The archive has the files of this moment.
    pub(crate) fn open(space: &'a Space, name: &str) -> Result<Self> {
        let hold = Hold::open(&space.root, name)?;
        let snapshot = (Kind::of(name) == Kind::Image).then(|| Image(&hold.0).snapshot()).transpose()?;
        let source = Self { snapshot, hold, pods: &space.pods };
        source.check_unused().map(|()| source)
    }

    fn check_unused(&self) -> Result<()> {
        let users = || links::users(self.pods, &self.hold.0).map_err(Error::file("read", self.pods));
        if kind(&self.hold.0) != Kind::Directory || users()?.is_empty() {
            return Ok(());
        }
        Err(Error::Volume(
            "the volume is a plain directory, which can be copied only while no pod uses it: stop its pods. A clone or \
             a restore of it is an image, if its node can hold one"
                .into(),
        ))
    }

    /// The space that the files of an image take; zero for other kinds.
    fn bytes(&self) -> u64 {
        self.snapshot
            .as_ref()
            .and_then(|snapshot| machine::disk(&snapshot.0))
            .map_or(0, |(free, total)| total - free)
    }

    /// Writes the archive.
    pub(crate) fn write(self, mut output: PipeWriter) -> Result<()> {
        let folder = &self.hold.0;
        if kind(folder) == Kind::Snapshot {
            let copied =
                File::open(folder.join(ARCHIVE)).and_then(|mut file| io::copy(&mut file, &mut output));
            return copied.map(drop).map_err(Error::file("copy the archive in", folder));
        }
        let Some(Snapshot(snapshot)) = &self.snapshot else {
            return tar(folder, &CREATE_OPTIONS, Stdio::null(), output.into(), || self.check_unused());
        };
        // Files that pods change now take space twice.
        let (at_start, total) = machine::disk(snapshot).unwrap_or_default();
        let has_space =
            || machine::disk(snapshot).is_none_or(|(free, _)| free >= (at_start / 2).min(total / 5));
        tar(snapshot, &CREATE_OPTIONS, Stdio::null(), output.into(), || {
            has_space().then_some(()).ok_or_else(too_full)
        })
    }
}

/// A folder that is being created. It is removed on drop, unless it was committed.
pub(crate) struct Target<'a> {
    space: &'a Space,
    partial: PathBuf,
    hold: Hold,
}

impl<'a> Target<'a> {
    /// Begins an empty folder; `None` if the folder exists. `bytes` is the size of an image.
    pub(crate) fn begin(space: &'a Space, name: &str, bytes: u64) -> Result<Option<Self>> {
        let Some(hold) = Hold::create(&space.root, name)? else { return Ok(None) };
        let all = space.root.join(FOLDER);
        let target = Self { space, partial: all.join(CREATING_DIR).join(name), hold };
        let (partial, mode) = (&target.partial, fs::Permissions::from_mode);
        discard(partial)?;
        let made = fs::create_dir_all(partial).and_then(|()| fs::set_permissions(&all, mode(0o750)));
        made.map_err(Error::file("create", partial))?;
        if Kind::of(name) == Kind::Image {
            space.with(bytes, || Image(partial).allocate(bytes))?;
            Image(partial).format()?;
        }
        if Kind::of(name) != Kind::Snapshot {
            fs::set_permissions(data(partial), mode(0o777))
                .map_err(Error::file("set the mode of", partial))?;
        }
        Ok(Some(target))
    }

    /// Fills the folder from an archive. The caller must make sure that the archive was complete.
    pub(crate) fn read(&self, input: PipeReader) -> Result<()> {
        let partial = &self.partial;
        if kind(partial) != Kind::Snapshot {
            let options = ["--extract", "--preserve-permissions"];
            return tar(&data(partial), &options, input.into(), Stdio::null(), || Ok(()));
        }
        let mut file =
            File::create(partial.join(ARCHIVE)).map_err(Error::file("create a file in", partial))?;
        loop {
            self.space.with(CHUNK_BYTES, || Ok(()))?;
            if io::copy(&mut (&input).take(CHUNK_BYTES), &mut file)
                .map_err(Error::file("write to", partial))?
                == 0
            {
                return Ok(());
            }
        }
    }

    /// Gives the folder its name.
    pub(crate) fn commit(self) -> Result<()> {
        let (partial, folder) = (&self.partial, &self.hold.0);
        let open = |path: &Path| File::open(path);
        let files = data(partial);
        let is_empty = kind(partial) == Kind::Directory && super::entries(&files).next().is_none();
        if !is_empty {
            open(&files)
                .and_then(|files| Ok(rustix::fs::syncfs(files)?))
                .map_err(Error::file("sync", partial))?;
        }
        mountpoints::unmount(partial)?;
        // The folder must survive a loss of power, because it is not created twice.
        let renamed = fs::rename(partial, folder);
        renamed
            .and_then(|()| folder.ancestors().take(3).try_for_each(|path| open(path)?.sync_all()))
            .map_err(Error::file("create", folder))?;
        record_disk(&self.space.root);
        Ok(())
    }
}

impl Drop for Target<'_> {
    fn drop(&mut self) {
        if let Err(error) = discard(&self.partial) {
            tracing::warn!(error = error.chain(), "an incomplete local volume is removed later");
        }
    }
}

/// Creates the folder of an empty volume, unless it exists.
pub(in crate::volume) fn create_empty(space: &Space, name: &str, bytes: u64) -> Result<()> {
    Target::begin(space, name, bytes)?.map_or(Ok(()), Target::commit)
}

/// Creates the folder `to` from another on this node, unless it exists.
pub(crate) fn locally(space: &Space, from: &str, to: &str, bytes: u64) -> Result<()> {
    let Some(target) = Target::begin(space, to, bytes)? else { return Ok(()) };
    let source = Source::open(space, from)?;
    if Kind::of(to) == Kind::Snapshot {
        space.check(source.bytes())?;
    }
    let (input, output) = io::pipe().map_err(Error::file("open a pipe for", &target.partial))?;
    let (read, written) = std::thread::scope(|scope| {
        let reader = scope.spawn(|| target.read(input));
        let written = source.write(output);
        (reader.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)), written)
    });
    // Each side fails after the other one has.
    match (written, read) {
        (Err(written), Err(read)) => Err(Error::Volume(format!("{}; {}", written.chain(), read.chain()))),
        (written, read) => written.and(read).and_then(|()| target.commit()),
    }
}

/// Runs tar(1) in a directory. It is killed as soon as `check` fails, which is also called after its end.
fn tar(
    directory: &Path,
    options: &[&str],
    input: Stdio,
    output: Stdio,
    check: impl Fn() -> Result<()>,
) -> Result<()> {
    let failed = || Error::file("run tar in", directory);
    let mut command = Command::new("tar");
    command
        .args(TAR_OPTIONS)
        .args(options)
        .current_dir(directory)
        .env("LC_ALL", "C")
        .env_remove("TAR_OPTIONS");
    let mut child = command.stdin(input).stdout(output).stderr(Stdio::piped()).spawn().map_err(failed())?;
    // The command keeps its ends of the pipes open.
    drop(command);
    let stderr = child.stderr.take();
    std::thread::scope(|scope| {
        let message = scope.spawn(|| stderr.map(first_line).unwrap_or_default());
        let status = loop {
            let (status, checked) = (child.try_wait().map_err(failed())?, check());
            if checked.is_err() {
                let _ = child.kill().and_then(|()| child.wait());
            }
            match checked.map(|()| status)? {
                Some(status) => break status,
                None => std::thread::sleep(POLL_INTERVAL),
            }
        };
        let message =
            message.join().ok().filter(|text| !text.is_empty()).unwrap_or_else(|| format!("tar: {status}"));
        status.success().then_some(()).ok_or(Error::Volume(message))
    })
}

/// Reads to the end, and returns the beginning. It may quote the name of a user's file.
fn first_line(mut stream: impl Read) -> String {
    let mut text = Vec::new();
    let _ =
        (&mut stream).take(300).read_to_end(&mut text).and_then(|_| io::copy(&mut stream, &mut io::sink()));
    String::from_utf8_lossy(&text).lines().next().unwrap_or_default().replace(char::is_control, " ")
}
