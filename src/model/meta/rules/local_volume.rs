//! Volumes of the provisioner `trireme.io/local`: where their data are, and how much of a node's disk they take.
//!
//! Each volume has a folder on its node. The ending of the folder's name tells its [`Kind`], because a pod could forge
//! anything inside a folder.

use std::{fmt, sync::Arc};

use k8s_openapi::api::{
    core::v1::{Node, PersistentVolume, PersistentVolumeClaim},
    storage::v1::StorageClass,
};

use super::storage::{
    HOSTNAME, LOCAL_PROVISIONER, LOCAL_VOLUMES, PROVISIONED_BY, annotation, capacity, claim_of,
    has_claim_ref_to, has_foreign_kubelet, requested,
};
use crate::{name::dns1123_subdomain, quantity::Quantity};

/// Annotation of a node: the space for the images of all its volumes, present and future.
pub const SPACE: &str = "trireme.io/local-volume-space";
/// Annotation of a node: the reason why it cannot hold images.
pub const UNSIZED: &str = "trireme.io/local-volumes-unsized";
/// Annotation of a node: the claims that get backups, and whose images are therefore planned with headroom. It is
/// [`ALL_CLAIMS`] or [`ANNOTATED_CLAIMS`], and missing in a cluster without a bucket.
pub const BACKUPS: &str = "trireme.io/local-volume-backups";
/// The value of [`BACKUPS`] for the claims that have not opted out.
pub const ALL_CLAIMS: &str = "all";
/// The value of [`BACKUPS`] for the claims that have asked for backups.
pub const ANNOTATED_CLAIMS: &str = "annotated";
/// The header in which a kubelet names its reason to refuse a request about a volume.
pub const REASON_HEADER: &str = "trireme-reason";
/// Annotation of a claim: the time between its backups. Zero turns them off.
pub const BACKUP_INTERVAL: &str = "trireme.io/backup-interval";
/// Annotation of a volume: the UID of its first claim. The kubelet creates the folder only for that claim.
pub const PROVISIONED_FOR: &str = "trireme.io/provisioned-for";
/// Annotation of a volume: no pod may mount it, because a master has yet to fill its folder or to finish a switch.
pub const FILL: &str = "trireme.io/fill";
/// Annotation of a volume: the start of the newest history in which a master has found no newer copy, in milliseconds.
pub const CHECKED: &str = "trireme.io/checked-in-history";
/// The value of [`FILL`] for a volume whose claim has a `dataSourceRef`.
pub const FILL_FROM_DATA_SOURCE: &str = r#"{"from":"dataSource"}"#;
/// The condition of a claim whose folder has existed.
pub const CREATED: &str = "trireme.io/DirectoryCreated";
/// The API group of VolumeSnapshots.
pub const SNAPSHOT_GROUP: &str = "snapshot.storage.k8s.io";
/// The only parameter of a StorageClass, with its only value: volumes are directories also where they could be images.
pub const DIRECTORY_PARAMETER: (&str, &str) = ("type", "directory");
/// The path of an image's files in its folder, while it is mounted.
pub const IMAGE_DATA: &str = "mount/data";

/// The part of an image that an empty file system takes, and the smallest image that works well.
const OVERHEAD_BYTES: u64 = 32 << 20;
const MIN_IMAGE_BYTES: u64 = 128 << 20;

/// The kind of a folder's content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The volume's files. There is no size limit.
    Directory,
    /// A file with a Btrfs file system of the volume's size.
    Image,
    /// A tar archive of a volume's files.
    Snapshot,
}

impl Kind {
    /// The kind of the folder with this name.
    #[must_use]
    pub fn of(folder: &str) -> Self {
        let mut kinds = [Self::Image, Self::Snapshot].into_iter();
        kinds.find(|kind| folder.ends_with(kind.suffix())).unwrap_or(Self::Directory)
    }

    /// The kind of a new volume of `class` on a node with this disk.
    #[must_use]
    pub fn for_new(class: &StorageClass, disk: Disk) -> Self {
        let (key, value) = DIRECTORY_PARAMETER;
        let is_unsized =
            class.parameters.as_ref().and_then(|all| all.get(key)).is_some_and(|set| set == value);
        if is_unsized { Self::Directory } else { disk.best_kind() }
    }

    /// The name of a folder of this kind.
    #[must_use]
    pub fn folder(self, stem: &str) -> String {
        format!("{stem}{}", self.suffix())
    }

    fn suffix(self) -> &'static str {
        match self {
            Self::Directory => "",
            Self::Image => ".image",
            Self::Snapshot => ".snapshot",
        }
    }
}

