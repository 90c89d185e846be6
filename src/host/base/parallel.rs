//! Work on several hosts at once.

use std::thread;

/// The most hosts that are worked on at once.
const MAX_PARALLEL: usize = 8;

/// The results for all items, in their order.
pub fn in_parallel<T: Sync, R: Send>(items: &[T], work: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let batch = |items: &[T]| {
        thread::scope(|scope| {
            let threads: Vec<_> = items.iter().map(|item| scope.spawn(|| work(item))).collect();
            Vec::from_iter(
                threads
                    .into_iter()
                    .map(|one| one.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))),
            )
        })
    };
    items.chunks(MAX_PARALLEL).flat_map(batch).collect()
}

/// The hosts that restart together. A master restarts alone. So does the first worker, which shows a bad change, and
/// each further batch is twice as large.
pub fn restart_batches<T>(mut hosts: &[T], is_worker: impl Fn(&T) -> bool) -> Vec<&[T]> {
    let (mut batches, mut size) = (Vec::new(), 1);
    while !hosts.is_empty() {
        let workers = hosts.iter().take(size).take_while(|host| is_worker(host)).count();
        batches.extend(hosts.split_off(..workers.max(1)));
        size = (2 * workers).clamp(1, MAX_PARALLEL);
    }
    batches
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn masters_restart_alone_and_workers_in_growing_batches() {
        let batches = |hosts: &str| {
            let batches = restart_batches(hosts.as_bytes(), |host| *host == b'w');
            String::from_utf8(batches.join(&b' ')).unwrap()
        };
        assert_eq!(batches(""), "");
        assert_eq!(batches("mmmwww"), "m m m w ww");
        assert_eq!(batches(&"w".repeat(24)), "w ww wwww wwwwwwww wwwwwwww w");
    }
}
