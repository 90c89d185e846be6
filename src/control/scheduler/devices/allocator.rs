//! Allocates devices on one node to all the open claims of a pod. Pure.
//!
//! Each request takes its first alternative with which the later requests can still be met. The cost of selectors and
//! of the search is limited, so that one pod cannot hold up the scheduler.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api::cel::{Failure, devices::Selector};
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceAllocationConfiguration, DeviceAllocationResult, DeviceClass, DeviceRequest,
    DeviceRequestAllocationResult, DeviceToleration, ExactDeviceRequest, ResourceClaim,
};
use meta::rules::device_taints;
use serde_json::{Value, json};

use super::Devices;
use super::counters::{Counters, Remaining};
use super::matching::{self, Constraint, Demand, EXCLUSIVE, Exhausted};
use super::pools::{self, Offer};
use crate::selector::Labels;
use crate::storage::{ClaimKey, key};

/// The most devices that a claim can have.
const MAX_DEVICES: usize = 32;
/// The cost of all selectors and search steps in one decision.
const BUDGET: u64 = 3_000_000;
/// The search steps on one node.
const NODE_STEPS: u64 = 300_000;

/// Why a node has no allocation.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Refusal {
    NoDevices,
    TooCostly,
    /// A selector has failed; the text says which and why.
    Selector(String),
}

impl From<Exhausted> for Refusal {
    fn from(_: Exhausted) -> Self {
        Self::TooCostly
    }
}

/// One way to meet a request.
struct Alternative<'a> {
    /// The index of the claim.
    claim: usize,
    /// `REQUEST` or `REQUEST/SUBREQUEST`.
    name: String,
    class: &'a DeviceClass,
    /// Those of the class, then its own.
    selectors: Vec<Arc<Selector>>,
    /// `None` for all matching devices.
    count: Option<usize>,
    is_admin: bool,
    tolerations: Vec<DeviceToleration>,
}

impl Alternative<'_> {
    /// Whether the `requests` of a constraint or a configuration include this one.
    fn is_among(&self, requests: Option<&Vec<String>>) -> bool {
        let is_own = |name: &String| *name == self.name || self.name.split('/').next() == Some(name);
        requests.is_none_or(|all| all.is_empty() || all.iter().any(is_own))
    }
}

/// The claims of one pod, prepared for one decision.
pub(crate) struct Allocator<'a> {
    claims: Vec<&'a ResourceClaim>,
    /// The requests of all claims, each with its alternatives in the order of preference.
    requests: Vec<Vec<Alternative<'a>>>,
    devices: &'a Devices,
    /// The drivers and pools whose counters were needed so far, and these counters.
    remaining: RefCell<(BTreeSet<(&'a str, &'a str)>, Remaining<'a>)>,
    budget: Cell<u64>,
}

/// The alternatives of a request by name.
fn alternatives(request: &DeviceRequest) -> Vec<(String, ExactDeviceRequest)> {
    let listed = request.first_available.iter().flatten().cloned().map(|sub| {
        let (allocation_mode, count, selectors) = (sub.allocation_mode, sub.count, sub.selectors);
        let exact = ExactDeviceRequest {
            allocation_mode,
            count,
            selectors,
            device_class_name: sub.device_class_name,
            tolerations: sub.tolerations,
            ..Default::default()
        };
        (format!("{}/{}", request.name, sub.name), exact)
    });
    request.exactly.clone().map(|exact| (request.name.clone(), exact)).into_iter().chain(listed).collect()
}

