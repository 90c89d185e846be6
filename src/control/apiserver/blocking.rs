//! Runs CPU-heavy work without stalling other tasks. On a small machine one or two threads serve all
//! requests, including Lease renewals, so other tasks move to another thread for the duration.

use std::{future::poll_fn, panic::resume_unwind, pin::Pin, thread};

/// The most objects and bytes to parse, encode, encrypt or decrypt while other tasks wait.
pub(crate) const MAX_INLINE_OBJECTS: usize = 100;
pub(crate) const MAX_INLINE_BYTES: usize = 256 << 10;

/// Whether such work on objects of these sizes is long.
pub(crate) fn is_long(sizes: impl ExactSizeIterator<Item = usize>) -> bool {
    sizes.len() > MAX_INLINE_OBJECTS || sizes.sum::<usize>() > MAX_INLINE_BYTES
}

/// Runs `work`. If `long` is set, other tasks move to another thread until it returns.
pub(crate) fn run<T>(long: bool, work: impl FnOnce() -> T) -> T {
    if long { platform::threads::block_in_place(work) } else { work() }
}

/// Like [`run`], for each poll of a future.
pub(crate) fn poll<F: Future>(long: bool, mut work: Pin<&mut F>) -> impl Future<Output = F::Output> {
    poll_fn(move |context| run(long, || work.as_mut().poll(context)))
}

/// Applies `work` to all items, in order. A long list is divided among the processors.
pub(crate) fn map<T: Sync, U: Send>(items: &[T], work: impl Fn(&T) -> U + Sync) -> Vec<U> {
    /// Number of items that are worth a thread.
    const MIN_ITEMS_PER_THREAD: usize = 256;
    let all = |part: &[T]| part.iter().map(&work).collect::<Vec<U>>();
    if items.len() <= MIN_ITEMS_PER_THREAD {
        return all(items);
    }
    let processors = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| {
        let parts = items.chunks(items.len().div_ceil(processors).max(MIN_ITEMS_PER_THREAD));
        let threads: Vec<_> = parts.map(|part| scope.spawn(|| all(part))).collect();
        threads
            .into_iter()
            .flat_map(|part| part.join().unwrap_or_else(|panic| resume_unwind(panic)))
            .collect()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{pin::pin, sync::mpsc, time::Duration};

    #[test]
    fn many_objects_are_long_work_and_so_are_large_ones() {
        let cases = [(100, 1000), (101, 1), (2, 200_000)];
        assert_eq!(cases.map(|(count, size)| is_long(std::iter::repeat_n(size, count))), [false, true, true]);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_during_every_step_of_long_work() {
        let work = async {
            for _ in 0..3 {
                let (ran, other) = mpsc::channel();
                tokio::spawn(async move { ran.send(()) });
                other.recv_timeout(Duration::from_secs(20)).expect("the other task has run");
                tokio::task::yield_now().await;
            }
        };
        tokio::spawn(async { poll(true, pin!(work)).await }).await.unwrap();
    }
}
