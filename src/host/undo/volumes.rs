//! Plans the steps for claims and snapshots, whose data are in objects outside the namespace.
//!
//! Invariants:
//! - A volume or snapshot content that the API still has is never called deleted, and is set to `Retain` first.
//! - undo never sets a policy back to `Delete`. It prints the command.

use meta::rules::{local_volume::Location, storage::LOCAL_PROVISIONER};
use serde_json::{Value, json};

use super::{
    held::Held,
    object::{CLAIM, Id, SNAPSHOT_CONTENT, VOLUME, is_terminating, set, text, uid},
    state::{Action, State, Step},
};

pub(super) const VOLUME_NAME: &str = "/spec/volumeName";
const RETAIN: &str = "Retain";

/// The field of a spec that says what happens to the data of a volume or a snapshot content.
fn policy_field(storage: &Value) -> &'static str {
    if storage["kind"] == VOLUME { "persistentVolumeReclaimPolicy" } else { "deletionPolicy" }
}

fn policy(storage: &Value) -> &str {
    storage["spec"][policy_field(storage)].as_str().unwrap_or(RETAIN)
}

pub(super) fn is_retained(storage: &Value) -> bool {
    policy(storage) == RETAIN
}

/// The merge patch that sets the policy to `Retain`.
pub(super) fn retain_patch(storage: &Value) -> Value {
    json!({"spec": {policy_field(storage): RETAIN}})
}

/// The command that sets the policy to `Retain`.
pub(super) fn retain_command(storage: &Value) -> String {
    patch_command(storage, RETAIN)
}

fn patch_command(storage: &Value, policy: &str) -> String {
    let patch = json!({"spec": {policy_field(storage): policy}});
    format!("kubectl patch {} --type merge --patch '{patch}'", Id::of(storage))
}

/// The step that keeps the data of the live volume or snapshot content `id`, which belongs to `user`.
fn protection(id: &Id, user: &Value, state: &State) -> Option<Step> {
    let storage = &state.live.get(id).map(Held::value).filter(|storage| !is_retained(storage))?;
    let detail = format!(
        "set to Retain first: the policy {} would delete the data of {}",
        policy(storage),
        Id::of(user)
    );
    Some(Step::new(storage, Action::Protect, detail))
}

/// The step that keeps the volume of a live claim.
pub(super) fn protection_of(claim: &Value, state: &State) -> Option<Step> {
    protection(&Id::core(VOLUME, text(claim, VOLUME_NAME)), claim, state)
}

/// The folder of a volume or a snapshot content of the provisioner `trireme.io/local`.
pub(super) fn location(storage: &Value) -> Option<Location> {
    if text(storage, "/spec/driver") == LOCAL_PROVISIONER {
        return Location::parse(text(storage, "/status/snapshotHandle"));
    }
    Location::of(&serde::Deserialize::deserialize(storage).ok()?)
}

/// The claim other than `claim` to which a volume belongs, as `NAMESPACE/NAME`.
pub(super) fn other_holder(volume: &Value, claim: &Value) -> Option<String> {
    let holder = (text(volume, "/spec/claimRef/namespace"), text(volume, "/spec/claimRef/name"));
    let own = (text(claim, "/metadata/namespace"), text(claim, "/metadata/name"));
    (holder != ("", "") && holder != own).then(|| format!("{}/{}", holder.0, holder.1))
}

/// Whether a volume refers to this very claim, and not to an earlier one of its name.
pub(super) fn is_bound_to(volume: &Value, claim: &Value) -> bool {
    text(volume, "/spec/claimRef/uid") == uid(claim)
}

/// Returns the volume, retained and reserved for the next claim with the name of `claim`.
pub(super) fn reserved(volume: &Value, claim: &Value) -> Value {
    let (mut volume, claim) = (volume.clone(), &claim["metadata"]);
    let reference =
        json!({"apiVersion": "v1", "kind": CLAIM, "namespace": claim["namespace"], "name": claim["name"]});
    set(&mut volume, "/spec/claimRef", Some(&reference));
    set(&mut volume, "/spec/persistentVolumeReclaimPolicy", Some(&RETAIN.into()));
    volume
}

