//! TaintToleration: nodes repel pods that do not tolerate their taints.

use k8s_openapi::api::core::v1::Toleration;
use meta::rules::placement::{is_tolerated, tolerates_all};

use super::interface::{Context, Plugin, Reject, scale};
use crate::event::Event;
use crate::pod::PendingPod;
use crate::snapshot::NodeInfo;

struct Taints<'a> {
    tolerations: &'a [Toleration],
}

/// Whether the pod tolerates the node's `NoSchedule` and `NoExecute` taints.
pub(super) fn admits(node: &NodeInfo, tolerations: &[Toleration]) -> bool {
    tolerates_all(node.taints(), &["NoSchedule", "NoExecute"], tolerations)
}

pub(super) fn prepare<'a>(context: &Context<'a>) -> Option<Box<dyn Plugin + 'a>> {
    Some(Box::new(Taints { tolerations: context.pod.tolerations() }))
}

pub(super) fn hint(event: &Event, pod: &PendingPod) -> bool {
    event.node().is_some_and(|node| admits(node, pod.tolerations()))
}

impl Plugin for Taints<'_> {
    fn filter(&self, node: &NodeInfo) -> Result<(), Reject> {
        if admits(node, self.tolerations) {
            return Ok(());
        }
        Reject::unresolvable("node(s) had untolerated taint(s)")
    }

    fn prescore(&mut self, nodes: &[&NodeInfo]) -> bool {
        nodes.iter().any(|n| n.taints().iter().any(|t| t.effect == "PreferNoSchedule"))
    }

    fn score(&self, node: &NodeInfo) -> i64 {
        let soft = node.taints().iter().filter(|t| t.effect == "PreferNoSchedule");
        i64::try_from(soft.filter(|t| !is_tolerated(self.tolerations, t)).count()).unwrap_or(i64::MAX)
    }

    fn normalize(&self, _nodes: &[&NodeInfo], scores: &mut [i64]) {
        scale(scores, true);
    }
}
