//! VolumeSnapshots of local volumes. A snapshot is a copy in a folder of its own, on the volume's node. Those of other
//! drivers are left alone.
//!
//! Invariants:
//! - The VolumeSnapshotContent exists before the folder, and until the folder is deleted.
//! - Only a content's own VolumeSnapshot gets its data.
//! - A claim's deletion waits until its snapshots are taken.

use std::{sync::Arc, time::Duration};

use client::{EventType, reference};
use host_base::{Error, Result};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, ResourceQuota};
use kube::{
    Api, Resource, ResourceExt,
    api::{DeleteParams, ListParams, Patch, PatchParams},
};
use meta::{
    quantity::Quantity,
    rules::{
        local_volume::{Kind, Location, image_bytes},
        storage::{LOCAL_PROVISIONER, annotation, capacity, class_of_volume, digest, volume_name},
    },
};
use serde_json::{Value, json};
use tokio::sync::Mutex;

use super::{
    context::{Context, Object, get, update},
    kubelet,
    notes::{self, MAX_SIZE, RESTORE_SIZE, STORAGE_CLASS},
    snapshot_api::{Class, Content, ContentSource, ContentSpec, Snapshot},
    snapshot_quota::{self, Charge},
};

const FINALIZER: &str = "trireme.io/snapshot-data";
/// The snapshot controller adds this to every content, and leaves its removal to the driver.
const CONTROLLER_FINALIZER: &str = "snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection";
/// The finalizer of a claim of which a snapshot is being taken.
const SOURCE_FINALIZER: &str = "trireme.io/snapshot-source";
const DEFAULT_CLASS: &str = "snapshot.storage.kubernetes.io/is-default-class";
/// How often a snapshot is looked at whose claim is not bound, or does not exist.
const CLAIM_INTERVAL: Duration = Duration::from_secs(5);

/// Keeps two snapshots from getting the same part of a quota.
static ADMISSION: Mutex<()> = Mutex::const_new(());

#[derive(Clone, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub(super) enum Job {
    Snapshot { namespace: String, name: String },
    Content(String),
    Source { namespace: String, claim: String },
}

/// Returns when the job is due again. A node keeps the data of a deleted snapshot for `keep`.
pub(super) async fn perform(context: Arc<Context>, job: Job, keep: Duration) -> Result<Option<Duration>> {
    match job {
        Job::Snapshot { namespace, name } => reconcile(&context, &namespace, &name).await,
        Job::Content(name) => reconcile_content(&context, &name, keep).await.map(|()| None),
        Job::Source { namespace, claim } => hold_source(&context, &namespace, &claim).await.map(|()| None),
    }
}

/// Whether a claim is kept for a snapshot.
pub(super) fn is_held(claim: &PersistentVolumeClaim) -> bool {
    claim.finalizers().iter().any(|name| name == SOURCE_FINALIZER)
}

/// Keeps a claim with a local volume for as long as one of its snapshots is not ready.
async fn hold_source(context: &Context, namespace: &str, name: &str) -> Result<()> {
    let claims = Api::<PersistentVolumeClaim>::namespaced(context.kube(), namespace);
    let Some(claim) = get(&claims, name).await? else { return Ok(()) };
    let is_waiting = |snapshot: &Snapshot| {
        let source = snapshot.spec.source.persistent_volume_claim_name.as_deref();
        source == Some(name) && snapshot.metadata.deletion_timestamp.is_none() && !is_ready(&snapshot.status)
    };
    let is_local = volume_name(&claim).and_then(|volume| context.bound(volume)).is_some();
    let may_hold = is_local && (is_held(&claim) || claim.metadata.deletion_timestamp.is_none());
    let snapshots = list(&Api::<Snapshot>::namespaced(context.kube(), namespace)).await?.unwrap_or_default();
    if may_hold && snapshots.iter().any(is_waiting) {
        add_finalizer(&claims, &claim, SOURCE_FINALIZER).await
    } else {
        remove_finalizers(&claims, &claim, &[SOURCE_FINALIZER]).await
    }
}

