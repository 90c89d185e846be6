//! Reads the state of the local volumes from the API server and the kubelets, as the world of `volume_model`.
//!
//! Invariant: folders are listed before volumes, so each listed folder's volume or transition is known.

use std::{collections::BTreeMap, time::Duration};

use backup::REVISION_BUMP;
use futures::{StreamExt, stream};
use host_base::Result;
use jiff::Timestamp;
use k8s_openapi::api::{
    coordination::v1::Lease,
    core::v1::{Node, NodeCondition, PersistentVolume, PersistentVolumeClaim, Pod},
    storage::v1::StorageClass,
};
use kube::{Api, Client, ResourceExt};
use meta::rules::{
    fencing,
    local_volume::{Disk, Kind, is_unchecked},
    storage::{
        LOCAL_PROVISIONER, capacity, class_of_volume, has_claim_ref_to, has_foreign_kubelet, volume_name,
    },
};
use serde_json::Value;
use volume_model::{Claim, Site, Volume, World};

use super::{
    context::{list, updated},
    kept, kubelet,
    notes::{self, FAILOVER_AFTER},
    placement, pods,
};

const KUBELET_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for measuring a volume. A kubelet has to walk through a directory.
const USAGE_TIMEOUT: Duration = Duration::from_secs(15);
const CONCURRENCY: usize = 64;
const ZONE: &str = "topology.kubernetes.io/zone";
const DISK_PRESSURE: &str = "node.kubernetes.io/disk-pressure";
const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

/// A world, with the objects that it was read from.
pub struct Survey {
    pub world: World,
    /// All PersistentVolumes by name.
    pub objects: BTreeMap<String, PersistentVolume>,
    pub pods: Vec<Pod>,
    pub(super) nodes: Vec<Node>,
}

impl Survey {
    /// Reads all but pods and backups.
    pub async fn take(client: &Client) -> Result<Self> {
        Self::take_again(client, &BTreeMap::new(), &[]).await
    }

    /// As [`Self::take`]. `known` are the sites of the last survey, and the `skipped` ones among them stay as they are.
    pub(super) async fn take_again(
        client: &Client,
        known: &BTreeMap<String, Site>,
        skipped: &[String],
    ) -> Result<Self> {
        // All that is read from here on is of this history, or of a later one.
        let history_start = client::history_start();
        let leases = Api::<Lease>::namespaced(client.clone(), "kube-node-lease");
        let (nodes, leases) = tokio::try_join!(list(Api::<Node>::all(client.clone())), list(leases))?;
        let revision = number(leases.metadata.resource_version.clone());
        let stale_revision = revision.saturating_sub(REVISION_BUMP.unsigned_abs());
        let renewed: BTreeMap<_, _> =
            leases.iter().map(|lease| (lease.name_any(), number(lease.resource_version()))).collect();
        let is_confirmed =
            |node: &Node| renewed.get(&node.name_any()).is_some_and(|last| *last > stale_revision);
        let queried: Vec<&Node> = nodes.iter().filter(|node| !skipped.contains(&node.name_any())).collect();
        let queries: Vec<_> = queried.iter().map(|node| site(client, node, is_confirmed(node))).collect();
        let sites: Vec<Site> = stream::iter(queries).buffered(CONCURRENCY).collect().await;
        let mut sites: BTreeMap<_, _> = queried.into_iter().map(ResourceExt::name_any).zip(sites).collect();
        sites.extend(skipped.iter().map(|host| (host.clone(), known[host].clone())));

        let (objects, claims, classes) = tokio::try_join!(
            list(Api::<PersistentVolume>::all(client.clone())),
            list(Api::<PersistentVolumeClaim>::all(client.clone())),
            list(Api::<StorageClass>::all(client.clone())),
        )?;
        let claims: BTreeMap<_, _> = claims.iter().map(|claim| (full_name(claim), claim)).collect();
        let now = Timestamp::now();
        let mut volumes = BTreeMap::new();
        for object in &objects {
            let named = notes::claim_name(object).and_then(|name| claims.get(&name));
            let claim = named.and_then(|named| claim(named, object, &classes.items, &nodes.items));
            let claim =
                claim.map(|claim| Claim { is_unchecked: is_unchecked(object, history_start), ..claim });
            let Some(volume) = volume(object, claim) else { continue };
            let host = &volume.record.at.host;
            let since = if let Some(Site::Absent(since)) = known.get(host) { *since } else { now };
            sites.entry(host.clone()).or_insert(Site::Absent(since));
            volumes.insert(volume.name.clone(), volume);
        }
        Ok(Self {
            world: World {
                now,
                revision,
                stale_revision,
                history_start,
                volumes,
                sites,
                nodes: facts(&nodes.items, &leases.items),
                ..World::default()
            },
            objects: objects.into_iter().map(|object| (object.name_any(), object)).collect(),
            pods: Vec::new(),
            nodes: nodes.items,
        })
    }

