//! Two plug-ins against new addresses in `spec.externalIPs`, with which a Service can take any address's traffic
//! (CVE-2020-8554). DenyServiceExternalIPs refuses them for all users. RestrictServiceExternalIPs asks for a permission.

use std::collections::BTreeSet;

use api::{Object, meta::rules::hosts::NETWORK_GROUP};
use serde_json::Value;

use super::review::{Plugin, Review};
use crate::attributes::Attributes;

pub(crate) struct Deny;

impl Plugin for Deny {
    async fn validate(&self, review: &Review<'_>) -> api::Result<()> {
        if added(review).is_empty() {
            return Ok(());
        }
        Err(review.forbidden("Use of external IPs is denied by admission control"))
    }
}

pub(crate) struct Restrict;

impl Plugin for Restrict {
    async fn validate(&self, review: &Review<'_>) -> api::Result<()> {
        // The permission has no namespace, because an address concerns the whole cluster.
        let any = Attributes::resource("use", NETWORK_GROUP, "externalips");
        let added = added(review);
        if added.is_empty() || review.allows(&any).await {
            return Ok(());
        }
        for address in added {
            if !review.allows(&Attributes { name: address, ..any }).await {
                return Err(review.forbidden(format!(
                    "user {:?} may not add {address} to spec.externalIPs, because that redirects the address on all \
                     nodes. Use the type LoadBalancer, or ask an administrator for a ClusterRoleBinding to \
                     trireme:external-ips",
                    review.user.name
                )));
            }
        }
        Ok(())
    }
}

/// The external IPs that a write adds to a Service.
fn added<'a>(review: &'a Review<'_>) -> BTreeSet<&'a str> {
    let of = |service: Option<&'a Object>| -> BTreeSet<&'a str> {
        service
            .into_iter()
            .flat_map(|service| service.list_at("spec.externalIPs"))
            .filter_map(Value::as_str)
            .collect()
    };
    if review.is("", "services") { &of(review.object.as_deref()) - &of(review.old) } else { BTreeSet::new() }
}
