//! Serves `healthCheckNodePort`, which tells a load balancer whether this node has endpoints of a Service
//! with `externalTrafficPolicy: Local`. The Service's own traffic is handled in `rules`.
//!
//! Invariants: a port is open while its Service specifies it, on the same addresses as node ports. As in
//! upstream, the status is 200 only if this node has a ready endpoint.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::Router;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use client::NamespacedName;
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use meta::network::{Family, service_families};
use serde_json::json;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::frontends::{Frontend, Protocol};
use crate::health::Health;
use crate::hosts::Hosts;
use crate::rules::{is_proxied, key_of, service_of};

/// A Service's health check port, and the number of its ready endpoints on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Check {
    port: u16,
    endpoints: usize,
}

/// The health checks of the Services that this proxy serves. `own` is this node's name.
pub(crate) fn plan(
    services: &[Arc<Service>],
    slices: &[Arc<EndpointSlice>],
    own: &str,
) -> BTreeMap<NamespacedName, Check> {
    let port = |service: &Service| {
        let spec = service.spec.as_ref()?;
        let local = spec.external_traffic_policy.as_deref() == Some("Local");
        let balanced = spec.type_.as_deref() == Some("LoadBalancer");
        let port = spec.health_check_node_port.filter(|_| local && balanced && is_proxied(service))?;
        u16::try_from(port).ok().filter(|port| *port != 0)
    };
    let asking = services.iter().filter_map(|service| {
        // A pod is an endpoint in each family, so only one family counts.
        Some((key_of(service), (port(service)?, *service_families(service).first()?, BTreeSet::new())))
    });
    let mut ports: BTreeMap<(&str, &str), (u16, Family, BTreeSet<&str>)> = asking.collect();
    for slice in slices {
        let known = service_of(slice).and_then(|key| ports.get_mut(&key));
        let Some((.., found)) = known.filter(|(_, family, _)| slice.address_type == family.name()) else {
            continue;
        };
        let ready = slice.endpoints.iter().filter(|endpoint| {
            endpoint.node_name.as_deref() == Some(own)
                && endpoint.conditions.as_ref().and_then(|conditions| conditions.ready).unwrap_or(true)
        });
        found.extend(ready.flat_map(|endpoint| endpoint.addresses.first()).map(String::as_str));
    }
    let checks = ports.into_iter().map(|((namespace, name), (port, _, found))| {
        (NamespacedName::new(namespace, name), Check { port, endpoints: found.len() })
    });
    checks.collect()
}

/// Removes the checks on this host's own ports, which they would take while their listener restarts. Returns the messages.
pub(crate) fn remove_refused(
    checks: &mut BTreeMap<NamespacedName, Check>,
    hosts: &Hosts,
) -> BTreeMap<NamespacedName, String> {
    let refusal = |(name, check): (&NamespacedName, &Check)| {
        Some((
            name.clone(),
            hosts.refusal(Frontend { address: None, protocol: Protocol::Tcp, port: check.port })?,
        ))
    };
    let refusals: BTreeMap<_, _> = checks.iter().filter_map(refusal).collect();
    checks.retain(|name, _| !refusals.contains_key(name));
    refusals
}

/// An open port; closed when dropped.
struct Listener {
    at: BTreeSet<SocketAddr>,
    endpoints: Arc<AtomicUsize>,
    servers: JoinSet<()>,
    /// Copies of the servers' sockets.
    sockets: Vec<OwnedFd>,
    _stop: DropGuard,
}

impl Listener {
    /// Frees the ports. Closing a socket is not enough, because a program that another thread is starting has a copy.
    async fn close(mut self) {
        self.servers.shutdown().await;
        for socket in self.sockets {
            let _ = rustix::net::shutdown(socket, rustix::net::Shutdown::Both);
        }
    }
}

/// The open ports.
pub(crate) struct ServiceHealthServer {
    health: Health,
    open: BTreeMap<NamespacedName, Listener>,
    /// Addresses that could not be bound, so that each failure is logged once.
    refused: BTreeSet<SocketAddr>,
}

impl ServiceHealthServer {
    pub(crate) fn new(health: Health) -> Self {
        Self { health, open: BTreeMap::new(), refused: BTreeSet::new() }
    }

    /// Opens, closes and updates the ports to match `wanted`.
    pub(crate) async fn sync(&mut self, wanted: &BTreeMap<NamespacedName, Check>, addresses: &[IpAddr]) {
        let places = |check: &Check| -> BTreeSet<SocketAddr> {
            addresses.iter().map(|address| SocketAddr::new(*address, check.port)).collect()
        };
        // Wait until the ports are closed: another Service, or another address, may need the same port below.
        for (name, open) in std::mem::take(&mut self.open) {
            if wanted.get(&name).is_some_and(|check| open.at == places(check)) {
                self.open.insert(name, open);
            } else {
                open.close().await;
            }
        }
        for (name, check) in wanted {
            if let Some(open) = self.open.get(name) {
                open.endpoints.store(check.endpoints, Ordering::Relaxed);
            } else if let Some(open) = self.listen(name, check.endpoints, places(check)).await {
                self.open.insert(name.clone(), open);
            }
        }
    }

