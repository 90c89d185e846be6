//! The annotations of local volumes, their claims and their snapshots. Those that the scheduler, the controllers or a
//! kubelet read are in `meta::rules::local_volume`.

use std::time::Duration;

use host_base::{Error, Result};
use host_config::time::Period;
use jiff::Timestamp;
use k8s_openapi::api::{
    core::v1::{PersistentVolume, PersistentVolumeClaim},
    storage::v1::StorageClass,
};
use kube::{Api, Client};
use meta::rules::{
    local_volume::{FILL, Location, PROVISIONED_FOR, affinity, is_created, path},
    storage::{annotation, claim_of},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use volume_model::{BackupRef, Failure, Former, Phase, Record, Source, Standby, Transition};

use super::context::{is_conflict, update};

/// Annotation of a claim: the time for which its node may be Unknown before the volume is restored on another one.
pub const FAILOVER_AFTER: &str = "trireme.io/failover-after";
/// Annotation of a claim or of its StorageClass: whether the volume has a standby.
pub const STANDBY: &str = "trireme.io/standby";
/// Annotation of a claim or of its StorageClass: the standby's lag up to which it takes over without a person.
pub const MAX_LAG: &str = "trireme.io/standby-max-lag";
/// Annotation of a volume: its [`BackupRef`].
pub const LAST_BACKUP: &str = "trireme.io/last-backup";
/// Annotation of a volume: its [`Unchanged`].
pub const UNCHANGED: &str = "trireme.io/unchanged";
/// Annotation of a volume: the error of its last backup.
pub const LAST_ERROR: &str = "trireme.io/last-error";
/// Annotation of a volume in a restored cluster: the last backup is restored if the data are lost.
pub const RESTORE_IF_LOST: &str = "trireme.io/restore-if-lost";
/// Annotation of a volume: a backup is due now. The value tells one request from another.
pub const BACKUP_REQUEST: &str = "trireme.io/backup-request";
/// Annotation of a volume: the node selectors, node affinities and tolerations of its last scheduled pods, as pod specs.
pub(super) const PLACEMENT: &str = "trireme.io/placement";
/// Annotation of a volume: its `State`.
pub const STATE: &str = "trireme.io/state";
/// Annotation of a snapshot's content: the size of its volume, in bytes.
pub(super) const RESTORE_SIZE: &str = "trireme.io/restore-size";
/// Annotation of a snapshot's content: the StorageClass of its volume.
pub(super) const STORAGE_CLASS: &str = "trireme.io/storage-class";
/// Annotation of a snapshot's content: the limit of its archive, in bytes. Files that share their blocks can be far larger
/// than their volume, whose size a quota has counted.
pub(super) const MAX_SIZE: &str = "trireme.io/max-size";
/// The values of [`FILL`] during a transition. Unlike the others, they are no JSON.
const LEAVING: &str = "leaving";
const SWITCHING: &str = "switching";
/// A label that no node has. A leaving volume requires it, so that its pods wait for its next node.
const NO_NODE: &str = "trireme.io/volume-is-moving";

/// The parts of a [`Record`] that have no annotation or field of their own.
#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
struct State {
    generation: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    former: Option<Former>,
    #[serde(skip_serializing_if = "Option::is_none")]
    transition: Option<Transition>,
    #[serde(skip_serializing_if = "Option::is_none")]
    failure: Option<Failure>,
    #[serde(skip_serializing_if = "Option::is_none")]
    standby: Option<Standby>,
}

/// The value of [`FILL`] for a clone, or for a restore without a transition.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Fill {
    from: Source,
    /// Set if that restore has no node yet.
    unplaced_since: Option<Timestamp>,
}

pub(super) fn parsed<T: DeserializeOwned>(volume: &PersistentVolume, key: &str) -> Option<T> {
    serde_json::from_str(annotation(&volume.metadata, key)?).ok()
}

