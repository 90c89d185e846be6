//! Distributes endpoints over EndpointSlices.
//!
//! Invariants:
//! - Each endpoint is in exactly one slice, and a slice has at most 100.
//! - A change to one endpoint rewrites one slice. Repacking would make every node's proxy reread all of them.

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::{
    api::discovery::v1::{Endpoint, EndpointPort, EndpointSlice},
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference},
};

use super::Port;
use crate::{
    common::select::Labels,
    framework::controller::{Action, Resource, delete, json, update},
};

/// Maximum number of endpoints in a slice.
const MAX_ENDPOINTS_PER_SLICE: usize = 100;
/// When the change happened that caused a slice's last write. kube-proxy measures its latency from this time.
const TRIGGER_TIME: &str = "endpoints.kubernetes.io/last-change-trigger-time";

/// Endpoints by the ports that they serve.
pub(super) type Groups = BTreeMap<Vec<Port>, Vec<Endpoint>>;

/// What all slices of one owner have in common.
pub(super) struct SliceTemplate<'a> {
    /// The prefix of the slices' names.
    pub(super) name: String,
    pub(super) namespace: Option<String>,
    pub(super) labels: Labels,
    /// `None` leaves the slices' annotations unchanged.
    pub(super) annotations: Option<BTreeMap<String, String>>,
    pub(super) owner: OwnerReference,
    /// For the annotation [`TRIGGER_TIME`]; `None` leaves it unchanged.
    pub(super) changed_at: Option<ChangedAt<'a>>,
}

/// Returns when an endpoint's readiness last changed.
type ChangedAt<'a> = &'a dyn Fn(&Endpoint) -> Option<Timestamp>;

/// The identity of an endpoint across updates: its address and its target's UID.
pub(super) fn identity(endpoint: &Endpoint) -> (Option<&String>, Option<&String>) {
    (endpoint.addresses.first(), endpoint.target_ref.as_ref().and_then(|r| r.uid.as_ref()))
}

/// Spreads the wanted endpoints over the existing slices, changing as few as possible.
pub(super) fn pack(
    frame: &SliceTemplate<'_>,
    family: &'static str,
    existing: Vec<EndpointSlice>,
    mut wanted: Groups,
) -> Vec<Action> {
    let mut actions = Vec::new();
    let mut spare: Vec<EndpointSlice> = Vec::new();
    let mut by_ports: BTreeMap<Vec<Port>, Vec<EndpointSlice>> = BTreeMap::new();
    for slice in existing {
        let ports = slice_ports(&slice);
        if wanted.contains_key(&ports) {
            by_ports.entry(ports).or_default().push(slice);
        } else {
            spare.push(slice);
        }
    }
    if wanted.is_empty() {
        // An empty placeholder slice distinguishes "no endpoints" from "not reconciled yet".
        wanted.insert(Vec::new(), Vec::new());
        by_ports.insert(Vec::new(), spare.pop().into_iter().collect());
    }
    for (ports, endpoints) in wanted {
        let mut slices = by_ports.remove(&ports).unwrap_or_default();
        // A slice whose ports changed is reused rather than deleted.
        if slices.is_empty() {
            slices.extend(spare.pop());
        }
        let filled = fill(slices, endpoints);
        let placeholder = filled.iter().all(|(_, endpoints)| endpoints.is_empty());
        for (at, (slice, endpoints)) in filled.into_iter().enumerate() {
            match slice {
                // Empty slices are deleted, except one placeholder if there are no endpoints at all.
                Some(empty) if endpoints.is_empty() && !(placeholder && at == 0) => {
                    actions.push(delete(&empty))
                }
                slice => actions.extend(write(frame, family, slice, endpoints, &ports)),
            }
        }
    }
    actions.extend(spare.iter().map(delete));
    actions
}

type Filled = Vec<(Option<EndpointSlice>, Vec<Endpoint>)>;

