//! The flood of the fault `overload`: lists of all pods by an ordinary user, to whom priority and fairness apply.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::task::JoinSet;

use super::{Api, Query, Workloads};
use crate::history::{BALANCER, Failure};
use crate::{Error, Result};

const CONNECTIONS: usize = 8;

/// A running flood.
pub(crate) struct Flood {
    _loops: JoinSet<()>,
    /// The lists that were served, and those that were rejected.
    counts: Arc<[AtomicU64; 2]>,
}

impl Flood {
    pub(crate) fn start(workloads: &Workloads, runtime: &Handle, loops_per_connection: usize) -> Self {
        let (mut loops, counts) = (JoinSet::new(), Arc::<[AtomicU64; 2]>::default());
        for _ in 0..CONNECTIONS {
            let api = Arc::new(workloads.connect(BALANCER).on(runtime.clone()));
            for _ in 0..loops_per_connection {
                loops.spawn_on(list_pods(api.clone(), counts.clone()), runtime);
            }
        }
        Self { _loops: loops, counts }
    }

    /// Ends the flood, and returns the proof that it happened.
    pub(crate) fn stop(self) -> Result<String> {
        match self.counts.each_ref().map(|count| count.load(Ordering::Relaxed)) {
            [0, 0] => Err(Error::NoEffect("no request of the flood was answered".into())),
            [served, rejected] => {
                Ok(format!("{served} lists were served, {rejected} were rejected with 429"))
            }
        }
    }
}

async fn list_pods(api: Arc<Api>, counts: Arc<[AtomicU64; 2]>) {
    let query = Query::get("/api/v1/pods").header("Impersonate-User", "chaos-flood".into());
    loop {
        match api.exchange(&query).await {
            Ok((200, _)) => drop(counts[0].fetch_add(1, Ordering::Relaxed)),
            Ok((429, _)) => drop(counts[1].fetch_add(1, Ordering::Relaxed)),
            Err(Failure::TimedOut) => {}
            _ => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
}