/// Gives each of these folders a retained content if it has none, as after the store was set back. Only an
/// administrator can use it, because the snapshot's namespace is unknown.
pub(super) async fn keep_found(context: &Context, folders: &[Location]) -> Result<()> {
    let Some(contents) = list(&Api::<Content>::all(context.kube())).await? else { return Ok(()) };
    let known: Vec<Location> = contents.iter().filter_map(location).collect();
    for at in folders.iter().filter(|at| !known.contains(at)) {
        // The folder may have been deleted with its content since it was listed.
        if kubelet::exists(&context.kube(), at).await? {
            let name = format!("snapcontent-found-{:.16}", digest(at.to_string()));
            let spec = json!({"driver": LOCAL_PROVISIONER, "deletionPolicy": "Retain", "source": {"snapshotHandle": at},
                "volumeSnapshotRef": {"namespace": "kube-system", "name": name}});
            create(context, &json!({"name": name}), &spec).await?;
        }
    }
    Ok(())
}

/// The objects of a kind; `None` if the cluster lacks its definition.
async fn list<K: Object>(api: &Api<K>) -> Result<Option<Vec<K>>> {
    match api.list(&ListParams::default()).await {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(None),
        listed => listed.map(|list| Some(list.items)).map_err(Error::api("list the objects of snapshots")),
    }
}

/// The name of the content that a snapshot has or will get.
pub(super) fn content_name(snapshot: &Snapshot) -> String {
    let named = snapshot.spec.source.volume_snapshot_content_name.clone();
    named.unwrap_or_else(|| format!("snapcontent-{}", snapshot.uid().unwrap_or_default()))
}

fn belongs_to(content: &Content, snapshot: &Snapshot) -> bool {
    let owner = &content.spec.volume_snapshot_ref;
    content.spec.driver == LOCAL_PROVISIONER
        && (&owner.namespace, &owner.name) == (&snapshot.metadata.namespace, &snapshot.metadata.name)
        && owner.uid.as_ref().is_none_or(|uid| Some(uid) == snapshot.metadata.uid.as_ref())
}

/// The folder that a content has or will get.
fn location(content: &Content) -> Option<Location> {
    let ContentSource { volume_handle, snapshot_handle } = &content.spec.source;
    let handle = snapshot_handle.clone().or_else(|| {
        let source = Location::parse(volume_handle.as_deref()?)?;
        Some(Location { folder: Kind::Snapshot.folder(&content.name_any()), ..source }.to_string())
    });
    Location::parse(&handle?).filter(|at| Kind::of(&at.folder) == Kind::Snapshot)
}

fn is_ready(status: &Value) -> bool {
    status["readyToUse"] == true
}

/// The folder of a snapshot that is ready, and the size of its volume.
pub(super) async fn folder(context: &Context, namespace: &str, name: &str) -> Result<(Location, Quantity)> {
    let refused = |why: &str| Error::Refused(format!("the VolumeSnapshot {name} {why}"));
    let snapshot = get(&Api::<Snapshot>::namespaced(context.kube(), namespace), name)
        .await?
        .ok_or_else(|| refused("does not exist"))?;
    let content = get(&Api::<Content>::all(context.kube()), &content_name(&snapshot)).await?;
    let content = content.filter(|content| belongs_to(content, &snapshot) && is_ready(&content.status));
    let found = content.and_then(|content| {
        Some((location(&content)?, content.status["restoreSize"].as_i64().unwrap_or_default()))
    });
    found
        .map(|(at, size)| (at, Quantity::from_bytes(size)))
        .ok_or_else(|| refused("is not ready, or not of a local volume"))
}