impl<'a> Allocator<'a> {
    /// `Err` if a claim cannot be allocated on any node.
    pub(super) fn new(claims: &[&'a ResourceClaim], devices: &'a Devices) -> Result<Self, String> {
        let mut compiled: BTreeMap<String, Arc<Selector>> = BTreeMap::new();
        let mut alternative = |claim: usize, (name, exact): (String, ExactDeviceRequest)| {
            let class = &exact.device_class_name;
            let class = devices
                .classes
                .get(class)
                .ok_or_else(|| format!("request {name}: device class {class} does not exist"))?;
            let mut selectors = Vec::new();
            for cel in class
                .spec
                .selectors
                .iter()
                .chain(&exact.selectors)
                .flatten()
                .filter_map(|one| one.cel.as_ref())
            {
                if !compiled.contains_key(&cel.expression) {
                    let selector =
                        Selector::compile(&cel.expression).map_err(|why| format!("request {name}: {why}"))?;
                    compiled.insert(cel.expression.clone(), Arc::new(selector));
                }
                selectors.push(compiled[&cel.expression].clone());
            }
            let count = usize::try_from(exact.count.unwrap_or(1)).unwrap_or(usize::MAX);
            let count = (exact.allocation_mode.as_deref() != Some("All")).then_some(count);
            Ok::<_, String>(Alternative {
                claim,
                name,
                class,
                selectors,
                count,
                is_admin: exact.admin_access == Some(true),
                tolerations: exact.tolerations.unwrap_or_default(),
            })
        };
        let mut requests = Vec::new();
        for (index, claim) in claims.iter().enumerate() {
            let mut least: usize = 0;
            for request in claim.spec.devices.iter().flat_map(|devices| devices.requests.iter().flatten()) {
                let all: Vec<_> = alternatives(request)
                    .into_iter()
                    .map(|one| alternative(index, one))
                    .collect::<Result<_, _>>()?;
                least = least.saturating_add(all.iter().map(|one| one.count.unwrap_or(1)).min().unwrap_or(0));
                requests.push(all);
            }
            if least > MAX_DEVICES {
                return Err(format!(
                    "resourceclaim {:?} asks for more than {MAX_DEVICES} devices",
                    key(&claim.metadata).1
                ));
            }
        }
        Ok(Self {
            claims: claims.into(),
            requests,
            devices,
            remaining: RefCell::default(),
            budget: Cell::new(BUDGET),
        })
    }

    /// The allocation of each claim on a node.
    pub(crate) fn on(
        &self,
        node: &str,
        labels: &Labels,
    ) -> Result<Vec<(ClaimKey, AllocationResult)>, Refusal> {
        let (offers, is_complete) = self.devices.pools.on(node, labels);
        let mut search = Search {
            allocator: self,
            objects: vec![OnceCell::new(); offers.len()],
            constraints: self.constraints(&offers),
            counters: self.counters(&offers),
            offers,
            is_complete,
            steps: NODE_STEPS,
            matching: BTreeMap::new(),
            demands: Vec::new(),
            owners: Vec::new(),
        };
        let devices = search.meet(0);
        self.budget.set(self.budget.get().saturating_sub(NODE_STEPS - search.steps));
        let devices = devices?.ok_or(Refusal::NoDevices)?;
        let chosen: Vec<_> = search
            .owners
            .iter()
            .zip(devices)
            .map(|(owner, device)| (*owner, search.offers[device]))
            .collect();
        let allocation = |(index, claim): (usize, &&ResourceClaim)| {
            let own: Vec<_> = chosen.iter().filter(|(owner, _)| owner.claim == index).copied().collect();
            (key(&claim.metadata), result(claim, &own))
        };
        Ok(self.claims.iter().enumerate().map(allocation).collect())
    }

    fn counters(&self, offers: &[Offer<'a>]) -> Counters {
        let (pools, remaining) = &mut *self.remaining.borrow_mut();
        for Offer { slice, .. } in offers.iter().filter(|offer| offer.device.consumes_counters.is_some()) {
            if pools.insert((&slice.driver, &slice.pool.name))
                && let Some(pool) = self.devices.pools.get(&slice.driver, &slice.pool.name)
            {
                remaining.add(&pool.newest(), &self.devices.taken);
            }
        }
        remaining.of(offers.iter().map(|offer| (offer.slice, offer.device)))
    }

    fn constraints(&self, offers: &[Offer<'a>]) -> Vec<Match<'a>> {
        let mut all = Vec::new();
        for (claim, devices) in
            self.claims.iter().enumerate().filter_map(|(at, one)| Some((at, one.spec.devices.as_ref()?)))
        {
            for constraint in devices.constraints.iter().flatten() {
                let Some(name) = &constraint.match_attribute else { continue };
                let values: Vec<_> = offers.iter().map(|offer| offer.attribute(name)).collect();
                let values = values
                    .iter()
                    .map(|value| value.and_then(|_| values.iter().position(|other| other == value)));
                all.push(Match { claim, requests: constraint.requests.as_ref(), values: values.collect() });
            }
        }
        all
    }
}

/// A constraint `matchAttribute` on one node.
struct Match<'a> {
    claim: usize,
    requests: Option<&'a Vec<String>>,
    values: Vec<Option<usize>>,
}

/// The search on one node. Devices are indexes of `offers`.
struct Search<'s, 'a> {
    allocator: &'s Allocator<'a>,
    offers: Vec<Offer<'a>>,
    is_complete: bool,
    /// The devices as selectors read them.
    objects: Vec<OnceCell<Value>>,
    constraints: Vec<Match<'a>>,
    counters: Counters,
    steps: u64,
    /// The devices that match an alternative, by the indexes of its request and of itself.
    matching: BTreeMap<(usize, usize), Vec<usize>>,
    /// The demands of the alternatives that are chosen so far, and the alternative of each.
    demands: Vec<Demand>,
    owners: Vec<&'s Alternative<'a>>,
}

impl Search<'_, '_> {
    /// Meets the requests from this one on. Returns the device of each demand.
    fn meet(&mut self, request: usize) -> Result<Option<Vec<usize>>, Refusal> {
        if self.allocator.budget.get() == 0 {
            return Err(Refusal::TooCostly);
        }
        let (solution, before) = (self.solve()?, self.demands.len());
        let Some(alternatives) = self.allocator.requests.get(request).filter(|_| solution.is_some()) else {
            return Ok(solution);
        };
        for (index, alternative) in alternatives.iter().enumerate() {
            if !self.matching.contains_key(&(request, index)) {
                self.matching.insert((request, index), self.select(alternative)?);
            }
            let present = self.owners.iter().filter(|owner| owner.claim == alternative.claim).count();
            let Some(demands) =
                self.demands_of(alternative, &self.matching[&(request, index)], MAX_DEVICES - present)
            else {
                continue;
            };
            self.owners.extend(demands.iter().map(|_| alternative));
            self.demands.extend(demands);
            if let Some(devices) = self.meet(request + 1)? {
                return Ok(Some(devices));
            }
            self.demands.truncate(before);
            self.owners.truncate(before);
        }
        Ok(None)
    }

    fn solve(&mut self) -> Result<Option<Vec<usize>>, Exhausted> {
        let constraints = self.constraints.iter().map(|Match { claim, requests, values }| {
            let is_bound =
                |at: &usize| self.owners[*at].claim == *claim && self.owners[*at].is_among(*requests);
            Constraint { demands: (0..self.owners.len()).filter(is_bound).collect(), values }
        });
        matching::solve(&self.demands, &constraints.collect::<Vec<_>>(), &self.counters, &mut self.steps)
    }

    /// Whether a device is neither in use, nor overlaps one in use, nor is tainted, as far as an alternative is concerned.
    fn is_free(&self, alternative: &Alternative<'_>, index: usize) -> bool {
        let offer @ Offer { slice, device } = self.offers[index];
        let mut taints = self.allocator.devices.taints(slice, device);
        let is_unused = || {
            !self.allocator.devices.taken.contains(&offer.id())
                && self.counters.allow(&self.counters.left, index)
        };
        (alternative.is_admin || is_unused())
            && !taints.any(|taint| device_taints::blocks(taint, &alternative.tolerations))
    }

    /// The number of candidates among which an alternative finds its devices, whatever the other requests take.
    fn enough(&self, alternative: &Alternative<'_>) -> usize {
        if alternative.count.is_none() || !self.constraints.is_empty() || !self.counters.left.is_empty() {
            return usize::MAX;
        }
        let count = |one: &Alternative<'_>| one.count.unwrap_or(MAX_DEVICES).min(MAX_DEVICES);
        self.allocator.requests.iter().filter_map(|request| request.iter().map(count).max()).sum()
    }

    /// Enough devices that match an alternative. Those that are not free count only for one that needs all devices.
    fn select(&self, alternative: &Alternative<'_>) -> Result<Vec<usize>, Refusal> {
        let enough = self.enough(alternative);
        let mut matching = Vec::new();
        for device in (0..self.offers.len())
            .filter(|device| alternative.count.is_none() || self.is_free(alternative, *device))
        {
            if matching.len() == enough {
                break;
            }
            let mut results = alternative.selectors.iter().map(|selector| self.matches(selector, device));
            match results.find(|result| *result != Ok(true)) {
                None => matching.push(device),
                Some(Ok(_)) => {}
                Some(Err(Failure::CostLimit)) => {
                    self.allocator.budget.set(0);
                    return Err(Refusal::TooCostly);
                }
                Some(Err(why)) => {
                    let (request, name) = (&alternative.name, &self.offers[device].device.name);
                    return Err(Refusal::Selector(format!(
                        "request {request}: a selector fails for device {name}: {why}"
                    )));
                }
            }
        }
        Ok(matching)
    }

    fn matches(&self, selector: &Selector, index: usize) -> Result<bool, Failure> {
        let (Offer { slice, device }, mut budget) = (self.offers[index], self.allocator.budget.get());
        let matches =
            selector.matches(&slice.driver, self.objects[index].get_or_init(|| json!(device)), &mut budget);
        self.allocator.budget.set(budget);
        matches
    }

    /// The demands of an alternative; `None` if it cannot be met with at most `room` devices.
    fn demands_of(
        &self,
        alternative: &Alternative<'_>,
        matching: &[usize],
        room: usize,
    ) -> Option<Vec<Demand>> {
        // Admin access excludes only the claim's own requests with admin access from a device.
        let lane = if alternative.is_admin { 1 + alternative.claim } else { EXCLUSIVE };
        if let Some(count) = alternative.count {
            return (count <= room.min(matching.len()))
                .then(|| vec![Demand { lane, candidates: matching.into() }; count]);
        }
        let has_all = self.is_complete && matching.iter().all(|device| self.is_free(alternative, *device));
        let demands = matching.iter().map(|device| Demand { lane, candidates: vec![*device] });
        (has_all && (1..=room).contains(&matching.len())).then(|| demands.collect())
    }
}

/// The allocation of a claim with these devices.
fn result(claim: &ResourceClaim, chosen: &[(&Alternative<'_>, Offer<'_>)]) -> AllocationResult {
    let results = chosen.iter().map(|(alternative, offer)| {
        let ((driver, pool, device), request) = (offer.id(), alternative.name.clone());
        let admin_access = alternative.is_admin.then_some(true);
        let tolerations = Some(alternative.tolerations.clone()).filter(|all| !all.is_empty());
        DeviceRequestAllocationResult {
            request,
            driver,
            pool,
            device,
            admin_access,
            tolerations,
            ..Default::default()
        }
    });
    let mut used: Vec<_> = chosen.iter().map(|(alternative, _)| *alternative).collect();
    used.dedup_by_key(|alternative| alternative.name.clone());
    let of_classes = used.iter().flat_map(|alternative| {
        alternative.class.spec.config.iter().flatten().map(|one| DeviceAllocationConfiguration {
            source: "FromClass".into(),
            requests: Some(vec![alternative.name.clone()]),
            opaque: one.opaque.clone(),
        })
    });
    let own = claim.spec.devices.iter().flat_map(|devices| devices.config.iter().flatten());
    let own = own.filter(|one| {
        used.is_empty() || used.iter().any(|alternative| alternative.is_among(one.requests.as_ref()))
    });
    let own = own.map(|one| DeviceAllocationConfiguration {
        source: "FromClaim".into(),
        requests: one.requests.clone(),
        opaque: one.opaque.clone(),
    });
    let config = Some(of_classes.chain(own).collect::<Vec<_>>()).filter(|all| !all.is_empty());
    AllocationResult {
        devices: Some(DeviceAllocationResult { results: Some(results.collect()), config }),
        node_selector: pools::node_selector(&chosen.iter().map(|(_, offer)| *offer).collect::<Vec<_>>()),
        allocation_timestamp: None,
    }
}
