//! Decides whether a namespace may have another snapshot of a local volume. Pure.
//!
//! Snapshots get the storage that a ResourceQuota's claims leave. They are not added to its `status.used`, so they
//! never keep a claim from being created or enlarged.

use std::collections::BTreeMap;

use k8s_openapi::{api::core::v1::ResourceQuota, apimachinery::pkg::api::resource};
use kube::ResourceExt;
use meta::quantity::Quantity;

/// The number of a namespace's snapshots, unless one of its quotas has [`COUNT`].
const DEFAULT_COUNT: i64 = 100;
const COUNT: &str = "count/volumesnapshots.snapshot.storage.k8s.io";
const STORAGE: &str = "requests.storage";

/// The size and the StorageClass of a snapshot's volume.
#[derive(Clone, Copy)]
pub(super) struct Charge<'a> {
    pub(super) bytes: i64,
    pub(super) class: &'a str,
}

fn amount(list: Option<&BTreeMap<String, resource::Quantity>>, name: &str) -> Option<i64> {
    Some(list?.get(name)?.0.parse::<Quantity>().ok()?.value())
}

/// A limit of a quota. No scope selects snapshots.
fn limit(quota: &ResourceQuota, name: &str) -> Option<i64> {
    let spec = quota.spec.as_ref()?;
    let terms = spec.scope_selector.iter().flat_map(|selector| selector.match_expressions.iter().flatten());
    let has_scopes = spec.scopes.iter().flatten().count() + terms.count() > 0;
    amount(spec.hard.as_ref(), name).filter(|_| !has_scopes)
}

/// Checks a `new` snapshot beside the `existing` ones. Returns whether a quota on storage applies to it.
pub(super) fn admit(
    quotas: &[ResourceQuota],
    existing: &[Charge<'_>],
    new: Charge<'_>,
) -> Result<bool, String> {
    let most = quotas.iter().filter_map(|quota| limit(quota, COUNT)).min().unwrap_or(DEFAULT_COUNT);
    if existing.len() as u64 >= most.unsigned_abs() {
        return Err(format!(
            "the namespace may have {most} snapshots of local volumes, including retained ones: delete one, or set \
             {COUNT} in a ResourceQuota"
        ));
    }
    let of_class = format!("{}.storageclass.storage.k8s.io/{STORAGE}", new.class);
    let mut is_limited = false;
    for (quota, name) in quotas.iter().flat_map(|quota| [(quota, STORAGE), (quota, of_class.as_str())]) {
        let Some(hard) = limit(quota, name) else { continue };
        let used = quota.status.as_ref().and_then(|status| status.used.as_ref());
        let quota = quota.name_any();
        let claims = amount(used, name).ok_or_else(|| format!("the quota {quota} is not counted yet"))?;
        let counted = existing.iter().filter(|one| name == STORAGE || one.class == new.class);
        let snapshots = counted.map(|one| one.bytes).fold(0, i64::saturating_add);
        if claims.saturating_add(snapshots).saturating_add(new.bytes) > hard {
            let [new, claims, snapshots, hard] =
                [new.bytes, claims, snapshots, hard].map(Quantity::from_bytes);
            return Err(format!(
                "exceeded quota: {quota}, requested: {name}={new}, used: {claims} by claims and {snapshots} by \
                 snapshots, limited: {hard}. Delete snapshots, or raise the quota"
            ));
        }
        is_limited = true;
    }
    Ok(is_limited)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const LOCAL: &str = "local.storageclass.storage.k8s.io/requests.storage";

    /// The verdict on a snapshot of 1Gi, beside a claim of that size and `count` snapshots of `class`.
    fn verdict(spec: &Value, count: usize, class: &str) -> Result<bool, String> {
        let status = json!({"used": {STORAGE: "1Gi", LOCAL: "1Gi"}});
        let quota =
            serde_json::from_value(json!({"metadata": {"name": "q"}, "spec": spec, "status": status}));
        let new = Charge { bytes: 1 << 30, class: "local" };
        admit(&[quota.unwrap()], &vec![Charge { class, ..new }; count], new)
    }

    #[test]
    fn snapshots_count_against_their_namespace() {
        for (spec, count, class, expect) in [
            (json!({}), 99, "local", Ok(false)),
            (json!({}), 100, "local", Err("may have 100 snapshots")),
            (json!({"hard": {COUNT: "200"}}), 199, "local", Ok(false)),
            (json!({"hard": {COUNT: "2"}}), 2, "local", Err("may have 2 snapshots")),
            (json!({"hard": {STORAGE: "3Gi"}}), 1, "local", Ok(true)),
            (json!({"hard": {STORAGE: "3Gi"}}), 2, "other", Err("1Gi by claims and 2Gi by snapshots")),
            (json!({"hard": {LOCAL: "2Gi"}}), 5, "other", Ok(true)),
            (json!({"hard": {LOCAL: "2Gi"}}), 1, "local", Err("exceeded quota: q")),
            (json!({"hard": {STORAGE: "1"}, "scopes": ["VolumeAttributesClass"]}), 1, "local", Ok(false)),
        ] {
            match (verdict(&spec, count, class), expect) {
                (Err(why), Err(part)) => assert!(why.contains(part), "{why}"),
                (found, expect) => assert_eq!(found, expect.map_err(str::to_owned), "{spec} {count}"),
            }
        }
    }
}
