//! A simulated node of `trireme dev`, whose pods run in `containers`, and a model of its kube-proxy.

use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use client::Informer;
use dev::node::{self, Runtime, Sandboxes};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::Api;
use kube::runtime::watcher;
use sandbox::Host;
use serde_json::json;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::containers::Containers;

/// The time that the runtime and kube-proxy take for a change.
const STEP: Duration = Duration::from_millis(200);

/// The containers of one host.
struct HostRuntime<'a>(&'a Host, &'a Containers);

impl Runtime for HostRuntime<'_> {
    fn with<T>(&self, act: impl FnOnce(&mut Sandboxes) -> T) -> T {
        self.1.with(&self.0.name, |node| act(&mut node.sandboxes))
    }
}

/// The main function of a node's process.
pub(super) async fn run(host: Host, containers: Rc<Containers>) {
    let connect =
        async |file| client::connect(Path::new(&host.path(file)), "kubelet").await.map(|it| it.kube());
    let (Ok(client), Ok(proxy)) = (connect("kubelet.conf").await, connect("proxy.conf").await) else {
        return;
    };
    let config = node::Config {
        name: host.name.clone(),
        address: host.address,
        lease: node::SHORT_LEASE,
        delay: STEP,
        ignores_sigterm: true,
    };
    let kubelet = Box::pin(node::run(config, client, HostRuntime(&host, &containers)));
    tokio::join!(kubelet, follow_endpoints(&host, proxy, &containers));
}

async fn follow_endpoints(host: &Host, client: kube::Client, containers: &Containers) {
    let (mut tasks, changed) = (JoinSet::new(), Arc::new(Notify::new()));
    let of_service = watcher::Config::default().labels("kubernetes.io/service-name=local");
    let slices = Informer::start(Api::all(client), of_service, &mut tasks, node::notify(&changed));
    slices.synced().await;
    loop {
        let ready = slices.list().iter().flat_map(|slice| ready_addresses(slice)).collect();
        containers.with(&host.name, |node| node.endpoints = ready);
        changed.notified().await;
        sleep(STEP).await;
    }
}

fn ready_addresses(slice: &EndpointSlice) -> Vec<String> {
    let endpoints = json!(slice.endpoints);
    let ready = endpoints.as_array().into_iter().flatten().filter(|it| it["conditions"]["ready"] == true);
    ready.filter_map(|endpoint| Some(endpoint["addresses"][0].as_str()?.to_owned())).collect()
}
