//! Calls that may never return, because they touch a volume whose server is away. Keeps true: such a call has a thread
//! of its own that nobody joins, so it stops neither other pods nor the kubelet's exit; however often callers try again,
//! each has one thread on a volume, and all together [`MOST`].

use std::{
    io,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::{Notify, oneshot},
    time::timeout,
};

/// Time limit of a few system calls that a pod waits for.
pub(crate) const LIMIT: Duration = Duration::from_secs(30);
/// Time limit of a call whose result can be done without.
pub(crate) const BRIEF: Duration = Duration::from_secs(2);
/// Threads on one volume: pods that share a path of the node come and go, and each may leave one behind.
const MOST: usize = 8;

/// A call that has not returned.
struct Call {
    volume: PathBuf,
    caller: String,
    since: Instant,
}

/// All calls of the process: a thread outlives the kubelet's context, which is replaced with the client certificate.
static CALLS: Mutex<Vec<Call>> = Mutex::new(Vec::new());
static RETURNED: Notify = Notify::const_new();

fn calls() -> MutexGuard<'static, Vec<Call>> {
    CALLS.lock()
}

/// The right to one thread, for as long as it lives.
struct Turn {
    volume: PathBuf,
    caller: String,
}

impl Turn {
    /// A turn, or the age of the call that is in the way.
    fn take(volume: &Path, caller: &str) -> Result<Self, Duration> {
        let mut calls = calls();
        let here: Vec<&Call> = calls.iter().filter(|call| call.volume == volume).collect();
        let own = here.iter().find(|call| call.caller == caller);
        if let Some(call) = own.or(here.get(MOST - 1)) {
            return Err(call.since.elapsed());
        }
        calls.push(Call { volume: volume.to_owned(), caller: caller.to_owned(), since: Instant::now() });
        Ok(Self { volume: volume.to_owned(), caller: caller.to_owned() })
    }

    async fn wait(volume: &Path, caller: &str, limit: Duration) -> io::Result<Self> {
        loop {
            let returned = RETURNED.notified();
            match Self::take(volume, caller) {
                Ok(turn) => return Ok(turn),
                Err(age) if age >= limit => return Err(silent(limit)),
                Err(age) => drop(timeout(limit - age, returned).await),
            }
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        calls().retain(|call| call.volume != self.volume || call.caller != self.caller);
        RETURNED.notify_waiters();
    }
}

struct SetOnDrop(Arc<AtomicBool>);

impl Drop for SetOnDrop {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

fn silent(limit: Duration) -> io::Error {
    let text = format!(
        "no answer in {limit:?}: it is busy with many files, or a network file system whose server is away"
    );
    io::Error::new(io::ErrorKind::TimedOut, text)
}

/// Does `work` on a volume, after the caller's earlier work there. Its flag is set once nobody waits for it any more.
///
/// # Errors
/// When it takes longer than `limit`; at once when the call that is in the way has taken so long.
pub(crate) async fn call<T: Send + 'static>(
    volume: &Path,
    caller: &str,
    limit: Duration,
    work: impl FnOnce(&AtomicBool) -> T + Send + 'static,
) -> io::Result<T> {
    let turn = Turn::wait(volume, caller, limit).await?;
    let (send, result) = oneshot::channel();
    let abandoned = Arc::new(AtomicBool::new(false));
    let _waiting = SetOnDrop(abandoned.clone());
    std::thread::Builder::new().name("volume".into()).spawn(move || {
        let done = work(&abandoned);
        drop(turn);
        let _ = send.send(done);
    })?;
    let done = timeout(limit, result).await.map_err(|_| silent(limit))?;
    done.map_err(|_| io::Error::other("the call panicked"))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    const SHORT: Duration = Duration::from_millis(10);

    /// Gives up on a call that hangs until the answer is dropped; `None` when it got no thread.
    async fn hang(volume: &str, caller: &str) -> Option<mpsc::Sender<()>> {
        let (hold, held) = mpsc::channel();
        let error = call(Path::new(volume), caller, SHORT, move |_| while held.recv().is_ok() {}).await;
        assert_eq!(error.unwrap_err().kind(), io::ErrorKind::TimedOut);
        hold.send(()).is_ok().then_some(hold)
    }

    async fn answers(volume: &str, caller: &str) -> bool {
        call(Path::new(volume), caller, LIMIT, |_| ()).await.is_ok()
    }

    #[tokio::test]
    async fn a_call_that_hangs_costs_its_caller_one_thread() {
        let first = hang("/away", "a").await.unwrap();
        for _ in 0..3 {
            assert!(hang("/away", "a").await.is_none());
        }
        assert!(answers("/away", "b").await && answers("/here", "a").await);
        drop(first);
        assert!(answers("/away", "a").await);
    }

    #[tokio::test]
    async fn callers_that_come_and_go_leave_few_threads() {
        let mut stuck = Vec::new();
        for pod in 0..3 * MOST {
            stuck.extend(hang("/shared", &pod.to_string()).await);
        }
        assert_eq!(stuck.len(), MOST);
        assert!(answers("/other", "0").await);
        drop(stuck);
        assert!(answers("/shared", "new").await);
    }

    #[tokio::test]
    async fn work_learns_that_nobody_waits() {
        let (hold, held) = mpsc::channel::<()>();
        let (tell, told) = mpsc::channel();
        let work = move |abandoned: &AtomicBool| {
            let _ = held.recv();
            tell.send(abandoned.load(Ordering::Relaxed)).unwrap();
        };
        assert!(call(Path::new("/late"), "a", SHORT, work).await.is_err());
        drop(hold);
        assert_eq!(told.recv_timeout(LIMIT), Ok(true));
    }
}
