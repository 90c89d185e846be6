//! Waits for changes of files, so that a loop need not read them every second. Also the limit of open files.

use std::{fs, io, path::Path, time::Duration};

use rustix::{
    fs::inotify::{self, CreateFlags, WatchFlags},
    process::{Resource, Rlimit, getrlimit, setrlimit},
};
use tokio::{
    io::AsyncReadExt,
    net::unix::pipe::Receiver,
    time::{sleep, timeout},
};

/// The polling interval while a path cannot be watched, as when it does not exist.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time in which further changes are taken together with the first.
const DEBOUNCE: Duration = Duration::from_millis(200);

/// Sets the soft limit of open files, for this process and its later children. `None` is the hard limit. Returns the
/// former one.
pub fn limit_open_files(count: Option<u64>) -> Option<u64> {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    // If this is refused, the former limit still serves a small cluster.
    let _ = setrlimit(Resource::Nofile, Rlimit { current: count.or(maximum), maximum });
    current
}

/// A subscription to inotify.
pub struct FileWatch {
    /// `None` if the user's limit of instances is reached. inotify has the same calls as a pipe.
    events: Option<Receiver>,
    /// Whether an [`FileWatch::add`] has failed since the last wait.
    is_incomplete: bool,
}

impl Default for FileWatch {
    fn default() -> Self {
        let created = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).map_err(io::Error::from);
        Self { events: created.and_then(Receiver::from_owned_fd_unchecked).ok(), is_incomplete: false }
    }
}

impl FileWatch {
    /// Watches a file, or the entries of a folder. Call it before each read, because the path may have been replaced.
    pub fn add(&mut self, path: &Path) {
        let reads = WatchFlags::ACCESS | WatchFlags::OPEN | WatchFlags::CLOSE_NOWRITE;
        self.subscribe(path, WatchFlags::ALL_EVENTS - reads);
    }

    /// Watches a folder with its subfolders and the targets of its links, except hidden ones. If it does not exist, this
    /// watches for its creation.
    pub fn add_tree(&mut self, folder: &Path) {
        if let Some(parent) = folder.parent() {
            self.subscribe(parent, WatchFlags::CREATE | WatchFlags::MOVED_TO);
        }
        if folder.is_symlink() || folder.exists() {
            self.add(folder);
        }
        let entries = fs::read_dir(folder).into_iter().flatten().flatten();
        for entry in entries.filter(|entry| !entry.file_name().as_encoded_bytes().starts_with(b".")) {
            match entry.file_type() {
                Ok(kind) if kind.is_dir() => self.add_tree(&entry.path()),
                Ok(kind) if kind.is_symlink() => self.add(&entry.path()),
                _ => {}
            }
        }
    }

    fn subscribe(&mut self, path: &Path, flags: WatchFlags) {
        let add = |events| inotify::add_watch(events, path, flags | WatchFlags::MASK_ADD);
        self.is_incomplete |= self.events.as_ref().is_none_or(|events| add(events).is_err());
    }

    /// Waits until a path may have changed, but at most for `limit`: a mount or another machine's write has no event.
    pub async fn changed(&mut self, limit: Duration) {
        let limit = if std::mem::take(&mut self.is_incomplete) { POLL_INTERVAL.min(limit) } else { limit };
        let Some(events) = &mut self.events else { return sleep(limit).await };
        let mut buffer = vec![0; 4096];
        if timeout(limit, events.read(&mut buffer)).await.is_ok() {
            sleep(DEBOUNCE).await;
            while rustix::io::read(&*events, &mut buffer[..]).is_ok() {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn ends(watch: &mut FileWatch, seconds: u64) -> bool {
        timeout(Duration::from_secs(seconds), watch.changed(Duration::from_secs(600))).await.is_ok()
    }

    #[tokio::test]
    async fn a_tree_is_watched_from_its_creation_on_and_through_its_links() {
        let root = tempfile::tempdir().unwrap();
        let folder = root.path().join("folder");
        let target = root.path().join("target");
        fs::write(&target, "one").unwrap();
        let mut watch = FileWatch::default();
        watch.add_tree(&folder);
        fs::write(&target, "two").unwrap();
        assert!(!ends(&mut watch, 2).await, "neither a missing folder nor its neighbour ends the wait");
        let changes: [&dyn Fn() -> io::Result<()>; 4] = [
            &|| fs::create_dir_all(folder.join("inner")),
            &|| std::os::unix::fs::symlink(&target, folder.join("inner/link")),
            &|| fs::write(&target, "three"),
            &|| fs::remove_dir_all(&folder),
        ];
        for change in changes {
            watch.add_tree(&folder);
            change().unwrap();
            assert!(ends(&mut watch, 60).await);
        }
    }

    #[tokio::test]
    async fn a_write_or_a_missing_path_ends_the_wait_and_a_read_does_not() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("a");
        let mut watch = FileWatch::default();
        watch.add(&file);
        assert!(ends(&mut watch, 60).await);
        for _ in 0..2 {
            watch.add(folder.path());
            fs::write(&file, "text").unwrap();
            assert!(ends(&mut watch, 60).await);
        }
        fs::read(&file).unwrap();
        assert!(!ends(&mut watch, 2).await);
    }
}
