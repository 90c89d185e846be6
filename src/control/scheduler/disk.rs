//! Disks that a pod names without a claim. Two pods on one node can share such a disk only to read it, if at all.

use k8s_openapi::api::core::v1::Volume;

/// One use of a disk.
#[derive(Clone, Debug)]
pub(crate) struct Disk {
    /// The volume type and the disk's address.
    id: String,
    is_shareable: bool,
}

impl Disk {
    /// The addresses of a volume's disk: one for each monitor of a Ceph image, and none for other volume types.
    pub(crate) fn of(volume: &Volume) -> Vec<Self> {
        let disk = |id, read_only| Self { id, is_shareable: read_only == Some(true) };
        let gce = volume.gce_persistent_disk.iter().map(|v| disk(format!("gce {}", v.pd_name), v.read_only));
        let aws = volume.aws_elastic_block_store.iter().map(|v| disk(format!("aws {}", v.volume_id), None));
        let iscsi = volume.iscsi.iter().map(|v| disk(format!("iscsi {}", v.iqn), v.read_only));
        let rbd = volume.rbd.iter().flat_map(|v| {
            let pool = v.pool.as_deref().unwrap_or_default();
            v.monitors
                .iter()
                .map(move |monitor| disk(format!("rbd {monitor} {pool} {}", v.image), v.read_only))
        });
        gce.chain(aws).chain(iscsi).chain(rbd).collect()
    }
}

/// Whether two pods with these disks cannot run on one node.
pub(crate) fn conflict(one: &[Disk], other: &[Disk]) -> bool {
    one.iter().any(|a| other.iter().any(|b| a.id == b.id && !(a.is_shareable && b.is_shareable)))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{Disk, conflict};

    #[test]
    fn disks_are_shared_only_for_reading() {
        for (kind, mut source, readers_conflict) in [
            ("gcePersistentDisk", json!({"pdName": "a"}), false),
            ("awsElasticBlockStore", json!({"volumeID": "a"}), true),
            ("iscsi", json!({"iqn": "a"}), false),
            ("rbd", json!({"monitors": ["m"], "image": "a"}), false),
        ] {
            let [writer, reader] = [false, true].map(|read_only| {
                source["readOnly"] = read_only.into();
                Disk::of(&serde_json::from_value(json!({"name": "v", kind: source})).unwrap())
            });
            assert!(conflict(&writer, &writer), "{kind}");
            assert_eq!(conflict(&reader, &reader), readers_conflict, "{kind}");
        }
    }
}