/// The text of `field` in `past`, or else in a later version of the same object.
fn ever(past: &Value, field: &str, state: &State) -> String {
    let id = Id::of(past);
    let later = [state.last.get(&id), state.live.get(&id)].into_iter().flatten();
    let later = later.filter(|version| uid(version.head()) == uid(past)).map(Held::value);
    let mut values = [past.clone()].into_iter().chain(later).map(|version| text(&version, field).to_owned());
    values.find(|value| !value.is_empty()).unwrap_or_default()
}

/// The volume `id` if it may still have the data of `claim`, or else the reason why not.
fn usable(id: &Id, claim: &Value, state: &State) -> Result<Value, String> {
    let deleted = || format!("the volume {} was deleted", id.name);
    let volume = state.newest(id).ok_or_else(deleted)?.value();
    if let Some(holder) = other_holder(&volume, claim) {
        return Err(format!("the volume {} went to the claim {holder}", id.name));
    }
    match state.directories.get(&id.name) {
        _ if is_retained(&volume) => Ok(volume),
        Some(true) => Ok(volume),
        Some(false) => Err(format!("the directory of the volume {} was deleted", id.name)),
        // A node that does not answer may still keep the data.
        None if state.live.contains_key(id) || location(&volume).is_some() => Ok(volume),
        None => Err(deleted()),
    }
}

/// The steps that give a claim its volume back. `None` if the live claim has it, or if it never had one.
pub(super) fn claim(past: &Value, state: &State) -> Option<Vec<Step>> {
    let (id, volume_id) = (Id::of(past), Id::core(VOLUME, &ever(past, VOLUME_NAME, state)));
    if volume_id.name.is_empty() {
        return None;
    }
    let volume = usable(&volume_id, past, state);
    let mut steps = Vec::from_iter(volume.as_ref().ok().and_then(|_| protection(&volume_id, past, state)));
    let live = state.live.get(&id).map(Held::value).unwrap_or_default();
    let current = text(&live, VOLUME_NAME);
    let step = match (state.present(&id), volume) {
        (Some(_), volume) if current == volume_id.name => {
            let is_bound =
                state.live.get(&volume_id).is_some_and(|volume| is_bound_to(&volume.value(), &live));
            rebinding(past, &volume.ok().filter(|_| !is_bound)?, state)
        }
        (Some(_), Ok(_)) if !current.is_empty() => {
            let detail = format!(
                "it is a new claim, without the volume {}, which still exists. To go back to that: set the volume \
                 {current} to Retain, delete the claim, and run undo again",
                volume_id.name
            );
            Step::new(past, Action::Skip, detail)
        }
        (Some(_), Err(why)) => Step::new(past, Action::Skip, format!("it is a new claim, and {why}")),
        (_, Ok(volume)) => {
            if current != volume_id.name {
                steps.extend(protection(&Id::core(VOLUME, current), past, state));
            }
            rebinding(past, &volume, state)
        }
        (None, Err(why)) => {
            let mut claim = past.clone();
            set(&mut claim, VOLUME_NAME, None);
            Step::new(&claim, Action::Restore, format!("WITHOUT ITS DATA: {why}"))
        }
    };
    steps.push(step);
    Some(steps)
}

