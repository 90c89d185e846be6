//! Moves the built-in network to other pod CIDRs, which a Node may have after it was registered again or restored.
//!
//! Invariant: a pod whose address comes from another network plugin is not restarted.

use std::{net::IpAddr, path::Path, sync::Arc, time::Duration};

use futures::future::OptionFuture;
use k8s_openapi::api::core::v1::Node;
use meta::network::{Family, pod_cidr};
use process::{Limit, Program};
use tokio::sync::Notify;

use super::{
    cni::{BRIDGE, NETWORK, interfaces},
    reservations,
};
use crate::{
    RETRY_INTERVAL,
    context::Context,
    runtime::{self, Runtime},
};

/// Gives the pods new addresses whenever the node's pod CIDRs have `changed`. It looks again after doubling pauses, because
/// a sandbox whose creation had begun still gets a former address.
pub(crate) async fn run(context: Arc<Context>, changed: Arc<Notify>) {
    let network = context.config.cni_data.join(NETWORK);
    let mut pause: Option<Duration> = None;
    loop {
        pause = tokio::select! {
            () = changed.notified() => Some(RETRY_INTERVAL),
            Some(()) = OptionFuture::from(pause.map(tokio::time::sleep)) => {
                pause.map(|pause| pause * 2).filter(|pause| *pause < reservations::CREATION_TIME)
            }
        };
        let node = context.node().unwrap_or_default();
        renumber_bridge(&node).await;
        if let Err(error) = renumber_pods(context.runtime.as_ref(), &network, &node).await {
            tracing::warn!(%error, "cannot list the pods to restart, trying again");
            pause = Some(RETRY_INTERVAL);
        }
    }
}

/// Whether an address is outside the node's CIDR of its family. A restored Node may lack its second family for a moment.
fn is_former(address: IpAddr, node: &Node) -> bool {
    pod_cidr(node, Family::of(address)).is_some_and(|cidr| !cidr.contains(&address))
}

/// Removes the addresses of a former CIDR from the bridge, whose routes would hide the node that has that CIDR now.
async fn renumber_bridge(node: &Node) {
    let all = interfaces().unwrap_or_default();
    let bridge = all.iter().find(|one| one["ifname"] == BRIDGE);
    let Some(addresses) = bridge.and_then(|one| one["addr_info"].as_array()) else { return };
    for info in addresses {
        if info["scope"] == "global"
            && let Some(Ok(address)) = info["local"].as_str().map(str::parse)
            && is_former(address, node)
        {
            let address = format!("{address}/{}", info["prefixlen"]);
            // This fails if the CNI plugin was faster.
            let _ = Program::new("ip", Limit::BRIEF)
                .args(["address", "delete", &address, "dev", BRIDGE])
                .output_async()
                .await;
        }
    }
}

/// Stops the sandboxes that have reserved a former address in the folder `network`, so that their pods get new ones.
async fn renumber_pods(runtime: &dyn Runtime, network: &Path, node: &Node) -> runtime::Result<()> {
    let mut live = reservations::live_sandboxes(runtime).await?;
    for reservation in reservations::of_network(network) {
        let sandbox = &reservation.owner;
        if is_former(reservation.address, node) && live.remove(sandbox) {
            tracing::warn!(sandbox, "the node has another pod CIDR, restarting a pod with a new address");
            if let Err(error) = runtime.stop_sandbox(sandbox).await {
                tracing::error!(sandbox, %error, "a pod keeps an address of the former CIDR: delete it");
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fake_runtime::Fake;

    #[tokio::test]
    async fn only_pods_with_a_former_address_of_the_built_in_network_restart() {
        let network = tempfile::tempdir().unwrap();
        // The third has the address of another plugin, and the fourth is still being created.
        for (address, number) in [("10.244.1.7", 1), ("fd00:1::7", 1), ("10.244.2.7", 2), ("10.244.1.8", 4)] {
            std::fs::write(network.path().join(address), format!("sandbox-{number}\r\neth0")).unwrap();
        }
        let node =
            serde_json::from_value(json!({"spec": {"podCIDRs": ["10.244.2.0/24", "fd00:2::/64"]}})).unwrap();
        let runtime = Fake::default();
        let stopped_after = async |sandboxes| {
            for _ in 0..sandboxes {
                runtime.run_sandbox(Default::default(), "").await.unwrap();
            }
            renumber_pods(&runtime, network.path(), &node).await.unwrap();
            runtime
                .calls()
                .iter()
                .filter_map(|call| call.strip_prefix("stop_sandbox sandbox-"))
                .collect::<String>()
        };
        assert_eq!(stopped_after(3).await, "1");
        assert_eq!(stopped_after(1).await, "14");
    }

    #[test]
    fn an_address_is_former_only_beside_another_cidr_of_its_family() {
        for (cidrs, expect) in [
            (json!(["10.244.1.0/24"]), [false, false]),
            (json!(["10.244.2.0/24", "fd00:0:0:1::/64"]), [true, false]),
            (json!(["10.244.1.0/24", "fd00:0:0:2::/64"]), [false, true]),
        ] {
            let node = serde_json::from_value(json!({"spec": {"podCIDRs": cidrs}})).unwrap();
            assert_eq!(
                ["10.244.1.7", "fd00:0:0:1::7"].map(|address| is_former(address.parse().unwrap(), &node)),
                expect
            );
        }
    }
}
