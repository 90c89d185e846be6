//! Published ports: each TCP node port, and each TCP port of a LoadBalancer Service, is a port of 127.0.0.1.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use futures::future::select_ok;
use k8s_openapi::api::core::v1::Service;
use kube::{Api, Client, ResourceExt};
use serde::{Deserialize, Serialize};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::sockets::{accept, socket_in};
use crate::{Error, Result, api};

/// How long a node has to answer before the next one is tried as well.
const HEAD_START: Duration = Duration::from_millis(250);
/// How long each node has to answer at all.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// A Service's port on 127.0.0.1.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Published {
    /// The port of 127.0.0.1.
    pub port: u16,
    /// The Service, as `NAMESPACE/NAME`.
    pub service: String,
    /// Why the gateway cannot listen on the port. It keeps trying.
    pub error: Option<String>,
}

impl std::fmt::Display for Published {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { port, service, error } = self;
        match error {
            None => write!(f, "127.0.0.1:{port} leads to the Service {service}"),
            Some(error) => write!(f, "127.0.0.1:{port} cannot be opened for the Service {service}: {error}"),
        }
    }
}

/// Where a port leads.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Forward {
    service: String,
    targets: Vec<SocketAddr>,
}

/// The listeners on 127.0.0.1.
pub(super) struct Ports {
    client: Client,
    namespace: String,
    nodes: Vec<Ipv4Addr>,
    listeners: BTreeMap<u16, (Forward, JoinHandle<()>)>,
}

impl Ports {
    pub(super) fn new(client: Client, namespace: String, nodes: Vec<Ipv4Addr>) -> Self {
        Self { client, namespace, nodes, listeners: BTreeMap::new() }
    }

    /// Opens and closes listeners to match the Services. Without an answer of the API, they stay as they are.
    pub(super) async fn converge(&mut self) -> Result<Vec<Published>> {
        let services = Api::<Service>::all(self.client.clone());
        let services = api::in_time("list services", services.list(&Default::default())).await?;
        let wanted = plan(&services.items, &self.nodes);
        let stale = self.listeners.extract_if(.., |port, (forward, _)| wanted.get(port) != Some(forward));
        for (_, (_, task)) in stale.collect::<Vec<_>>() {
            task.abort();
            // The port is free only when the task has ended.
            let _ = task.await;
        }
        let mut published = Vec::new();
        for (port, forward) in wanted {
            let service = forward.service.clone();
            let error = self.listen(port, forward).await.err().map(|error| error.to_string());
            published.push(Published { port, service, error });
        }
        Ok(published)
    }

    async fn listen(&mut self, port: u16, forward: Forward) -> std::io::Result<()> {
        if self.listeners.contains_key(&port) {
            return Ok(());
        }
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await?;
        let (namespace, targets) = (self.namespace.clone(), forward.targets.clone());
        let task = tokio::spawn(async move {
            loop {
                tokio::spawn(relay(accept(&listener).await, namespace.clone(), targets.clone()));
            }
        });
        self.listeners.insert(port, (forward, task));
        Ok(())
    }
}

/// The ports of 127.0.0.1. If two Services want the same one, the first has it.
fn plan(services: &[Service], nodes: &[Ipv4Addr]) -> BTreeMap<u16, Forward> {
    let mut wanted = BTreeMap::new();
    for service in services {
        let name = format!("{}/{}", service.namespace().unwrap_or_default(), service.name_any());
        let ingress =
            service.status.as_ref().and_then(|status| status.load_balancer.as_ref()?.ingress.as_ref());
        let balanced: Vec<Ipv4Addr> =
            ingress.into_iter().flatten().filter_map(|one| one.ip.as_ref()?.parse().ok()).collect();
        let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
        for port in ports.filter(|port| port.protocol.as_deref().is_none_or(|protocol| protocol == "TCP")) {
            let node_port = port.node_port.and_then(|number| u16::try_from(number).ok());
            let balanced_port = u16::try_from(port.port).ok().filter(|_| !balanced.is_empty());
            // The node port is preferred, because the gateway has no route to most addresses of a pool.
            let (addresses, number) = match (node_port, balanced_port) {
                (Some(number), _) => (nodes, number),
                (None, Some(number)) => (balanced.as_slice(), number),
                (None, None) => continue,
            };
            let targets: Vec<SocketAddr> =
                addresses.iter().map(|address| (*address, number).into()).collect();
            for local in node_port.into_iter().chain(balanced_port).filter(|_| !targets.is_empty()) {
                wanted
                    .entry(local)
                    .or_insert_with(|| Forward { service: name.clone(), targets: targets.clone() });
            }
        }
    }
    wanted
}

/// Joins a client to the first target that answers, so that a node may be off or have no pod of the Service.
async fn relay(mut client: TcpStream, namespace: String, targets: Vec<SocketAddr>) {
    let attempt = async |(target, rank): (SocketAddr, u32)| {
        sleep(HEAD_START * rank).await;
        let connected = timeout(CONNECT_TIMEOUT, socket_in(&namespace)?.connect(target)).await;
        connected.unwrap_or_else(|late| Err(late.into())).map_err(|source| Error::Connect { target, source })
    };
    match select_ok(targets.into_iter().zip(0..).map(|one| Box::pin(attempt(one)))).await.map(|first| first.0)
    {
        Ok(mut server) => {
            // Either side sees an error as the end of its connection.
            let _ = client.set_nodelay(true).and(server.set_nodelay(true));
            let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
        }
        Err(error) => eprintln!("{}", crate::error_chain(&error)),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn node_ports_and_load_balancers_are_published() {
        let check = |port: serde_json::Value, ingress: &[&str], expect: &[&str]| {
            let ingress: Vec<_> = ingress.iter().map(|ip| json!({"ip": ip})).collect();
            let service =
                json!({"spec": {"ports": [port]}, "status": {"loadBalancer": {"ingress": ingress}}});
            let nodes = [[10, 90, 0, 21].into(), [10, 90, 0, 22].into()];
            let wanted = plan(&[serde_json::from_value(service).unwrap()], &nodes);
            let found: Vec<_> = wanted.iter().map(|(port, to)| format!("{port} {:?}", to.targets)).collect();
            assert_eq!(found, expect);
        };
        let node_port = "30080 [10.90.0.21:30080, 10.90.0.22:30080]";
        check(json!({"port": 80}), &[], &[]);
        check(json!({"port": 80, "nodePort": 30080}), &[], &[node_port]);
        check(json!({"port": 80, "nodePort": 30080, "protocol": "UDP"}), &["10.90.0.21"], &[]);
        let balanced = "80 [10.90.0.21:30080, 10.90.0.22:30080]";
        check(json!({"port": 80, "nodePort": 30080}), &["192.0.2.1"], &[balanced, node_port]);
        check(json!({"port": 80}), &["10.90.0.21", "fd00::1"], &["80 [10.90.0.21:80]"]);
    }
}
