//! A client that writes sequentially through the API endpoint while the caller injects a fault.
//!
//! Invariants:
//! - Gaps are measured from before the fault until a write that began after it. Only an acknowledged write ends a gap.
//! - Every write has its own key, so a later write cannot hide a lost one. All acknowledged writes are read back.
//! - Writing stops when the caller's work returns or panics.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

use crate::{Error, Result, Sandbox, Steps, api};

/// Warm-up writes, which are acknowledged before gaps are measured and before the fault starts.
const WARM: usize = 10;
/// How long the client keeps trying without an acknowledged write.
const GIVE_UP: Duration = Duration::from_secs(60);
/// Writes per ConfigMap, to keep the objects small.
const BLOCK: u64 = 100;

/// The results of a writing client.
#[derive(Clone, Debug, Default)]
pub struct Written {
    /// The longest time between two acknowledged writes.
    pub gap: Duration,
    /// The numbers of the acknowledged writes.
    pub acknowledged: Vec<u64>,
    /// The writes that failed during the longest gap: the time since the last acknowledged write, and the error.
    pub failures: Vec<(Duration, String)>,
}

/// Writes to ConfigMaps `default/NAME-N` from before `work` begins until after it has ended, and removes them again.
///
/// # Errors
/// Fails if no write is acknowledged for a minute, if an acknowledged write is missing
/// afterwards, or with the error of `work`.
pub fn writing(sandbox: &Sandbox, name: &str, work: impl FnOnce() -> Result<()>) -> Result<Written> {
    let stop = AtomicBool::new(false);
    let (started, start) = std::sync::mpsc::channel();
    let written = std::thread::scope(|scope| {
        let writer = scope.spawn(|| write_until(sandbox, name, &stop, &started));
        let stopping = Stop(&stop);
        let worked = match start.recv_timeout(GIVE_UP) {
            Ok(()) => work(),
            Err(RecvTimeoutError::Timeout | RecvTimeoutError::Disconnected) => Ok(()),
        };
        drop(stopping);
        let written = writer.join().expect("a panic of the writer is passed on");
        worked.and(written)
    })?;
    let lost = lost(sandbox, name, &written.acknowledged)?;
    if lost.is_empty() { Ok(written) } else { Err(Error::Lost { name: name.into(), lost }) }
}

/// Ends writing when it is dropped.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Keeps writing until `stop` is set and one more write, begun after that, has been acknowledged. Signals
/// `started` after [`WARM`] acknowledged writes.
fn write_until(sandbox: &Sandbox, name: &str, stop: &AtomicBool, started: &Sender<()>) -> Result<Written> {
    let cluster = sandbox.cluster()?;
    let mut written = Written::default();
    let (mut last, mut failures) = (Instant::now(), Vec::new());
    for count in 0.. {
        let stopping = stop.load(Ordering::Relaxed);
        match cluster.record(&map(name, count / BLOCK), &count.to_string()) {
            Ok(()) => {
                written.acknowledge(count, last.elapsed(), std::mem::take(&mut failures));
                last = Instant::now();
                if written.acknowledged.len() == WARM {
                    // The receiver may have timed out already.
                    let _ = started.send(());
                }
                if stopping {
                    return Ok(written);
                }
            }
            Err(error) => failures.push((last.elapsed(), api::text(&error))),
        }
        if last.elapsed() > GIVE_UP {
            break;
        }
    }
    let hint = failures.pop().map(|(_, text)| text).unwrap_or_default();
    Err(Error::Late { what: "an acknowledged write".into(), seconds: GIVE_UP.as_secs(), hint })
}

/// Returns the acknowledged writes that are missing, and deletes the ConfigMaps.
fn lost(sandbox: &Sandbox, name: &str, acknowledged: &[u64]) -> Result<Vec<u64>> {
    let cluster = sandbox.cluster()?;
    let mut lost = Vec::new();
    for (block, numbers) in blocks(acknowledged) {
        let (map, mut say) = (map(name, block), Steps::quiet().say());
        // Retry: a cluster that has just lost a master may reject a request.
        let there = api::wait(&map, GIVE_UP, &mut say, || cluster.recorded(&map).map(Ok))?;
        lost.extend(numbers.into_iter().filter(|number| !there.contains(&number.to_string())));
        api::wait(&map, GIVE_UP, &mut say, || {
            sandbox.kubectl(&["delete", "configmap", map.as_str(), "--ignore-not-found"]).map(Ok)
        })?;
    }
    Ok(lost)
}

/// Groups the writes by ConfigMap.
fn blocks(numbers: &[u64]) -> BTreeMap<u64, Vec<u64>> {
    let mut blocks: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
    numbers.iter().for_each(|number| blocks.entry(number / BLOCK).or_default().push(*number));
    blocks
}

fn map(name: &str, block: u64) -> String {
    format!("written-{name}-{block}")
}

impl Written {
    fn acknowledge(&mut self, number: u64, gap: Duration, failures: Vec<(Duration, String)>) {
        self.acknowledged.push(number);
        if self.acknowledged.len() > WARM && gap > self.gap {
            (self.gap, self.failures) = (gap, failures);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_gaps_after_the_first_writes_count() {
        let mut written = Written::default();
        let ms = Duration::from_millis;
        for (number, gap) in (0..).zip([900].into_iter().chain([5; 9])) {
            written.acknowledge(number, ms(gap), Vec::new());
        }
        assert_eq!(written.gap, ms(0));
        written.acknowledge(11, ms(70), vec![(ms(30), "lost".into())]);
        written.acknowledge(12, ms(20), vec![(ms(10), "later".into())]);
        assert_eq!((written.gap, written.acknowledged.len()), (ms(70), 12));
        assert_eq!(written.failures, [(ms(30), "lost".to_string())]);
    }

    #[test]
    fn every_write_is_in_one_object() {
        let expect = BTreeMap::from([(0, vec![1, 99]), (2, vec![200])]);
        assert_eq!(blocks(&[1, 99, 200]), expect);
    }
}
