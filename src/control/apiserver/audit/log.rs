//! The log backend: standard output, or a file that is rotated by size. Rotated files stay in the same
//! directory as `NAME-TIME.EXTENSION`, plus `.gz` if compressed.

use super::backend::Sink;
use api::meta::time;
use bytes::Bytes;
use flate2::{Compression, write::GzEncoder};
use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write},
    os::unix::fs::{MetadataExt, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// Format of the timestamp in the name of a rotated file.
const TIME: &str = "%Y-%m-%dT%H-%M-%S.%3f";
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// File name suffix of a compressed file.
const GZIP: &str = ".gz";

/// Rotation and retention settings.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    /// Maximum size of a file, in bytes.
    pub(super) size: u64,
    /// Days to keep a rotated file; 0 for no limit.
    pub(super) days: u32,
    /// Number of rotated files that are kept, 0 for all.
    pub(super) backups: usize,
    /// Whether rotated files are compressed.
    pub(super) compress: bool,
}

/// An open audit log.
pub(super) struct Log(Arc<Mutex<Output>>);

enum Output {
    Standard,
    Rotated(Rotated),
}

struct Rotated {
    files: Arc<Files>,
    file: File,
    size: u64,
}

/// The log file and the rotated ones beside it.
struct Files {
    path: PathBuf,
    limits: Limits,
    /// Held while rotated files are compressed.
    compressing: Mutex<()>,
}

impl Log {
    /// Opens a file, or standard output for `-`.
    pub(super) fn open(path: &Path, limits: Limits) -> io::Result<Self> {
        let output = if path.as_os_str() == "-" {
            Output::Standard
        } else {
            let file = append(path)?;
            let size = file.metadata()?.len();
            let files = Arc::new(Files { path: path.to_owned(), limits, compressing: Mutex::default() });
            files.clean_up();
            Output::Rotated(Rotated { files, file, size })
        };
        Ok(Self(Arc::new(Mutex::new(output))))
    }
}

#[async_trait::async_trait]
impl Sink for Log {
    async fn write(&mut self, events: Vec<Bytes>, _: &CancellationToken) -> Result<(), String> {
        let output = self.0.clone();
        let written = platform::threads::blocking(move || {
            let mut output = output.lock();
            output.write(&events)
        });
        let written = written.await.flatten();
        written.map_err(|error| format!("cannot write the audit log: {error}"))
    }
}

impl Output {
    fn write(&mut self, events: &[Bytes]) -> io::Result<()> {
        if let Output::Rotated(log) = self {
            log.follow_path()?;
        }
        let mut lines = Vec::with_capacity(events.iter().map(|event| event.len() + 1).sum());
        for event in events {
            if let Output::Rotated(log) = self
                && log.is_full(lines.len() + event.len() + 1)
            {
                log.append(&lines)?;
                lines.clear();
                log.rotate()?;
            }
            lines.extend_from_slice(event);
            lines.push(b'\n');
        }
        match self {
            Output::Standard => io::stdout().lock().write_all(&lines),
            Output::Rotated(log) => log.append(&lines),
        }
    }
}

fn append(path: &Path) -> io::Result<File> {
    if let Some(folder) = path.parent() {
        fs::create_dir_all(folder)?;
    }
    OpenOptions::new().create(true).append(true).mode(0o600).open(path)
}

impl Rotated {
    /// Opens the file again if it was moved or deleted.
    fn follow_path(&mut self) -> io::Result<()> {
        let open = self.file.metadata()?;
        if !fs::metadata(&self.files.path).is_ok_and(|named| named.ino() == open.ino()) {
            self.file = append(&self.files.path)?;
            self.size = self.file.metadata()?.len();
        }
        Ok(())
    }

    fn is_full(&self, more: usize) -> bool {
        let size = self.size + more as u64;
        size > self.files.limits.size && (self.size > 0 || more as u64 > self.files.limits.size)
    }

    fn append(&mut self, lines: &[u8]) -> io::Result<()> {
        self.file.write_all(lines)?;
        self.size += lines.len() as u64;
        Ok(())
    }

