//! VolumeBinding: a pod fits only on nodes where its volumes are accessible or can be provisioned.

use super::interface::{Context, Plugin, Reject};
use crate::event::Event;
use crate::pod::PendingPod;
use crate::snapshot::NodeInfo;
use crate::storage::VolumeConstraints;

struct Binding<'a>(Result<VolumeConstraints<'a>, String>);

pub(super) fn prepare<'a>(context: &Context<'a>) -> Option<Box<dyn Plugin + 'a>> {
    let claims = !context.pod.claims.is_empty();
    claims.then(|| Box::new(Binding(context.snapshot.storage().needs(context.pod))) as Box<dyn Plugin>)
}

pub(super) fn hint(event: &Event, pod: &PendingPod) -> bool {
    match event {
        Event::Claim(key) => pod.claims.iter().any(|claim| pod.claim_key(claim) == *key),
        Event::NodeAdded(_) | Event::Volumes => true,
        Event::NodeChanged(old, new) => old.labels() != new.labels() || old.disk() != new.disk(),
        _ => false,
    }
}

impl Plugin for Binding<'_> {
    fn pre_filter(&self) -> Result<(), Reject> {
        match &self.0 {
            Ok(_) => Ok(()),
            Err(why) => Err(Reject { reasons: [why.clone().into()].into(), resolvable: false }),
        }
    }

    fn filter(&self, node: &NodeInfo) -> Result<(), Reject> {
        let Ok(needs) = &self.0 else { return self.pre_filter() };
        let chosen = needs.on(node.name(), node.labels(), node.disk());
        chosen
            .map(drop)
            .map_err(|why| Reject { reasons: why.into_iter().map(Into::into).collect(), resolvable: false })
    }
}
