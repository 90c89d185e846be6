//! UID and GID ranges for pods with `hostUsers: false`, stored in upstream's file format.
//!
//! Invariants:
//! - No two pods on the node share an ID.
//! - A pod keeps its range for as long as its directory exists.

use std::{
    collections::BTreeSet,
    fs, io,
    path::{Path, PathBuf},
};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::runtime::cri;

/// The number of IDs per pod. The first range belongs to the host.
const IDS_PER_POD: u32 = 65_536;

static ASSIGN_LOCK: Mutex<()> = Mutex::new(());

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Mapping {
    host_id: u32,
    container_id: u32,
    length: u32,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Mappings {
    uid_mappings: Vec<Mapping>,
    gid_mappings: Vec<Mapping>,
}

fn file(pods: &Path, uid: &str) -> PathBuf {
    pods.join(uid).join("userns")
}

fn read(file: &Path) -> Option<Mappings> {
    serde_json::from_slice(&fs::read(file).ok()?).ok()
}

/// The pod's user namespace in CRI form, if it has a range. `pods` is the directory of all pods.
#[must_use]
pub(crate) fn of(pods: &Path, uid: &str) -> Option<cri::UserNamespace> {
    let known = read(&file(pods, uid))?;
    let mapping = |one: Mapping| cri::IdMapping {
        host_id: one.host_id,
        container_id: one.container_id,
        length: one.length,
    };
    Some(cri::UserNamespace {
        mode: cri::NamespaceMode::Pod.into(),
        uids: known.uid_mappings.into_iter().map(mapping).collect(),
        gids: known.gid_mappings.into_iter().map(mapping).collect(),
    })
}

/// Assigns the lowest free range to the pod, unless it has one.
///
/// # Errors
/// When the pod's directory is not writable, or all ranges are taken.
pub(crate) fn assign(pods: &Path, uid: &str) -> io::Result<()> {
    let _one_at_a_time = ASSIGN_LOCK.lock();
    let own = file(pods, uid);
    if read(&own).is_some() {
        return Ok(());
    }
    let all = fs::read_dir(pods).into_iter().flatten().flatten();
    let taken = all.filter_map(|pod| read(&pod.path().join("userns"))).flat_map(|known| known.uid_mappings);
    let taken: BTreeSet<u32> = taken.map(|mapping| mapping.host_id / IDS_PER_POD).collect();
    let free = (1..u32::MAX / IDS_PER_POD).find(|range| !taken.contains(range));
    let free = free.ok_or_else(|| io::Error::other("no free range of user ids"))?;
    let mapping = vec![Mapping { host_id: free * IDS_PER_POD, container_id: 0, length: IDS_PER_POD }];
    let text = serde_json::to_vec(&Mappings { uid_mappings: mapping.clone(), gid_mappings: mapping })?;
    crate::os::atomic_file::write(&own, &text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_two_pods_share_an_id() {
        let pods = tempfile::tempdir().unwrap();
        let first = |uid: &str| {
            fs::create_dir_all(pods.path().join(uid)).unwrap();
            assign(pods.path(), uid).unwrap();
            of(pods.path(), uid).unwrap().uids[0].host_id
        };
        assert_eq!((first("a"), first("b"), first("a")), (65_536, 131_072, 65_536));
        fs::remove_dir_all(pods.path().join("a")).unwrap();
        assert_eq!((first("c"), first("d")), (65_536, 196_608));
        assert_eq!(of(pods.path(), "e"), None);
    }
}
