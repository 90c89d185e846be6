//! The status of a ResourceClaim: its allocation, its consumers, and what drivers report about the devices.

use super::{devices, slices};
use crate::{
    rules::{self, Check, Rule, check, has, text},
    values::{immutable, items, map, same},
};
use api::{
    Object,
    meta::{
        field::{FieldError, Path},
        name,
    },
};
use serde_json::{Map, Value};
use std::collections::HashSet;

type Json = Map<String, Value>;

const RESULTS: &str = "status.allocation.devices.results";

pub(super) const RULES: &[Check] = &[
    ("status.reservedFor", Rule::AtMost(256)),
    ("status.reservedFor", Rule::Unique("uid")),
    ("status.reservedFor[].resource", Rule::Required("")),
    ("status.reservedFor[].name", Rule::Required("")),
    ("status.reservedFor[].uid", Rule::Required("")),
    ("status", Rule::Code(needs_allocation)),
    ("status.devices[]", Rule::All(DEVICE)),
    ("status.devices[]", Rule::All(DEVICE_STATUS)),
    ("", Rule::Change(allocation)),
    ("", Rule::Change(no_new_consumers)),
];

/// The fields that identify a device.
const DEVICE: &[Check] = &[
    ("", Rule::Code(slices::driver_name)),
    ("pool", Rule::Required("")),
    ("pool", Rule::AtMost(253)),
    ("pool", Rule::Like(slices::pool)),
    ("device", Rule::Like(name::dns1123_label)),
];

const DEVICE_STATUS: &[Check] = &[
    ("conditions", Rule::AtMost(8)),
    ("", Rule::Code(rules::conditions)),
    ("", Rule::Code(|device, path, errors| devices::opaque_object(device, "data", path, errors))),
    ("networkData.interfaceName", Rule::AtMost(256)),
    ("networkData.hardwareAddress", Rule::AtMost(128)),
    ("networkData.ips", Rule::AtMost(16)),
    ("networkData.ips", Rule::Unique("")),
    ("networkData.ips[]", Rule::Like(interface_address)),
];

const ALLOCATION: &[Check] = &[
    ("devices.results", Rule::AtMost(32)),
    ("devices.results[]", Rule::All(DEVICE)),
    ("devices.config", Rule::AtMost(64)),
    ("devices.config[].source", Rule::Required("")),
    ("devices.config[].source", Rule::OneOf(&["FromClaim", "FromClass"])),
    ("devices.config[]", Rule::All(devices::CONFIGURATION)),
    ("nodeSelector", Rule::Code(slices::node_selector)),
];

fn identity(device: &Json) -> [&str; 4] {
    ["driver", "pool", "device", "shareID"].map(|field| text(device, field))
}

fn allocated(claim: &Object) -> HashSet<[&str; 4]> {
    claim.list_at(RESULTS).iter().filter_map(Value::as_object).map(identity).collect()
}

/// Removes the reports about devices that an update deallocates, so that the client need not.
pub(super) fn drop_deallocated(new: &mut Object, old: &Object) {
    let (now, before) = (allocated(new), allocated(old));
    let is_freed = |device: &Json| before.contains(&identity(device)) && !now.contains(&identity(device));
    let reports = new.list_at("status.devices");
    let kept: Vec<Value> =
        reports.iter().filter(|one| !one.as_object().is_some_and(is_freed)).cloned().collect();
    if kept.len() < reports.len() {
        new.set("status.devices", kept);
    }
}

/// Only an allocated claim has consumers, and only an allocated device has a report.
fn needs_allocation(status: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    if !has(status, "allocation") && !items(status, "reservedFor").is_empty() {
        let why = "may not be specified when `allocated` is not set";
        errors.push(FieldError::forbidden(&path.child("reservedFor"), why));
    }
    let devices = map(status, "allocation").and_then(|allocation| map(allocation, "devices"));
    let known: HashSet<_> = devices.into_iter().flat_map(|all| items(all, "results")).map(identity).collect();
    let mut seen = HashSet::new();
    for (i, device) in items(status, "devices").into_iter().map(identity).enumerate() {
        let (at, shown) = (path.child("devices").index(i), device[..3].join("/"));
        if !known.contains(&device) {
            errors.push(FieldError::invalid(&at, shown, "must be an allocated device in the claim"));
        } else if !seen.insert(device) {
            errors.push(FieldError::duplicate(&at, shown));
        }
    }
}

/// An allocation is validated when it is set. Afterwards it can only be removed.
fn allocation(new: &Object, old: &Object, errors: &mut Vec<FieldError>) {
    const FIELD: &str = "status.allocation";
    let Some(allocation) = new.map_at(FIELD) else { return };
    if old.map_at(FIELD).is_some() {
        return errors.extend(immutable(new, Some(old), FIELD));
    }
    check(allocation, &Path::new(FIELD), ALLOCATION, errors);
    let known = new.map_at("spec.devices").map(devices::request_names).unwrap_or_default();
    let Some(given) = map(allocation, "devices") else { return };
    let path = Path::new(FIELD).child("devices");
    for (i, result) in items(given, "results").into_iter().enumerate() {
        let at = path.child("results").index(i).child("request");
        errors.extend(devices::unknown_request(text(result, "request"), &known, &at));
    }
    devices::request_lists(given, "config", &known, &path, errors);
}

fn no_new_consumers(new: &Object, old: &Object, errors: &mut Vec<FieldError>) {
    const FIELD: &str = "status.reservedFor";
    let is_new = |consumer: &Value| !old.list_at(FIELD).iter().any(|known| same(Some(known), Some(consumer)));
    if new.deletion_timestamp().is_some() && new.list_at(FIELD).iter().any(is_new) {
        let why = "new entries may not be added while `deallocationRequested` or `deletionTimestamp` are set";
        errors.push(FieldError::forbidden(&Path::new(FIELD), why));
    }
}

/// Validates the address of an interface with its prefix length, in canonical form.
fn interface_address(text: &str) -> Vec<String> {
    match text.parse::<ipnet::IpNet>().map(|address| address.to_string()) {
        Ok(canonical) if canonical == text => Vec::new(),
        Ok(canonical) => vec![format!("must be in canonical form ({canonical:?})")],
        Err(_) => {
            vec!["must be a valid address in CIDR form, (e.g. 10.9.8.7/24 or 2001:db8::1/64)".to_owned()]
        }
    }
}
