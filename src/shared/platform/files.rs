//! Waits for changes of files, so that a loop need not read them every second. Also the limit of open files.

use std::{io, path::Path, time::Duration};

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
        let add = |events| inotify::add_watch(events, path, WatchFlags::ALL_EVENTS - reads);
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

    #[tokio::test]
    async fn a_write_or_a_missing_path_ends_the_wait_and_a_read_does_not() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("a");
        let mut watch = FileWatch::default();
        let ends = async |watch: &mut FileWatch, seconds| {
            timeout(Duration::from_secs(seconds), watch.changed(Duration::from_secs(600))).await.is_ok()
        };
        watch.add(&file);
        assert!(ends(&mut watch, 60).await);
        for _ in 0..2 {
            watch.add(folder.path());
            std::fs::write(&file, "text").unwrap();
            assert!(ends(&mut watch, 60).await);
        }
        std::fs::read(&file).unwrap();
        assert!(!ends(&mut watch, 2).await);
    }
}
