//! Tests the network between all nodes. Each kubelet pings the other hosts, their addresses in the pod network, and
//! from one of its pods the others' pods. The pings that are lost tell the cause.

mod causes;

use std::{collections::BTreeSet, net::IpAddr, time::Duration};

use cluster::conflicts::is_ready;
use futures::future::join_all;
use host_base::{Error, Result};
use host_config::settings::{NetworkPlugin, Settings};
use k8s_openapi::api::{
    core::v1::{Node, Pod},
    networking::v1::NetworkPolicy,
};
use kube::{Api, Client, ResourceExt, api::ListParams};
use meta::network::{Family, internal_ip, is_behind_nat, nth, pod_cidr};
use ping::{Answers, Probe, Sender};

use super::targets::own_address;
use crate::status::{
    context::{Cluster, Context},
    deadline::ask,
    problem::{Outcome, some_of},
};
use causes::{Link, problems};

/// The number of other nodes that each node tests, and of the nodes that test.
const MAX_PEERS: usize = 50;
const MAX_SENDERS: usize = 200;
/// The limit on the listed pods, of which one for each node is needed.
const MAX_PODS: u32 = 2000;
/// The time for a kubelet's answer.
const TIMEOUT: Duration = Duration::from_secs(3);

/// The addresses of a node in one family.
struct End {
    name: String,
    /// The host's, in the primary family; `None` behind NAT.
    host: Option<IpAddr>,
    /// One that the host has in the pod network, so that no rule for forwarding applies to it.
    gateway: Option<IpAddr>,
    /// That of a pod which no NetworkPolicy isolates.
    pod: Option<IpAddr>,
}

pub(crate) fn examine(context: &Context, cluster: &Cluster<'_>) -> Result<Outcome> {
    let settings = &context.setup.cluster.settings;
    let nodes: Vec<&Node> = cluster.nodes.iter().filter(|node| is_ready(node)).take(MAX_SENDERS).collect();
    if settings.network_plugin != NetworkPlugin::Trireme || nodes.len() < 2 {
        return Ok(Outcome::default());
    }
    context.block_on(async {
        let client = context.client(None).await?;
        let outcome = round(&client, &nodes, settings).await?;
        // A pod may have been starting or stopping.
        if outcome.problems.is_empty() || context.time_left() < TIMEOUT {
            return Ok(outcome);
        }
        Ok(ask(context.time_left(), round(&client, &nodes, settings)).await.unwrap_or(outcome))
    })
}

async fn round(client: &Client, nodes: &[&Node], settings: &Settings) -> Result<Outcome> {
    let pods = open_pods(client).await.map_err(Error::api("read pods and NetworkPolicies"))?;
    let ends_in =
        |family| nodes.iter().map(|node| End::of(node, family, &pods, settings)).collect::<Vec<_>>();
    let families: Vec<Vec<End>> = settings.pod_network.families().map(ends_in).collect();
    let tests =
        families.iter().flat_map(|ends| (0..ends.len()).map(|index| test(client, ends, index, settings)));
    let (mut links, mut untested) = (Vec::new(), BTreeSet::new());
    for result in join_all(tests).await {
        match result {
            Ok(found) => links.extend(found),
            Err(name) => drop(untested.insert(name)),
        }
    }
    let mut outcome: Outcome = problems(&links, settings.pod_tunnel).into_iter().collect();
    let without_pods = families[0].iter().filter(|end| end.gateway.is_none()).map(|end| end.name.as_str());
    for (names, what, why) in [
        (Vec::from_iter(untested), "from", "whose kubelet has sent no pings"),
        (without_pods.collect(), "to the pods of", "where no suitable pod runs"),
    ] {
        outcome
            .untested
            .extend((!names.is_empty()).then(|| format!("the network {what} {}, {why}", some_of(&names))));
    }
    Ok(outcome)
}

/// Running pods that have a network of their own, in namespaces without NetworkPolicies.
async fn open_pods(client: &Client) -> kube::Result<Vec<Pod>> {
    let policies = Api::<NetworkPolicy>::all(client.clone()).list(&ListParams::default()).await?;
    let isolated: BTreeSet<_> = policies.iter().map(ResourceExt::namespace).collect();
    let running = ListParams::default().fields("status.phase=Running").limit(MAX_PODS);
    let mut pods = Api::<Pod>::all(client.clone()).list(&running).await?.items;
    pods.retain(|pod| own_address(pod).is_some() && !isolated.contains(&pod.namespace()));
    Ok(pods)
}

impl End {
    fn of(node: &Node, family: Family, pods: &[Pod], settings: &Settings) -> Self {
        let range = pod_cidr(node, family).filter(|range| settings.pod_network.contains(*range));
        let addresses =
            pods.iter().flat_map(|pod| pod.status.iter().flat_map(|status| status.pod_ips.iter().flatten()));
        let mut addresses = addresses.filter_map(|one| family.address(&one.ip));
        let pod = range.and_then(|range| addresses.find(|address| range.contains(address)));
        // The bridge has the second address once there is a pod, and a tunnel the first.
        let offset = pod.map(|_| 1).or((!settings.pod_tunnel.is_none()).then_some(0));
        Self {
            name: node.name_any(),
            host: internal_ip(node, Family::of(settings.pod_network.primary()))
                .filter(|_| !is_behind_nat(node)),
            gateway: range.zip(offset).map(|(range, offset)| nth(range, offset)),
            pod,
        }
    }
}

/// The links from one node to those after it. Fails with its name.
async fn test<'a>(
    client: &Client,
    ends: &'a [End],
    index: usize,
    settings: &Settings,
) -> std::result::Result<Vec<Link<'a>>, &'a str> {
    let own = &ends[index];
    let others = || ends.iter().cycle().skip(index + 1).take(MAX_PEERS.min(ends.len() - 1));
    let probe = |address: fn(&End) -> Option<IpAddr>, pod: Option<IpAddr>| {
        let to: Vec<IpAddr> = others().filter_map(address).collect();
        let from = pod.map_or(Sender::Host(Family::of(*to.first()?).unspecified()), Sender::Pod);
        Some(Probe { from, to })
    };
    let from_pod = own.pod.and_then(|pod| probe(|end| end.pod, Some(pod)));
    let probes = [probe(|end| end.host, None), probe(|end| end.gateway, None), from_pod];
    let answers = ask(TIMEOUT, send(client, &own.name, probes.into_iter().flatten().collect())).await;
    let answers: Answers = answers.map_err(|_| own.name.as_str())?.into_iter().flatten().collect();
    let answer = |address: Option<IpAddr>| answers.get(&address?);
    let link = |other: &'a End| Link {
        ends: [&own.name, &other.name],
        is_ipv6: other.gateway.is_some_and(|address| address.is_ipv6()),
        is_tunneled: answer(other.gateway)
            .and_then(|one| one.source)
            .is_some_and(|from| settings.pod_network.contains(from)),
        host: answer(other.host).map(|one| one.largest),
        gateway: answer(other.gateway).map(|one| one.largest),
        pod: answer(other.pod).map(|one| one.largest),
    };
    Ok(others().map(link).collect())
}

async fn send(client: &Client, node: &str, probes: Vec<Probe>) -> Result<Vec<Answers>> {
    let body = serde_json::to_vec(&probes).map_err(Error::api("encode the probes"))?;
    let request = http::Request::post(format!("/api/v1/nodes/{node}/proxy/pings"))
        .header(http::header::CONTENT_TYPE, "application/json")
        .body(body);
    client.request(request.map_err(Error::api("build a request"))?).await.map_err(Error::api("send pings"))
}
