//! Measures the longest gap between two acknowledged writes when the leader fails.
//!
//! The client sends to all members round-robin at a fixed rate, without waiting for responses and without knowing which
//! member failed. The gap therefore depends on the store, not on a client's retry policy.

use std::sync::Arc;
use std::time::{Duration, Instant};

use chaos::store::members::Members;
use etcd_client::Client;
use parking_lot::Mutex;
use tokio::task::{AbortHandle, JoinSet};

use crate::sample::{Figure, Sample};
use crate::{Result, connect};

/// The number of leader failures per measurement.
const FAILURES: usize = 2;

/// Time between two writes.
const WRITE_INTERVAL: Duration = Duration::from_millis(5);

/// The write timeout. It keeps late acknowledgements from hiding a gap, and pending writes from piling up.
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);

/// The store has recovered when, at least `MIN_OBSERVATION` after the fault, it has acknowledged
/// `STEADY_WRITES` writes within `STEADY_WINDOW`.
const MIN_OBSERVATION: Duration = Duration::from_secs(3);
const STEADY_WINDOW: Duration = Duration::from_millis(500);
const STEADY_WRITES: usize = 20;

/// The timeout for recovery.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// How the leader is lost.
#[derive(Clone, Copy)]
pub(crate) enum Fault {
    /// kill -9.
    Kill,
    /// SIGTERM.
    Stop,
}

/// A client that writes continuously and records the time of each acknowledgement.
struct Writer {
    acknowledged: Arc<Mutex<Vec<Instant>>>,
    task: AbortHandle,
}

impl Writer {
    async fn start(members: &Members) -> Result<Self> {
        let mut clients = Vec::new();
        for number in 0..members.count() {
            clients.push(connect::client_with_timeout(members, number, WRITE_TIMEOUT).await?);
        }
        let acknowledged = Arc::new(Mutex::new(Vec::new()));
        let task = tokio::spawn(write(clients, acknowledged.clone())).abort_handle();
        Ok(Self { acknowledged, task })
    }

    fn times(&self) -> Vec<Instant> {
        self.acknowledged.lock().clone()
    }

    /// Waits until `not_before`, and then until writes are acknowledged steadily.
    async fn wait_until_steady(&self, not_before: Instant) -> Result<()> {
        let start = Instant::now();
        tokio::time::sleep_until(not_before.into()).await;
        loop {
            let now = Instant::now();
            let recent = self.times().iter().rev().take_while(|time| now - **time < STEADY_WINDOW).count();
            if recent >= STEADY_WRITES {
                return Ok(());
            }
            if now - start > RECOVERY_TIMEOUT {
                return Err(
                    format!("no steady writes {} s after the fault", RECOVERY_TIMEOUT.as_secs()).into()
                );
            }
            tokio::time::sleep(WRITE_INTERVAL).await;
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn write(clients: Vec<Client>, acknowledged: Arc<Mutex<Vec<Instant>>>) {
    let mut ticks = tokio::time::interval(WRITE_INTERVAL);
    // Aborting this task drops the set, which aborts all pending writes.
    let mut writes = JoinSet::new();
    for number in 0..u64::MAX {
        ticks.tick().await;
        let mut kv = clients[number as usize % clients.len()].kv_client();
        let acknowledged = acknowledged.clone();
        writes.spawn(async move {
            // Errors are ignored: a failed write shows up as a missing acknowledgement.
            if kv.put(format!("bench/gap/{:04}", number % 1000), "x", None).await.is_ok() {
                acknowledged.lock().push(Instant::now());
            }
        });
        while writes.try_join_next().is_some() {}
    }
}

/// Stops or kills the leader `FAILURES` times, and restores the full cluster after each time.
pub(crate) async fn measure(members: &mut Members, fault: Fault) -> Result<Vec<Sample>> {
    let mut samples = Vec::new();
    for _ in 0..FAILURES {
        let writer = Writer::start(members).await?;
        writer.wait_until_steady(Instant::now()).await?;
        let leader = members.leader().await.ok_or("the members have no leader")?;
        let at = Instant::now();
        match fault {
            Fault::Kill => members.kill(leader)?,
            Fault::Stop => members.stop(leader).await?,
        }
        writer.wait_until_steady(at + MIN_OBSERVATION).await?;
        samples.push(figures(&writer.times(), at));
        drop(writer);
        members.start_member(leader)?;
        members.ready().await?;
    }
    Ok(samples)
}

fn figures(acknowledged: &[Instant], at: Instant) -> Sample {
    Sample::from([
        (Figure::Operations, acknowledged.len() as f64),
        (Figure::Gap, gap(acknowledged, at).as_secs_f64() * 1000.0),
    ])
}

/// Returns the longest gap between two consecutive acknowledgements. Gaps that ended before `at`, the time of
/// the fault, are ignored.
fn gap(acknowledged: &[Instant], at: Instant) -> Duration {
    let mut times = acknowledged.to_vec();
    times.sort();
    let gaps = times.windows(2).filter(|pair| pair[1] >= at).map(|pair| pair[1] - pair[0]);
    gaps.max().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gap_ends_after_the_fault() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let check = |times: &[u64], expect| {
            let times: Vec<Instant> = times.iter().copied().map(at).collect();
            assert_eq!(gap(&times, at(100)), Duration::from_millis(expect), "{times:?}");
        };
        check(&[0, 95, 105, 115], 10);
        check(&[0, 90, 95, 300, 310], 205);
        check(&[0, 310, 90, 95, 300], 205);
        check(&[0], 0);
    }
}