/// Gives a snapshot its content, and shows the content's status.
async fn reconcile(context: &Context, namespace: &str, name: &str) -> Result<Option<Duration>> {
    let (snapshots, contents) =
        (Api::<Snapshot>::namespaced(context.kube(), namespace), Api::<Content>::all(context.kube()));
    let Some(snapshot) = get(&snapshots, name).await?.filter(|one| one.metadata.deletion_timestamp.is_none())
    else {
        return Ok(None);
    };
    let content_name = content_name(&snapshot);
    let content = get(&contents, &content_name).await?;
    let class = content.as_ref().and_then(|content| class_patch(&snapshot, content));
    let status = match content {
        Some(content) if belongs_to(&content, &snapshot) => {
            if content.spec.volume_snapshot_ref.uid.is_none() {
                update(&contents, &content, json!({"spec": {"volumeSnapshotRef": {"uid": snapshot.uid()}}}))
                    .await?;
            }
            let has = &content.status;
            let time =
                has["creationTime"].as_i64().and_then(|nanos| Timestamp::from_nanosecond(nanos.into()).ok());
            json!({
                "boundVolumeSnapshotContentName": content_name,
                "readyToUse": is_ready(has),
                "creationTime": time.map(|time| format!("{time:.0}")),
                "restoreSize": has["restoreSize"].as_i64().map(|bytes| Quantity::from_bytes(bytes).to_string()),
                "error": has["error"],
            })
        }
        Some(_) => return Ok(None),
        // A second content would be another snapshot under the same name.
        None if snapshot.status["boundVolumeSnapshotContentName"].is_string() => return Ok(None),
        None => match create_content(context, &snapshot).await {
            Err(error) => {
                context.recorder.event(
                    &reference(&snapshot),
                    EventType::Warning,
                    "SnapshotContentCreationFailed",
                    error.with_cause(),
                );
                set_status(&snapshots, &snapshot, &snapshot.status, failure(&error)).await?;
                return Err(error);
            }
            again => return again,
        },
    };
    set_status(&snapshots, &snapshot, &snapshot.status, status).await?;
    if let Some(patch) = class {
        let patched = snapshots.patch(name, &PatchParams::default(), &Patch::Merge(patch)).await;
        patched.map_err(Error::api(format!("set the class of {name}")))?;
    }
    Ok(None)
}

/// The patch that names the default class in a snapshot. The snapshot controller finds a default only for CSI volumes,
/// and reports an error for as long as the name is missing.
fn class_patch(snapshot: &Snapshot, content: &Content) -> Option<Value> {
    let (spec, class) = (&snapshot.spec, content.spec.volume_snapshot_class_name.as_ref()?);
    (spec.volume_snapshot_class_name.is_none() && spec.source.persistent_volume_claim_name.is_some())
        .then(|| json!({"metadata": {"uid": snapshot.uid()}, "spec": {"volumeSnapshotClassName": class}}))
}

async fn create_content(context: &Context, snapshot: &Snapshot) -> Result<Option<Duration>> {
    let Some(name) = &snapshot.spec.source.persistent_volume_claim_name else { return Ok(None) };
    let claim = context.claims.get(&snapshot.namespace().unwrap_or_default(), name);
    let Some(volume) = claim.as_deref().and_then(volume_name) else { return Ok(Some(CLAIM_INTERVAL)) };
    let Some(bound) = context.bound(volume).filter(|bound| Some(&bound.claim) == claim.as_ref()) else {
        return Ok(None);
    };
    if !notes::has_data(&bound.volume, &bound.claim) {
        return Ok(Some(CLAIM_INTERVAL));
    }
    let classes = list(&Api::<Class>::all(context.kube())).await?.unwrap_or_default();
    let class = choose_class(&classes, snapshot.spec.volume_snapshot_class_name.as_deref())?;
    let spec = ContentSpec {
        driver: LOCAL_PROVISIONER.into(),
        deletion_policy: class.deletion_policy.clone(),
        source: ContentSource { volume_handle: Some(bound.at.to_string()), snapshot_handle: None },
        volume_snapshot_class_name: class.metadata.name.clone(),
        volume_snapshot_ref: reference(snapshot),
    };
    let _turn = ADMISSION.lock().await;
    let annotations = admit(context, &snapshot.namespace().unwrap_or_default(), &bound.volume).await?;
    let metadata =
        json!({"name": content_name(snapshot), "finalizers": [FINALIZER], "annotations": annotations});
    create(context, &metadata, &json!(spec)).await.map(|()| None)
}

/// Checks that a namespace may have another snapshot of this volume, and returns the annotations of its content.
async fn admit(context: &Context, namespace: &str, volume: &PersistentVolume) -> Result<Value> {
    let quotas =
        list(&Api::<ResourceQuota>::namespaced(context.kube(), namespace)).await?.unwrap_or_default();
    let contents = list(&Api::<Content>::all(context.kube())).await?.unwrap_or_default();
    let new = Charge { bytes: capacity(volume).value(), class: class_of_volume(volume) };
    let is_own = |content: &&Content| {
        content.spec.driver == LOCAL_PROVISIONER
            && content.spec.volume_snapshot_ref.namespace.as_deref() == Some(namespace)
    };
    let existing = contents.iter().filter(is_own).map(|content| Charge {
        bytes: size(content, RESTORE_SIZE).unwrap_or_default(),
        // A content may name no class.
        class: annotation(&content.metadata, STORAGE_CLASS).unwrap_or(new.class),
    });
    let mut annotations = json!({RESTORE_SIZE: new.bytes.to_string(), STORAGE_CLASS: new.class});
    if snapshot_quota::admit(&quotas, &Vec::from_iter(existing), new).map_err(Error::Refused)? {
        annotations[MAX_SIZE] = image_bytes(capacity(volume)).saturating_mul(2).to_string().into();
    }
    Ok(annotations)
}

