//! The claims of a restored cluster whose local volumes lack their data. On a fresh host, those that have a backup are
//! handed to the volume manager. A claim that was deleted after the restored time gets its folder back if its node keeps it.

use std::{collections::BTreeSet, path::Path, time::Duration};

use futures::{StreamExt, stream};
use k8s_openapi::api::core::v1::{Node, PersistentVolume};
use kube::{
    Api, Client, ResourceExt,
    api::{ListParams, Patch, PatchParams},
};
use meta::rules::{local_volume::Location, storage::LOCAL_VOLUMES};
use serde_json::json;

use crate::{
    Error, Result,
    cluster::volumes::{Directory, take_back},
    volumes::notes::{self, LastBackup, RESTORE_IF_LOST},
};

/// The timeout for querying the kubelets of other nodes.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
const CONCURRENCY: usize = 64;

/// A bound local volume.
#[derive(Clone, Debug, Eq, PartialEq)]
struct Volume {
    at: Location,
    /// `NAMESPACE/NAME` of its claim.
    claim: String,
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
    /// The volume has a backup, which is restored if the data are lost.
    BackedUp,
}

/// The part of the final message about volumes. `own` is this host's name. Unless it `is_fresh`, the
/// former masters are expected back, with newer data than any backup.
pub(super) async fn report(client: &Client, own: &str, is_fresh: bool) -> Result<String> {
    let (volumes, nodes) = (Api::<PersistentVolume>::all(client.clone()), Api::<Node>::all(client.clone()));
    let volumes = volumes.list(&ListParams::default()).await.map_err(Error::api("list the volumes"))?;
    let nodes = nodes.list_metadata(&ListParams::default()).await.map_err(Error::api("list the nodes"))?;
    let nodes: BTreeSet<String> = nodes.iter().map(ResourceExt::name_any).collect();
    let deadline = tokio::time::Instant::now() + QUERY_TIMEOUT;
    let inspect = async |(object, volume): (&PersistentVolume, Volume)| {
        let is_here = Path::new(LOCAL_VOLUMES).join(&volume.at.folder).is_dir();
        let state = match (volume.at.host == own, is_here) {
            (true, true) => State::Present,
            (is_own, _) if is_own || nodes.contains(&volume.at.host) => {
                let answer = tokio::time::timeout_at(deadline, query(client, &volume.at)).await;
                answer.ok().flatten().unwrap_or(if is_own { State::Missing } else { State::Unknown })
            }
            (_, true) => State::Renamed,
            (_, false) => State::WithoutNode,
        };
        let may_be_lost =
            is_fresh && !matches!(state, State::Present | State::Renamed) && LastBackup::of(object).is_some();
        let mark = Patch::Merge(notes::annotations(&json!({RESTORE_IF_LOST: "true"})));
        let api = Api::<PersistentVolume>::all(client.clone());
        let is_marked =
            may_be_lost && api.patch(&object.name_any(), &PatchParams::default(), &mark).await.is_ok();
        (volume, if is_marked { State::BackedUp } else { state })
    };
    let found = stream::iter(volumes.iter().filter_map(|object| Some((object, local(object)?))))
        .map(inspect)
        .buffered(CONCURRENCY);
    Ok(describe(&found.collect::<Vec<_>>().await))
}

/// Queries the kubelet of a volume's node, which takes back the data if it keeps them.
async fn query(client: &Client, at: &Location) -> Option<State> {
    match take_back(client, at).await.ok()? {
        Directory::Present => Some(State::Present),
        Directory::Kept | Directory::Missing | Directory::NotMounted => Some(State::Missing),
    }
}

fn local(volume: &PersistentVolume) -> Option<Volume> {
    let is_bound = volume.status.as_ref()?.phase.as_deref() == Some("Bound");
    let claim = volume.spec.as_ref().filter(|_| is_bound)?.claim_ref.as_ref()?;
    let claim = format!("{}/{}", claim.namespace.as_ref()?, claim.name.as_ref()?);
    Some(Volume { at: Location::of(volume)?, claim: claim.escape_debug().to_string() })
}

/// The heading of the claims in each state.
const HEADINGS: [(State, &str); 5] = [
    (
        State::BackedUp,
        "These claims are restored from their last backups if their data are lost; kubectl describe pvc shows the \
         progress. One whose node is not ready waits until that host joins again, or until you run trireme remove for it:",
    ),
    (
        State::Missing,
        "The directories of these claims are missing, and their pods wait. Mount their disk, copy the data back, or run \
         trireme volume restore. To start a plain directory empty, create it with mkdir -p -m 777:",
    ),
    (
        State::WithoutNode,
        "These claims have their data on a former master, and their pods wait until it joins again under the same \
         name. If its disk is lost, run trireme volume restore, or delete the claim and create it again:",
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
        let line = |(Volume { at, claim }, _): &(Volume, State)| {
            format!("  {claim}: {LOCAL_VOLUMES}/{} on {}\n", at.folder, at.host)
        };
        let lines: String = volumes.iter().filter(|(_, state)| *state == wanted).map(line).collect();
        (!lines.is_empty()).then(|| format!("\n{heading}\n{lines}"))
    };
    HEADINGS.into_iter().filter_map(section).collect()
}

#[cfg(test)]
mod tests {
    use meta::rules::storage::{HOSTNAME, LOCAL_PROVISIONER, PROVISIONED_BY};

    use super::*;

    fn volume(provisioner: &str, phase: &str) -> Option<Volume> {
        let rule = json!({"key": HOSTNAME, "operator": "In", "values": ["m1"]});
        let volume = json!({
            "metadata": {"name": "pvc-1", "annotations": {PROVISIONED_BY: provisioner}},
            "spec": {
                "local": {"path": format!("{LOCAL_VOLUMES}/pvc-1")},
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
