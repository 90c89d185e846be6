//! The work that is measured on three masters that are nodes: idling, the start of pods, and a pod's first request.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use futures::{AsyncBufReadExt, TryStreamExt};
use http::Method;
use kube::Client;
use procfs::process::Process;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use crate::load::Latencies;
use crate::objects;
use crate::request::{JSON, Result, download, get, namespace, post, read, until, write};
use crate::round::Round;

const PODS: &str = "/api/v1/namespaces/node/pods";
const SERVICES: &str = "/api/v1/namespaces/node/services";
/// Number of measurements of a latency.
const SAMPLES: usize = 9;
/// Time for the work that follows a change to end, and for kube-proxy's minimum sync period.
const SETTLE_TIME: Duration = Duration::from_secs(2);
/// Time after the start of the pods until the cluster counts as idle.
const WARM_UP_TIME: Duration = Duration::from_secs(15);
const READY_TIMEOUT: Duration = Duration::from_secs(180);
/// Timeout of one connection to a Service. The kernel does not refuse all of them while it has no endpoint.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(5);
const SECONDS_PER_DAY: f64 = 86_400.0;

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Part {
    Idle,
    Start,
    Service,
    Burst,
}

pub(crate) async fn run(round: &mut Round, parts: &[Part]) -> Result<()> {
    namespace(&round.cluster.client, "node").await?;
    // The first pods of a node also set up its bridge.
    start(&round.cluster.client, "idle", 10, false).await?;
    for part in parts {
        match part {
            Part::Idle => idle(round).await?,
            Part::Start => single_starts(round).await?,
            Part::Service => first_requests(round).await?,
            Part::Burst => {
                let took = start(&round.cluster.client, "burst", 50, false).await?;
                round.record("50 pods at once, until all are Ready", "s", took.as_secs_f64());
            }
        }
    }
    Ok(())
}

async fn idle(round: &mut Round) -> Result<()> {
    sleep(WARM_UP_TIME).await;
    let units = [
        ("CPU, % of a core", 100.0),
        ("GB written per day", SECONDS_PER_DAY / 1e9),
        ("context switches per second", 1.0),
        ("store revisions per minute", 60.0),
    ];
    let (begun, before) = (Instant::now(), counters(round).await?);
    sleep(Duration::from_secs(round.seconds.into())).await;
    let (seconds, after) = (begun.elapsed().as_secs_f64(), counters(round).await?);
    for ((unit, scale), (before, after)) in units.into_iter().zip(before.into_iter().zip(after)) {
        round.record("Idle with ten pods", unit, (after - before) * scale / seconds);
    }
    round.memory("Idle with ten pods")
}

/// The CPU seconds, the bytes written to disk, the context switches and the store's revision.
async fn counters(round: &Round) -> Result<[f64; 4]> {
    let cluster = &round.cluster;
    let list = read(&cluster.client, "/api/v1/namespaces?limit=1").await?;
    let revision = list["metadata"]["resourceVersion"].as_str().unwrap_or_default().parse()?;
    let written = cluster.sum(|process| Ok(process.io()?.write_bytes as f64))?;
    Ok([cluster.cpu_seconds()?, written, cluster.sum(context_switches)?, revision])
}

fn context_switches(process: &Process) -> procfs::ProcResult<f64> {
    let threads = process.tasks()?.flatten().filter_map(|thread| thread.status().ok());
    Ok(threads.filter_map(|status| status.voluntary_ctxt_switches).sum::<u64>() as f64)
}

async fn single_starts(round: &mut Round) -> Result<()> {
    let mut latencies = Latencies::default();
    for number in 0..SAMPLES {
        let (client, app) = (&round.cluster.client, format!("single-{number}"));
        sleep(SETTLE_TIME).await;
        latencies.0.push(start(client, &app, 1, false).await?);
        delete(client, &app).await?;
    }
    round.record("One pod, from its creation until Ready", "p50, ms", latencies.percentile(50));
    Ok(())
}

/// Measures from the watch event that shows a pod Ready until it answers a request through its Service.
async fn first_requests(round: &mut Round) -> Result<()> {
    let mut latencies = Latencies::default();
    for (number, host) in round.cluster.masters().iter().cycle().take(SAMPLES).enumerate() {
        let (client, app) = (&round.cluster.client, format!("served-{number}"));
        let spec = json!({"selector": {"app": app}, "ports": [{"port": 80, "targetPort": 8080}]});
        post(client, SERVICES, &json!({"metadata": {"name": app}, "spec": spec})).await?;
        let service = read(client, &format!("{SERVICES}/{app}")).await?;
        let address = SocketAddr::new(service["spec"]["clusterIP"].as_str().unwrap_or_default().parse()?, 80);
        sleep(SETTLE_TIME).await;
        start(client, &app, 1, true).await?;
        let ready = Instant::now();
        let answered = sandbox::namespace::within(&host.namespace, || Ok(first_answer(address)))?;
        latencies.0.push(answered.ok_or_else(|| format!("the Service {app} did not answer"))? - ready);
        delete(client, &app).await?;
    }
    round.record("From Ready to the first answer through a Service", "p50, ms", latencies.percentile(50));
    Ok(())
}

/// Sends requests until one is answered, and returns the time of that answer.
fn first_answer(address: SocketAddr) -> Option<Instant> {
    let request = || {
        let mut stream = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)?;
        stream.set_read_timeout(Some(SETTLE_TIME))?;
        stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
        stream.read_exact(&mut [0])
    };
    let begun = Instant::now();
    while request().is_err() {
        if begun.elapsed() > READY_TIMEOUT {
            return None;
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    Some(Instant::now())
}

/// Creates pods with the label `app`, and returns the time until a watch has shown all of them Ready.
async fn start(client: &Client, app: &str, count: usize, has_probe: bool) -> Result<Duration> {
    let path = format!("{PODS}?watch=true&labelSelector=app={app}");
    let watch =
        async || -> Result<_> { Ok(Box::pin(client.request_stream(get(&path, JSON)?).await?.lines())) };
    let (mut lines, mut ready) = (watch().await?, BTreeSet::new());
    let are_ready = async {
        while ready.len() < count {
            // Kubernetes ends a watch that falls behind in a burst.
            let Some(line) = lines.try_next().await? else {
                lines = watch().await?;
                continue;
            };
            let event: Value = serde_json::from_str(&line)?;
            ready.extend(is_ready(&event["object"]).then(|| event["object"]["metadata"]["name"].to_string()));
        }
        Ok(())
    };
    let create =
        async |number: usize| post(client, PODS, &objects::running_pod(app, number, has_probe)).await;
    let begun = Instant::now();
    let started = async { tokio::try_join!(try_join_all((0..count).map(create)), are_ready) };
    timeout(READY_TIMEOUT, started).await.map_err(|_| format!("the pods {app} did not become Ready"))??;
    Ok(begun.elapsed())
}

fn is_ready(pod: &Value) -> bool {
    let mut conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
    conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}

/// Deletes the pods with the label `app`, and waits until their kubelets have removed them.
async fn delete(client: &Client, app: &str) -> Result<()> {
    let path = format!("{PODS}?labelSelector=app={app}");
    download(client, write(Method::DELETE, &path, &json!({}))?).await?;
    until("the deletion of pods", async || Ok(read(client, &path).await?["items"][0].is_null())).await
}