/// A folder on a node, written as `HOST/FOLDER`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Deserialize, serde::Serialize)]
#[serde(into = "String", try_from = "String")]
pub struct Location {
    /// The node's label `kubernetes.io/hostname`.
    pub host: String,
    /// The name of the folder.
    pub folder: String,
}

impl Location {
    /// The folder of a volume; `None` for one of another provisioner.
    #[must_use]
    pub fn of(volume: &PersistentVolume) -> Option<Self> {
        Self::new(hosts(volume).first()?, folder(volume)?)
    }

    /// Parses `HOST/FOLDER`.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        text.split_once('/').and_then(|(host, folder)| Self::new(host, folder))
    }

    fn new(host: &str, folder: &str) -> Option<Self> {
        (is_name(host) && is_name(folder)).then(|| Self { host: host.into(), folder: folder.into() })
    }
}

impl From<Location> for String {
    fn from(location: Location) -> Self {
        location.to_string()
    }
}

impl TryFrom<String> for Location {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        Self::parse(&text).ok_or("a location must be HOST/FOLDER")
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.host, self.folder)
    }
}

/// Whether a folder may have this name: one path component that does not start with a dot.
#[must_use]
pub fn is_name(name: &str) -> bool {
    dns1123_subdomain(name).is_empty()
}

/// The `spec.local.path` of the volume in a folder.
#[must_use]
pub fn path(folder: &str) -> String {
    match Kind::of(folder) {
        Kind::Image => format!("{LOCAL_VOLUMES}/{folder}/{IMAGE_DATA}"),
        _ => format!("{LOCAL_VOLUMES}/{folder}"),
    }
}

/// The name of a volume's folder; `None` for a volume of another provisioner.
#[must_use]
pub fn folder(volume: &PersistentVolume) -> Option<&str> {
    let is_ours = annotation(&volume.metadata, PROVISIONED_BY)? == LOCAL_PROVISIONER;
    let given = &volume.spec.as_ref()?.local.as_ref()?.path;
    let name = given.strip_prefix(LOCAL_VOLUMES)?.split('/').nth(1)?;
    (is_ours && is_name(name) && *given == path(name)).then_some(name)
}

/// The hosts in a volume's node affinity. There are several only while a restored volume has no node yet.
#[must_use]
pub fn hosts(volume: &PersistentVolume) -> &[String] {
    let required = volume.spec.as_ref().and_then(|spec| spec.node_affinity.as_ref()?.required.as_ref());
    let terms = required.into_iter().flat_map(|required| &required.node_selector_terms);
    let mut rules = terms.flat_map(|term| term.match_expressions.iter().flatten());
    let rule = rules.find(|rule| rule.key == HOSTNAME && rule.operator == "In");
    rule.and_then(|rule| rule.values.as_deref()).unwrap_or_default()
}

/// The `spec.nodeAffinity` of a volume on one of these hosts.
#[must_use]
pub fn affinity(hosts: &[impl serde::Serialize]) -> serde_json::Value {
    let rule = serde_json::json!({"key": HOSTNAME, "operator": "In", "values": hosts});
    serde_json::json!({"required": {"nodeSelectorTerms": [{"matchExpressions": [rule]}]}})
}

/// The node's label by which local volumes refer to it.
#[must_use]
pub fn hostname(node: &Node) -> Option<&str> {
    node.metadata.labels.as_ref()?.get(HOSTNAME).map(String::as_str)
}

/// Whether a volume is older than the history with this start, and may have got a copy that the store has forgotten.
#[must_use]
pub fn is_unchecked(volume: &PersistentVolume, history_start: u64) -> bool {
    let created =
        volume.metadata.creation_timestamp.as_ref().map(|time| time.0.as_millisecond().unsigned_abs());
    let checked = annotation(&volume.metadata, CHECKED).and_then(|text| text.parse().ok());
    created.max(checked).unwrap_or_default() < history_start
}

/// Whether a kubelet has created a claim's folder.
#[must_use]
pub fn is_created(claim: &PersistentVolumeClaim) -> bool {
    let mut conditions = claim.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == CREATED)
}

/// The name of the volume that is provisioned for a claim.
#[must_use]
pub fn volume_name(claim: &PersistentVolumeClaim) -> String {
    format!("pvc-{}", claim.metadata.uid.as_deref().unwrap_or_default())
}

/// The size of the image for a volume with this capacity.
#[must_use]
pub fn image_bytes(capacity: Quantity) -> u64 {
    let wanted = capacity.value().unsigned_abs().saturating_add(OVERHEAD_BYTES);
    wanted.max(MIN_IMAGE_BYTES).next_multiple_of(1 << 20)
}

/// The disk of a node's local volumes, as the node reports it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Disk {
    /// The size of the file system that holds the kubelet's root directory. Zero if the node cannot hold volumes.
    pub size: Option<Quantity>,
    /// The value of [`SPACE`]; `None` if the node cannot hold images.
    pub space: Option<u64>,
    /// Whether a claim without [`BACKUP_INTERVAL`] gets backups; `None` if no claim does.
    pub backups: Option<bool>,
}

