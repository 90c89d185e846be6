//! The devices that containers have from device plugins.
//!
//! A container gets its devices when it first starts. It keeps them across restarts and reboots, unless one is
//! unhealthy at its next start.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use k8s_openapi::api::core::v1::{Container, Pod};
use serde::{Deserialize, Serialize};

use super::{
    choice::{Candidates, Holder, holder},
    plugins::{CALL_TIMEOUT, Offer, Plugins},
    proto::plugin::{AllocateRequest, Choice, DeviceIds, Edits, PreferenceRequest},
    records::{Key, Records},
};
use crate::{
    Error,
    error::Result,
    plugins::with_timeout,
    podspec::{resources::units, spec, uid},
};

/// A container's devices of one resource.
#[derive(Clone, Default, Deserialize, Serialize)]
struct Assignment {
    ids: BTreeSet<String>,
    /// The plugin's answer to Allocate; `None` until it has given one.
    edits: Option<Edits>,
}

/// The assignments of each container, by resource.
pub(crate) struct Assignments(Records<BTreeMap<String, Assignment>>);

/// A container's limit of one resource.
struct Demand<'a> {
    pod: &'a Pod,
    key: &'a Key,
    resource: &'a str,
    count: usize,
    offer: Offer,
}

impl Assignments {
    pub(super) fn load(pods: &Path) -> Self {
        Self(Records::load(pods, "devices"))
    }

    /// The IDs of a container's devices, by resource.
    pub(crate) fn of(&self, pod: &str, container: &str) -> BTreeMap<String, BTreeSet<String>> {
        let all = self.0.get(&(pod.into(), container.into())).unwrap_or_default();
        all.into_iter().map(|(resource, assignment)| (resource, assignment.ids)).collect()
    }

    /// Gives a container that is about to start the devices of its limits.
    pub(super) async fn assign(
        &self,
        plugins: &Plugins,
        pod: &Pod,
        container: &Container,
    ) -> Result<Vec<Edits>> {
        let limits = container.resources.as_ref().and_then(|resources| resources.limits.as_ref());
        let (key, mut all) = (&(uid(pod).to_owned(), container.name.clone()), Vec::new());
        for resource in limits.iter().flat_map(|limits| limits.keys()).filter(|name| plugins.provides(name)) {
            let count = usize::try_from(units(limits, resource)).unwrap_or_default();
            if count > 0 {
                let offer = plugins.offer(resource).ok_or_else(|| away(resource))?;
                all.push(self.meet(&Demand { pod, key, resource, count, offer }).await?);
            }
        }
        Ok(all)
    }

    async fn meet(&self, demand: &Demand<'_>) -> Result<Edits> {
        let Demand { key, resource, offer, .. } = demand;
        let healthy: BTreeSet<&String> = offer.healthy().collect();
        let known = self.0.get(key).and_then(|mut all| all.remove(*resource));
        let Assignment { ids, edits } =
            match known.filter(|known| known.ids.iter().all(|id| healthy.contains(id))) {
                Some(known) => known,
                None => self.reserve(demand).await?,
            };
        let (mut client, request) =
            (offer.plugin.client.clone(), DeviceIds { ids: ids.iter().cloned().collect() });
        let edits = if let Some(edits) = edits {
            edits
        } else {
            let call = client.allocate(AllocateRequest { containers: vec![request.clone()] });
            let answer = with_timeout(CALL_TIMEOUT, resource, "Allocate", call).await?.containers.pop();
            let edits =
                answer.ok_or_else(|| Error::Plugin(format!("{resource}: Allocate: the answer is empty")))?;
            edits.check_paths().map_err(|why| Error::Plugin(format!("{resource}: Allocate: {why}")))?;
            let mut all = self.0.get(key).unwrap_or_default();
            all.insert((*resource).into(), Assignment { ids, edits: Some(edits.clone()) });
            self.0.save(key, all).await.map(|()| edits)?
        };
        if offer.plugin.options.pre_start_required {
            with_timeout(CALL_TIMEOUT, resource, "PreStartContainer", client.pre_start_container(request))
                .await?;
        }
        Ok(edits)
    }

    /// Chooses the devices, and keeps them from other containers.
    async fn reserve(&self, demand: &Demand<'_>) -> Result<Assignment> {
        let Demand { key, resource, count, offer, .. } = demand;
        if !offer.is_connected {
            return Err(away(resource));
        }
        let _turn = offer.plugin.turn.lock().await;
        let candidates = demand.candidates(&self.0.lock());
        let preferred = demand.preference(candidates).await?;
        // The plugin may have been replaced meanwhile, and its successor has another turn.
        let mut records = self.0.lock();
        let candidates = demand.candidates(&records);
        let ids = candidates.choose(*count, &preferred).ok_or_else(|| {
            let (free, healthy, all) = (candidates.len(), offer.healthy().count(), offer.devices.len());
            Error::Plugin(format!(
                "waiting for {count} of {resource}: the node has {all}, of which {healthy} are healthy and {free} are free"
            ))
        })?;
        let assignment = Assignment { ids, edits: None };
        records.entry((*key).clone()).or_default().insert((*resource).into(), assignment.clone());
        Ok(assignment)
    }

    pub(super) async fn release(&self, pod: &str) -> Result<()> {
        for (key, _) in self.0.of_pod(pod) {
            self.0.remove(&key).await?;
        }
        Ok(())
    }
}

impl Demand<'_> {
    fn candidates(&self, records: &BTreeMap<Key, BTreeMap<String, Assignment>>) -> Candidates {
        let (spec, (own_pod, name)) = (spec(self.pod), self.key);
        let held = records.iter().flat_map(|((pod, container), all)| {
            let by = if pod == own_pod { holder(&spec, name, container) } else { Holder::Other };
            all.get(self.resource).into_iter().flat_map(|one| &one.ids).map(move |id| (by, id))
        });
        Candidates::new(self.offer.healthy(), &held.collect::<Vec<_>>())
    }

    async fn preference(&self, candidates: Candidates) -> Result<Vec<String>> {
        let plugin = &self.offer.plugin;
        if !plugin.options.get_preferred_allocation_available || !candidates.leaves_choice(self.count) {
            return Ok(Vec::new());
        }
        let choice = Choice {
            available: [&candidates.reusable[..], &candidates.free].concat(),
            must_include: candidates.reusable,
            size: i32::try_from(self.count).unwrap_or(i32::MAX),
        };
        let mut client = plugin.client.clone();
        let call = client.get_preferred_allocation(PreferenceRequest { containers: vec![choice] });
        let mut answer = with_timeout(CALL_TIMEOUT, self.resource, "GetPreferredAllocation", call).await?;
        Ok(answer.containers.pop().unwrap_or_default().ids)
    }
}

fn away(resource: &str) -> Error {
    Error::Plugin(format!(
        "waiting for the device plugin of {resource}: check that its pod runs on this node"
    ))
}
