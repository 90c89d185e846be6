//! ServiceCIDRs: sets their condition `Ready`, and delays the deletion of one until no Service needs it.

use std::{net::IpAddr, time::Duration};

use ipnet::IpNet;
use k8s_openapi::api::networking::v1::ServiceCIDR;

use crate::{
    common::{conditions, finalizers::sync_finalizer},
    framework::{
        controller::{Action, Context, Controller, Key, Plan, elapsed, update},
        store::{Change, Index, Stores},
    },
};

const FINALIZER: &str = "networking.k8s.io/service-cidr-finalizer";
/// The time in which all API servers learn of a deletion, and this controller of the last Service that they allocated.
const GRACE_PERIOD: Duration = Duration::from_secs(10);
const IN_USE: &str = "Services still have addresses in this range: delete them to complete its deletion";

pub(crate) struct ServiceCidrs;

impl Controller for ServiceCidrs {
    fn keys(&self, stores: &Stores) -> Vec<Key> {
        stores.service_cidrs.keys()
    }

    fn wake(&self, stores: &Stores, change: &Change) -> Vec<Key> {
        let terminating = || {
            stores.service_cidrs.by(Index::Terminating, "").into_iter().map(|one| Key::of_meta(&one.metadata))
        };
        match change {
            Change::ServiceCIDR(d) => terminating().chain([d.key()]).collect(),
            Change::Service(d) if d.old.is_some() && d.differs(|service| &service.spec) => {
                terminating().collect()
            }
            _ => Vec::new(),
        }
    }

    fn reconcile(&self, context: &Context<'_>, key: &Key) -> Plan {
        let Some(cidr) = context.stores.service_cidrs.get(key) else { return Plan::none() };
        let age = cidr.metadata.deletion_timestamp.as_ref().map(|time| elapsed(time.0, context.now));
        let left = age.map(|age| GRACE_PERIOD.saturating_sub(age)).filter(|left| !left.is_zero());
        let is_needed = age.is_some() && is_needed(context.stores, &cidr);
        let finalizer = sync_finalizer::<ServiceCIDR>(&cidr, FINALIZER, || left.is_none() && !is_needed);
        let action = finalizer.or_else(|| report(context, &cidr, is_needed));
        Plan { requeue: left, ..Plan::of(action.into_iter().collect()) }
    }
}

fn contains(cidr: &ServiceCIDR, address: IpAddr) -> bool {
    let mut ranges = cidr.spec.iter().flat_map(|spec| spec.cidrs.iter().flatten());
    ranges.any(|range| range.parse().is_ok_and(|range: IpNet| range.contains(&address)))
}

/// Whether a Service has an address in this ServiceCIDR, and in none that stays.
fn is_needed(stores: &Stores, cidr: &ServiceCIDR) -> bool {
    let (services, mut others) = (stores.services.all(), stores.service_cidrs.all());
    others.retain(|other| other.metadata.deletion_timestamp.is_none());
    let texts = services.iter().filter_map(|service| service.spec.as_ref()?.cluster_ips.as_ref()).flatten();
    let mut addresses = texts.filter_map(|text| text.parse().ok());
    addresses.any(|address| contains(cidr, address) && !others.iter().any(|other| contains(other, address)))
}

/// The update of the condition, if a new ServiceCIDR lacks it or a deleted one has to wait.
fn report(context: &Context<'_>, cidr: &ServiceCIDR, is_needed: bool) -> Option<Action> {
    let mut new = cidr.clone();
    let all = new.status.get_or_insert_default().conditions.get_or_insert_default();
    let (holds, reason, message) = match is_needed {
        true => (false, "Terminating", IN_USE),
        false if all.is_empty() => (true, "", "Kubernetes Service CIDR is ready"),
        false => return None,
    };
    conditions::set(all, conditions::new("Ready", holds, reason, message.into(), context.now));
    (new != *cidr).then(|| update(&new, "status"))
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use k8s_openapi::api::core::v1::Service;
    use serde_json::json;

    use super::*;
    use crate::framework::testing::{NOON, at, cluster_meta, context, load, meta};

    #[test]
    fn a_range_is_deleted_once_no_service_needs_it() {
        let stores = Stores::default();
        let mut metadata = cluster_meta("more");
        (metadata["deletionTimestamp"], metadata["finalizers"]) = (NOON.into(), json!([FINALIZER]));
        let status =
            json!({"conditions": [conditions::new("Ready", false, "Terminating", IN_USE.into(), at(NOON))]});
        load::<ServiceCIDR>(
            &stores,
            json!({"metadata": metadata, "spec": {"cidrs": ["fd00:1::/112"]}, "status": status}),
        );
        let writes = |after: Duration| {
            ServiceCidrs
                .reconcile(&context(&stores, &HashMap::new(), at(NOON) + after), &Key::new("", "more"))
                .actions
                .len()
        };
        assert_eq!([Duration::ZERO, GRACE_PERIOD].map(writes), [0, 1]);
        load::<Service>(
            &stores,
            json!({"metadata": meta("web"), "spec": {"clusterIPs": ["10.96.0.5", "fd00:1::5"]}}),
        );
        assert_eq!(writes(GRACE_PERIOD), 0);
        load::<ServiceCIDR>(
            &stores,
            json!({"metadata": cluster_meta("wider"), "spec": {"cidrs": ["fd00:1::/108"]}}),
        );
        assert_eq!(writes(GRACE_PERIOD), 1);
    }
}
