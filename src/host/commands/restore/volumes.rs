//! The claims of a restored cluster whose local volumes lack their data. Backups do not include volumes, so a claim
//! that was deleted after the restored time comes back without its directory, unless its node still keeps that.

use std::{collections::BTreeSet, path::Path, time::Duration};

use futures::{StreamExt, stream};
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use kube::{Api, Client, ResourceExt, api::ListParams};
use meta::rules::storage::{HOSTNAME, LOCAL_PROVISIONER, LOCAL_VOLUMES, PROVISIONED_BY};

use crate::{
    Error, Result,
    cluster::volumes::{Directory, take_back},
};

/// The timeout for querying the kubelets of other nodes.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
const CONCURRENCY: usize = 64;

/// A bound local volume.
#[derive(Clone, Debug, Eq, PartialEq)]
struct Volume {
    name: String,
    /// `NAMESPACE/NAME` of its claim.
    claim: String,
    node: String,
}

/// The state of a volume's directory.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum State {
    Present,
    Missing,
    /// The volume's node is not in the cluster.
    WithoutNode,
    /// The directory is on this host, and the volume names another node.
    Renamed,
    /// The node's kubelet has not answered.
    Unknown,
}

/// The part of the final message about volumes. `own` is this host's name.
pub(super) async fn report(client: &Client, own: &str) -> Result<String> {
    let (volumes, nodes) = (Api::<PersistentVolume>::all(client.clone()), Api::<Node>::all(client.clone()));
    let volumes = volumes.list(&ListParams::default()).await.map_err(Error::api("list the volumes"))?;
    let nodes = nodes.list_metadata(&ListParams::default()).await.map_err(Error::api("list the nodes"))?;
    let nodes: BTreeSet<String> = nodes.iter().map(ResourceExt::name_any).collect();
    let deadline = tokio::time::Instant::now() + QUERY_TIMEOUT;
    let inspect = async |volume: Volume| {
        let is_here = Path::new(LOCAL_VOLUMES).join(&volume.name).is_dir();
        let state = match (volume.node == own, is_here) {
            (true, true) => State::Present,
            (is_own, _) if is_own || nodes.contains(&volume.node) => {
                let answer = tokio::time::timeout_at(deadline, query(client, &volume)).await;
                answer.ok().flatten().unwrap_or(if is_own { State::Missing } else { State::Unknown })
            }
            (_, true) => State::Renamed,
            (_, false) => State::WithoutNode,
        };
        (volume, state)
    };
    let found = stream::iter(volumes.iter().filter_map(local)).map(inspect).buffered(CONCURRENCY);
    Ok(describe(&found.collect::<Vec<_>>().await))
}

/// Queries the kubelet of a volume's node, which takes back the data if it keeps them.
async fn query(client: &Client, Volume { name, node, .. }: &Volume) -> Option<State> {
    match take_back(client, node, name).await.ok()? {
        Directory::Present => Some(State::Present),
        Directory::Kept | Directory::Missing | Directory::NotMounted => Some(State::Missing),
    }
}

fn local(volume: &PersistentVolume) -> Option<Volume> {
    let is_ours = volume.annotations().get(PROVISIONED_BY)? == LOCAL_PROVISIONER;
    let is_bound = volume.status.as_ref()?.phase.as_deref() == Some("Bound");
    let spec = volume.spec.as_ref().filter(|_| is_ours && is_bound)?;
    let terms = &spec.node_affinity.as_ref()?.required.as_ref()?.node_selector_terms;
    let mut rules = terms.iter().flat_map(|term| term.match_expressions.iter().flatten());
    let node = rules.find(|rule| rule.key == HOSTNAME)?.values.as_ref()?.first()?;
    let claim = spec.claim_ref.as_ref()?;
    let claim = format!("{}/{}", claim.namespace.as_ref()?, claim.name.as_ref()?);
    Some(Volume {
        name: volume.name_any(),
        claim: claim.escape_debug().to_string(),
        node: node.escape_debug().to_string(),
    })
}

/// The heading of the claims in each state.
const HEADINGS: [(State, &str); 4] = [
    (
        State::Missing,
        "The directories of these claims are missing, and their pods wait. Mount their disk or copy the data back. \
         To start one empty, create its directory with mkdir -p -m 777:",
    ),
    (
        State::WithoutNode,
        "These claims have their data on a former master, and their pods wait until it joins again under the same \
         name. If its disk is lost, delete the claim and create it again:",
    ),
    (
        State::Renamed,
        "These claims have their data on this host, but under its former name, and their pods wait. Restore again \
         with that --name:",
    ),
    (
        State::Unknown,
        "These claims could not be checked, because their nodes have not answered. One that was deleted after the \
         restored time may have no directory: its pod then waits, and kubectl describe pod says what to do:",
    ),
];

fn describe(volumes: &[(Volume, State)]) -> String {
    let section = |(wanted, heading): (State, &str)| {
        let line = |(Volume { name, claim, node }, _): &(Volume, State)| {
            format!("  {claim}: {LOCAL_VOLUMES}/{name} on {node}\n")
        };
        let lines: String = volumes.iter().filter(|(_, state)| *state == wanted).map(line).collect();
        (!lines.is_empty()).then(|| format!("\n{heading}\n{lines}"))
    };
    HEADINGS.into_iter().filter_map(section).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn volume(provisioner: &str, phase: &str) -> Option<Volume> {
        let rule = json!({"key": HOSTNAME, "operator": "In", "values": ["m1"]});
        let volume = json!({
            "metadata": {"name": "pvc-1", "annotations": {PROVISIONED_BY: provisioner}},
            "spec": {
                "claimRef": {"namespace": "shop", "name": "data"},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [rule]}]}},
            },
            "status": {"phase": phase},
        });
        local(&serde_json::from_value(volume).unwrap())
    }

    #[test]
    fn only_bound_local_volumes_without_their_data_are_listed() {
        assert_eq!((volume("csi.example.com", "Bound"), volume(LOCAL_PROVISIONER, "Released")), (None, None));
        let text = |state| describe(&[(volume(LOCAL_PROVISIONER, "Bound").unwrap(), state)]);
        assert_eq!(text(State::Present), "");
        assert!(
            text(State::Missing).ends_with("\n  shop/data: /var/lib/kubelet/local-volumes/pvc-1 on m1\n")
        );
        for state in [State::WithoutNode, State::Renamed, State::Unknown] {
            assert!(text(state).contains("shop/data") && !text(state).contains("are missing"), "{state:?}");
        }
    }
}
