//! Validation of resource names and their quantities, as in quotas, limit ranges and a node's capacity.

use super::rules::quantity;
use api::{
    meta::{
        field::{FieldError, Path},
        name,
    },
    rules::resources::{is_extended, is_native, is_pod_level},
};
use serde_json::Value;

/// The compute resources that a quota can limit.
pub(super) const COMPUTE: &[&str] =
    &["cpu", "memory", "requests.cpu", "requests.memory", "limits.cpu", "limits.memory"];
/// The objects that a quota can count without the prefix `count/`.
const COUNTED: &[&str] = &[
    "pods",
    "resourcequotas",
    "services",
    "replicationcontrollers",
    "secrets",
    "configmaps",
    "persistentvolumeclaims",
    "services.nodeports",
    "services.loadbalancers",
];
/// The storage resources that a quota can limit.
const STORAGE: &[&str] =
    &["ephemeral-storage", "requests.storage", "requests.ephemeral-storage", "limits.ephemeral-storage"];

/// Whether a request for the resource may be lower than its limit.
pub(super) fn overcommits(name: &str) -> bool {
    is_native(name) && !name.starts_with("hugepages-")
}

/// Whether a quota can limit the resource without a domain prefix.
pub(super) fn is_standard_in_quota(name: &str) -> bool {
    [COMPUTE, COUNTED, STORAGE].iter().any(|names| names.contains(&name))
        || name.strip_prefix("requests.").unwrap_or(name).starts_with("hugepages-")
}

/// The use of a name, which selects the rules in [`name_errors`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NameOf {
    /// Any resource.
    Resource,
    /// A resource that a container can request.
    ContainerResource,
    /// A resource that a quota can limit.
    QuotaResource,
    /// The kind of object that an item of a LimitRange applies to.
    LimitType,
}

/// Validates a name. It has the syntax of a label key, and needs a domain prefix unless it is a standard one.
pub(super) fn name_errors(name: &str, of: NameOf) -> Vec<String> {
    let mut errors = name::qualified_name(name);
    let bare = !name.contains('/');
    let bare_and_valid = bare && errors.is_empty();
    let in_quota = is_standard_in_quota(name);
    let rules = [
        (
            of != NameOf::LimitType,
            bare_and_valid && !in_quota && name != "storage",
            "must be a standard resource type or fully qualified",
        ),
        (of == NameOf::QuotaResource, bare && !in_quota, "must be a standard resource for quota"),
        (
            of == NameOf::ContainerResource,
            bare && !is_pod_level(name) && name != "ephemeral-storage",
            "must be a standard resource for containers",
        ),
        (
            of == NameOf::ContainerResource,
            !is_native(name) && !is_extended(name),
            "doesn't follow extended resource name standard",
        ),
        (
            of == NameOf::LimitType,
            bare_and_valid && !matches!(name, "Container" | "PersistentVolumeClaim" | "Pod"),
            "must be a standard limit type or fully qualified",
        ),
    ];
    let broken = rules.into_iter().filter(|(applies, broken, _)| *applies && *broken);
    errors.extend(broken.map(|(.., why)| why.to_owned()));
    errors
}

/// Validates a quantity of the resource `name`: it is not negative, and whole if the resource is indivisible.
pub(super) fn quantity_errors(name: &str, value: &Value, at: &Path, errors: &mut Vec<FieldError>) {
    let Some(amount) = quantity(value) else { return };
    if amount.sign() < 0 {
        errors.push(FieldError::invalid(at, value.clone(), "must be greater than or equal to 0"));
    }
    if !amount.is_whole() && (COUNTED.contains(&name) || is_extended(name)) {
        errors.push(FieldError::invalid(at, value.clone(), "must be an integer"));
    }
}
