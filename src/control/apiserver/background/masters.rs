//! Tracks the live API servers and maintains the endpoints of the Service `default/kubernetes`.
//!
//! Each server holds two keys on a store lease of 3 s, or more in a slow store. `masterleases/ADDRESS` puts it in
//! the endpoints; `trireme/servers/ADDRESS:PORT` holds the CRD revision that it serves. The keys are removed
//! when the lease expires, or at once on a clean shutdown. While the store is unavailable, the endpoints stay
//! unchanged.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use api::Object;
use api::meta::status::Reason;
use bytes::Bytes;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::sync::CancellationToken;

use crate::{
    alloc,
    flags::Config,
    server::Server,
    store::{KvError, KvResult, Op, Range, Txn, prefix_end, reserve},
    verbs::own::OwnWrites,
};

/// The shortest TTL of the lease, in seconds.
const MIN_TTL_SECONDS: i64 = 3;
/// Interval between lease renewals.
const RENEW_INTERVAL: Duration = Duration::from_secs(1);

/// Key prefix, below the store prefix, under which each server publishes the CRD revision that it serves.
const SERVERS: &str = "trireme/servers/";
/// Key prefix, below the store prefix, of the addresses in the endpoints.
const ADDRESSES: &str = "masterleases/";

fn prefix(config: &Config) -> String {
    format!("{}/{ADDRESSES}", config.prefix)
}

/// This server's unique name: `ADDRESS:PORT`.
fn name(config: &Config) -> String {
    config.advertised().to_string()
}

/// Whether all other live servers serve the CRDs as of `revision` or later.
pub(crate) fn serve(server: &Server, revision: u64) -> bool {
    let own = name(server.config());
    let reached = |said: &[u8]| {
        let said = std::str::from_utf8(said).ok().and_then(|text| text.parse::<u64>().ok());
        said.is_some_and(|said| said >= revision)
    };
    let others = server.cache().others(SERVERS);
    others.iter().filter(|(name, _)| *name != own).all(|(_, said)| reached(said))
}

