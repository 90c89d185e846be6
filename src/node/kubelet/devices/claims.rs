//! The ResourceClaims of pods: their drivers prepare them before the sandbox, and unprepare them after the last pod.
//!
//! Invariants:
//! - A driver is recorded before it is called, so every preparation is undone, also after a restart.
//! - A claim waits while another one that is prepared here has one of its devices, as after a forced deletion.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    path::Path,
    sync::{Arc, Weak},
};

use k8s_openapi::api::core::v1::{Container, Pod};
use meta::rules::device_claims::{self, DeviceId, Named};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedMutexGuard;

use super::{
    drivers::Drivers,
    proto::{
        dra,
        plugin::{CdiDevice, Edits},
        pod_resources,
    },
    records::{Key, Records},
};
use crate::{
    Error,
    cluster::Cluster,
    error::Result,
    podspec::{namespace, uid},
};

/// A claim that a pod uses. Its key has the name that the claim has in the pod.
#[derive(Clone, Deserialize, Serialize)]
struct Record {
    claim: dra::Claim,
    /// The devices that no other claim may have.
    exclusive: BTreeSet<DeviceId>,
    /// The drivers that were called, with their answers.
    drivers: BTreeMap<String, Vec<dra::Device>>,
    is_prepared: bool,
}

impl Record {
    /// Whether one of the two must be unprepared before the other is prepared. A claim may have been allocated again.
    fn conflicts(&self, other: &Self) -> bool {
        if self.claim.uid == other.claim.uid {
            self.exclusive != other.exclusive
        } else {
            !self.exclusive.is_disjoint(&other.exclusive)
        }
    }
}

/// The claims that are prepared on this node.
pub(crate) struct Claims {
    records: Records<Record>,
    /// One lock for each claim that is being prepared or unprepared, by its UID.
    turns: Mutex<HashMap<String, Weak<tokio::sync::Mutex<()>>>>,
}

impl Claims {
    pub(super) fn load(pods: &Path) -> Self {
        Self { records: Records::load(pods, "claims"), turns: Mutex::default() }
    }

    fn turn(&self, claim: &str) -> impl Future<Output = OwnedMutexGuard<()>> + use<> {
        let mut turns = self.turns.lock();
        turns.retain(|_, turn| turn.strong_count() > 0);
        let turn = turns.get(claim).and_then(Weak::upgrade).unwrap_or_default();
        turns.insert(claim.into(), Arc::downgrade(&turn));
        turn.lock_owned()
    }

    /// Prepares all claims of a pod. That is repeated for each sandbox, because a reboot undoes a driver's work.
    pub(super) async fn prepare(&self, cluster: &dyn Cluster, all: &Drivers, pod: &Pod) -> Result<()> {
        for (entry, named) in device_claims::of_pod(pod) {
            let Some((record, drivers)) = read(cluster, pod, entry, named).await? else { continue };
            self.prepare_one(all, &(uid(pod).into(), entry.into()), record, drivers).await?;
        }
        Ok(())
    }

    async fn prepare_one(
        &self,
        all: &Drivers,
        key: &Key,
        new: Record,
        drivers: BTreeSet<String>,
    ) -> Result<()> {
        let _turn = self.turn(&new.claim.uid).await;
        let mut record = {
            let mut records = self.records.lock();
            if let Some(((pod, _), _)) = records.iter().find(|(_, other)| other.conflicts(&new)) {
                let name = &new.claim.name;
                return Err(Error::Plugin(format!(
                    "waiting for the pod with uid {pod} to free the devices of ResourceClaim {name}"
                )));
            }
            records.entry(key.clone()).or_insert(new).clone()
        };
        for name in drivers {
            let driver = all.get(&name).await?;
            if !record.drivers.contains_key(&name) {
                record.drivers.insert(name.clone(), Vec::new());
                self.records.save(key, record.clone()).await?;
            }
            record.drivers.insert(name, driver.prepare(&record.claim).await?);
        }
        self.records.save(key, Record { is_prepared: true, ..record }).await
    }

    pub(super) async fn unprepare(&self, all: &Drivers, pod: &str) -> Result<()> {
        for (key, record) in self.records.of_pod(pod) {
            let _turn = self.turn(&record.claim.uid).await;
            for name in record.drivers.keys() {
                let uses =
                    |other: &Record| other.claim.uid == record.claim.uid && other.drivers.contains_key(name);
                if self.records.lock().values().filter(|other| uses(other)).count() == 1 {
                    all.get(name).await?.unprepare(&record.claim).await?;
                }
            }
            self.records.remove(&key).await?;
        }
        Ok(())
    }

