//! The simulated nodes of `trireme dev`, in great numbers, and the measurement of their writes.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{StreamExt, stream::FuturesUnordered};
use http::{Method, Request, StatusCode};
use kube::{Client, client::Body};
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::load::Latencies;
use crate::objects;

/// The duration of a node's Lease, as in Kubernetes. It is renewed every ten seconds.
const LEASE: Duration = Duration::from_secs(40);

/// The observations of all nodes.
#[derive(Default)]
pub(crate) struct Tally {
    /// The pods whose status was reported.
    pub(crate) running: HashSet<String>,
    /// The latencies of all patches, including their repetitions.
    pub(crate) writes: Latencies,
    /// Number of patches that failed and were repeated.
    pub(crate) repeated: usize,
    /// The time of the first attempt of each unfinished patch, by path.
    begun: HashMap<String, Instant>,
}

impl Tally {
    fn begin(&mut self, path: &str) {
        if self.begun.contains_key(path) {
            self.repeated += 1;
        } else {
            self.begun.insert(path.into(), Instant::now());
        }
    }

    fn end(&mut self, path: String, status: StatusCode) {
        if status == StatusCode::NOT_FOUND {
            self.begun.remove(&path);
        } else if status.is_success() {
            self.writes.0.extend(self.begun.remove(&path).map(|begun| begun.elapsed()));
            self.running.extend(path.contains("/pods/").then_some(path));
        }
    }
}

/// A client that records its patches.
fn measured(inner: Client, tally: Arc<Mutex<Tally>>) -> Client {
    let send = move |request: Request<Body>| {
        let (inner, tally) = (inner.clone(), tally.clone());
        async move {
            if request.method() != Method::PATCH {
                return inner.send(request).await;
            }
            let path = request.uri().path().to_owned();
            tally.lock().begin(&path);
            inner.send(request).await.inspect(|response| tally.lock().end(path, response.status()))
        }
    };
    Client::new(tower::service_fn(send), "default")
}

/// Runs `clients.len()` nodes, whose renewals are spread evenly, until the future is dropped.
pub(crate) async fn run(clients: &[Client], tally: &Arc<Mutex<Tally>>) {
    let run = async |(number, client): (usize, &Client)| {
        sleep(LEASE / 2 * number as u32 / clients.len() as u32).await;
        let client = measured(client.clone(), tally.clone());
        dev::node::run_numbered(&client, objects::node_name(number), number as u32 + 1, LEASE).await;
    };
    FuturesUnordered::from_iter(clients.iter().enumerate().map(run)).collect().await
}