    fn rotate(&mut self) -> io::Result<()> {
        if self.size == 0 {
            return Ok(());
        }
        let path = &self.files.path;
        let (start, end) = self.files.name();
        let name = format!("{start}{}{end}", time::now().strftime(TIME));
        match fs::rename(path, path.with_file_name(name)) {
            // The file was moved or removed externally. Start a new one anyway.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            done => done?,
        }
        self.file = append(path)?;
        self.size = 0;
        self.files.clean_up();
        Ok(())
    }
}

impl Files {
    /// The prefix and suffix around the timestamp in a rotated file's name.
    fn name(&self) -> (String, String) {
        let part = |part: Option<&std::ffi::OsStr>| part.unwrap_or_default().to_string_lossy().into_owned();
        let extension = part(self.path.extension());
        let end = if extension.is_empty() { String::new() } else { format!(".{extension}") };
        (format!("{}-", part(self.path.file_stem())), end)
    }

    /// The rotated files with the time in their names.
    fn rotated(&self) -> Vec<(jiff::Timestamp, String)> {
        let folder = self.path.parent().filter(|folder| !folder.as_os_str().is_empty());
        let entries = fs::read_dir(folder.unwrap_or(Path::new("."))).into_iter().flatten().flatten();
        let names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
        let own = self.name();
        names.filter_map(|name| Some((rotated_at(&name, &own)?, name))).collect()
    }

    /// Removes rotated files that are too old or too many, and compresses the others in the background.
    fn clean_up(self: &Arc<Self>) {
        for name in outdated(self.rotated(), self.limits, time::now()) {
            if let Err(error) = fs::remove_file(self.path.with_file_name(&name)) {
                tracing::warn!(name, %error, "a rotated audit log cannot be removed");
            }
        }
        if self.limits.compress {
            let files = self.clone();
            if let Err(error) = platform::threads::spawn("audit", async move { files.compress() }) {
                tracing::warn!(%error, "cannot compress the rotated audit logs");
            }
        }
    }

    fn compress(&self) {
        let _alone = self.compressing.lock();
        let plain = self.rotated().into_iter().filter(|(_, name)| !name.ends_with(GZIP));
        for (_, name) in plain {
            if let Err(error) = compress(&self.path.with_file_name(&name)) {
                tracing::warn!(name, %error, "a rotated audit log cannot be compressed");
            }
        }
    }
}

/// Replaces a file with a compressed one. Writes to a `.tmp` name first, so that a partial file is not
/// counted as a rotated file.
fn compress(file: &Path) -> io::Result<()> {
    let with = |end: &str| {
        let mut name = file.as_os_str().to_owned();
        name.push(end);
        PathBuf::from(name)
    };
    serve::file::replace(&with(GZIP), &with(".tmp"), 0o600, serve::file::Durability::Synced, |to| {
        let mut encoder = GzEncoder::new(to, Compression::default());
        io::copy(&mut File::open(file)?, &mut encoder)?;
        encoder.finish().map(drop)
    })?;
    fs::remove_file(file)
}

/// The timestamp in a rotated file's name; `None` if the name does not belong to this log.
fn rotated_at(name: &str, (start, end): &(String, String)) -> Option<jiff::Timestamp> {
    let time = name.strip_suffix(GZIP).unwrap_or(name).strip_prefix(start)?.strip_suffix(end)?;
    let time = jiff::civil::DateTime::strptime(TIME, time).ok()?;
    Some(time.to_zoned(jiff::tz::TimeZone::UTC).ok()?.timestamp())
}