    /// Measures these volumes, as far as their nodes answer.
    pub async fn add_usage(&mut self, client: &Client, names: Vec<String>) {
        let world = &self.world;
        let measure = async |name: String| {
            let at = Some(&world.volumes[&name].record.at).filter(|at| world.is_present(at))?;
            let usage = tokio::time::timeout(USAGE_TIMEOUT, kubelet::usage(client, at)).await.ok()?.ok()?;
            Some((name, usage.used))
        };
        let measured: Vec<_> = stream::iter(names).map(measure).buffered(CONCURRENCY).collect().await;
        self.world.used.extend(measured.into_iter().flatten());
    }

    /// Reads the pods that decide whether claims are protected by their standbys.
    pub async fn add_pods_of_standbys(&mut self, client: &Client) -> Result<()> {
        let volumes = self.world.volumes.values().filter(|volume| volume.wants_standby());
        let names: Vec<String> = volumes.map(|volume| volume.name.clone()).collect();
        if names.is_empty() { Ok(()) } else { self.add_pods(client, &names).await }
    }

    /// Reads the pods. Those that are tied to one of the volumes `to_place` get their obstacles.
    pub async fn add_pods(&mut self, client: &Client, to_place: &[String]) -> Result<()> {
        self.pods = list(Api::all(client.clone())).await?.into_iter().filter(pods::is_active).collect();
        self.world.pods = pods::users(self);
        let world = &self.world;
        let mut obstacles = BTreeMap::new();
        // The pods of other volumes stay where they are, and may have an anti-affinity to these.
        for volume in to_place.iter().filter_map(|name| world.claimed(name)) {
            let tied = world.group(volume).into_iter().flat_map(|member| world.pods_of(&member.name));
            let tied: Vec<&String> =
                tied.map(|pod| &pod.uid).filter(|uid| !obstacles.contains_key(*uid)).collect();
            obstacles.extend(pods::obstacles(self, &tied));
        }
        for pod in &mut self.world.pods {
            pod.obstacles = obstacles.remove(&pod.uid).unwrap_or_default();
        }
        Ok(())
    }

    /// Notes in the volumes where their pods may run. A failure does not keep the others from their notes.
    pub(super) async fn note_placements(&mut self, client: Client) -> Result<()> {
        let volumes = Api::all(client);
        let notes = self.due_notes();
        let writes: Vec<_> =
            notes.into_iter().map(|(object, patch)| updated(&volumes, object, patch)).collect();
        let written: Vec<_> = stream::iter(writes).buffered(CONCURRENCY).collect().await;
        let mut outcome = Ok(());
        for noted in written {
            outcome = outcome.and(noted.map(|object| self.take_noted(object)));
        }
        outcome
    }

    /// The volumes whose notes differ from the rules of their pods, with the merge patches.
    fn due_notes(&self) -> Vec<(&PersistentVolume, Value)> {
        let by_uid: BTreeMap<_, _> = self.pods.iter().map(|pod| (pod.metadata.uid.as_ref(), pod)).collect();
        let due = |name: &String| {
            let object = &self.objects[name];
            let users: Vec<&Pod> =
                self.world.pods_of(name).filter_map(|user| by_uid.get(&Some(&user.uid)).copied()).collect();
            Some((object, placement::patch(object, &users)?))
        };
        self.world.volumes.keys().filter_map(due).collect()
    }

    /// Takes the version of a volume that has its new note, so that the plan obeys it and no step conflicts with it.
    fn take_noted(&mut self, object: PersistentVolume) {
        let name = object.name_any();
        if let Some(claim) = self.world.volumes.get_mut(&name).and_then(|volume| volume.claim.as_mut()) {
            claim.last_excluded = placement::last_excluded(&object, &self.nodes);
        }
        self.objects.insert(name, object);
    }
}

fn facts(nodes: &[Node], leases: &[Lease]) -> BTreeMap<String, volume_model::Node> {
    let mut all: BTreeMap<String, volume_model::Node> = BTreeMap::new();
    for node in nodes {
        let facts = all.entry(node.name_any()).or_default();
        facts.zone = node.labels().get(ZONE).cloned();
        facts.is_foreign = has_foreign_kubelet(node);
        let taints = || node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
        facts.evicts = taints().any(|taint| taint.effect == "NoExecute" || taint.key == DISK_PRESSURE);
        facts.is_out_of_service = taints().any(|taint| taint.key == OUT_OF_SERVICE);
    }
    for lease in leases {
        let facts = all.entry(lease.name_any()).or_default();
        facts.renewed = lease.spec.as_ref().and_then(|spec| Some(spec.renew_time.as_ref()?.0));
        facts.fences_after = fencing::promise(&lease.metadata);
    }
    all
}

fn number(revision: Option<String>) -> u64 {
    revision.and_then(|text| text.parse().ok()).unwrap_or_default()
}

fn full_name(claim: &PersistentVolumeClaim) -> String {
    format!("{}/{}", claim.namespace().unwrap_or_default(), claim.name_any())
}

