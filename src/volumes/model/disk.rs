//! A node's folders with their labels, as its kubelet stores and reports them.
//!
//! A label is on the volumes' disk, beside its folder and out of the reach of pods. It can exist before and after its folder.

use std::collections::BTreeMap;

use meta::{
    quantity::Quantity,
    rules::local_volume::{Location, image_bytes},
};
use serde::{Deserialize, Serialize};

use crate::{
    mutant::Mutant,
    replication::{Peers, Replication},
};

/// The directory of the labels, beside the folders. A label is a JSON file with its folder's name.
pub const LABELS: &str = ".labels";

/// The identity of a folder's data.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Label {
    /// The name of the PersistentVolume.
    pub volume: String,
    /// `NAMESPACE/NAME` of its claim. An ephemeral volume has none, because its data end with its pod.
    pub claim: Option<String>,
    /// The volume's capacity in bytes.
    pub capacity: u64,
    /// The volume's generation when the folder got its role. It is 0 at first, and rises with each switch.
    pub generation: u64,
    /// The folder's role in that generation.
    pub role: Role,
    /// The standby to which a current copy sends its changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standby: Option<Location>,
}

/// The role of one copy of a volume.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Role {
    /// The target of a copy. No pod has used it.
    Staged,
    /// A copy that gets the changes of this folder, and of no other. No pod has used it.
    Standby(Location),
    /// The copy that pods use.
    Current,
    /// The current copy, closed to new pods while its last changes are sent to another node.
    Closed,
    /// A former copy, with data that its successor lacks.
    Replaced(Location),
    /// A former copy, all of whose data went to its successor.
    Moved(Location),
}

impl Label {
    /// Checks that a pod may begin to use the folder through the PersistentVolume `volume`. An administrator can bind
    /// a former copy's own volume to another claim.
    pub fn admit(&self, volume: &str) -> Result<(), String> {
        match &self.role {
            Role::Standby(_) => Err("this copy of the volume is a standby".into()),
            _ if self.volume != volume || Mutant::IgnoresLabels.is_on() => Ok(()),
            Role::Current => Ok(()),
            Role::Staged => Err("the volume's new copy is not in use yet".into()),
            Role::Closed => Err("the volume is moving to another node".into()),
            Role::Replaced(next) | Role::Moved(next) => Err(format!(
                "this copy of the volume is outdated: a master switches the claim to the newer one on node {}",
                next.host
            )),
        }
    }

    /// The size of an image of its capacity.
    #[must_use]
    pub fn image_bytes(&self) -> u64 {
        image_bytes(Quantity::from_bytes(self.capacity.cast_signed()))
    }

    /// Whether the folder is a standby.
    #[must_use]
    pub fn is_standby(&self) -> bool {
        matches!(self.role, Role::Standby(_))
    }

    /// Whether the folder is a standby of this one.
    #[must_use]
    pub fn follows(&self, at: &Location) -> bool {
        matches!(&self.role, Role::Standby(of) if of == at || Mutant::IgnoresEpoch.is_on())
    }

    /// Whether the folder was its volume's current copy, as far as its disk knows.
    #[must_use]
    pub fn is_current(&self) -> bool {
        matches!(self.role, Role::Current | Role::Closed)
    }
}

/// A request to change a label. It is refused if the folder has another label than `expected`.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Relabel {
    /// The present label.
    pub expected: Option<Label>,
    /// The new label.
    pub label: Label,
}

/// Whether a folder's data exist.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Presence {
    /// The folder is complete.
    Present,
    /// The folder is in the trash, and can be taken back.
    Trashed,
    /// There is only a label, and perhaps an incomplete copy.
    #[default]
    Missing,
}

/// A folder on a node.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Folder {
    /// Whether its data exist.
    pub presence: Presence,
    /// A snapshot has none, and any other folder may lack it.
    pub label: Option<Label>,
    /// The UIDs of the pods that use it.
    pub users: Vec<String>,
    /// The size of its image or archive; 0 for a directory.
    pub bytes: u64,
    /// Empty unless it is a standby or has one.
    pub replication: Replication,
}

/// The answer to `GET /local-volumes`.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Inventory {
    /// The folders by name.
    pub folders: BTreeMap<String, Folder>,
    /// The bytes that a new folder can have.
    pub available: u64,
    /// Whether the node can hold images.
    pub has_images: bool,
    /// The other kubelets that it knows.
    pub peers: Peers,
}

/// The answer to `GET /local-volumes/NAME/usage`.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Usage {
    /// The bytes that the folder's files take.
    pub used: u64,
    /// The bytes that pods can still write.
    pub free: u64,
}

/// Whether a folder in the trash may be deleted before its expiry, to give its space to another. `trash` has the labels
/// of all folders there, and `live` those of the node's other folders and of the new one.
///
/// Claims that were deleted by mistake are often created again at once, by a StatefulSet or a GitOps tool. They arrive one
/// by one, so the first successor protects all deleted claims of its namespace.
#[must_use]
pub fn may_displace(label: Option<&Label>, trash: &[Label], live: &[Label]) -> bool {
    fn namespace(label: &Label) -> Option<&str> {
        label.claim.as_ref().filter(|_| label.is_current())?.split('/').next()
    }
    let Some(own) = label.and_then(namespace) else { return true };
    let has_successor =
        |old: &Label| live.iter().any(|new| new.claim == old.claim && new.volume != old.volume);
    Mutant::DisplacesPredecessor.is_on()
        || !trash.iter().any(|old| namespace(old) == Some(own) && has_successor(old))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_successor_protects_the_deleted_claims_of_its_namespace() {
        let label = |volume: &str, claim: &str| Label {
            volume: volume.into(),
            claim: Some(claim.into()),
            capacity: 1,
            generation: 0,
            role: Role::Current,
            standby: None,
        };
        let trash = [label("1", "shop/db"), label("2", "shop/log"), label("3", "blog/db")];
        let check = |new| trash.each_ref().map(|old| may_displace(Some(old), &trash, &[label("4", new)]));
        assert_eq!([check("shop/db"), check("shop/other")], [[false, false, true], [true; 3]]);
    }

    #[test]
    fn the_format_of_labels_is_frozen() {
        let next = || Location::parse("w2/v.image").unwrap();
        for (role, stored, is_admitted) in [
            (Role::Staged, json!("staged"), false),
            (Role::Current, json!("current"), true),
            (Role::Closed, json!("closed"), false),
            (Role::Replaced(next()), json!({"replaced": "w2/v.image"}), false),
            (Role::Moved(next()), json!({"moved": "w2/v.image"}), false),
        ] {
            let label = Label {
                volume: "v".into(),
                claim: Some("shop/db".into()),
                capacity: 1,
                generation: 2,
                role,
                standby: None,
            };
            let stored =
                json!({"volume": "v", "claim": "shop/db", "capacity": 1, "generation": 2, "role": stored});
            assert_eq!(
                (json!(label), serde_json::from_value(stored.clone()).ok()),
                (stored, Some(label.clone()))
            );
            assert_eq!(label.admit("v").is_ok(), is_admitted);
        }
    }
}
