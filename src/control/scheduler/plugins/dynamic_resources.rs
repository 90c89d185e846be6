//! DynamicResources: a pod fits only on nodes where its ResourceClaims are allocated, or can be.

use std::borrow::Cow;

use meta::rules::{device_claims, placement::matches_selector};

use super::interface::{Context, Plugin, Reject};
use crate::devices::{Needs, Refusal};
use crate::event::Event;
use crate::pod::PendingPod;
use crate::snapshot::NodeInfo;

struct Claims<'a>(Result<Needs<'a>, String>);

pub(super) fn prepare<'a>(context: &Context<'a>) -> Option<Box<dyn Plugin + 'a>> {
    let Context { snapshot, pod, .. } = context;
    pod.has_device_claims().then(|| Box::new(Claims(snapshot.devices().needs(pod))) as Box<dyn Plugin>)
}

pub(super) fn hint(event: &Event, pod: &PendingPod) -> bool {
    match event {
        Event::ResourceClaim((namespace, name)) => {
            namespace == pod.namespace()
                && device_claims::of_pod(pod.pod()).any(|(_, named)| named.name() == Some(name))
        }
        Event::NodeAdded(_) | Event::Devices => true,
        Event::NodeChanged(old, new) => old.labels() != new.labels(),
        _ => false,
    }
}

/// Preemption does not help, because only the removal of a whole claim's pods frees its devices.
fn reject(why: impl Into<Cow<'static, str>>) -> Reject {
    Reject { reasons: [why.into()].into(), resolvable: false }
}

impl Plugin for Claims<'_> {
    fn pre_filter(&self) -> Result<(), Reject> {
        self.0.as_ref().map(drop).map_err(|why| reject(why.clone()))
    }

    fn filter(&self, node: &NodeInfo) -> Result<(), Reject> {
        let Ok(Needs { selectors, allocator }) = &self.0 else { return self.pre_filter() };
        if !selectors.iter().all(|selector| matches_selector(selector, node.name(), node.labels())) {
            return Err(reject("resourceclaim not available on the node"));
        }
        let Some(allocator) = allocator else { return Ok(()) };
        allocator.on(node.name(), node.labels()).map(drop).map_err(|refusal| match refusal {
            Refusal::NoDevices => reject("cannot allocate all claims"),
            Refusal::TooCostly => {
                reject("exceeded the cost limit of allocating devices: simplify the selectors or constraints")
            }
            Refusal::Selector(why) => reject(why),
        })
    }
}
