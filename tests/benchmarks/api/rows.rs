//! The work that is measured on each control plane. Its Nodes are only objects.

use std::cell::Cell;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use http::Method;
use kube::Client;
use serde_json::json;

use crate::load::{self, Latencies, Requests};
use crate::objects::{self, NODES};
use crate::request::{
    JSON, PROTOBUF, Result, clients, connections, events, get, namespace, open, post, read, until, write,
};
use crate::round::{RATE, Round};

const PODS: usize = 10_000;
/// The number of pods that reads and patches go to in turn.
const FEW_PODS: usize = 256;
const REPLICAS: usize = 2_000;
/// The numbers of concurrent requests.
const CONCURRENCY_LEVELS: [usize; 3] = [1, 16, 200];
const MANY_PODS_PATH: &str = "/api/v1/namespaces/many/pods";
/// Time for the controllers to start after the API is ready.
const WARM_UP_TIME: Duration = Duration::from_secs(10);
/// A cluster is at rest if it uses less than so many cores for that time.
const REST_CORES: f64 = 0.6;
const REST_TIME: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Part {
    Reads,
    Writes,
    Statuses,
    Watches,
    Pods,
    Rollout,
}

pub(crate) async fn run(round: &mut Round, parts: &[Part]) -> Result<()> {
    tokio::time::sleep(WARM_UP_TIME).await;
    round.memory("Memory, idle")?;
    round.nodes().await?;
    round.come_to_rest().await?;
    for part in parts {
        match part {
            Part::Reads => round.reads().await?,
            Part::Writes => round.writes().await?,
            Part::Statuses => round.statuses().await?,
            Part::Watches => round.watches().await?,
            Part::Pods => round.pods().await?,
            Part::Rollout => round.rollout().await?,
        }
    }
    round.memory("Memory at the end")
}

impl Round {
    async fn connections(&self, requests: usize) -> Result<Vec<Client>> {
        connections(&self.cluster.sandbox.kubeconfig(), requests).await
    }

    /// Measures a closed loop, which ends after `count` requests or else after the time of a load.
    async fn closed_loop(
        &mut self,
        work: &str,
        at_once: usize,
        count: Option<usize>,
        requests: Requests<'_>,
    ) -> Result<()> {
        let (connections, work) = (self.connections(at_once).await?, format!("{work}, {at_once} in flight"));
        let (begun, before) = (Instant::now(), self.cluster.cpu_seconds()?);
        let continues = |number: usize| {
            count.map_or(begun.elapsed().as_secs() < self.seconds.into(), |count| number < count)
        };
        let latencies = load::closed_loop(&connections, at_once, continues, requests).await?;
        let (done, seconds) = (latencies.0.len() as f64, begun.elapsed().as_secs_f64());
        self.record(&work, RATE, done / seconds);
        self.latencies(&work, latencies);
        self.cluster.cpu_seconds().map(|after| self.record(&work, "CPU, µs", (after - before) * 1e6 / done))
    }

    /// Creates a namespace with [`FEW_PODS`], and returns their path.
    async fn few_pods(&self, name: &str) -> Result<String> {
        let pods = namespace(&self.cluster.client, name).await? + "/pods";
        let create = |number: usize| write(Method::POST, &pods, &objects::pod(number));
        load::closed_loop(&self.connections(16).await?, 16, |number| number < FEW_PODS, &create).await?;
        Ok(pods)
    }

    async fn reads(&mut self) -> Result<()> {
        let pods = self.few_pods("reads").await?;
        let read = |number: usize| get(&format!("{pods}/web-{}", number % FEW_PODS), PROTOBUF);
        for at_once in CONCURRENCY_LEVELS {
            self.closed_loop("GET pod", at_once, None, &read).await?;
        }
        Ok(())
    }

    async fn writes(&mut self) -> Result<()> {
        for at_once in CONCURRENCY_LEVELS {
            let path = namespace(&self.cluster.client, &format!("writes-{at_once}")).await? + "/configmaps";
            let create = |number: usize| write(Method::POST, &path, &objects::config_map(number));
            self.closed_loop("Create ConfigMap", at_once, Some((600 * at_once).min(5000)), &create).await?;
        }
        let path = namespace(&self.cluster.client, "steady").await? + "/configmaps";
        let create = |number: usize| write(Method::POST, &path, &objects::config_map(number));
        let clients = self.connections(200).await?;
        let latencies = load::scheduled(&clients, &load::schedule(300, self.seconds), &create).await?;
        self.latencies("Create ConfigMap, 300 per second", latencies);
        Ok(())
    }

    /// Measures what kubelets write most. Each pod has one request in flight at most.
    async fn statuses(&mut self) -> Result<()> {
        let pods = self.few_pods("statuses").await?;
        let patch = |number: usize| {
            let status = objects::running((0x0a00_0001 + number as u32).into());
            write(
                Method::PATCH,
                &format!("{pods}/web-{}/status", number % FEW_PODS),
                &json!({"status": status}),
            )
        };
        self.closed_loop("Patch a pod's status", 16, Some(8 * FEW_PODS), &patch).await
    }