    async fn listen(
        &mut self,
        name: &NamespacedName,
        count: usize,
        at: BTreeSet<SocketAddr>,
    ) -> Option<Listener> {
        let mut listeners = Vec::new();
        for address in &at {
            match TcpListener::bind(address).await {
                Ok(listener) => listeners.push(listener),
                Err(error) => {
                    if self.refused.insert(*address) {
                        tracing::warn!(service = %name, %address, %error, "cannot open the port for health checks");
                    }
                    return None;
                }
            }
        }
        self.refused.retain(|address| !at.contains(address));
        let (endpoints, stop) = (Arc::new(AtomicUsize::new(count)), CancellationToken::new());
        let sockets = listeners.iter().filter_map(|one| one.as_fd().try_clone_to_owned().ok()).collect();
        let mut servers = JoinSet::new();
        for listener in listeners {
            let router = router(name.clone(), endpoints.clone(), self.health.clone());
            let stop = stop.clone();
            servers.spawn(client::tasks::vital(async move {
                if let Err(error) = serve::http(listener, router, stop).await {
                    tracing::error!(
                        error = &error as &dyn std::error::Error,
                        "stopped answering health checks"
                    );
                }
            }));
        }
        Some(Listener { at, endpoints, servers, sockets, _stop: stop.drop_guard() })
    }
}

fn router(name: NamespacedName, endpoints: Arc<AtomicUsize>, health: Health) -> Router {
    Router::new().fallback(move || {
        std::future::ready(answer(&name, endpoints.load(Ordering::Relaxed), health.is_healthy()))
    })
}

fn answer(name: &NamespacedName, endpoints: usize, healthy: bool) -> Response {
    let code = if endpoints > 0 && healthy { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let headers = [
        ("content-type", "application/json".to_owned()),
        ("x-content-type-options", "nosniff".to_owned()),
        ("x-load-balancing-endpoint-weight", endpoints.to_string()),
    ];
    let body = json!({"service": {"namespace": name.namespace, "name": name.name},
        "localEndpoints": endpoints, "serviceProxyHealthy": healthy});
    (code, headers, body.to_string()).into_response()
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use serde_json::Value;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    use super::*;

    fn wanted(policy: &str, endpoints: Value) -> BTreeMap<NamespacedName, Check> {
        let service = json!({"metadata": {"name": "web", "namespace": "shop"}, "spec": {"type": "LoadBalancer",
            "externalTrafficPolicy": policy, "healthCheckNodePort": 32101}});
        let slice = json!({"metadata": {"name": "web-1", "namespace": "shop",
            "labels": {"kubernetes.io/service-name": "web"}}, "addressType": "IPv4", "endpoints": endpoints});
        let service = Arc::new(serde_json::from_value(service).unwrap());
        plan(&[service], &[Arc::new(serde_json::from_value(slice).unwrap())], "w1")
    }

    #[test]
    fn ready_endpoints_on_this_node_count() {
        let one = |ip: &str, node: &str, ready: bool| json!({"addresses": [ip], "nodeName": node, "conditions": {"ready": ready}});
        let all = json!([
            one("10.0.0.1", "w1", true),
            one("10.0.0.1", "w1", true),
            one("10.0.0.2", "w1", false),
            one("10.0.0.3", "w2", true)
        ]);
        let counts: Vec<usize> = wanted("Local", all.clone()).values().map(|check| check.endpoints).collect();
        assert_eq!(counts, [1]);
        assert!(wanted("Cluster", all).is_empty());
    }

    #[test]
    fn the_port_of_another_proxys_service_stays_free() {
        let service = json!({"metadata": {"name": "web", "labels": {"service.kubernetes.io/service-proxy-name": "other"}},
            "spec": {"type": "LoadBalancer", "externalTrafficPolicy": "Local", "healthCheckNodePort": 32101}});
        assert!(plan(&[Arc::new(serde_json::from_value(service).unwrap())], &[], "w1").is_empty());
    }

    async fn status(port: u16) -> Option<String> {
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).await.ok()?;
        stream.write_all(b"GET / HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await.ok()?;
        let mut text = String::new();
        stream.read_to_string(&mut text).await.ok()?;
        Some(text.split(' ').nth(1)?.to_owned())
    }

    #[tokio::test]
    async fn ports_follow_the_services() {
        let port = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap().local_addr().unwrap().port();
        let health = Health::new();
        health.updated();
        let mut checks = ServiceHealthServer::new(health);
        let name = NamespacedName::new("shop", "web");
        for (endpoints, expect) in [(1, "200"), (0, "503"), (2, "200")] {
            let wanted = [(name.clone(), Check { port, endpoints })].into();
            checks.sync(&wanted, &[Ipv4Addr::LOCALHOST.into()]).await;
            assert_eq!(status(port).await.as_deref(), Some(expect));
        }
        let _inherited = checks.open[&name].sockets[0].try_clone().unwrap();
        let successor = [(NamespacedName::new("shop", "next"), Check { port, endpoints: 0 })].into();
        checks.sync(&successor, &[Ipv4Addr::LOCALHOST.into()]).await;
        assert_eq!(status(port).await.as_deref(), Some("503"), "a port changes hands in one sync");
        checks.sync(&BTreeMap::new(), &[Ipv4Addr::LOCALHOST.into()]).await;
        assert_eq!(status(port).await, None);
    }
}
