//! NodeVolumeLimits: enforces the per-driver volume limits in a node's CSINode. A volume counts until it is detached.

use std::collections::{BTreeMap, BTreeSet};

use super::interface::{Context, Plugin, Reject};
use crate::event::Event;
use crate::pod::{PendingPod, PodInfo};
use crate::snapshot::NodeInfo;
use crate::storage::Storage;

/// Volumes by driver.
type Volumes<'a> = BTreeMap<&'a str, BTreeSet<String>>;

struct Limits<'a> {
    storage: &'a Storage,
    wanted: Volumes<'a>,
}

fn volumes<'a, 'p>(storage: &'a Storage, pods: impl Iterator<Item = &'p PodInfo>) -> Volumes<'a> {
    let mut volumes = Volumes::new();
    for pod in pods {
        for (driver, volume) in
            pod.claims.iter().filter_map(|claim| storage.attachable(&pod.claim_key(claim)))
        {
            volumes.entry(driver).or_default().insert(volume);
        }
    }
    volumes
}

pub(super) fn prepare<'a>(context: &Context<'a>) -> Option<Box<dyn Plugin + 'a>> {
    let storage = context.snapshot.storage();
    let wanted = volumes(storage, [&**context.pod].into_iter());
    (!wanted.is_empty()).then(|| Box::new(Limits { storage, wanted }) as Box<dyn Plugin>)
}

pub(super) fn hint(event: &Event, pod: &PendingPod) -> bool {
    match event {
        Event::PodRemoved(gone) => !gone.claims.is_empty() && !pod.claims.is_empty(),
        Event::NodeAdded(_) | Event::Volumes => true,
        Event::Claim(key) => pod.claims.iter().any(|claim| pod.claim_key(claim) == *key),
        _ => false,
    }
}

impl Plugin for Limits<'_> {
    fn filter(&self, node: &NodeInfo) -> Result<(), Reject> {
        let limit = |driver: &str| self.storage.csi.limit(node.name(), driver);
        let Some(lowest) = self.wanted.keys().filter_map(|driver| limit(driver)).min() else { return Ok(()) };
        // This count is too high if volumes are shared or attached, but it needs no lookup.
        let claims =
            node.pods.values().map(|pod| pod.claims.len()).chain(self.wanted.values().map(BTreeSet::len));
        if claims.sum::<usize>() + self.storage.csi.attachments(node.name()).count() <= lowest {
            return Ok(());
        }
        let mut known = volumes(self.storage, node.pods.values().map(AsRef::as_ref));
        for (driver, volume) in self.storage.attached(node.name()) {
            known.entry(driver).or_default().insert(volume);
        }
        let fits = |(driver, wanted): (&&str, &BTreeSet<String>)| {
            let known = known.get(driver);
            let new =
                wanted.iter().filter(|volume| known.is_none_or(|known| !known.contains(*volume))).count();
            new == 0 || limit(driver).is_none_or(|limit| known.map_or(0, BTreeSet::len) + new <= limit)
        };
        if self.wanted.iter().all(fits) { Ok(()) } else { Reject::new("node(s) exceed max volume count") }
    }
}