/// The rotated files that exceed the age or count limit.
fn outdated(mut found: Vec<(jiff::Timestamp, String)>, limits: Limits, now: jiff::Timestamp) -> Vec<String> {
    found.sort_by(|a, b| b.cmp(a));
    let is_old = |at: jiff::Timestamp| {
        limits.days > 0
            && now.duration_since(at) > (DAY * limits.days).try_into().unwrap_or(jiff::SignedDuration::MAX)
    };
    let is_kept = |index: usize| limits.backups == 0 || index < limits.backups;
    let outdated = found.into_iter().enumerate().filter(|(index, (at, _))| !is_kept(*index) || is_old(*at));
    outdated.map(|(_, (_, name))| name).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_files_are_rotated() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("logs/audit.log");
        let limits = Limits { size: 10, days: 0, backups: 2, compress: false };
        let log = Log::open(&path, limits).unwrap();
        let event = |text: &'static str| Bytes::from_static(text.as_bytes());
        let write = |events: &[Bytes]| log.0.lock().write(events).unwrap();
        write(&[event("1234"), event("5678")]);
        let texts = || {
            let mut files: Vec<_> =
                fs::read_dir(path.parent().unwrap()).unwrap().map(|entry| entry.unwrap().path()).collect();
            files.sort();
            files.iter().map(|file| fs::read_to_string(file).unwrap()).collect::<Vec<_>>()
        };
        assert_eq!(texts(), ["1234\n5678\n"]);
        for text in ["a", "a line that is longer than a file", "b", "c"] {
            write(&[event(text)]);
            std::thread::sleep(Duration::from_millis(2));
        }
        assert_eq!(texts(), ["a\n", "a line that is longer than a file\n", "b\nc\n"]);
        fs::remove_file(&path).unwrap();
        write(&[event("1234567")]);
        assert_eq!(texts(), ["a\n", "a line that is longer than a file\n", "1234567\n"]);
        fs::remove_dir_all(path.parent().unwrap()).unwrap();
        write(&[event("d")]);
        assert_eq!(texts(), ["d\n"]);
    }

    #[test]
    fn rotated_files_are_compressed() {
        let folder = tempfile::tempdir().unwrap();
        let left = folder.path().join("audit-2026-03-01T00-00-00.000.log");
        fs::write(&left, "from before\n").unwrap();
        let limits = Limits { size: 4, days: 0, backups: 0, compress: true };
        let log = Log::open(&folder.path().join("audit.log"), limits).unwrap();
        log.0.lock().write(&["abcd".into(), "e".into()]).unwrap();
        let begun = std::time::Instant::now();
        let texts = || {
            let mut files: Vec<_> = fs::read_dir(folder.path()).unwrap().map(|e| e.unwrap().path()).collect();
            files.sort();
            let text = |file: &PathBuf| io::read_to_string(flate2::read::GzDecoder::new(File::open(file)?));
            files.iter().filter_map(|file| text(file).ok()).collect::<Vec<_>>()
        };
        while texts() != ["from before\n", "abcd\n"] || left.exists() {
            assert!(begun.elapsed() < Duration::from_secs(10), "{:?}", texts());
            std::thread::sleep(Duration::from_millis(5));
        }
        assert_eq!(fs::read_to_string(folder.path().join("audit.log")).unwrap(), "e\n");
    }

    #[test]
    fn old_files_are_removed() {
        let check = |days: u32, backups: usize, expect: &[&str]| {
            let names = [
                "audit.log",
                "audit-2026-03-01T00-00-00.000.log",
                "audit-2026-03-03T00-00-00.000.log",
                "audit-2026-03-02T00-00-00.000.log.gz",
                "audit-of-others.log",
                "audit-2026-02-01T00-00-00.000.txt",
            ];
            let own = ("audit-".to_owned(), ".log".to_owned());
            let now = "2026-03-03T12:00:00Z".parse().unwrap();
            let limits = Limits { size: 1, days, backups, compress: false };
            let names = names.iter().filter_map(|name| Some((rotated_at(name, &own)?, (*name).to_owned())));
            let found = outdated(names.collect(), limits, now);
            let expect: Vec<_> = expect.iter().map(|end| format!("audit-2026-03-{end}")).collect();
            assert_eq!(found, expect, "{days} days, {backups} backups");
        };
        check(0, 0, &[]);
        let (second, first) = ("02T00-00-00.000.log.gz", "01T00-00-00.000.log");
        check(0, 1, &[second, first]);
        check(2, 0, &[first]);
        check(1, 3, &[second, first]);
    }
}
