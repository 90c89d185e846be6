//! A client outside the cluster that polls an application through an address of the pool. The simulator has no
//! kube-proxy, so this runs only on a sandbox.

use std::net::Ipv4Addr;
use std::time::Duration;

use http::Method;
use serde_json::json;
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::api::Query;
use super::client::Client;
use super::goals::GoalResult;
use super::observers::fetch_page;
use crate::history::{Failure, Probe, ProbeTarget};

/// The only address of the pool.
pub(crate) const ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 90, 0, 100);
const PORT: u16 = 80;
const INTERVAL: Duration = Duration::from_millis(100);
/// A request may send its SYN twice.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Sets the pool, and gives the pods of the DaemonSet `local` a LoadBalancer Service. Succeeds once that answers.
pub(crate) async fn publish(client: &Client) -> GoalResult {
    let settings = json!({"data": {"settings": json!({"loadBalancerAddresses": [ADDRESS]}).to_string()}});
    let service = json!({"metadata": {"name": "public"}, "spec": {
        "type": "LoadBalancer",
        "allocateLoadBalancerNodePorts": false,
        "selector": {"app": "local"},
        "ports": [{"port": PORT, "targetPort": 8080}],
    }});
    for query in [
        Query::new(Method::PATCH, "/api/v1/namespaces/kube-public/configmaps/cluster-info", &settings),
        Query::new(Method::POST, "/api/v1/namespaces/chaos/services", &service),
    ] {
        match client.api.json(&query).await.map_err(|failure| failure.to_string())? {
            (200 | 201 | 409, _) => {}
            (code, status) => return Err(format!("cannot set up the LoadBalancer Service: {code} {status}")),
        }
    }
    let fetched = client.shared.runtime.spawn(fetch()).await.map_err(|error| error.to_string())?;
    fetched.map_err(|failure| format!("the LoadBalancer Service on {ADDRESS}: {failure}"))
}

async fn fetch() -> Result<(), Failure> {
    timeout(TIMEOUT, fetch_page(ADDRESS, PORT)).await.unwrap_or(Err(Failure::TimedOut))
}

/// Sends requests until the run ends, without waiting for earlier ones.
pub(crate) fn poll(client: &Client) {
    let (shared, runtime) = (client.shared.clone(), &client.shared.runtime);
    let requests = async move {
        let mut ticks = interval(INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let recorder = shared.recorder.clone();
            tokio::spawn(async move {
                let failure = fetch().await.err();
                recorder.record(Probe { at: recorder.now(), subject: ProbeTarget::Address, failure });
            });
        }
    };
    runtime.spawn(client.shared.closing.clone().run_until_cancelled_owned(requests));
}