impl Disk {
    /// The disk of a node.
    #[must_use]
    pub fn of(node: &Node) -> Self {
        if has_foreign_kubelet(node) {
            return Self { size: Some(Quantity::default()), ..Self::default() };
        }
        let status = node.status.as_ref();
        let size =
            status.and_then(|status| status.capacity.as_ref()?.get("ephemeral-storage")?.0.parse().ok());
        let space = annotation(&node.metadata, SPACE).and_then(|text| text.parse().ok());
        Self {
            size: size.filter(|size: &Quantity| !size.is_zero()),
            space: space.map(|space: Quantity| space.value().unsigned_abs()),
            backups: annotation(&node.metadata, BACKUPS).map(|claims| claims == ALL_CLAIMS),
        }
    }

    /// An image if the node can hold one, and otherwise a directory.
    #[must_use]
    pub fn best_kind(self) -> Kind {
        if self.space.is_some() { Kind::Image } else { Kind::Directory }
    }

    /// The number of times that a claim's image is planned. A backup needs headroom of up to the image's size.
    fn copies(self, claim: &PersistentVolumeClaim) -> u64 {
        let is_positive = |interval: &str| interval.contains(|one| matches!(one, '1'..='9'));
        let is_asked_for = annotation(&claim.metadata, BACKUP_INTERVAL).map(is_positive);
        1 + u64::from(self.backups.is_some_and(|by_default| is_asked_for.unwrap_or(by_default)))
    }

    /// The space that is planned for the image of a claim without a volume.
    #[must_use]
    pub fn planned(self, claim: &PersistentVolumeClaim) -> u64 {
        image_bytes(requested(claim)).saturating_mul(self.copies(claim))
    }

