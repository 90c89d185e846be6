//! The other nodes, with the pod CIDRs that they may have. Pure.
//!
//! A node reports its own addresses and may choose its podCIDRs when it registers, so ranges can overlap. This node's
//! range wins, and then the oldest node's.

use std::collections::BTreeSet;
use std::sync::Arc;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt;
use meta::network::{Family, pod_cidr};

/// Another node.
pub(crate) struct Peer<'a> {
    pub(super) node: &'a Node,
    /// The Node's pod CIDRs, without those that are outside the pod network or that another node has claimed.
    pub(super) ranges: Vec<IpNet>,
}

/// The nodes other than `own`, oldest first. `pods` are the pod networks.
pub(super) fn peers<'a>(
    nodes: &'a [Arc<Node>],
    own: &str,
    pods: &[IpNet],
    warnings: &mut BTreeSet<String>,
) -> Vec<Peer<'a>> {
    let is_other = |node: &Node| node.metadata.name.as_deref() != Some(own);
    let mut nodes: Vec<&Node> = nodes.iter().map(Arc::as_ref).collect();
    nodes.sort_by_key(|node| (is_other(node), &node.metadata.creation_timestamp, &node.metadata.name));
    let mut taken = BTreeSet::new();
    let mut claim = |node: &Node, all: &IpNet| {
        let range = pod_cidr(node, Family::of(*all))?;
        let fault = if !all.contains(&range) {
            format!("is outside the pod network {all}")
        } else if let Some(other) = overlapping(&taken, range) {
            format!("overlaps {other} of another node")
        } else {
            taken.insert(range);
            return Some(range);
        };
        warnings.insert(format!(
            "the pods of node {} get no route: its podCIDR {range} {fault}",
            node.name_any()
        ));
        None
    };
    let all = nodes
        .into_iter()
        .map(|node| Peer { node, ranges: pods.iter().filter_map(|all| claim(node, all)).collect() });
    all.filter(|peer| is_other(peer.node)).collect()
}

/// The pod CIDRs of [`peers`], each with its node. They do not overlap.
pub(crate) fn pod_ranges<'a>(nodes: &'a [Arc<Node>], own: &str, pods: &[IpNet]) -> Vec<(&'a Node, IpNet)> {
    let ranges = |Peer { node, ranges }: Peer<'a>| ranges.into_iter().map(move |range| (node, range));
    peers(nodes, own, pods, &mut BTreeSet::new()).into_iter().flat_map(ranges).collect()
}

/// The network in `disjoint` that overlaps `range`. Only its neighbours in sort order need checking.
fn overlapping(disjoint: &BTreeSet<IpNet>, range: IpNet) -> Option<&IpNet> {
    let before = disjoint.range(..range).next_back().filter(|other| other.contains(&range));
    before.or(disjoint.range(range..).next().filter(|other| range.contains(*other)))
}
