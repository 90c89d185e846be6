//! The cluster IPs and IP families of a Service, as far as they do not depend on the cluster's own family.
//! `alloc` chooses the families that a Service leaves open.

use super::{ADDRESS, ADDRESSES, FAMILIES, Json, POLICY, has_address, same};
use crate::{
    formats,
    podcheck::validate_format,
    rules::{Check, Rule, text, texts},
};
use api::{
    Object,
    meta::field::{FieldError, Path},
};
use serde_json::{Map, Value};

const IP_FAMILIES: &[&str] = &["IPv4", "IPv6"];

/// Errors in these fields are reported alone, because Kubernetes finds them before it validates the rest.
pub(super) const RULES: &[Check] = &[
    ("spec.ipFamilies[]", Rule::OneOf(IP_FAMILIES)),
    ("spec.ipFamilies", Rule::Unique("")),
    (POLICY, Rule::OneOf(&["PreferDualStack", "RequireDualStack", "SingleStack"])),
    ("spec", Rule::Code(validate_ip_list)),
    ("spec", Rule::Code(validate_each_ip)),
    ("spec", Rule::Code(validate_ips_match_families)),
];

/// The rules that relate `ipFamilyPolicy` to the number of addresses and families.
pub(super) const POLICY_RULES: &[Check] =
    &[("spec", Rule::Code(validate_single_stack)), ("", Rule::Change(validate_downgrade))];

/// The lists with one item for each IP family, and an item's name in errors.
const LISTS: [(&str, &str, &str); 2] =
    [("clusterIPs", "cluster IP", "cluster IPs"), ("ipFamilies", "IP family", "IP families")];

/// Defaults `ipFamilyPolicy`. A Service that becomes single-stack loses its second address and family.
pub(super) fn prepare(new: &mut Object, old: Option<&Object>) {
    if !has_address(new) {
        return;
    }
    if new.get(POLICY).is_none() {
        let is_selectorless_headless =
            new.str_at(ADDRESS) == "None" && new.map_at("spec.selector").is_none_or(Map::is_empty);
        let default = if is_selectorless_headless { "RequireDualStack" } else { "SingleStack" };
        new.set(POLICY, old.and_then(|old| old.get(POLICY)).cloned().unwrap_or_else(|| default.into()));
    }
    let Some(old) = old.filter(|_| new.str_at(POLICY) == "SingleStack") else { return };
    for field in [ADDRESSES, FAMILIES] {
        if same(new, old, field)
            && let Some(Value::Array(items)) = new.get_mut(field)
        {
            items.truncate(1);
        }
    }
}

/// The IP family of each of the `ips`. Empty unless all are addresses.
fn families_of(ips: &[&str]) -> Vec<&'static str> {
    let family = |ip: &&str| Some(if formats::parse_address(ip)?.is_ipv4() { "IPv4" } else { "IPv6" });
    ips.iter().map(family).collect::<Option<_>>().unwrap_or_default()
}

/// The rules for `clusterIPs` as a whole: it starts with `clusterIP`, and is `None` or one address per family.
fn validate_ip_list(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let (ips, primary) = (texts(spec, "clusterIPs"), text(spec, "clusterIP"));
    let [first, others @ ..] = ips.as_slice() else { return };
    let families = families_of(&ips);
    let one_family = families.len() > 1 && families.iter().all(|family| *family == families[0]);
    let rules = [
        (primary.is_empty(), "must be empty when `clusterIP` is not specified"),
        (!primary.is_empty() && *first != primary, "first value must match `clusterIP`"),
        (*first == "None" && !others.is_empty(), "'None' must be the first and only value"),
        (others.len() > 1, "may only hold up to 2 values"),
        (one_family, "may specify no more than one IP for each IP family"),
    ];
    let broken = rules.into_iter().filter(|(broken, _)| *broken);
    errors.extend(broken.map(|(_, why)| FieldError::invalid(&path.child("clusterIPs"), ips.clone(), why)));
}

fn validate_each_ip(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    for (i, ip) in texts(spec, "clusterIPs").into_iter().enumerate().filter(|item| *item != (0, "None")) {
        validate_format(ip, formats::address, &path.child("clusterIPs").index(i), errors);
    }
}

/// Each address is of the family that `ipFamilies` has at the same index, if it has one.
fn validate_ips_match_families(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let ips = texts(spec, "clusterIPs");
    for (i, (actual, declared)) in families_of(&ips).into_iter().zip(texts(spec, "ipFamilies")).enumerate() {
        if actual != declared && IP_FAMILIES.contains(&declared) {
            let why = format!("expected an {declared} value as indicated by `ipFamilies[{i}]`");
            errors.push(FieldError::invalid(&path.child("clusterIPs").index(i), ips[i], why));
        }
    }
}

fn validate_single_stack(spec: &Json, _: &Path, errors: &mut Vec<FieldError>) {
    for (field, _, items) in LISTS {
        if text(spec, "ipFamilyPolicy") == "SingleStack" && texts(spec, field).len() == 2 {
            let why = format!(
                "must be 'RequireDualStack' or 'PreferDualStack' when multiple {items} are specified"
            );
            errors.push(FieldError::invalid(&Path::new(POLICY), "SingleStack", why));
        }
    }
}

fn validate_downgrade(new: &Object, old: &Object, errors: &mut Vec<FieldError>) {
    let policy = new.str_at(POLICY);
    for (field, item, _) in LISTS {
        let count = |service: &Object| service.list_at(&format!("spec.{field}")).len();
        if policy != "SingleStack" && (1..count(old)).contains(&count(new)) {
            let why = format!("must be 'SingleStack' to release the secondary {item}");
            errors.push(FieldError::invalid(&Path::new(POLICY), policy, why));
        }
    }
}
