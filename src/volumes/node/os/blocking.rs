//! File system calls that may never return, such as those on an NFS volume whose server is unreachable.
//!
//! Invariants:
//! - Each call runs on a detached thread, so it blocks neither other pods nor the kubelet's exit.
//! - Retries do not pile up: a volume has at most one thread per caller and `MAX_THREADS` threads in total.

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::{
    sync::{Notify, oneshot},
    time::timeout,
};

/// Timeout for a few system calls that a pod's start depends on.
pub const TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a call whose result is optional.
pub const OPTIONAL_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of threads per volume. Successive pods may share a host path, and each may leave a hung thread
/// behind.
const MAX_THREADS: usize = 8;

/// A call that has not returned.
struct Call {
    volume: PathBuf,
    caller: String,
    since: Instant,
}

/// The pending calls of the whole process. A thread can outlive the kubelet's context, which is rebuilt when the
/// client certificate is rotated.
static PENDING_CALLS: Mutex<Vec<Call>> = Mutex::new(Vec::new());
static RETURNED: Notify = Notify::const_new();

/// A caller's permit to run one thread on a volume; released on drop.
struct Permit {
    volume: PathBuf,
    caller: String,
}

impl Permit {
    /// Takes a permit, or returns the age of the pending call that prevents it.
    fn take(volume: &Path, caller: &str) -> Result<Self, Duration> {
        let mut calls = PENDING_CALLS.lock();
        let here: Vec<&Call> = calls.iter().filter(|call| call.volume == volume).collect();
        let own = here.iter().find(|call| call.caller == caller);
        if let Some(call) = own.or(here.get(MAX_THREADS - 1)) {
            return Err(call.since.elapsed());
        }
        calls.push(Call { volume: volume.to_owned(), caller: caller.to_owned(), since: Instant::now() });
        Ok(Self { volume: volume.to_owned(), caller: caller.to_owned() })
    }

    async fn wait(volume: &Path, caller: &str, limit: Duration) -> io::Result<Self> {
        loop {
            let returned = RETURNED.notified();
            match Self::take(volume, caller) {
                Ok(permit) => return Ok(permit),
                Err(age) if age >= limit => return Err(timed_out(limit)),
                Err(age) => drop(timeout(limit - age, returned).await),
            }
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        PENDING_CALLS.lock().retain(|call| call.volume != self.volume || call.caller != self.caller);
        RETURNED.notify_waiters();
    }
}

struct SetOnDrop(Arc<AtomicBool>);

impl Drop for SetOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn timed_out(limit: Duration) -> io::Error {
    let text = format!(
        "no response within {limit:?}: the volume has very many files, or its file server is unreachable"
    );
    io::Error::new(io::ErrorKind::TimedOut, text)
}

/// Runs `work` on its own thread, after the caller's previous call on this volume has returned. The flag passed to
/// `work` is set once the caller has stopped waiting.
///
/// # Errors
/// When the call exceeds `limit`; immediately if the previous call has already exceeded it.
pub async fn call<T: Send + 'static>(
    volume: &Path,
    caller: &str,
    limit: Duration,
    work: impl FnOnce(&AtomicBool) -> T + Send + 'static,
) -> io::Result<T> {
    let permit = Permit::wait(volume, caller, limit).await?;
    let (send, result) = oneshot::channel();
    let abandoned = Arc::new(AtomicBool::new(false));
    let _waiting = SetOnDrop(abandoned.clone());
    std::thread::Builder::new().name("volume".into()).spawn(move || {
        let done = work(&abandoned);
        drop(permit);
        let _ = send.send(done);
    })?;
    let done = timeout(limit, result).await.map_err(|_| timed_out(limit))?;
    done.map_err(|_| io::Error::other("the call panicked"))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    const SHORT: Duration = Duration::from_millis(10);

    /// Makes a call that hangs until the returned sender is dropped, and checks that it times out. Returns
    /// `None` if no thread was started for the call.
    async fn hang(volume: &str, caller: &str) -> Option<mpsc::Sender<()>> {
        let (hold, held) = mpsc::channel();
        let error = call(Path::new(volume), caller, SHORT, move |_| while held.recv().is_ok() {}).await;
        assert_eq!(error.unwrap_err().kind(), io::ErrorKind::TimedOut);
        hold.send(()).is_ok().then_some(hold)
    }

    async fn answers(volume: &str, caller: &str) -> bool {
        call(Path::new(volume), caller, TIMEOUT, |_| ()).await.is_ok()
    }

    #[tokio::test]
    async fn a_hung_call_uses_one_thread_per_caller() {
        let first = hang("/away", "a").await.unwrap();
        for _ in 0..3 {
            assert!(hang("/away", "a").await.is_none());
        }
        assert!(answers("/away", "b").await && answers("/here", "a").await);
        drop(first);
        assert!(answers("/away", "a").await);
    }

    #[tokio::test]
    async fn threads_per_volume_are_limited() {
        let mut stuck = Vec::new();
        for pod in 0..3 * MAX_THREADS {
            stuck.extend(hang("/shared", &pod.to_string()).await);
        }
        assert_eq!(stuck.len(), MAX_THREADS);
        assert!(answers("/other", "0").await);
        drop(stuck);
        assert!(answers("/shared", "new").await);
    }

    #[tokio::test]
    async fn work_sees_that_it_was_abandoned() {
        let (hold, held) = mpsc::channel::<()>();
        let (tell, told) = mpsc::channel();
        let work = move |abandoned: &AtomicBool| {
            let _ = held.recv();
            tell.send(abandoned.load(Ordering::Relaxed)).unwrap();
        };
        assert!(call(Path::new("/late"), "a", SHORT, work).await.is_err());
        drop(hold);
        assert_eq!(told.recv_timeout(TIMEOUT), Ok(true));
    }
}