/// Waits until [`serve`] is true.
pub(crate) async fn wait_until_all_serve(server: &Server, revision: u64) {
    let mut applied = server.cache().follow();
    while !serve(server, revision) {
        if applied.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

/// Runs the lease renewal, the reconciler of the Service and its endpoints, and the repair of Service
/// allocations, until `stop`. Starts after bootstrap. `--endpoint-reconciler-type=none` leaves the endpoints alone.
pub(crate) async fn run(server: Arc<Server>, stop: CancellationToken) {
    let repair = alloc::repair::run(server.clone(), stop.clone());
    tokio::join!(repair, announce(&server, &stop));
}

/// The reconciler's inputs in the watch cache: the API servers' addresses, and the last revisions of Services,
/// Endpoints and EndpointSlices.
fn inputs(server: &Server) -> (Vec<(String, Bytes)>, [u64; 3]) {
    let written = [("", "services"), ("", "endpoints"), ("discovery.k8s.io", "endpointslices")];
    let versions = written.map(|(group, plural)| server.cached_version(&server.resource(group, plural)));
    (server.cache().others(ADDRESSES), versions)
}

/// The lease and the CRD revision that this server last wrote to the store.
#[derive(Default)]
struct Presence {
    /// 0 if there is no lease or it has expired.
    lease: i64,
    served: u64,
    /// How long the last two grants took.
    grants: [Duration; 2],
}

/// A lease must outlast the write of its keys and a renewal. A single slow grant may have waited for an election.
fn ttl_seconds([earlier, last]: [Duration; 2]) -> i64 {
    ((4 * earlier.min(last)).as_secs_f64().ceil() as i64).max(MIN_TTL_SECONDS)
}

/// Renews this server's lease until `stop`, and notifies `renewed` each time. Returns the last lease.
async fn keep_alive(server: &Server, renewed: &Notify, stop: &CancellationToken) -> i64 {
    let mut presence = Presence::default();
    let (mut served, mut others) = (server.served().subscribe(), server.cache().follow_others());
    let mut ticks = tokio::time::interval(RENEW_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = stop.cancelled() => return presence.lease,
            _ = ticks.tick() => {}
            Ok(()) = others.changed() => {}
            Ok(()) = served.changed() => {}
        }
        match heartbeat(server, &mut presence).await {
            Ok(()) => renewed.notify_one(),
            Err(error) => {
                tracing::warn!(error = &error as &dyn std::error::Error, "could not renew the master lease");
            }
        }
    }
}

/// Keeps the endpoints equal to the set of live servers, after each renewal until `stop`.
async fn keep_endpoints(server: &Server, renewed: &Notify, stop: &CancellationToken) {
    // Log each error only once: some are permanent, such as an advertise address that is invalid for
    // Endpoints.
    let mut last_error = None;
    let mut reconciled = None;
    while stop.run_until_cancelled(renewed.notified()).await.is_some() {
        let current = Some(inputs(server));
        if current != reconciled {
            let problem = reconcile(server).await.err().map(|error| error.message().to_owned());
            if let Some(error) = problem.as_ref().filter(|_| problem != last_error) {
                tracing::warn!(error, "could not reconcile the endpoints of default/kubernetes");
            }
            reconciled = current.filter(|_| problem.is_none());
            last_error = problem;
        }
    }
}

/// Renewals do not wait for the reconciler, whose writes can outlast the lease in a slow store.
async fn announce(server: &Server, stop: &CancellationToken) {
    let renewed = Notify::new();
    let (lease, ()) =
        tokio::join!(keep_alive(server, &renewed, stop), keep_endpoints(server, &renewed, stop));
    // On a clean shutdown, leave the endpoints now instead of when the lease expires.
    let goodbye = async {
        let _ = server.kv().lease_revoke(lease).await;
        if in_endpoints(server.config()) {
            let _ = reconcile(server).await;
        }
    };
    let _ = tokio::time::timeout(RENEW_INTERVAL, goodbye).await;
}

fn in_endpoints(config: &Config) -> bool {
    config.flags.endpoint_reconciler_type != "none"
}

async fn heartbeat(server: &Server, presence: &mut Presence) -> KvResult<()> {
    let (config, served) = (server.config(), *server.served().borrow());
    if presence.lease != 0 {
        match server.kv().lease_keep_alive(presence.lease).await {
            Ok(left) if left > 0 && presence.served == served => return Ok(()),
            Ok(left) if left > 0 => {}
            Ok(_) | Err(KvError::Refused(_)) => presence.lease = 0,
            Err(error) => return Err(error),
        }
    }
    let lease = match presence.lease {
        0 => {
            let begun = Instant::now();
            let lease = server.kv().lease_grant(ttl_seconds(presence.grants)).await?;
            presence.grants = [presence.grants[1], begun.elapsed()];
            lease
        }
        lease => lease,
    };
    let key = format!("{}/{SERVERS}{}", config.prefix, name(config));
    let mut then = vec![Op::Put { key, value: served.to_string().into(), lease }];
    if presence.lease == 0 && in_endpoints(config) {
        let address = config.advertise_address;
        let value = endpoints(&BTreeSet::from([address]), config).to_bytes();
        then.push(Op::Put { key: format!("{}{address}", prefix(config)), value, lease });
    }
    reserve::txn(server.kv(), Txn { then, ..Txn::default() }).await?;
    (presence.lease, presence.served) = (lease, served);
    Ok(())
}

/// The addresses of all API servers with an unexpired lease.
async fn live_addresses(server: &Server) -> KvResult<BTreeSet<IpAddr>> {
    let key = prefix(server.config());
    let end = Some(prefix_end(&key));
    let page =
        server.kv().range(Range { key: key.clone(), end, keys_only: true, ..Range::default() }).await?;
    Ok(page.kvs.iter().filter_map(|kv| kv.key.strip_prefix(&key)?.parse().ok()).collect())
}

async fn reconcile(server: &Server) -> api::Result<()> {
    let config = server.config();
    ensure(server, "", "services", service(config), |existing| existing).await?;
    let masters = if in_endpoints(config) { live_addresses(server).await? } else { BTreeSet::new() };
    if masters.is_empty() {
        // Stale endpoints are better than none.
        return Ok(());
    }
    let wanted = endpoints(&masters, config);
    let subsets = wanted.list_at("subsets").to_vec();
    ensure(server, "", "endpoints", wanted, |mut existing| {
        existing.set("subsets", subsets.clone());
        existing
    })
    .await?;
    let wanted = slice(&masters, config);
    let (ends, ports) = (wanted.list_at("endpoints").to_vec(), wanted.list_at("ports").to_vec());
    ensure(server, "discovery.k8s.io", "endpointslices", wanted, |mut existing| {
        existing.set("endpoints", ends.clone());
        existing.set("ports", ports.clone());
        existing
    })
    .await
}

/// Creates the object or updates the existing one. Writes nothing if the cached object is already correct.
async fn ensure(
    server: &Server,
    group: &str,
    plural: &str,
    wanted: Object,
    change: impl Fn(Object) -> Object + Send + Sync,
) -> api::Result<()> {
    let resource = server.resource(group, plural);
    let (namespace, name) = (wanted.namespace().to_owned(), wanted.name().to_owned());
    match server.cached_get(&resource, &namespace, &name) {
        Some(existing) if change((*existing).clone()) == *existing => return Ok(()),
        Some(_) => {}
        None => match server.create(&resource, wanted).await {
            Ok(_) => return Ok(()),
            Err(error) if error.reason() == Reason::AlreadyExists => {}
            Err(error) => return Err(error),
        },
    }
    server.update_with(&resource, &namespace, &name, |existing| Ok(change(existing))).await.map(drop)
}

fn object(value: Value) -> Object {
    Object::try_from(value).unwrap_or_default()
}

fn service(config: &Config) -> Object {
    let address = alloc::first_address(&config.service_cidr.primary()).to_string();
    object(json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {
            "name": "kubernetes",
            "namespace": "default",
            "labels": {"component": "apiserver", "provider": "kubernetes"},
        },
        "spec": {
            "type": "ClusterIP",
            "clusterIP": address,
            "clusterIPs": [address],
            "ports": [{"name": "https", "port": 443, "protocol": "TCP", "targetPort": config.flags.secure_port}],
            "sessionAffinity": "None",
        },
    }))
}