fn rebinding(past: &Value, volume: &Value, state: &State) -> Step {
    let (id, mut claim) = (Id::of(volume), past.clone());
    set(&mut claim, VOLUME_NAME, Some(&id.name.as_str().into()));
    let mut detail = format!("with its volume {}", id.name);
    if let Some(Location { host, .. }) =
        location(volume).filter(|_| state.directories.get(&id.name) == Some(&false))
    {
        let path = text(volume, "/spec/local/path");
        detail += &format!(
            ", whose DIRECTORY IS MISSING on {host}: its pods wait until {path} is back, and their events say what to do"
        );
    } else if let Some(Location { host, .. }) = location(volume).filter(|_| {
        !is_retained(volume) && !state.live.contains_key(&id) && !state.directories.contains_key(&id.name)
    }) {
        detail +=
            &format!(", if node {host} still keeps the data: it does not answer, and the pods wait for it");
    } else if state.live.get(&Id::of(past)).map(Held::head).is_some_and(is_terminating) {
        detail += ": the claim is being deleted, and is replaced";
    }
    let then = state.past.get(&id).map(Held::value);
    let original = [then.as_ref(), Some(volume)].into_iter().flatten().find(|one| !is_retained(one));
    let remark = original.map(|original| {
        let (policy, command) = (policy(original), patch_command(volume, policy(original)));
        format!("its volume keeps the reclaim policy Retain. To go back to {policy}: {command}")
    });
    let step = Step::new(&claim, Action::Restore, detail);
    Step { volume: Some(volume.clone()), remark: remark.unwrap_or_default(), ..step }
}

/// The steps for a deleted VolumeSnapshot. With its past spec, it would be a new snapshot under the old name.
pub(super) fn deleted_snapshot(past: &Value, is_named: bool, state: &State) -> Vec<Step> {
    let name = &ever(past, "/status/boundVolumeSnapshotContentName", state);
    let id = Id { kind: SNAPSHOT_CONTENT.into(), name: name.into(), ..Id::of(past) };
    // A node keeps the archive of a deleted snapshot only for a while, so that is imported without being named.
    let is_kept = state.directories.get(name) == Some(&true);
    let is_usable = |content: &Value| state.live.contains_key(&id) || is_kept || is_retained(content);
    let content = state.newest(&id).map(Held::value).filter(is_usable);
    let is_expiring = is_kept && content.as_ref().is_some_and(|content| !is_retained(content));
    let mut steps = Vec::from_iter(protection(&id, past, state));
    match (content.and_then(|content| imported(&content, past)), is_named || is_expiring) {
        (Some(_), false) => {
            steps.push(Step::new(past, Action::Skip, "its data were retained: name it to import them again"));
        }
        (Some(content), true) => {
            let mut snapshot = past.clone();
            snapshot["spec"]["source"] = json!({"volumeSnapshotContentName": content["metadata"]["name"]});
            steps.push(Step::new(&content, Action::Restore, format!("with the data of {name}, and Retain")));
            steps.push(Step::new(&snapshot, Action::Restore, "with its data"));
        }
        (None, false) => {
            steps.push(Step::new(
                past,
                Action::Skip,
                "no retained content is known: name it to take a NEW snapshot",
            ));
        }
        (None, true) => {
            steps.push(Step::new(past, Action::Restore, "WITHOUT ITS DATA: a NEW snapshot is taken"))
        }
    }
    steps
}

/// A pre-provisioned content with the data of `content`. The source of a content cannot be changed, and only a
/// pre-provisioned one can be bound to a new VolumeSnapshot.
fn imported(content: &Value, snapshot: &Value) -> Option<Value> {
    let handle =
        content.pointer("/status/snapshotHandle").or(content.pointer("/spec/source/snapshotHandle"))?;
    let (mut spec, metadata) = (content["spec"].clone(), &snapshot["metadata"]);
    spec["source"] = json!({"snapshotHandle": handle});
    spec["deletionPolicy"] = RETAIN.into();
    spec["volumeSnapshotRef"] = json!({"namespace": metadata["namespace"], "name": metadata["name"]});
    let name = format!("snapcontent-undo-{}", uid(snapshot));
    Some(
        json!({"apiVersion": content["apiVersion"], "kind": SNAPSHOT_CONTENT, "metadata": {"name": name}, "spec": spec}),
    )
}
