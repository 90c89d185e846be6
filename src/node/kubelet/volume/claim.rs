//! Resolves a pod's volume to its PersistentVolume, and checks that the pod may use it on this node. Pure.
//!
//! The claim and the volume must be bound to each other, so a pod never gets another claim's data.

use k8s_openapi::{
    api::core::v1::{
        CSIPersistentVolumeSource, HostPathVolumeSource, LocalVolumeSource, NFSVolumeSource, Node,
        PersistentVolume, PersistentVolumeClaim, Pod, Volume,
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use meta::rules::{
    placement::{matches_selector, on_node},
    storage::annotation,
};

use super::{failure, users};
use crate::Error;

/// The former place of a volume's `mountOptions`, which takes precedence over them.
const MOUNT_OPTIONS: &str = "volume.beta.kubernetes.io/mount-options";
/// The annotation with a supplemental group for the containers of the volume's pods.
const GROUP: &str = "pv.beta.kubernetes.io/gid";

/// The claim that a volume of a pod names.
#[derive(Debug, PartialEq)]
pub(super) struct Reference {
    /// The name of the pod's volume.
    volume: String,
    pub(super) name: String,
    pub(super) read_only: bool,
    /// Whether it is the claim of a generic ephemeral volume.
    is_ephemeral: bool,
    /// Whether a container uses it as a raw block device.
    pub(super) is_device: bool,
}

impl Reference {
    pub(super) fn new(pod: &Pod, volume: &Volume) -> Option<Self> {
        let is_device = users::is_device(pod, &volume.name);
        if let Some(source) = &volume.persistent_volume_claim {
            let (name, read_only) = (source.claim_name.clone(), source.read_only == Some(true));
            return Some(Self {
                volume: volume.name.clone(),
                name,
                read_only,
                is_ephemeral: false,
                is_device,
            });
        }
        volume.ephemeral.as_ref()?;
        let pod = pod.metadata.name.as_deref().unwrap_or_default();
        let name = format!("{pod}-{}", volume.name);
        Some(Self { volume: volume.name.clone(), name, read_only: false, is_ephemeral: true, is_device })
    }
}

/// The source of a persistent volume.
#[derive(Debug, PartialEq)]
pub(super) enum Source {
    HostPath(HostPathVolumeSource),
    Local(LocalVolumeSource),
    Nfs(NFSVolumeSource),
    Csi(Box<CSIPersistentVolumeSource>),
}

fn namespaced(metadata: &ObjectMeta) -> String {
    let part = |text: &Option<String>| text.clone().unwrap_or_default();
    format!("{}/{}", part(&metadata.namespace), part(&metadata.name))
}

/// The name of the volume that the claim is bound to. `started` is whether the pod already uses it: a claim that is
/// being deleted remains usable for such pods.
pub(super) fn volume_of<'a>(
    pod: &Pod,
    reference: &Reference,
    claim: &'a PersistentVolumeClaim,
    started: bool,
) -> Result<&'a str, String> {
    let name = namespaced(&claim.metadata);
    let mut owners = claim.metadata.owner_references.iter().flatten();
    let is_own =
        owners.any(|one| one.controller == Some(true) && Some(&one.uid) == pod.metadata.uid.as_ref());
    if reference.is_ephemeral && !is_own {
        let pod = namespaced(&pod.metadata);
        return Err(format!("PVC {name} was not created for pod {pod} (pod is not owner)"));
    }
    if claim.metadata.deletion_timestamp.is_some() && !started {
        return Err(format!("error processing PVC {name}: PVC is being deleted"));
    }
    let phase = claim.status.as_ref().and_then(|status| status.phase.as_deref());
    let volume = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref());
    // The phase is updated shortly after the binding.
    let is_bound =
        phase == Some("Bound") || (phase == Some("Pending") && meta::rules::storage::is_bound(claim));
    match volume.filter(|volume| !volume.is_empty() && is_bound) {
        Some(volume) => Ok(volume),
        None => Err(format!("error processing PVC {name}: PVC is not bound")),
    }
}

/// The volume's mount options.
pub(super) fn mount_options(volume: &PersistentVolume) -> Vec<String> {
    match annotation(&volume.metadata, MOUNT_OPTIONS) {
        Some(list) => {
            list.split(',').map(str::trim).filter(|one| !one.is_empty()).map(str::to_owned).collect()
        }
        None => volume.spec.iter().flat_map(|spec| spec.mount_options.iter().flatten()).cloned().collect(),
    }
}

/// The supplemental group that the volume gives to containers.
pub(super) fn group(volume: &PersistentVolume) -> Option<i64> {
    annotation(&volume.metadata, GROUP)?.parse().ok()
}