/// A node's condition Ready.
pub(super) fn readiness(node: &Node) -> Option<&NodeCondition> {
    node.status.as_ref()?.conditions.as_ref()?.iter().find(|condition| condition.type_ == "Ready")
}

/// `is_confirmed` means that the node has renewed its Lease since the store was last set back.
async fn site(client: &Client, node: &Node, is_confirmed: bool) -> Site {
    let since = |status: &str| {
        Some(readiness(node).filter(|ready| ready.status == status)?.last_transition_time.as_ref()?.0)
    };
    if let Some(since) = since("Unknown") {
        return Site::Silent(since);
    }
    if has_foreign_kubelet(node) {
        return Site::Unlisted("the node runs another kubelet than Trireme's".into());
    }
    if !is_confirmed {
        return Site::Unconfirmed;
    }
    let is_cordoned = node.spec.as_ref().is_some_and(|spec| spec.unschedulable == Some(true));
    match tokio::time::timeout(KUBELET_TIMEOUT, kubelet::inventory(client, &node.name_any())).await {
        Ok(Ok(inventory)) => Site::Up { ready_since: since("True"), is_cordoned, inventory },
        Ok(Err(error)) => Site::Unlisted(error.with_cause()),
        Err(_) => Site::Unlisted("its kubelet does not answer".into()),
    }
}

/// A local volume; `None` for one of another provisioner.
pub fn volume(object: &PersistentVolume, claim: Option<Claim>) -> Option<Volume> {
    Some(Volume {
        name: object.name_any(),
        created: object.creation_timestamp().map(|time| time.0).unwrap_or_default(),
        capacity: capacity(object).value().unsigned_abs(),
        claim,
        kept_for: kept::claim_of(object),
        record: notes::record(object)?,
    })
}

/// The claim, if it has this volume or is about to.
fn claim(
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
    classes: &[StorageClass],
    nodes: &[Node],
) -> Option<Claim> {
    if !has_claim_ref_to(volume, claim) || volume_name(claim).is_some_and(|name| name != volume.name_any()) {
        return None;
    }
    let class = classes.iter().find(|class| class.name_any() == class_of_volume(volume));
    let disk_with_images = Disk { space: Some(0), ..Disk::default() };
    // A volume whose class was removed or replaced keeps its kind.
    let kind = match class.filter(|class| class.provisioner == LOCAL_PROVISIONER) {
        Some(class) => Kind::for_new(class, disk_with_images),
        None => Kind::of(&notes::record(volume)?.at.folder),
    };
    let has_standby = notes::record(volume).is_some_and(|record| record.standby.is_some());
    let max_lag = notes::max_lag(claim, class, has_standby);
    Some(Claim {
        name: full_name(claim),
        is_ephemeral: notes::is_ephemeral(claim),
        is_terminating: claim.metadata.deletion_timestamp.is_some(),
        is_unused: notes::is_unused(volume, claim),
        is_unchecked: false,
        wants_directory: kind == Kind::Directory,
        // `trireme doctor` reports a wrong value.
        failover_after: notes::duration(claim, FAILOVER_AFTER).unwrap_or_default(),
        // A typing error deletes no standby, and leaves a failover to a person.
        max_lag: max_lag.clone().unwrap_or(has_standby.then_some(Duration::ZERO)),
        setting_error: max_lag.err(),
        last_excluded: placement::last_excluded(volume, nodes),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;
    use crate::example;

    #[test]
    fn a_survey_can_be_planned_with_after_its_notes_are_written() {
        let object = example::volume(json!({}));
        let nodes = vec![from_value(json!({"metadata": {"name": "w2"}})).unwrap()];
        let named = from_value(json!({"metadata": {"namespace": "shop", "name": "db", "uid": "u"}})).unwrap();
        let claimed = volume(&object, claim(&named, &object, &[], &nodes)).unwrap();
        let spec = json!({"nodeName": "w1", "nodeSelector": {"trusted": "yes"},
            "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "db"}}]});
        let pod = json!({"metadata": {"namespace": "shop", "name": "db-0", "uid": "p"}, "spec": spec});
        let mut survey = Survey {
            world: World { volumes: [("v".into(), claimed)].into(), ..World::default() },
            objects: [("v".into(), object)].into(),
            pods: vec![from_value(pod).unwrap()],
            nodes,
        };
        survey.world.pods = pods::users(&survey);
        let (_, mut patch) = survey.due_notes().pop().unwrap();
        let mut noted = example::volume(patch["metadata"]["annotations"].take());
        noted.metadata.resource_version = Some("2".into());
        survey.take_noted(noted.clone());
        assert_eq!(survey.objects["v"], noted);
        let excluded = &survey.world.volumes["v"].claim.as_ref().unwrap().last_excluded;
        assert_eq!(*excluded, Some(["w2".into()].into()));
        assert!(survey.due_notes().is_empty());
    }
}