/// The state of a volume; `None` for one of another provisioner. The labels on the disks correct a damaged annotation.
pub fn record(volume: &PersistentVolume) -> Option<Record> {
    let State { generation, former, transition, failure, standby } =
        parsed(volume, STATE).unwrap_or_default();
    let phase = match annotation(&volume.metadata, FILL) {
        None => Phase::Open,
        Some(LEAVING) => Phase::Leaving,
        Some(_) => Phase::Switching(former),
    };
    let mut record = Record {
        at: Location::of(volume)?,
        generation,
        phase,
        transition,
        failure,
        standby,
        last_backup: parsed(volume, LAST_BACKUP),
        is_in_doubt: annotation(&volume.metadata, RESTORE_IF_LOST).is_some(),
    };
    match parsed(volume, FILL) {
        Some(Fill { from, unplaced_since: None }) => record.phase = Phase::Filling(from),
        // The volume counts as lost. In a new generation, its chosen backup counts as the newest.
        Some(Fill { from: Source::Backup(backup), .. }) => {
            record.at.host = "unplaced.invalid".into();
            record.generation = generation.saturating_add(1);
            record.last_backup = Some(BackupRef { chosen_in: Some(record.generation), ..backup });
            record.is_in_doubt = true;
        }
        _ => {}
    }
    Some(record)
}

/// The merge patch that gives a volume another record.
pub fn patch(volume: &PersistentVolume, record: &Record) -> Value {
    let (fill, former) = match &record.phase {
        Phase::Open => (None, None),
        Phase::Filling(_) => (annotation(&volume.metadata, FILL), None),
        Phase::Leaving => (Some(LEAVING), None),
        Phase::Switching(former) => (Some(SWITCHING), former.clone()),
    };
    let Record { at, generation, transition, failure, last_backup, is_in_doubt, standby, .. } =
        record.clone();
    let mut patch = annotations(&json!({
        FILL: fill,
        STATE: text(&State { generation, former, transition, failure, standby }),
        LAST_BACKUP: last_backup.as_ref().map(text),
        RESTORE_IF_LOST: is_in_doubt.then_some("true"),
    }));
    if Location::of(volume).as_ref() != Some(&at) {
        patch["metadata"]["annotations"][PROVISIONED_FOR] = "".into();
        patch["metadata"]["annotations"][LAST_ERROR] = Value::Null;
    }
    if matches!(record.phase, Phase::Leaving | Phase::Switching(_)) {
        let mut affinity = affinity(&[at.host]);
        if let (Phase::Leaving, Value::Array(rules)) =
            (&record.phase, &mut affinity["required"]["nodeSelectorTerms"][0]["matchExpressions"])
        {
            rules.push(json!({"key": NO_NODE, "operator": "Exists"}));
        }
        patch["spec"] = json!({"local": {"path": path(&at.folder)}, "nodeAffinity": affinity});
    }
    patch
}

/// `NAMESPACE/NAME` of the claim that a volume refers to.
pub fn claim_name(volume: &PersistentVolume) -> Option<String> {
    let claim = claim_of(volume)?;
    Some(format!("{}/{}", claim.namespace.as_ref()?, claim.name.as_ref()?))
}

/// Whether a claim ends with its pod.
pub(super) fn is_ephemeral(claim: &PersistentVolumeClaim) -> bool {
    claim.metadata.owner_references.iter().flatten().any(|owner| owner.kind == "Pod")
}

/// Whether the phase of a volume is Bound.
pub fn is_bound(volume: &PersistentVolume) -> bool {
    volume.status.as_ref().is_some_and(|status| status.phase.as_deref() == Some("Bound"))
}

/// Whether a volume waits for a claim that has yet to bind it.
pub fn is_reserved(volume: &PersistentVolume) -> bool {
    claim_of(volume).is_some_and(|owner| owner.uid.is_none())
}

/// The value of an annotation that holds JSON.
pub fn text(value: &impl Serialize) -> String {
    json!(value).to_string()
}

/// The duration in an annotation of a claim.
pub fn duration(claim: &PersistentVolumeClaim, key: &str) -> Result<Option<Duration>> {
    let parsed = annotation(&claim.metadata, key).map(|text| text.trim().parse::<Period>()).transpose();
    parsed
        .map(|period| period.map(|period| period.duration))
        .map_err(|why| Error::Refused(format!("the claim's annotation {key}: {why}")))
}

