//! Limits and capacities of CSI drivers: how many volumes a node can attach, and for which nodes a new volume
//! can be provisioned.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment};
use meta::quantity::Quantity;
use meta::rules::storage::{class_of_claim, csi_volume, requested};

use super::{ClaimKey, Storage};
use crate::selector::{Labels, Selector};

/// CSINodes, CSIDrivers, CSIStorageCapacities and VolumeAttachments.
#[derive(Clone, Debug, Default)]
pub(crate) struct Csi {
    pub(crate) nodes: BTreeMap<String, Arc<CSINode>>,
    pub(crate) drivers: BTreeMap<String, Arc<CSIDriver>>,
    pub(crate) capacities: BTreeMap<ClaimKey, Arc<CSIStorageCapacity>>,
    /// The node, the volume and the name of each VolumeAttachment.
    attachments: BTreeSet<[String; 3]>,
}

impl Csi {
    /// Adds or removes a VolumeAttachment.
    pub(crate) fn set_attachment(&mut self, attachment: &VolumeAttachment, exists: bool) {
        let Some(volume) = attachment.spec.source.persistent_volume_name.clone() else { return };
        let name = attachment.metadata.name.clone().unwrap_or_default();
        let entry = [attachment.spec.node_name.clone(), volume, name];
        if exists {
            self.attachments.insert(entry);
        } else {
            self.attachments.remove(&entry);
        }
    }

    /// The volume of each VolumeAttachment for a node.
    pub(crate) fn attachments(&self, node: &str) -> impl Iterator<Item = &String> {
        let from = self.attachments.range([node.to_owned(), String::new(), String::new()]..);
        from.take_while(move |[other, ..]| other == node).map(|[_, volume, _]| volume)
    }

    /// The maximum number of a driver's volumes on a node, if there is a limit.
    pub(crate) fn limit(&self, node: &str, driver: &str) -> Option<usize> {
        let drivers = &self.nodes.get(node)?.spec.drivers;
        let count = drivers.iter().find(|one| one.name == driver)?.allocatable.as_ref()?.count?;
        usize::try_from(count).ok()
    }

    /// Whether the class's driver has capacity for the claim in the node's topology; true for drivers that do
    /// not publish capacity.
    pub(super) fn has_capacity(
        &self,
        class: &StorageClass,
        claim: &PersistentVolumeClaim,
        labels: &Labels,
    ) -> bool {
        let driver = self.drivers.get(&class.provisioner);
        if driver.is_none_or(|driver| driver.spec.storage_capacity != Some(true)) {
            return true;
        }
        let wanted = requested(claim);
        self.capacities.values().any(|one| {
            let most = one.maximum_volume_size.as_ref().or(one.capacity.as_ref());
            let most: Option<Quantity> = most.and_then(|most| most.0.parse().ok());
            one.storage_class_name == class_of_claim(claim)
                && most.is_some_and(|most| most >= wanted)
                && Selector::new(one.node_topology.as_ref()).matches(labels)
        })
    }
}

impl Storage {
    /// The driver and the ID of each volume that has a VolumeAttachment for the node.
    pub(crate) fn attached(&self, node: &str) -> impl Iterator<Item = (&str, String)> {
        self.csi.attachments(node).filter_map(|volume| identity(self.volumes.get(volume)?))
    }

    /// The driver and a unique ID of a claim's volume, even if the volume is not yet provisioned.
    pub(crate) fn attachable(&self, key: &ClaimKey) -> Option<(&str, String)> {
        let claim = self.claims.get(key)?;
        let volume = meta::rules::storage::volume_name(claim).and_then(|name| self.volumes.get(name));
        if let Some(volume) = volume {
            return identity(volume);
        }
        let class = self.classes.get(class_of_claim(claim))?;
        Some((&class.provisioner, format!("{}/{}", key.0, key.1)))
    }
}

fn identity(volume: &PersistentVolume) -> Option<(&str, String)> {
    let csi = volume.spec.as_ref()?.csi.as_ref()?;
    Some((&csi.driver, csi_volume(&csi.driver, &csi.volume_handle)))
}