fn endpoints(masters: &BTreeSet<IpAddr>, config: &Config) -> Object {
    let addresses: Vec<Value> = masters.iter().map(|ip| json!({"ip": ip.to_string()})).collect();
    object(json!({
        "apiVersion": "v1",
        "kind": "Endpoints",
        "metadata": {
            "name": "kubernetes",
            "namespace": "default",
            "labels": {"endpointslice.kubernetes.io/skip-mirror": "true"},
        },
        "subsets": [{"addresses": addresses, "ports": [port(config)]}],
    }))
}

fn slice(masters: &BTreeSet<IpAddr>, config: &Config) -> Object {
    let v6 = config.advertise_address.is_ipv6();
    let ends = masters.iter().filter(|ip| ip.is_ipv6() == v6);
    let ends: Vec<Value> =
        ends.map(|ip| json!({"addresses": [ip.to_string()], "conditions": {"ready": true}})).collect();
    object(json!({
        "apiVersion": "discovery.k8s.io/v1",
        "kind": "EndpointSlice",
        "metadata": {
            "name": "kubernetes",
            "namespace": "default",
            "labels": {"kubernetes.io/service-name": "kubernetes"},
        },
        "addressType": if v6 { "IPv6" } else { "IPv4" },
        "endpoints": ends,
        "ports": [port(config)],
    }))
}

fn port(config: &Config) -> Value {
    json!({"name": "https", "port": config.flags.secure_port, "protocol": "TCP"})
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flags::tests::flags;

    #[test]
    fn the_kubernetes_service_and_its_endpoints_list_the_masters() {
        let config = Config::try_from(flags(&["--advertise-address=10.90.0.11"])).unwrap();
        let masters: BTreeSet<IpAddr> = ["10.90.0.12", "10.90.0.11"].map(|ip| ip.parse().unwrap()).into();
        let ips: Vec<Value> =
            endpoints(&masters, &config).list_at("subsets")[0]["addresses"].as_array().unwrap().clone();
        assert_eq!(json!(ips), json!([{"ip": "10.90.0.11"}, {"ip": "10.90.0.12"}]));
        assert_eq!(slice(&masters, &config).list_at("endpoints").len(), 2);
        assert_eq!(service(&config).str_at("spec.clusterIP"), "10.96.0.1");
        assert_eq!(slice(&masters, &config).list_at("ports")[0]["port"], 6443);
    }

    #[test]
    fn the_lease_is_longer_only_in_a_store_that_stays_slow() {
        for (millis, expect) in [([0, 0], 3), ([700, 750], 3), ([5, 6000], 3), ([2100, 4000], 9)] {
            assert_eq!(ttl_seconds(millis.map(Duration::from_millis)), expect, "{millis:?}");
        }
    }
}
