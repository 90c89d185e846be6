//! A large cluster of hollow nodes: it is filled with 30 pods per node in ten steps, and then the store's leader
//! is killed. The scheduler and all controllers run with their own identities, as on a master.

use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{AsyncBufReadExt, TryStreamExt};
use kube::Client;
use parking_lot::Mutex;

use crate::hollow::{self, Tally};
use crate::objects;
use crate::plane::{API_SERVER, CONTROLLERS, ControlPlane, SCHEDULER};
use crate::request::{JSON, Result, clients, get, namespace, post, read};

const STEPS: usize = 10;
const PODS_PER_NODE: usize = 30;
/// Number of pods in a Deployment.
const REPLICAS: usize = 150;
/// Number of pods that may be requested but not running yet, before the next Deployment is created.
const MAX_PENDING_PODS: usize = 1_000;
/// Time for which the cluster is observed after the kill: longer than the grace period of nodes.
const OBSERVATION_PERIOD: Duration = Duration::from_secs(65);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Runs the benchmark and prints a table.
pub(crate) async fn run(mut plane: ControlPlane, nodes: usize) -> Result<()> {
    plane.start_component(SCHEDULER, "scheduler", "")?;
    let flags =
        "--use-service-account-credentials=true --allocate-node-cidrs=true --cluster-cidr=10.128.0.0/9";
    plane.start_component(CONTROLLERS, "controller-manager", flags)?;
    let (tally, dead, client) = (Arc::default(), Cell::new(0), plane.client.clone());
    let clients = clients(&plane.kubeconfig(), nodes).await?;
    tokio::select! {
        () = hollow::run(&clients, &tally) => {}
        failed = count_dead(&client, &dead) => failed?,
        done = Box::pin(steps(&mut plane, nodes, &tally)) => done?,
    }
    println!("\nChanges of a Node that said it was dead: {}", dead.get());
    Ok(())
}

async fn steps(plane: &mut ControlPlane, nodes: usize, tally: &Mutex<Tally>) -> Result<()> {
    println!(
        "| Step | s | CPU, s | Writes p99, ms | Slowest, ms | Repeated | Stores, MB | API server | Scheduler | Controllers |"
    );
    println!("|---{}|", "|--:".repeat(9));
    let (client, mut begun) = (&plane.client.clone(), (Instant::now(), plane.cpu_seconds()?));
    let last = format!("/api/v1/nodes/{}", objects::node_name(nodes - 1));
    let is_ready =
        async || Ok(read(client, &last).await.is_ok_and(|node| node["spec"]["taints"][0].is_null()));
    plane.wait("the nodes", Duration::from_secs(1), is_ready).await?;
    report(plane, &format!("{nodes} nodes"), &mut begun, tally)?;
    let mut pods = 0;
    for step in 1..=STEPS {
        namespace(client, &format!("step-{step}")).await?;
        let path = format!("/apis/apps/v1/namespaces/step-{step}/deployments");
        let goal = nodes * PODS_PER_NODE * step / STEPS;
        while pods < goal {
            plane
                .wait("pods", POLL_INTERVAL, async || {
                    Ok(pods <= tally.lock().running.len() + MAX_PENDING_PODS)
                })
                .await?;
            let replicas = REPLICAS.min(goal - pods);
            post(client, &path, &objects::deployment(&format!("app-{pods}"), replicas)).await?;
            pods += replicas;
        }
        plane.wait("pods", POLL_INTERVAL, async || Ok(tally.lock().running.len() >= pods)).await?;
        report(plane, &format!("{pods} pods"), &mut begun, tally)?;
    }
    let leader = plane.store.leader().await.ok_or("the store has no leader")?;
    plane.store.kill(leader)?;
    // The sum of the CPU times no longer includes the leader's.
    begun.1 = plane.cpu_seconds()?;
    tokio::time::sleep(OBSERVATION_PERIOD).await;
    report(plane, "Leader killed", &mut begun, tally)
}

/// Prints the row of a step that began at the time and with the CPU time in `begun`, and begins the next step.
fn report(plane: &ControlPlane, step: &str, begun: &mut (Instant, f64), tally: &Mutex<Tally>) -> Result<()> {
    let mut writes = std::mem::take(&mut tally.lock().writes);
    let repeated = std::mem::take(&mut tally.lock().repeated);
    let (cpu, megabytes) = (plane.cpu_seconds()?, plane.megabytes()?);
    let times =
        [begun.0.elapsed().as_secs_f64(), cpu - begun.1, writes.percentile(99), writes.percentile(100)];
    let memory =
        ["store", API_SERVER, SCHEDULER, CONTROLLERS].map(|name| megabytes.get(name).copied().unwrap_or(0.0));
    let figures = times.into_iter().chain([repeated as f64]).chain(memory);
    println!("| {step} |{}", figures.map(|figure| format!(" {figure:.0} |")).collect::<String>());
    *begun = (Instant::now(), cpu);
    Ok(())
}

/// Counts the watch events in which a Node's condition is Unknown. Returns only on an error.
async fn count_dead(client: &Client, dead: &Cell<usize>) -> Result<()> {
    let mut lines =
        client.request_stream(get("/api/v1/nodes?watch=true&timeoutSeconds=86400", JSON)?).await?.lines();
    while let Some(line) = lines.try_next().await? {
        dead.update(|count| count + usize::from(line.contains(r#""status":"Unknown""#)));
    }
    Err("the watch of nodes has ended".into())
}