    pub(super) fn are_prepared(&self, pod: &Pod) -> bool {
        let record = |entry: &str| self.records.get(&(uid(pod).into(), entry.into()));
        device_claims::of_pod(pod).all(|(entry, _)| record(entry).is_some_and(|record| record.is_prepared))
    }

    /// The CDI names of a container's devices.
    pub(super) fn edits(&self, pod: &Pod, container: &Container) -> Option<Edits> {
        let devices = self.of(pod, container).into_iter().flat_map(|claim| claim.devices);
        let cdi_devices: Vec<CdiDevice> = devices.flat_map(|device| device.cdi_devices).collect();
        (!cdi_devices.is_empty()).then(|| Edits { cdi_devices, ..Edits::default() })
    }

    /// The prepared claims of a container, each with the devices of the request that the container names.
    pub(crate) fn of(&self, pod: &Pod, container: &Container) -> Vec<pod_resources::Claim> {
        let used = container.resources.iter().flat_map(|resources| resources.claims.iter().flatten());
        let claims = used.filter_map(|used| {
            let Record { claim, drivers, .. } = self.records.get(&(uid(pod).into(), used.name.clone()))?;
            let all = drivers
                .iter()
                .flat_map(|(driver, devices)| devices.iter().map(move |device| (driver, device)));
            let own = all
                .filter(|(_, device)| serves(&device.requests, used.request.as_deref().unwrap_or_default()));
            let devices = own.map(|(driver, device)| pod_resources::ClaimDevice {
                cdi_devices: device.cdi_names.iter().map(|name| CdiDevice { name: name.clone() }).collect(),
                driver: driver.clone(),
                pool: device.pool.clone(),
                device: device.name.clone(),
            });
            Some(pod_resources::Claim {
                devices: devices.collect(),
                name: claim.name,
                namespace: claim.namespace,
            })
        });
        claims.collect()
    }
}

/// Whether a device for these requests belongs to the `wanted` one. Either side means all requests if it is empty.
fn serves(requests: &[String], wanted: &str) -> bool {
    wanted.is_empty()
        || requests.is_empty()
        || requests.iter().any(|one| one.split('/').next() == Some(wanted))
}

/// Reads a claim that the pod may use, and returns its record and its drivers. `None` if the pod needs none.
async fn read(
    cluster: &dyn Cluster,
    pod: &Pod,
    entry: &str,
    named: Named<'_>,
) -> Result<Option<(Record, BTreeSet<String>)>> {
    let name = match named {
        Named::Unneeded => return Ok(None),
        Named::Pending => {
            return Err(Error::Plugin(format!("the ResourceClaim for {entry} is not created yet")));
        }
        Named::Shared(name) | Named::Generated(name) => name,
    };
    let refused = |why: &str| Error::Plugin(format!("ResourceClaim {name} {why}"));
    let claim =
        cluster.resource_claim(namespace(pod), name).await?.ok_or_else(|| refused("does not exist"))?;
    if !named.allows(&claim, uid(pod)) {
        return Err(refused("was not created for this pod"));
    }
    let allocation =
        device_claims::allocation(&claim).filter(|_| device_claims::is_reserved_for(&claim, uid(pod)));
    let allocation = allocation.ok_or_else(|| {
        refused("is not allocated and reserved for this pod: only the scheduler allocates claims, so do not set nodeName")
    })?;
    let uid = claim.metadata.uid.clone().unwrap_or_default();
    let record = Record {
        claim: dra::Claim { namespace: namespace(pod).into(), uid, name: name.into() },
        exclusive: device_claims::exclusive(allocation).collect(),
        drivers: BTreeMap::new(),
        is_prepared: false,
    };
    Ok(Some((record, device_claims::results(allocation).iter().map(|one| one.driver.clone()).collect())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_gets_the_devices_of_its_request() {
        let cases = [
            ("gpu", "", true),
            ("", "gpu", true),
            ("nic gpu", "gpu", true),
            ("gpu/big", "gpu", true),
            ("gpus", "gpu", false),
        ];
        for (requests, wanted, expect) in cases {
            let requests: Vec<String> = requests.split_whitespace().map(Into::into).collect();
            assert_eq!(serves(&requests, wanted), expect, "{requests:?} {wanted}");
        }
    }
}
