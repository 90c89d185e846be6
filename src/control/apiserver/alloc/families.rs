//! Chooses the IP families of a Service. Even in a single-stack cluster, a headless Service without a
//! selector may list both families, because its endpoints are maintained by hand.

use api::Object;
use api::meta::field::{FieldError, Path};
use api::meta::network::{Family, Ranges};

use strategy::parse_address;

const ADDRESSES: &str = "spec.clusterIPs";
const FAMILIES: &str = "spec.ipFamilies";
const POLICY: &str = "spec.ipFamilyPolicy";

/// The family of an item of `spec.clusterIPs`.
fn family_of(address: &serde_json::Value) -> Option<Family> {
    address.as_str().and_then(parse_address).map(Family::of)
}

fn is_by_hand(service: &Object) -> bool {
    service.str_at("spec.clusterIP") == "None"
        && service.map_at("spec.selector").is_none_or(serde_json::Map::is_empty)
}

/// Completes `spec.ipFamilies` in a cluster with these ranges. A Service that prefers both families gets the second
/// only by a write that changes these fields.
///
/// # Errors
/// The requests for a family that the cluster lacks, and that the old Service did not have.
pub(super) fn choose(new: &mut Object, old: Option<&Object>, ranges: Ranges) -> Result<(), Vec<FieldError>> {
    let stays = |old: &Object| {
        let same = [ADDRESSES, FAMILIES, POLICY].iter().all(|field| old.get(field) == new.get(field));
        same && (is_by_hand(old) == is_by_hand(new) || new.str_at(POLICY) == "PreferDualStack")
    };
    let (stays, primary) = (old.is_some_and(stays), Family::of(ranges.primary()));
    let errors = if stays || ranges.is_dual_stack() { Vec::new() } else { unavailable(new, primary.other()) };
    if !errors.is_empty() {
        return Err(errors);
    }
    let given = new.list_at(ADDRESSES).iter().skip(new.list_at(FAMILIES).len()).map_while(family_of);
    given.collect::<Vec<_>>().into_iter().for_each(|family| new.push(FAMILIES, family.name().into()));
    if new.list_at(FAMILIES).is_empty() {
        new.push(FAMILIES, primary.name().into());
    }
    if (is_by_hand(new) || ranges.is_dual_stack() && !stays)
        && new.str_at(POLICY) != "SingleStack"
        && let [only] = new.list_at(FAMILIES)
    {
        let other = only.as_str().and_then(Family::named).unwrap_or(primary).other();
        new.push(FAMILIES, other.name().into());
    }
    Ok(())
}

/// The errors for what a cluster without the family `other` cannot provide.
fn unavailable(service: &Object, other: Family) -> Vec<FieldError> {
    let (addresses, families) = (service.list_at(ADDRESSES), service.list_at(FAMILIES));
    if let Some(i) = (families.len()..addresses.len()).find(|i| family_of(&addresses[*i]) == Some(other)) {
        let why = format!("{other} is not configured on this cluster");
        return vec![FieldError::invalid(&Path::new(ADDRESSES).index(i), addresses.to_vec(), why)];
    }
    let mut errors = Vec::new();
    if is_by_hand(service) {
        return errors;
    }
    if service.str_at(POLICY) == "RequireDualStack" {
        let why = "this cluster is not configured for dual-stack services";
        errors.push(FieldError::invalid(&Path::new(POLICY), "RequireDualStack", why));
    }
    if let Some(i) = families.iter().position(|family| family == other.name()) {
        errors.push(FieldError::invalid(
            &Path::new(FAMILIES).index(i),
            other.name(),
            "not configured on this cluster",
        ));
    }
    errors
}