    /// Measures the time from the start of a write until a watcher has its event.
    async fn watches(&mut self) -> Result<()> {
        let path = namespace(&self.cluster.client, "watched").await? + "/configmaps";
        let (watchers, mut watches) = (clients(&self.cluster.sandbox.kubeconfig(), 1000).await?, Vec::new());
        // The controller manager puts that ConfigMap into every namespace.
        let watch = format!("{path}?watch=true&fieldSelector=metadata.name!=kube-root-ca.crt");
        for client in &watchers {
            watches.push(open(client, get(&watch, JSON)?).await?);
        }
        let writers = self.connections(1).await?;
        let times = &load::schedule(10, self.seconds);
        let received = watches.iter_mut().map(async |watch| -> Result<Vec<Duration>> {
            let mut latencies = Vec::new();
            while latencies.len() < times.len() {
                let count = events(watch).await?;
                latencies.extend(times.iter().skip(latencies.len()).take(count).map(Instant::elapsed));
            }
            Ok(latencies)
        });
        let create = |number: usize| write(Method::POST, &path, &objects::config_map(number));
        let (received, _) =
            tokio::try_join!(try_join_all(received), load::scheduled(&writers, times, &create))?;
        self.latencies("Write to 1,000 watchers", Latencies(received.concat()));
        Ok(())
    }

    async fn pods(&mut self) -> Result<()> {
        namespace(&self.cluster.client, "many").await?;
        self.closed_loop("Create pod", 64, Some(PODS), &|number| {
            write(Method::POST, MANY_PODS_PATH, &objects::pod(number))
        })
        .await?;
        let (lister, reader) = (self.connections(1).await?, self.connections(1).await?);
        for (name, accept) in [("JSON", JSON), ("protobuf", PROTOBUF)] {
            let Latencies(mut times) =
                load::closed_loop(&lister[..1], 1, |number| number < 6, &|_| get(MANY_PODS_PATH, accept))
                    .await?;
            let work = format!("LIST 10,000 pods as {name}");
            self.record(&work, "first, ms", times.remove(0).as_secs_f64() * 1e3);
            self.record(&work, "p50, ms", Latencies(times).percentile(50));
        }
        let (is_listing, one) = (Cell::new(true), format!("{MANY_PODS_PATH}/web-0"));
        let lists = async {
            let done =
                load::closed_loop(&lister[..1], 1, |number| number < 6, &|_| get(MANY_PODS_PATH, JSON)).await;
            is_listing.set(false);
            done
        };
        let get_one = |_: usize| get(&one, PROTOBUF);
        let (_, beside) =
            tokio::try_join!(lists, load::closed_loop(&reader, 1, |_| is_listing.get(), &get_one))?;
        self.latencies("GET pod during those lists", beside);
        Ok(())
    }

    async fn nodes(&self) -> Result<()> {
        let connections = self.connections(64).await?;
        let create = |number: usize| write(Method::POST, "/api/v1/nodes", &objects::node(number));
        let untaint = |number: usize| {
            let path = format!("/api/v1/nodes/{}", objects::node_name(number));
            write(Method::PATCH, &path, &json!({"spec": {"taints": null}}))
        };
        load::closed_loop(&connections, 64, |number| number < NODES, &create).await?;
        load::closed_loop(&connections, 64, |number| number < NODES, &untaint).await.map(drop)
    }

    /// Waits until the controllers have dealt with the new Nodes, so that their work does not count for the first rows.
    async fn come_to_rest(&self) -> Result<()> {
        let is_resting = async || {
            let before = self.cluster.cpu_seconds()?;
            tokio::time::sleep(REST_TIME).await;
            Ok(self.cluster.cpu_seconds()? - before < REST_CORES * REST_TIME.as_secs_f64())
        };
        until("the cluster to come to rest", is_resting).await
    }

    async fn rollout(&mut self) -> Result<()> {
        namespace(&self.cluster.client, "rollout").await?;
        self.deploy("warm-up", 1).await?;
        let (begun, before) = (Instant::now(), self.cluster.cpu_seconds()?);
        self.deploy("shop", REPLICAS).await?;
        let work = "Deployment of 2,000 pods created and bound to 1,000 nodes";
        self.record(work, "s", begun.elapsed().as_secs_f64());
        self.cluster.cpu_seconds().map(|after| self.record(work, "CPU, s", after - before))
    }

    /// Creates a Deployment and waits until its pods are bound.
    async fn deploy(&self, name: &str, replicas: usize) -> Result<()> {
        let (client, path) = (&self.cluster.client, "/apis/apps/v1/namespaces/rollout/deployments");
        post(client, path, &objects::deployment(name, replicas)).await?;
        let is_done = async || {
            let are_made = read(client, &format!("{path}/{name}")).await?["status"]["replicas"] == replicas;
            Ok(are_made && are_bound(client, "/api/v1/namespaces/rollout/pods").await?)
        };
        until("the Deployment's pods", is_done).await
    }
}

async fn are_bound(client: &Client, pods: &str) -> Result<bool> {
    Ok(read(client, &format!("{pods}?limit=1&fieldSelector=spec.nodeName=")).await?["items"][0].is_null())
}
