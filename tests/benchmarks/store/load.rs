//! Closed-loop load: a fixed number of clients, each with one request in flight.
//!
//! Only operations that start and finish between the two readings of the members' CPU time count, so that throughput,
//! latency and CPU time cover the same interval.

use std::time::{Duration, Instant};

use chaos::store::members::Members;
use etcd_client::{Client, Txn, TxnOp};
use tokio::task::JoinSet;

use crate::op::{Actor, Op, key, value};
use crate::sample::{Figure, Sample, Times};
use crate::{Result, connect};

/// The three settings for preloading keys: bytes per value, puts per transaction, and number of clients.
const PRELOAD_VALUE_SIZE: usize = 256;
const PRELOAD_BATCH: usize = 100;
const PRELOAD_CLIENTS: usize = 8;

/// The parameters of a load.
#[derive(Clone, Copy)]
pub(crate) struct Load {
    pub(crate) op: Op,
    pub(crate) clients: usize,
    /// The number of keys to preload.
    pub(crate) keys: usize,
}

/// The measurement interval.
#[derive(Clone, Copy)]
struct Span {
    from: Instant,
    until: Instant,
}

/// Preloads the keys, warms up, and then measures `load` for the duration `time`.
pub(crate) async fn measure(members: &Members, load: Load, time: Duration) -> Result<Sample> {
    let clients = connect::clients(members, load.clients).await?;
    preload(&connect::clients(members, PRELOAD_CLIENTS).await?, load.keys).await?;
    let warm = (time / 5).max(Duration::from_secs(1));
    let from = Instant::now() + warm;
    let span = Span { from, until: from + time };
    let mut tasks = JoinSet::new();
    for (number, client) in clients.into_iter().enumerate() {
        let actor = Actor::new(client.kv_client(), load.op, load.keys, number as u64);
        tasks.spawn(work(actor, span));
    }
    tokio::time::sleep_until(span.from.into()).await;
    let before = Usage::read(members).await?;
    tokio::time::sleep_until(span.until.into()).await;
    let used = before.until(&Usage::read(members).await?);
    let (times, failures): (Vec<Times>, Vec<Vec<String>>) = tasks.join_all().await.into_iter().unzip();
    let mut sample = Times::join(times).figures(time.as_secs_f64());
    used.figures(&mut sample);
    let failures = failures.concat();
    if let Some(first) = failures.first() {
        eprintln!("bench: {} operations failed, the first with: {first}", failures.len());
    }
    sample.insert(Figure::Failed, failures.len() as f64);
    Ok(sample)
}

async fn work(mut actor: Actor, span: Span) -> (Times, Vec<String>) {
    let (mut times, mut failures) = (Times::default(), Vec::new());
    loop {
        let start = Instant::now();
        if start >= span.until {
            return (times, failures);
        }
        let done = actor.execute().await;
        let end = Instant::now();
        match done {
            Ok(()) if start >= span.from && end <= span.until => times.add(end - start),
            Ok(()) => {}
            Err(error) => failures.push(error.to_string()),
        }
    }
}

/// Preloads keys in batches.
pub(crate) async fn preload(clients: &[Client], keys: usize) -> Result<()> {
    let mut tasks = JoinSet::new();
    for (number, client) in clients.iter().enumerate() {
        let (mut kv, step) = (client.kv_client(), clients.len() * PRELOAD_BATCH);
        tasks.spawn(async move {
            for first in (number * PRELOAD_BATCH..keys).step_by(step) {
                let put = |k: usize| TxnOp::put(key(k as u64), value(PRELOAD_VALUE_SIZE, k as u64), None);
                let puts: Vec<TxnOp> = (first..keys.min(first + PRELOAD_BATCH)).map(put).collect();
                kv.txn(Txn::new().and_then(puts)).await?;
            }
            Ok::<(), etcd_client::Error>(())
        });
    }
    Ok(tasks.join_all().await.into_iter().collect::<std::result::Result<(), _>>()?)
}

/// The CPU time that the members and the client have used, and the Raft term.
pub(crate) struct Usage {
    servers: f64,
    client: f64,
    term: u64,
}

impl Usage {
    pub(crate) async fn read(members: &Members) -> Result<Self> {
        let term = members.term().await.ok_or("no member answers")?;
        let client = chaos::cpu_seconds(&procfs::process::Process::myself()?)?;
        Ok(Self { servers: members.cpu_seconds_of_all()?, client, term })
    }

    pub(crate) fn until(&self, later: &Self) -> Self {
        Self {
            servers: later.servers - self.servers,
            client: later.client - self.client,
            term: later.term - self.term,
        }
    }

    /// Adds the CPU time per operation and the number of elections to `sample`.
    pub(crate) fn figures(&self, sample: &mut Sample) {
        let operations = sample.get(&Figure::Operations).copied().unwrap_or_default().max(1.0);
        sample.insert(Figure::Cpu, self.servers * 1e6 / operations);
        sample.insert(Figure::ClientCpu, self.client * 1e6 / operations);
        sample.insert(Figure::Elections, self.term as f64);
    }
}
