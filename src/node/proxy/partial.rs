//! Plans a partial sync: when only endpoints have changed, only their Services get new rules. Pure.
//!
//! Invariant: the result equals that of a full sync, but for the hairpin entries of former endpoints. Another Service may
//! have the same endpoint, so those stay until the next full sync.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use meta::network::Family;

use crate::endpoints::NodeView;
use crate::frontends::ingress;
use crate::rules::{Options, key_of, plan, service_of};
use crate::ruleset::Ruleset;

/// All that the rules for Services depend on.
pub(crate) struct Inputs {
    pub(crate) services: Vec<Arc<Service>>,
    pub(crate) slices: Vec<Arc<EndpointSlice>>,
    pub(crate) node: NodeView,
    pub(crate) options: BTreeMap<Family, Options>,
}

/// The rules of the changed Services.
pub(crate) struct Patch {
    pub(crate) before: Ruleset,
    pub(crate) after: Ruleset,
}

impl Inputs {
    /// The patch of each family; `None` if no EndpointSlice has changed, or if other rules may change too.
    pub(crate) fn patches_since(&self, last: &Self) -> Option<BTreeMap<Family, Patch>> {
        let has_same_services =
            self.services.iter().map(Arc::as_ptr).eq(last.services.iter().map(Arc::as_ptr));
        if !has_same_services || self.node != last.node || self.options != last.options {
            return None;
        }
        let (removed, added) = differing(&last.slices, &self.slices);
        let changed: BTreeSet<_> =
            missing(added, removed).chain(missing(removed, added)).filter_map(service_of).collect();
        let services =
            Vec::from_iter(self.services.iter().filter(|one| changed.contains(&key_of(one))).cloned());
        if changed.is_empty() || services.iter().any(|service| may_share_address(service)) {
            return None;
        }
        let is_affected =
            |slice: &&Arc<EndpointSlice>| service_of(slice).is_some_and(|key| changed.contains(&key));
        let [old, new] =
            [last, self].map(|inputs| Vec::from_iter(inputs.slices.iter().filter(is_affected).cloned()));
        let patch = |options| {
            let mut before = plan(&services, &old, &self.node, options);
            before.forget_hairpins();
            Patch { before, after: plan(&services, &new, &self.node, options) }
        };
        Some(self.options.iter().map(|(family, options)| (*family, patch(options))).collect())
    }
}

/// Two lists without their common start and end. An informer replaces each object that changes, so its address stands
/// for its version.
fn differing<'a, T>(old: &'a [Arc<T>], new: &'a [Arc<T>]) -> (&'a [Arc<T>], &'a [Arc<T>]) {
    let is_same = |(one, other): &(&Arc<T>, &Arc<T>)| Arc::ptr_eq(one, other);
    let start = old.iter().zip(new).take_while(is_same).count();
    let end = old[start..].iter().rev().zip(new[start..].iter().rev()).take_while(is_same).count();
    (&old[start..old.len() - end], &new[start..new.len() - end])
}

/// The objects that `others` lacks.
fn missing<'a, T>(objects: &'a [Arc<T>], others: &[Arc<T>]) -> impl Iterator<Item = &'a T> {
    let known: HashSet<_> = others.iter().map(Arc::as_ptr).collect();
    objects.iter().filter(move |object| !known.contains(&Arc::as_ptr(object))).map(Arc::as_ref)
}

/// Cluster IPs and node ports are unique. Which Service gets any other address depends on all Services.
fn may_share_address(service: &Service) -> bool {
    let external = service.spec.as_ref().and_then(|spec| spec.external_ips.as_deref());
    !external.unwrap_or_default().is_empty() || !ingress(service).is_empty()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn service(number: u16, mut spec: Value) -> Arc<Service> {
        spec["clusterIP"] = format!("10.96.0.{number}").into();
        spec["ports"] = json!([{"port": 80, "nodePort": 30000 + number}]);
        Arc::new(from_value(json!({"metadata": {"name": format!("s{number}")}, "spec": spec})).unwrap())
    }

    /// Each bit of `pods` is an endpoint on a node of its own.
    fn slice(service: u16, pods: u8) -> Arc<EndpointSlice> {
        let endpoint = |pod| json!({"addresses": [format!("10.244.{pod}.2")], "nodeName": format!("w{pod}")});
        let endpoints = Vec::from_iter((0..3).filter(|pod| pods >> pod & 1 == 1).map(endpoint));
        let slice = json!({"metadata": {"labels": {"kubernetes.io/service-name": format!("s{service}")}},
            "addressType": "IPv4", "ports": [{"port": 8080}], "endpoints": endpoints});
        Arc::new(from_value(slice).unwrap())
    }

    fn inputs(services: &[Arc<Service>], slices: &[Arc<EndpointSlice>]) -> Inputs {
        let node = NodeView { name: "w0".into(), ..NodeView::default() };
        Inputs {
            services: services.into(),
            slices: slices.into(),
            node,
            options: [(Family::V4, Options::default())].into(),
        }
    }

    fn full(inputs: &Inputs) -> Ruleset {
        plan(&inputs.services, &inputs.slices, &inputs.node, &Options::default())
    }

    #[test]
    fn a_patch_gives_the_rules_of_a_full_sync() {
        let local = json!({"internalTrafficPolicy": "Local", "externalTrafficPolicy": "Local"});
        for spec in [json!({}), json!({"sessionAffinity": "ClientIP"}), local] {
            let services = [service(1, spec), service(2, json!({}))];
            let other = slice(2, 0b111);
            for pair in 0..64 {
                let [last, now] =
                    [pair / 8, pair % 8].map(|pods| inputs(&services, &[slice(1, pods), other.clone()]));
                let Patch { before, after } = now.patches_since(&last).unwrap().remove(&Family::V4).unwrap();
                let mut rules = full(&last);
                assert!(rules.table.contains(&before.table));
                assert!(!full(&inputs(&services[1..], &last.slices)).table.contains(&before.table));
                rules.table.replace(&before.table, after.table);
                rules.frontends.0.extend(after.frontends.0);
                assert_eq!(rules, full(&now), "{pair:o}");
            }
        }
    }

    #[test]
    fn the_common_start_and_end_are_left_out() {
        let objects = [0, 1, 2, 3].map(Arc::new);
        let check = |old: &[usize], new: &[usize], expect: &str| {
            let [old, new] =
                [old, new].map(|list| Vec::from_iter(list.iter().map(|at| objects[*at].clone())));
            assert_eq!(format!("{:?}", differing(&old, &new)), expect);
        };
        check(&[0, 1, 3], &[0, 2, 3], "([1], [2])");
        check(&[0, 1], &[0, 1], "([], [])");
        check(&[0, 1], &[0], "([1], [])");
        check(&[1], &[0, 1, 2], "([1], [0, 1, 2])");
    }

    #[test]
    fn any_other_change_needs_a_full_sync() {
        let services = [service(1, json!({})), service(2, json!({"externalIPs": ["192.0.2.1"]}))];
        let last = inputs(&services, &[]);
        let mut moved = inputs(&services, &[slice(1, 1)]);
        assert!(moved.patches_since(&last).is_some());
        moved.node.silent.insert("w1".into());
        for now in [
            moved,
            inputs(&services, &[]),
            inputs(&services, &[slice(2, 1)]),
            inputs(&services[..1], &[slice(1, 1)]),
        ] {
            assert!(now.patches_since(&last).is_none());
        }
    }
}
