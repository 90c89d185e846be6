//! The masters' work for standbys outside the state machine: the kubelets' peers and claims' conditions.

use std::{net::SocketAddr, time::Duration};

use client::EventType;
use futures::future::join_all;
use host_base::{Error, Result, shorten};
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, PersistentVolumeClaimCondition};
use kube::{
    Api, ResourceExt,
    api::{Patch, PatchParams},
};
use meta::network::{is_behind_nat, node_addresses, tunnel_address};
use serde_json::json;
use volume_model::{Volume, World, protection, replication::Peers};

use super::{context::Context, kubelet, survey::Survey};

/// The condition of a claim that wants a standby.
const PROTECTED: &str = "trireme.io/Protected";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Brings the kubelets' peers up to date.
pub(super) async fn publish_peers(context: &Context, survey: &Survey) -> Result<()> {
    let file = &context.kubelet_authority;
    let authority = std::fs::read_to_string(file).map_err(Error::file("read", file))?;
    let client = context.kube();
    let mut outdated = Vec::new();
    for node in &survey.nodes {
        let wanted = peers(survey, node, &authority);
        if survey.world.inventory(&node.name_any()).is_some_and(|inventory| inventory.peers != wanted) {
            outdated.push((node.name_any(), wanted));
        }
    }
    let requests = join_all(outdated.iter().map(|(host, peers)| kubelet::set_peers(&client, host, peers)));
    let results = tokio::time::timeout(REQUEST_TIMEOUT, requests).await;
    results.map_err(Error::api("give the nodes their peers"))?.into_iter().collect()
}

fn peers(survey: &Survey, own: &Node, authority: &str) -> Peers {
    let claimed = survey.world.volumes.values().filter(|volume| volume.claim.is_some());
    let standbys = claimed.filter_map(|volume| volume.record.standby.as_ref());
    let pairs = standbys
        .flat_map(|standby| standby.predecessor.iter().chain([&standby.at]).map(|at| [at, &standby.of]));
    let pairs = pairs.flat_map(|[one, other]| [[one, other], [other, one]]);
    let mut peers = Peers::default();
    for [_, other] in pairs.filter(|[end, _]| own.metadata.name.as_ref() == Some(&end.host)) {
        let node = survey.nodes.iter().find(|node| node.metadata.name.as_ref() == Some(&other.host));
        let Some(node) = node else { continue };
        peers.addresses.extend(address(own, node).map(|found| (other.host.clone(), found)));
        if is_tunnelled(own, node) {
            peers.sources.extend(tunnel_address(own).map(|found| (other.host.clone(), found)));
        }
        peers.authority = authority.into();
    }
    peers
}

/// A node behind NAT has only its tunnels.
fn is_tunnelled(from: &Node, to: &Node) -> bool {
    is_behind_nat(from) || is_behind_nat(to)
}

/// The address at which one node reaches the kubelet of another.
fn address(from: &Node, to: &Node) -> Option<SocketAddr> {
    let address =
        if is_tunnelled(from, to) { tunnel_address(to)? } else { node_addresses(to, "InternalIP").next()? };
    let port = to.status.as_ref()?.daemon_endpoints.as_ref()?.kubelet_endpoint.as_ref()?.port;
    Some(SocketAddr::new(address, port.try_into().ok()?))
}

/// The condition that says whether a claim is protected; `None` if it wants no standby.
pub fn condition(claim: &PersistentVolumeClaim) -> Option<&PersistentVolumeClaimCondition> {
    claim.status.as_ref()?.conditions.as_ref()?.iter().find(|condition| condition.type_ == PROTECTED)
}

/// Brings the claims' conditions up to date. A failure does not keep the other claims from theirs.
pub(super) async fn publish_conditions(context: &Context, world: &World) -> Result<()> {
    let mut outcome = Ok(());
    for volume in world.volumes.values() {
        outcome = outcome.and(publish_condition(context, world, volume).await);
    }
    outcome
}

async fn publish_condition(context: &Context, world: &World, volume: &Volume) -> Result<()> {
    let Some(claim) = context.bound(&volume.name).map(|bound| bound.claim) else { return Ok(()) };
    let old = condition(&claim);
    let wanted = protection(world, volume).map(|verdict| match verdict {
        Ok(host) => ("True", "StandbyReady", format!("the standby is on node {host}")),
        Err(why) => ("False", "Unprotected", shorten(&why)),
    });
    if old.and_then(|old| old.message.as_ref()) == wanted.as_ref().map(|(_, _, message)| message) {
        return Ok(());
    }
    let mut condition = json!({"type": PROTECTED, "$patch": "delete"});
    if let Some((status, reason, message)) = wanted {
        condition = json!({"type": PROTECTED, "status": status, "reason": reason, "message": message});
        if old.is_none_or(|old| old.status != status) {
            condition["lastTransitionTime"] = format!("{:.0}", world.now).into();
            // Every claim is unprotected until its first copy is complete.
            let kind =
                if status == "False" && old.is_some() { EventType::Warning } else { EventType::Normal };
            context.event(&volume.name, kind, reason, message);
        }
    }
    let claims =
        Api::<PersistentVolumeClaim>::namespaced(context.kube(), &claim.namespace().unwrap_or_default());
    let patch =
        Patch::Strategic(json!({"metadata": {"uid": claim.uid()}, "status": {"conditions": [condition]}}));
    let patched = claims.patch_status(&claim.name_any(), &PatchParams::default(), &patch).await;
    patched.map(drop).map_err(Error::api(format!("set a condition of the claim {}", volume.claim_name())))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value};

    use super::*;

    #[test]
    fn a_node_behind_nat_uses_its_tunnels_in_both_directions() {
        let node = |annotations: Value| -> Node {
            let status = json!({"addresses": [{"type": "InternalIP", "address": "fd00::2"}],
                "daemonEndpoints": {"kubeletEndpoint": {"Port": 10250}}});
            let spec = json!({"podCIDR": "10.244.2.0/24"});
            from_value(json!({"metadata": {"annotations": annotations}, "spec": spec, "status": status}))
                .unwrap()
        };
        let open = node(json!({}));
        let hidden = node(json!({meta::network::BEHIND_NAT: "true"}));
        let found =
            [(&open, &open), (&open, &hidden), (&hidden, &open)].map(|(from, to)| address(from, to).unwrap());
        assert_eq!(
            found.map(|address| address.to_string()),
            ["[fd00::2]:10250", "10.244.2.0:10250", "10.244.2.0:10250"]
        );
    }
}