/// The volume's source, if it is bound to the claim and accessible from the node.
pub(super) fn source_of(
    reference: &Reference,
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
    node: &Node,
) -> Result<Source, Error> {
    let name = volume.metadata.name.as_deref().unwrap_or_default();
    let spec = volume.spec.clone().unwrap_or_default();
    let unusable = |text: String| Err(failure::unprocessed(&reference.volume, Error::Volume(text)));
    let refused = |check: &str, text: &str| Err(failure::of_step(check, name, Error::Volume(text.into())));
    let bound = spec.claim_ref.and_then(|claim| claim.uid);
    if bound.is_none() || bound != claim.metadata.uid {
        let (bound, claim) = (bound.unwrap_or_default(), claim.metadata.uid.as_deref().unwrap_or_default());
        return unusable(format!(
            "persistentvolume \"{name}\" is not bound to the claim: its spec.claimRef.uid is \"{bound}\", the claim's uid \"{claim}\""
        ));
    }
    let is_block = spec.volume_mode.as_deref() == Some("Block");
    if is_block != reference.is_device {
        let (mode, place) =
            if is_block { ("Block", "volumeMounts") } else { ("Filesystem", "volumeDevices") };
        return unusable(format!(
            "volume {} has volumeMode {mode}, but is specified in {place}",
            reference.volume
        ));
    }
    let required = spec.node_affinity.and_then(|affinity| affinity.required);
    if required
        .is_some_and(|required| !on_node(node, |name, labels| matches_selector(&required, name, labels)))
    {
        return refused("MountVolume.NodeAffinity check", "no matching NodeSelectorTerms");
    }
    match (spec.csi, spec.local, spec.nfs, spec.host_path) {
        (Some(csi), ..) => Ok(Source::Csi(Box::new(csi))),
        (_, Some(local), ..) => Ok(Source::Local(local)),
        _ if is_block => unusable(format!(
            "persistentvolume \"{name}\" has volumeMode Block, which its type does not support"
        )),
        (.., Some(nfs), _) => Ok(Source::Nfs(nfs)),
        (.., Some(path)) if mount_options(volume).is_empty() => Ok(Source::HostPath(path)),
        (.., Some(_)) => refused(
            "MountVolume.MountOptionSupport check",
            "mount options are not supported for this volume type",
        ),
        _ => Err(failure::no_plugin(&reference.volume, name)),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn claim(change: Value) -> PersistentVolumeClaim {
        let mut claim = json!({
            "metadata": {"name": "web-data", "namespace": "a", "uid": "c1"},
            "spec": {"volumeName": "pv1"}, "status": {"phase": "Bound"}});
        merge(&mut claim, &change);
        serde_json::from_value(claim).unwrap()
    }

    fn merge(value: &mut Value, change: &Value) {
        for (key, new) in change.as_object().unwrap() {
            if new.is_object() && value[key].is_object() {
                merge(&mut value[key], new)
            } else {
                value[key] = new.clone()
            }
        }
    }

    #[test]
    fn claims_of_pods() {
        let pod: Pod =
            serde_json::from_value(json!({"metadata": {"name": "web", "namespace": "a", "uid": "p1"}}))
                .unwrap();
        let of = |source: Value| {
            let mut volume = json!({"name": "data"});
            merge(&mut volume, &source);
            Reference::new(&pod, &serde_json::from_value(volume).unwrap())
        };
        let named = of(json!({"persistentVolumeClaim": {"claimName": "x", "readOnly": true}})).unwrap();
        assert_eq!((named.name.as_str(), named.read_only), ("x", true));
        let own = of(json!({"ephemeral": {"volumeClaimTemplate": {"spec": {}}}})).unwrap();
        assert_eq!((own.name.as_str(), own.read_only), ("web-data", false));
        assert_eq!(of(json!({"emptyDir": {}})), None);

        let check = |reference: &Reference, change: Value, started: bool, expect: Result<&str, &str>| {
            let claim = claim(change);
            let got = volume_of(&pod, reference, &claim, started);
            assert_eq!(got, expect.map_err(str::to_owned));
        };
        let owner =
            json!({"apiVersion": "v1", "kind": "Pod", "name": "web", "uid": "p1", "controller": true});
        let owned = json!({"metadata": {"ownerReferences": [owner]}});
        let deleted = json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}});
        let unbound = "error processing PVC a/web-data: PVC is not bound";
        check(&named, json!({}), false, Ok("pv1"));
        check(&named, json!({"status": {"phase": "Pending"}}), false, Err(unbound));
        check(&named, json!({"status": {"phase": "Lost"}}), true, Err(unbound));
        let completed = json!({"annotations": {"pv.kubernetes.io/bind-completed": "yes"}});
        check(&named, json!({"metadata": completed, "status": {"phase": "Pending"}}), false, Ok("pv1"));
        check(&named, json!({"spec": {"volumeName": ""}}), false, Err(unbound));
        check(&named, deleted.clone(), false, Err("error processing PVC a/web-data: PVC is being deleted"));
        check(&named, deleted, true, Ok("pv1"));
        check(&own, owned, false, Ok("pv1"));
        let stranger = "PVC a/web-data was not created for pod a/web (pod is not owner)";
        check(&own, json!({}), false, Err(stranger));
    }

    #[test]
    fn volumes_of_claims() {
        let node: Node =
            serde_json::from_value(json!({"metadata": {"name": "w1", "labels": {"zone": "a"}}})).unwrap();
        let pod = |devices: Value| {
            let container = json!({"name": "c", "volumeDevices": devices});
            let pod = json!({"metadata": {"name": "web"}, "spec": {"containers": [container]}});
            let volume = json!({"name": "data", "persistentVolumeClaim": {"claimName": "web-data"}});
            let pod: Pod = serde_json::from_value(pod).unwrap();
            Reference::new(&pod, &serde_json::from_value(volume).unwrap()).unwrap()
        };
        let reference = pod(json!([]));
        let check = |change: Value, expect: Result<Source, &str>| {
            let mut volume = json!({"metadata": {"name": "pv1"}, "spec": {"claimRef": {"uid": "c1"}}});
            merge(&mut volume["spec"], &change);
            let volume = serde_json::from_value(volume).unwrap();
            let got = source_of(&reference, &claim(json!({})), &volume, &node);
            match (got.map_err(|error| error.chain()), expect) {
                (Err(got), Err(expect)) => assert!(got.contains(expect), "{got}"),
                (got, expect) => assert_eq!(got.as_ref().ok(), expect.as_ref().ok(), "{got:?}"),
            }
        };
        let zone = |zone: &str| {
            let terms = json!([{"matchExpressions": [{"key": "zone", "operator": "In", "values": [zone]}]}]);
            json!({"local": {"path": "/srv"}, "nodeAffinity": {"required": {"nodeSelectorTerms": terms}}})
        };
        let at = |path: &str| Source::Local(LocalVolumeSource { path: path.into(), fs_type: None });
        check(zone("a"), Ok(at("/srv")));
        let elsewhere =
            "MountVolume.NodeAffinity check failed for volume \"pv1\" : no matching NodeSelectorTerms";
        check(zone("b"), Err(elsewhere));
        let local = json!({"path": "/srv"});
        check(json!({"local": local, "claimRef": {"uid": "c2"}}), Err("\"c2\", the claim's uid \"c1\""));
        check(json!({"local": local, "claimRef": null}), Err("is not bound to the claim"));
        check(
            json!({"local": local, "volumeMode": "Block"}),
            Err("has volumeMode Block, but is specified in volumeMounts"),
        );
        check(json!({"local": local, "mountOptions": ["noexec"]}), Ok(at("/srv")));
        check(json!({"hostPath": local, "mountOptions": ["noexec"]}), Err("mount options are not supported"));
        check(json!({"rbd": {"image": "i", "monitors": []}}), Err("no volume plugin matched"));
        let csi =
            CSIPersistentVolumeSource { driver: "d".into(), volume_handle: "h".into(), ..Default::default() };
        let source = json!({"csi": {"driver": "d", "volumeHandle": "h"}, "mountOptions": ["noexec"]});
        check(source, Ok(Source::Csi(Box::new(csi))));
        let nfs = NFSVolumeSource { path: "/e".into(), server: "s".into(), read_only: None };
        check(json!({"nfs": {"path": "/e", "server": "s"}}), Ok(Source::Nfs(nfs)));
        let path = HostPathVolumeSource { path: "/srv".into(), type_: Some("Directory".into()) };
        check(json!({"hostPath": {"path": "/srv", "type": "Directory"}}), Ok(Source::HostPath(path)));
        let device = pod(json!([{"name": "data", "devicePath": "/dev/x"}]));
        let volume = json!({"spec": {"claimRef": {"uid": "c1"}, "local": local}});
        let volume = serde_json::from_value(volume).unwrap();
        let refused = source_of(&device, &claim(json!({})), &volume, &node).unwrap_err().chain();
        assert!(
            refused.ends_with(
                "=[data]: volume data has volumeMode Filesystem, but is specified in volumeDevices"
            )
        );
        let block = |source: Value| {
            let mut spec = json!({"claimRef": {"uid": "c1"}, "volumeMode": "Block"});
            merge(&mut spec, &source);
            let volume = serde_json::from_value(json!({"spec": spec})).unwrap();
            source_of(&device, &claim(json!({})), &volume, &node).map_err(|error| error.chain())
        };
        assert_eq!(block(json!({"local": {"path": "/dev/sdb"}})), Ok(at("/dev/sdb")));
        assert!(block(json!({"hostPath": {"path": "/srv"}})).unwrap_err().contains("type does not support"));
    }

    #[test]
    fn annotations_of_volumes() {
        for (annotations, options, gid) in [
            (json!({}), "soft", None),
            (json!({MOUNT_OPTIONS: "vers=4, hard", GROUP: "1234"}), "vers=4 hard", Some(1234)),
            (json!({GROUP: "staff"}), "soft", None),
        ] {
            let volume =
                json!({"metadata": {"annotations": annotations}, "spec": {"mountOptions": ["soft"]}});
            let volume = serde_json::from_value(volume).unwrap();
            assert_eq!((mount_options(&volume).join(" ").as_str(), group(&volume)), (options, gid));
        }
    }
}