    /// The space that is planned for the images of those `volumes` that are on this disk's host. `find` returns the claim
    /// with a namespace and a name.
    pub fn reserved<'a>(
        self,
        volumes: impl IntoIterator<Item = &'a PersistentVolume>,
        host: &str,
        find: impl Fn(&str, &str) -> Option<Arc<PersistentVolumeClaim>>,
    ) -> u64 {
        let is_here = |volume: &&PersistentVolume| {
            hosts(volume) == [host] && folder(volume).map(Kind::of) == Some(Kind::Image)
        };
        let copies = |volume: &PersistentVolume| {
            let named = claim_of(volume)?;
            let claim = find(named.namespace.as_deref()?, named.name.as_deref()?)?;
            has_claim_ref_to(volume, &claim).then(|| self.copies(&claim))
        };
        let planned = |volume| image_bytes(capacity(volume)).saturating_mul(copies(volume).unwrap_or(1));
        volumes.into_iter().filter(is_here).map(planned).fold(0, u64::saturating_add)
    }

    /// Checks that a volume for `claim` fits beside the images that take `reserved` bytes. A directory reserves
    /// nothing, and only has to be smaller than the disk. The error is the space that the disk has for it.
    pub fn fit(self, kind: Kind, claim: &PersistentVolumeClaim, reserved: u64) -> Result<(), Quantity> {
        let wanted = requested(claim);
        let left = self.space.map(|space| space.saturating_sub(reserved) / self.copies(claim));
        match (kind, left, self.size) {
            (Kind::Image, Some(left), _) if image_bytes(wanted) > left => {
                let usable = left.saturating_sub(OVERHEAD_BYTES) * u64::from(left >= MIN_IMAGE_BYTES);
                Err(Quantity::from_bytes((usable >> 20 << 20).cast_signed()))
            }
            (Kind::Directory, _, Some(size)) if wanted > size => Err(size),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn volume(by: &str, path: &str, hosts: &[&str]) -> PersistentVolume {
        let spec =
            json!({"local": {"path": path}, "nodeAffinity": affinity(hosts), "capacity": {"storage": "1Gi"}});
        from_value(json!({"metadata": {"annotations": {PROVISIONED_BY: by}}, "spec": spec})).unwrap()
    }

    #[test]
    fn a_volume_from_before_a_history_needs_a_check_in_it() {
        let check = |annotations| {
            let metadata = json!({"creationTimestamp": "1970-01-01T00:00:05Z", "annotations": annotations});
            let volume = from_value(json!({"metadata": metadata})).unwrap();
            [0, 4000, 6000, 7000].map(|start| is_unchecked(&volume, start))
        };
        assert_eq!(check(json!({})), [false, false, true, true]);
        assert_eq!(check(json!({CHECKED: "6000"})), [false, false, false, true]);
    }

    #[test]
    fn only_folders_of_the_local_provisioner_have_a_location() {
        let location = |by, path: &str| Location::of(&volume(by, path, &["w1"])).map(|at| at.to_string());
        for folder in ["pvc-1", "pvc-1.image"] {
            assert_eq!(location(LOCAL_PROVISIONER, &path(folder)), Some(format!("w1/{folder}")));
            assert_eq!(location("example.com/local", &path(folder)), None);
        }
        for rest in ["", "/", "x/a", "/../pki", "/.deleted", "/a/b", "/a.image", "/a/mount/data", "/A"] {
            assert_eq!(location(LOCAL_PROVISIONER, &format!("{LOCAL_VOLUMES}{rest}")), None, "{rest}");
        }
        for text in ["", "w1", "w1/", "w1/a/b", "../a", "w1/a?b"] {
            assert_eq!(Location::parse(text), None, "{text}");
        }
    }

    #[test]
    fn images_reserve_space_and_directories_do_not() {
        let on = |folder, hosts: &[&str]| volume(LOCAL_PROVISIONER, &path(folder), hosts);
        let all =
            [on("a.image", &["w1"]), on("b", &["w1"]), on("c.image", &["w2"]), on("d.image", &["w1", "w2"])];
        let reserved = Disk::default().reserved(&all, "w1", |_, _| None);
        assert_eq!(reserved, 1056 << 20);
        let check = |kind, wanted: &str, space: u64| {
            let claim =
                from_value(json!({"spec": {"resources": {"requests": {"storage": wanted}}}})).unwrap();
            let disk = Disk { size: "10Gi".parse().ok(), space: Some(space << 20), backups: None };
            disk.fit(kind, &claim, reserved).map_err(|left| left.to_string())
        };
        assert_eq!(check(Kind::Image, "1Gi", 2112), Ok(()));
        assert_eq!(check(Kind::Image, "1Gi", 2111), Err("1023Mi".into()));
        assert_eq!(check(Kind::Image, "1", 1100), Err("0".into()));
        assert_eq!(check(Kind::Image, "7Ei", 1000), Err("0".into()));
        assert_eq!(check(Kind::Directory, "10Gi", 0), Ok(()));
        assert_eq!(check(Kind::Directory, "11Gi", 0), Err("10Gi".into()));
    }

    #[test]
    fn a_claim_with_backups_is_planned_with_headroom() {
        let mut bound = volume(LOCAL_PROVISIONER, &path("a.image"), &["w1"]);
        bound.spec.as_mut().unwrap().claim_ref = from_value(json!({"namespace": "n", "name": "a"})).unwrap();
        // The space for a second claim like the first, in MiB.
        let left = |backups: Option<&str>, interval: Option<&str>| {
            let annotated =
                |key: &str, value: Option<&str>| value.map_or(json!({}), |value| json!({key: value}));
            let mut annotations = annotated(BACKUPS, backups);
            annotations[SPACE] = "4Gi".into();
            let disk = Disk::of(&from_value(json!({"metadata": {"annotations": annotations}})).unwrap());
            let metadata =
                json!({"namespace": "n", "name": "a", "annotations": annotated(BACKUP_INTERVAL, interval)});
            let claim =
                json!({"metadata": metadata, "spec": {"resources": {"requests": {"storage": "1Ti"}}}});
            let claim: Arc<PersistentVolumeClaim> = Arc::new(from_value(claim).unwrap());
            let reserved = disk.reserved([&bound], "w1", |_, _| Some(claim.clone()));
            disk.fit(Kind::Image, &claim, reserved).unwrap_err().value() >> 20
        };
        let [all, annotated] = [ALL_CLAIMS, ANNOTATED_CLAIMS].map(Some);
        assert_eq!([left(all, None), left(all, Some("10m")), left(annotated, Some("1h"))], [960; 3]);
        assert_eq!(
            [left(None, Some("1h")), left(all, Some("0")), left(all, Some("0s")), left(annotated, None)],
            [3008; 4]
        );
    }

    #[test]
    fn a_volume_is_an_image_where_the_kubelet_and_the_class_allow_it() {
        let check = |annotations, parameters| {
            let status = json!({"nodeInfo": {"kubeletVersion": "v1.37.0+trireme.1.0.0.abc"}});
            let node =
                from_value(json!({"metadata": {"annotations": annotations}, "status": status})).unwrap();
            Kind::for_new(&from_value(json!({"parameters": parameters})).unwrap(), Disk::of(&node))
        };
        let space = || json!({SPACE: "5Gi"});
        assert_eq!(check(space(), json!({})), Kind::Image);
        assert_eq!(check(json!({}), json!({})), Kind::Directory);
        assert_eq!(check(space(), json!({"type": "directory"})), Kind::Directory);
    }
}
