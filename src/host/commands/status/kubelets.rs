//! Asks every kubelet for its health through the API servers, on the path of `kubectl logs` and `kubectl exec`.

use std::time::Duration;

use cluster::{api::is_serving, conflicts::is_ready};
use futures::{StreamExt, future::join_all, stream};
use host_base::{Error, Result, printable};
use k8s_openapi::api::core::v1::Node;
use kube::{Client, ResourceExt};

use super::{
    collect::{KUBELET_PORT, node_address},
    context::{Cluster, Context},
    deadline::{Answer, ask},
    problem::{Outcome, Problem, problem},
};

/// The time for one kubelet, including repeated requests.
const TIMEOUT: Duration = Duration::from_secs(4);
/// A kubelet that has just restarted gets a few requests.
const ATTEMPTS: u32 = 3;
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const MAX_CONCURRENT_REQUESTS: usize = 500;
/// Up to this number of nodes, each master must reach each kubelet. Beyond it, any master will do.
const MAX_NODES_FOR_EACH_MASTER: usize = 100;

pub(super) fn examine(context: &Context, cluster: &Cluster<'_>) -> Result<Outcome> {
    // A Node that is not Ready has its own problem.
    let nodes: Vec<&Node> = cluster.nodes.iter().filter(|node| is_ready(node)).collect();
    let masters = &context.setup.cluster.servers();
    let masters = masters.iter().filter(|_| masters.len() > 1 && nodes.len() <= MAX_NODES_FOR_EACH_MASTER);
    let directly = join_all(masters.map(async |master| {
        let client = context.client(Some(master.address)).await.ok()?;
        // A master that is not ready has its own problem.
        tokio::time::timeout(TIMEOUT / 2, is_serving(&client)).await.ok()?.ok()?;
        Some((master.name.as_str(), ask_all(context, &client, &nodes).await))
    }));
    let through_endpoint =
        async { Ok::<_, Error>(ask_all(context, &context.client(None).await?, &nodes).await) };
    let (directly, answers) = context.block_on(async { tokio::join!(directly, through_endpoint) });
    let (directly, answers): (Vec<_>, _) = (directly.into_iter().flatten().collect(), answers?);
    let unreachable = nodes.iter().zip(&answers).enumerate().filter_map(|(index, (node, answer))| {
        let failed = directly.iter().filter_map(|(master, all)| Some((*master, all[index].as_ref().err()?)));
        unreachable(node, answer, &failed.collect::<Vec<_>>())
    });
    Ok(unreachable.collect())
}

async fn ask_all(context: &Context, client: &Client, nodes: &[&Node]) -> Vec<Answer<()>> {
    let query = |node: &&Node| ask(TIMEOUT.min(context.time_left()), health(client, node.name_any()));
    let mut answers: Vec<_> = stream::iter(nodes.iter().enumerate())
        .map(async |(index, node)| (index, query(node).await))
        .buffer_unordered(MAX_CONCURRENT_REQUESTS)
        .collect()
        .await;
    answers.sort_by_key(|(index, _)| *index);
    answers.into_iter().map(|(_, answer)| answer).collect()
}

async fn health(client: &Client, node: String) -> Result<()> {
    let mut attempt = 1;
    loop {
        let request = http::Request::get(format!("/api/v1/nodes/{node}/proxy/healthz")).body(Vec::new());
        match client.request_text(request.map_err(Error::api("build a request"))?).await {
            Err(_) if attempt < ATTEMPTS => attempt += 1,
            answer => return answer.map(drop).map_err(Error::api("get /healthz")),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// The problem with a kubelet, from its answer through the endpoint and from the masters that got none.
fn unreachable(node: &Node, answer: &Answer<()>, failed: &[(&str, &String)]) -> Option<Problem> {
    let why = failed.first().map(|(_, why)| *why).or(answer.as_ref().err())?;
    let masters: Vec<&str> = failed.iter().map(|(master, _)| *master).collect();
    let asker = if masters.is_empty() { "the API server".into() } else { masters.join(", ") };
    let address = printable(&node_address(node));
    let what =
        format!("its kubelet at {address} does not answer {asker}, so kubectl logs and exec fail: {why}");
    let way = if meta::network::is_behind_nat(node) {
        "let that host reach UDP port 51820 of the masters".into()
    } else {
        format!("open TCP port {KUBELET_PORT} there for the masters")
    };
    let remedy = format!("{way}, and see journalctl -u kubelet there");
    Some(problem(&node.name_any(), what, None, remedy))
}