fn size(content: &Content, key: &str) -> Option<i64> {
    annotation(&content.metadata, key)?.parse().ok()
}

async fn create(context: &Context, metadata: &Value, spec: &Value) -> Result<()> {
    let content = json!({"apiVersion": Content::api_version(&()), "kind": Content::kind(&()), "metadata": metadata, "spec": spec});
    let request = kube::core::Request::new(Content::url_path(&(), None))
        .create(&kube::api::PostParams::default(), content.to_string().into());
    let created = context.kube().request_text(request.map_err(Error::api("build a request"))?).await;
    created.map(drop).map_err(Error::api("create the VolumeSnapshotContent"))
}

/// The class with this name, or else the default one for local volumes.
fn choose_class<'a>(classes: &'a [Class], name: Option<&str>) -> Result<&'a Class> {
    let is_wanted = |class: &Class| match name {
        Some(name) => class.name_any() == name,
        None => annotation(&class.metadata, DEFAULT_CLASS) == Some("true"),
    };
    classes.iter().find(|class| class.driver == LOCAL_PROVISIONER && is_wanted(class)).ok_or_else(|| {
        let which = name.map_or_else(|| "default VolumeSnapshotClass".into(), |name| format!("VolumeSnapshotClass {name}"));
        Error::Refused(format!(
            "there is no {which} with the driver {LOCAL_PROVISIONER}: run trireme volume enable-snapshots on a master, which \
             creates the class local"
        ))
    })
}

/// Takes the snapshot of a content, or deletes it. Its node keeps deleted data for `keep`.
async fn reconcile_content(context: &Context, name: &str, keep: Duration) -> Result<()> {
    let contents = Api::<Content>::all(context.kube());
    let Some(content) =
        get(&contents, name).await?.filter(|content| content.spec.driver == LOCAL_PROVISIONER)
    else {
        return Ok(());
    };
    let (deletes_data, is_deleted) =
        (content.spec.deletion_policy == "Delete", content.metadata.deletion_timestamp.is_some());
    if is_deleted
        && let Some(at) = location(&content).filter(|_| deletes_data)
        && get(&Api::<Node>::all(context.kube()), &at.host).await?.is_some()
    {
        kubelet::delete(&context.kube(), &at, keep).await?;
    }
    if is_deleted {
        return remove_finalizers(&contents, &content, &[FINALIZER, CONTROLLER_FINALIZER]).await;
    }
    add_finalizer(&contents, &content, FINALIZER).await?;
    if is_orphan(context, &content).await? {
        if deletes_data {
            contents
                .delete(name, &DeleteParams::default())
                .await
                .map_err(Error::api(format!("delete {name}")))?;
        }
        return Ok(());
    }
    if is_ready(&content.status) {
        return Ok(());
    }
    let taken = take(context, &content).await;
    set_status(&contents, &content, &content.status, taken.as_ref().map_or_else(failure, Value::clone))
        .await?;
    taken.map(drop)
}

/// Whether the content's VolumeSnapshot was deleted.
async fn is_orphan(context: &Context, content: &Content) -> Result<bool> {
    let owner = &content.spec.volume_snapshot_ref;
    let (Some(namespace), Some(name), Some(_)) = (&owner.namespace, &owner.name, &owner.uid) else {
        return Ok(false);
    };
    let snapshot = get(&Api::<Snapshot>::namespaced(context.kube(), namespace), name).await?;
    Ok(!snapshot.is_some_and(|snapshot| belongs_to(content, &snapshot)))
}