/// Keeps endpoints in their current slices, and adds new ones to slices with free capacity.
fn fill(existing: Vec<EndpointSlice>, endpoints: Vec<Endpoint>) -> Filled {
    let mut left: Vec<Option<Endpoint>> = endpoints.into_iter().map(Some).collect();
    let mut filled: Filled = Vec::new();
    for slice in existing {
        let mut stay = Vec::new();
        for old in &slice.endpoints {
            let same = |e: &&mut Option<Endpoint>| e.as_ref().is_some_and(|e| identity(e) == identity(old));
            if stay.len() < MAX_ENDPOINTS_PER_SLICE {
                stay.extend(left.iter_mut().find(same).and_then(Option::take));
            }
        }
        filled.push((Some(slice), stay));
    }
    let mut rest = left.into_iter().flatten().peekable();
    // Add new endpoints first to slices that must be rewritten anyway, starting with the fullest.
    filled.sort_by_key(|(slice, stay)| {
        let same = slice.as_ref().is_some_and(|s| s.endpoints == *stay);
        (same, std::cmp::Reverse(stay.len()))
    });
    for (_, stay) in &mut filled {
        while stay.len() < MAX_ENDPOINTS_PER_SLICE && rest.peek().is_some() {
            stay.extend(rest.next());
        }
    }
    while rest.peek().is_some() {
        filled.push((None, rest.by_ref().take(MAX_ENDPOINTS_PER_SLICE).collect()));
    }
    if filled.is_empty() {
        filled.push((None, Vec::new()));
    }
    filled
}

pub(super) fn slice_ports(slice: &EndpointSlice) -> Vec<Port> {
    let port = |p: &EndpointPort| {
        Some(Port {
            name: p.name.clone().unwrap_or_default(),
            protocol: p.protocol.clone().unwrap_or_else(|| "TCP".into()),
            port: p.port?,
            app_protocol: p.app_protocol.clone(),
        })
    };
    let mut ports: Vec<Port> = slice.ports.iter().flatten().filter_map(port).collect();
    ports.sort();
    ports
}

/// Creates a slice, or updates it if it differs.
fn write(
    frame: &SliceTemplate<'_>,
    family: &'static str,
    slice: Option<EndpointSlice>,
    endpoints: Vec<Endpoint>,
    ports: &[Port],
) -> Option<Action> {
    let endpoint_port = |p: &Port| EndpointPort {
        name: Some(p.name.clone()),
        port: Some(p.port),
        protocol: Some(p.protocol.clone()),
        app_protocol: p.app_protocol.clone(),
    };
    let Some(old) = slice else {
        let mut new = EndpointSlice {
            address_type: family.into(),
            endpoints,
            metadata: ObjectMeta {
                generate_name: Some(format!("{}-", frame.name)),
                namespace: frame.namespace.clone(),
                labels: Some(frame.labels.clone()),
                annotations: frame.annotations.clone().filter(|a| !a.is_empty()),
                owner_references: Some(vec![frame.owner.clone()]),
                ..Default::default()
            },
            ports: Some(ports.iter().map(endpoint_port).collect()),
        };
        set_trigger_time(frame, &[], &mut new);
        let resource = Resource::of::<EndpointSlice>();
        return Some(Action::Create { resource, object: json(&new), outcome_events: None, exists_ok: false });
    };
    let mut new = old.clone();
    if slice_ports(&old) != ports {
        new.ports = Some(ports.iter().map(endpoint_port).collect());
    }
    new.endpoints = endpoints;
    new.metadata.labels = Some(frame.labels.clone());
    if let Some(annotations) = &frame.annotations {
        new.metadata.annotations = Some(annotations.clone()).filter(|a| !a.is_empty());
    }
    (new != old).then(|| {
        set_trigger_time(frame, &old.endpoints, &mut new);
        update(&new, "")
    })
}

/// Sets [`TRIGGER_TIME`] to the earliest readiness change that is news to the slice, or removes it.
fn set_trigger_time(frame: &SliceTemplate<'_>, old: &[Endpoint], slice: &mut EndpointSlice) {
    let Some(changed_at) = frame.changed_at else { return };
    let serving = |endpoint: &Endpoint| endpoint.conditions.as_ref().and_then(|c| c.serving);
    let is_known =
        |new: &Endpoint| old.iter().any(|old| identity(old) == identity(new) && serving(old) == serving(new));
    let mut annotations = slice.metadata.annotations.take().unwrap_or_default();
    match slice.endpoints.iter().filter(|new| !is_known(new)).filter_map(changed_at).min() {
        Some(time) => annotations.insert(TRIGGER_TIME.into(), time.to_string()),
        None => annotations.remove(TRIGGER_TIME),
    };
    slice.metadata.annotations = Some(annotations).filter(|a| !a.is_empty());
}
