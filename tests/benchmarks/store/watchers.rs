//! Measures event latency for many watchers of one prefix.
//!
//! Writes start on a fixed schedule, however long earlier ones take, and latency counts from the scheduled time. The
//! run fails unless every watcher receives every event.

use std::time::{Duration, Instant};

use chaos::store::members::Members;
use etcd_client::{Client, WatchOptions, WatchStream};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::load::Usage;
use crate::sample::{Figure, Sample, Times};
use crate::{Result, connect};

/// The value size in bytes, and the key prefix.
const VALUE_SIZE: usize = 256;
const PREFIX: &str = "bench/watch/";

/// The value of the final write, which tells watchers to stop.
const LAST_VALUE: &[u8] = b"last";

/// How long the last event may take.
const LAST_EVENT_TIMEOUT: Duration = Duration::from_secs(30);

/// The number of watchers and the write rate.
#[derive(Clone, Copy)]
pub(crate) struct Watch {
    pub(crate) watchers: usize,
    pub(crate) per_second: u32,
}

/// Opens the watches, writes for the duration `time`, and measures the latency of the events.
pub(crate) async fn measure(members: &Members, watch: Watch, time: Duration) -> Result<Sample> {
    let clients = connect::clients(members, watch.watchers).await?;
    let start = Instant::now();
    let mut tasks = JoinSet::new();
    for client in &clients {
        tasks.spawn(events(open(client).await?, start));
    }
    let writer = connect::clients(members, 1).await?.remove(0);
    let warm = (time / 5).max(Duration::from_secs(1));
    write(&writer, watch.per_second, warm, None).await?;
    let before = Usage::read(members).await?;
    let written = write(&writer, watch.per_second, time, Some(start)).await?;
    writer.kv_client().put(format!("{PREFIX}last"), LAST_VALUE, None).await?;
    let all = timeout(LAST_EVENT_TIMEOUT, tasks.join_all())
        .await
        .map_err(|_| "some watchers never got the last event")?;
    let used = before.until(&Usage::read(members).await?);
    let times = Times::join(all.into_iter().collect::<Result<Vec<Times>>>()?);
    let expected = written * watch.watchers;
    if times.count() != expected {
        return Err(format!("{} events came, not {expected}", times.count()).into());
    }
    let mut sample = times.figures(time.as_secs_f64());
    used.figures(&mut sample);
    sample.insert(Figure::Failed, 0.0);
    Ok(sample)
}

/// Opens a watch on its own stream, and waits until the member has confirmed it.
async fn open(client: &Client) -> Result<WatchStream> {
    let options = WatchOptions::new().with_prefix();
    let mut stream = client.watch_client().watch(PREFIX, Some(options)).await?;
    let first =
        timeout(LAST_EVENT_TIMEOUT, stream.message()).await.map_err(|_| "a watch was not confirmed")??;
    if !first.is_some_and(|answer| answer.created()) {
        return Err("the first answer to a watch did not confirm it".into());
    }
    Ok(stream)
}

/// Collects the latencies of events with a timestamp, until the final write.
async fn events(mut stream: WatchStream, start: Instant) -> Result<Times> {
    let mut times = Times::default();
    loop {
        let answer = stream.message().await?.ok_or("a watch ended by itself")?;
        if answer.canceled() {
            return Err(format!("a watch was cancelled: {}", answer.cancel_reason()).into());
        }
        let now = start.elapsed();
        for event in answer.events() {
            let value = event.kv().map(|kv| kv.value()).unwrap_or_default();
            if value == LAST_VALUE {
                return Ok(times);
            }
            if let Some(due) = due(value) {
                times.add(now.saturating_sub(due));
            }
        }
    }
}

/// A value that holds the scheduled time of its write. Zero means no timestamp.
fn timestamped_value(due: Duration) -> Vec<u8> {
    let mut value = vec![b'x'; VALUE_SIZE];
    value[..8].copy_from_slice(&u64::try_from(due.as_nanos()).unwrap_or(u64::MAX).to_le_bytes());
    value
}

fn due(value: &[u8]) -> Option<Duration> {
    let nanos = u64::from_le_bytes(value.first_chunk().copied()?);
    (nanos != 0).then(|| Duration::from_nanos(nanos))
}

/// Writes at a fixed rate and returns the number of writes. Without `start`, the values have no timestamps.
async fn write(client: &Client, per_second: u32, time: Duration, start: Option<Instant>) -> Result<usize> {
    let (first, period) = (Instant::now(), Duration::from_secs(1) / per_second);
    let count = usize::try_from(time.as_millis() / period.as_millis())?;
    let mut tasks = JoinSet::new();
    for number in 0..count {
        let at = first + period * u32::try_from(number)?;
        tokio::time::sleep_until(at.into()).await;
        let value = timestamped_value(start.map_or(Duration::ZERO, |start| at - start));
        let (mut kv, key) = (client.kv_client(), format!("{PREFIX}{:04}", number % 1000));
        tasks.spawn(async move { kv.put(key, value, None).await });
    }
    for done in tasks.join_all().await {
        done?;
    }
    Ok(count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_carries_its_time() {
        let check = |time, expect| assert_eq!(due(&timestamped_value(time)), expect, "{time:?}");
        check(Duration::ZERO, None);
        check(Duration::from_micros(7), Some(Duration::from_micros(7)));
        assert_eq!(due(LAST_VALUE), None);
    }
}