/// The accepted lag of a claim that wants a standby, or the fault in its settings. One that `has_standby` keeps it while
/// its class is missing.
pub(super) fn max_lag(
    claim: &PersistentVolumeClaim,
    class: Option<&StorageClass>,
    has_standby: bool,
) -> std::result::Result<Option<Duration>, String> {
    let setting =
        |key| annotation(&claim.metadata, key).or_else(|| annotation(&class?.metadata, key)).map(str::trim);
    let is_wanted = match setting(STANDBY) {
        Some(text) => text
            .to_lowercase()
            .parse()
            .map_err(|_| format!("the annotation {STANDBY} must be true or false"))?,
        None => has_standby && class.is_none(),
    };
    let of_class = class.and_then(|class| annotation(&class.metadata, STANDBY));
    let is_forbidden = of_class.is_some_and(|text| text.trim().eq_ignore_ascii_case("false"));
    match setting(MAX_LAG).map(str::parse::<Period>) {
        _ if !is_wanted => Ok(None),
        _ if is_forbidden => Err("its StorageClass forbids standbys".into()),
        None => Ok(Some(Duration::ZERO)),
        Some(Ok(period)) => Ok(Some(period.duration)),
        Some(Err(why)) => Err(format!("the annotation {MAX_LAG}: {why}")),
    }
}

/// Whether the folder of a bound volume must exist. Otherwise it is made on its first use, or is being filled.
pub fn has_data(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    !is_unused(volume, claim) && annotation(&volume.metadata, FILL).is_none()
}

/// Whether a volume still waits for its first pod, which gets an empty folder.
pub fn is_unused(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    annotation(&volume.metadata, PROVISIONED_FOR) == claim.metadata.uid.as_deref() && !is_created(claim)
}

/// The finding that a volume's files are still those of a backup.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Unchanged {
    /// The backup's ID.
    pub backup: String,
    /// The kubelet's digest of the files, from just before the backup.
    pub digest: String,
    /// The last time that they had this digest.
    pub until: Timestamp,
}

/// The finding about a volume's last backup.
pub(super) fn unchanged(volume: &PersistentVolume) -> Option<Unchanged> {
    let last: BackupRef = parsed(volume, LAST_BACKUP)?;
    parsed(volume, UNCHANGED).filter(|found: &Unchanged| found.backup == last.id)
}

/// The last time at which a backup had all of a volume's writes.
pub fn backed_up_until(volume: &PersistentVolume) -> Option<Timestamp> {
    let last: BackupRef = parsed(volume, LAST_BACKUP)?;
    Some(unchanged(volume).map_or(last.time, |found| found.until))
}

/// A merge patch of annotations.
pub fn annotations(changes: &Value) -> Value {
    json!({"metadata": {"annotations": changes}})
}

