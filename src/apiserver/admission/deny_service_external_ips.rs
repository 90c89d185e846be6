//! DenyServiceExternalIPs: no new use of `spec.externalIPs` (CVE-2020-8554). Off by default, as upstream.

use api::Object;
use serde_json::Value;
use std::collections::HashSet;

use super::review::{Operation, Plugin, Review};

pub(crate) struct DenyServiceExternalIps;

impl Plugin for DenyServiceExternalIps {
    async fn validate(&self, review: &Review<'_>) -> api::Result<()> {
        let applies =
            review.is("", "services") && matches!(review.operation, Operation::Create | Operation::Update);
        match (applies, review.object.as_deref()) {
            (true, Some(new)) if adds_addresses(new, review.old) => {
                Err(review.forbidden("Use of external IPs is denied by admission control"))
            }
            _ => Ok(()),
        }
    }
}

fn adds_addresses(new: &Object, old: Option<&Object>) -> bool {
    let had: HashSet<&Value> = old.into_iter().flat_map(|old| old.list_at("spec.externalIPs")).collect();
    new.list_at("spec.externalIPs").iter().any(|address| !had.contains(address))
}