/// Makes sure that the content's folder exists, and returns the content's status.
async fn take(context: &Context, content: &Content) -> Result<Value> {
    let at =
        location(content).ok_or_else(|| Error::Refused("the handle must be NODE/NAME.snapshot".into()))?;
    let time = Timestamp::now();
    let limit = size(content, MAX_SIZE).unwrap_or_default().unsigned_abs();
    match content.spec.source.volume_handle.as_deref().and_then(Location::parse) {
        Some(from) => context.copy(&from, &at, limit, false).await?,
        None if kubelet::take_back(&context.kube(), &at).await? => {}
        None => return Err(Error::Refused(format!("node {} has no snapshot {}", at.host, at.folder))),
    }
    let size = size(content, RESTORE_SIZE);
    let time = i64::try_from(time.as_nanosecond()).ok();
    Ok(
        json!({"readyToUse": true, "snapshotHandle": at.to_string(), "creationTime": time, "restoreSize": size, "error": null}),
    )
}

fn failure(error: &Error) -> Value {
    json!({"readyToUse": false, "error": {"message": error.with_cause(), "time": format!("{:.0}", Timestamp::now())}})
}

async fn add_finalizer<K: Object>(api: &Api<K>, object: &K, name: &str) -> Result<()> {
    if object.finalizers().iter().any(|other| other == name) {
        return Ok(());
    }
    let all = [object.finalizers(), &[name.into()]].concat();
    update(api, object, json!({"metadata": {"finalizers": all}})).await
}

async fn remove_finalizers<K: Object>(api: &Api<K>, object: &K, names: &[&str]) -> Result<()> {
    let others: Vec<&String> =
        object.finalizers().iter().filter(|other| !names.contains(&other.as_str())).collect();
    if others.len() == object.finalizers().len() {
        return Ok(());
    }
    update(api, object, json!({"metadata": {"finalizers": others}})).await
}

/// Merges `wanted` into an object's status, unless that `has` it.
async fn set_status<K: Object>(api: &Api<K>, object: &K, has: &Value, wanted: Value) -> Result<()> {
    if wanted.as_object().into_iter().flatten().all(|(field, value)| has[field] == *value) {
        return Ok(());
    }
    let patch = Patch::Merge(json!({"metadata": {"uid": object.uid()}, "status": wanted}));
    let patched = api.patch_status(&object.name_any(), &PatchParams::default(), &patch).await;
    patched.map(drop).map_err(Error::api(format!("update the status of {}", object.name_any())))
}

#[cfg(test)]
mod tests {
    use serde_json::from_value;

    use super::*;

    fn content(source: &Value, owner: &Value) -> Content {
        let spec = json!({"driver": LOCAL_PROVISIONER, "source": source, "volumeSnapshotRef": owner});
        from_value(json!({"metadata": {"name": "c"}, "spec": spec})).unwrap()
    }

    #[test]
    fn a_content_can_only_name_the_folder_of_a_snapshot() {
        let check = |source: Value| location(&content(&source, &json!({}))).map(|at| at.to_string());
        assert_eq!(check(json!({"volumeHandle": "w1/pvc-1.image"})).as_deref(), Some("w1/c.snapshot"));
        assert_eq!(check(json!({"snapshotHandle": "w2/x.snapshot"})).as_deref(), Some("w2/x.snapshot"));
        for handle in ["w1/pvc-1.image", "w1/../x.snapshot", "x.snapshot"] {
            assert_eq!(check(json!({"snapshotHandle": handle})), None);
        }
    }

    #[test]
    fn a_snapshot_of_a_claim_gets_the_class_of_its_content() {
        let content: Content = from_value(json!({"spec": {"volumeSnapshotClassName": "local"}})).unwrap();
        let check = |spec: Value| class_patch(&from_value(json!({"spec": spec})).unwrap(), &content);
        let claim = json!({"persistentVolumeClaimName": "data"});
        assert_eq!(check(json!({"source": claim})).unwrap()["spec"]["volumeSnapshotClassName"], "local");
        assert_eq!(check(json!({"source": claim, "volumeSnapshotClassName": "own"})), None);
        assert_eq!(check(json!({"source": {"volumeSnapshotContentName": "c"}})), None);
    }

    #[test]
    fn a_content_belongs_to_one_snapshot() {
        let snapshot = from_value(json!({"metadata": {"namespace": "a", "name": "s", "uid": "1"}})).unwrap();
        let check = |owner: Value| belongs_to(&content(&json!({}), &owner), &snapshot);
        assert!(
            check(json!({"namespace": "a", "name": "s"}))
                && check(json!({"namespace": "a", "name": "s", "uid": "1"}))
        );
        assert!(
            !check(json!({"namespace": "b", "name": "s"}))
                && !check(json!({"namespace": "a", "name": "s", "uid": "2"}))
        );
    }
}