/// Applies the merge patch that `change` makes for a volume's latest version.
pub async fn edit(
    client: &Client,
    name: &str,
    change: impl Fn(&PersistentVolume) -> Result<Value>,
) -> Result<()> {
    let api = Api::<PersistentVolume>::all(client.clone());
    let mut attempts = 5;
    loop {
        let volume = api.get(name).await.map_err(Error::api(format!("read volume {name}")))?;
        match update(&api, &volume, change(&volume)?).await {
            Err(error) if is_conflict(&error) && attempts > 1 => attempts -= 1,
            updated => return updated,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::example::volume;

    #[test]
    fn annotations_without_a_state_are_read() {
        let read = |annotations| record(&volume(annotations)).unwrap();
        let backup = json!({"time": "2026-01-01T00:00:00Z", "id": "ab"});
        let named = read(json!({LAST_BACKUP: text(&backup)})).last_backup.unwrap();
        assert_eq!(read(json!({STATE: "{"})), Record::new(Location::parse("w1/v.image").unwrap()));
        assert_eq!(read(json!({FILL: r#"{"from":"dataSource"}"#})).phase, Phase::Filling(Source::Claim));
        let mut fill = json!({"from": {"backup": backup}, "former": null, "hasFormerPods": false, "unplacedSince": null});
        assert_eq!(read(json!({FILL: text(&fill)})).phase, Phase::Filling(Source::Backup(named.clone())));
        fill["unplacedSince"] = backup["time"].clone();
        let unplaced = read(json!({FILL: text(&fill)}));
        assert!(unplaced.is_in_doubt && unplaced.at.host != "w1" && unplaced.backups() == [named.id]);
    }

    #[test]
    fn the_volume_of_a_deleted_claim_is_not_reserved() {
        let check = |owner: Value| {
            is_reserved(&serde_json::from_value(json!({"spec": {"claimRef": owner}})).unwrap())
        };
        assert!(check(json!({"name": "data"})));
        assert!(!check(json!({"name": "data", "uid": "1"})));
    }

    #[test]
    fn the_format_of_a_switch_is_frozen() {
        let part = json!({"volume": "v", "generation": 0, "from": "w2/a", "to": "w1/v.image", "source": "present", "bytes": 1});
        let state = json!({
            "generation": 5,
            "former": {"at": "w2/a", "isMoved": true},
            "transition": {"generation": 5, "revision": 9, "isAutomatic": false, "stage": "committed", "parts": [part]},
            "failure": {"time": "2026-01-01T00:00:00Z", "repeats": 0, "why": "x"},
        });
        let stored = volume(json!({FILL: "switching", STATE: text(&state)}));
        let read = record(&stored).unwrap();
        assert_eq!(volume(patch(&stored, &read)["metadata"]["annotations"].take()), stored);
        let mut leaving = patch(&stored, &Record { phase: Phase::Leaving, ..read.clone() });
        assert!(leaving["spec"].to_string().contains(NO_NODE));
        assert_eq!(record(&volume(leaving["metadata"]["annotations"].take())).unwrap().phase, Phase::Leaving);
        let moved = patch(&stored, &Record { at: Location::parse("w3/b").unwrap(), ..read });
        assert_eq!(moved["spec"], json!({"local": {"path": path("b")}, "nodeAffinity": affinity(&["w3"])}));
    }

    #[test]
    fn a_claims_settings_override_those_of_its_class() {
        let check = |claim: Value, class: Option<Value>| {
            let object = |annotations| json!({"metadata": {"annotations": annotations}, "provisioner": ""});
            let class = class.map(|class| serde_json::from_value(object(class)).unwrap());
            max_lag(&serde_json::from_value(object(claim)).unwrap(), class.as_ref(), true)
                .map(|lag| lag.map(|lag| lag.as_secs()))
        };
        let replicated = || Some(json!({STANDBY: "true", MAX_LAG: "5m"}));
        assert_eq!(check(json!({}), Some(json!({}))), Ok(None));
        assert_eq!(check(json!({}), None), Ok(Some(0)));
        assert_eq!(check(json!({STANDBY: "true"}), Some(json!({}))), Ok(Some(0)));
        assert_eq!(check(json!({}), Some(json!({STANDBY: "true"}))), Ok(Some(0)));
        assert_eq!(check(json!({MAX_LAG: "0"}), replicated()), Ok(Some(0)));
        assert_eq!(check(json!({}), replicated()), Ok(Some(300)));
        assert_eq!(check(json!({MAX_LAG: "20s\n"}), replicated()), Ok(Some(20)));
        assert_eq!(check(json!({STANDBY: "False"}), replicated()), Ok(None));
        assert!(
            check(json!({STANDBY: "true"}), Some(json!({STANDBY: "false"}))).unwrap_err().contains("forbids")
        );
        assert!(check(json!({STANDBY: "2"}), replicated()).unwrap_err().contains("true or false"));
        assert!(check(json!({MAX_LAG: "soon"}), replicated()).unwrap_err().contains(MAX_LAG));
    }

    #[test]
    fn the_format_of_a_standby_is_frozen() {
        let stored = json!({"at": "w2/s.image", "of": "w1/v.image", "inferiorSince": "2027-01-02T00:00:00Z",
            "predecessor": "w3/p.image"});
        let state: State = serde_json::from_value(json!({"standby": stored})).unwrap();
        assert_eq!(json!(state), json!({"generation": 0, "standby": stored}));
    }
}
