//! Checks that a joining host's name and address are not in use.
//!
//! Invariants:
//! - A host's own stale Node or master entry does not block it from rejoining.
//! - Names and addresses that cluster-info lacks count as free.

use std::{fs, net::IpAddr, path::Path, time::Duration};

use host_base::{Error, Result, StepProgress, waiting::retry};
use host_config::{
    components::{Role, unnamed_masters},
    paths::FORMER_CLUSTER_FILE,
};
use k8s_openapi::api::core::v1::{Node, NodeCondition, NodeSystemInfo};
use kube::{Api, Client, ResourceExt, api::ListParams};
use meta::{
    network::is_behind_nat,
    rules::hosts::{MASTER_LABEL, RESTRICTED_LABEL_DOMAIN},
};

use crate::info::ClusterInfo;

/// How long the cluster may take to notice a reset: a Node stays Ready for 50 s, and a master stays in
/// cluster-info for 10 s.
const RESET_DETECTION_TIMEOUT: Duration = Duration::from_secs(75);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A joining host.
pub struct JoiningHost<'a> {
    pub role: Role,
    pub name: &'a str,
    /// `None` behind NAT, where hosts of different sites may have the same address.
    pub address: Option<IpAddr>,
}

/// A name or address that another host uses.
struct Conflict {
    /// The error message, with the remedy.
    why: String,
    /// Whether the entry may be this host's own from before its reset; such an entry expires.
    may_be_own: bool,
}

/// Rejects a name or address that is in use. `client` has the bootstrap token; `anonymous` has no
/// credentials.
pub async fn check(
    new: &JoiningHost<'_>,
    client: &Client,
    anonymous: &Client,
    progress: &mut StepProgress,
) -> Result<()> {
    let machine = machine_ids();
    let was_master = Path::new(FORMER_CLUSTER_FILE).exists();
    let find = async || {
        if let Some(why) = master_conflict(new, &ClusterInfo::get(anonymous).await?) {
            return Ok(Some(Conflict { why, may_be_own: was_master }));
        }
        Result::Ok(nodes(client, new.name).await?.iter().find_map(|node| {
            node_conflict(new, &machine, node).or_else(|| trusted_node_conflict(new, &machine, node))
        }))
    };
    let look = async || match find().await {
        Ok(Some(Conflict { why, may_be_own: true })) => {
            progress.waiting(
                "the name or address is in use; an entry from before this host's reset expires within a minute",
            );
            Err(Error::Refused(why))
        }
        found => Ok(found),
    };
    match retry(RESET_DETECTION_TIMEOUT, POLL_INTERVAL, look).await?? {
        Some(conflict) => Err(Error::Refused(conflict.why)),
        None => Ok(()),
    }
}

/// All nodes, or only the one with this name if the token is not permitted to list nodes.
async fn nodes(client: &Client, name: &str) -> Result<Vec<Node>> {
    let api: Api<Node> = Api::all(client.clone());
    let found = match api.list(&ListParams::default()).await {
        Err(kube::Error::Api(status)) if status.code == 403 => api.get_opt(name).await.map(Vec::from_iter),
        listed => listed.map(|list| list.items),
    };
    found.map_err(Error::api("list the cluster's nodes"))
}

fn master_conflict(new: &JoiningHost<'_>, info: &ClusterInfo) -> Option<String> {
    let JoiningHost { role, name, address } = *new;
    if let Some(address) = address.filter(|address| info.virtual_address == Some(*address)) {
        return Some(format!("{address} is the cluster's endpoint: give this host another with --address"));
    }
    // A joining master is checked against the store's member list instead.
    if role == Role::Master {
        return None;
    }
    if info.names.iter().any(|master| master == name) {
        return Some(format!(
            "the cluster has a master {name} already: give this host another name with --name, or run trireme remove \
             {name} on a master if that one is lost"
        ));
    }
    let (address, unnamed) = (address?, unnamed_masters(&info.masters));
    let master = &info.members.iter().chain(&unnamed).find(|master| master.address == address)?.name;
    Some(format!(
        "the address {address} is taken by the master {master}: give this host another, with --address if it has one, \
         or run trireme remove on a master if that one is lost"
    ))
}

fn node_conflict(new: &JoiningHost<'_>, machine: &NodeSystemInfo, node: &Node) -> Option<Conflict> {
    let (status, name, address) = (node.status.as_ref()?, node.name_any(), new.address);
    let alike = of_same_machine(node, machine);
    if !is_ready(node) || alike.is_some_and(|info| info.boot_id == machine.boot_id) {
        return None;
    }
    let (kind, removal) = if node.labels().contains_key(MASTER_LABEL) {
        ("master", format!("trireme remove {name} on a master"))
    } else {
        ("node", format!("kubectl delete node {name}"))
    };
    let is_taken = |address: &IpAddr| {
        !is_behind_nat(node)
            && status.addresses.iter().flatten().any(|one| one.address.parse() == Ok(*address))
    };
    let why = if name == new.name {
        format!("the cluster has a {kind} {name}, and it is Ready: give this one another name with --name")
    } else {
        let address = address.filter(is_taken)?;
        format!(
            "the address {address} is taken by the {kind} {name}, which is Ready: give this host another, with --address if \
             it has one"
        )
    };
    let why = format!("{why}, or run {removal} if that was this host");
    Some(Conflict { why, may_be_own: alike.is_some() })
}

/// The API server gives a worker no certificate for a Node with a trusted label, even if that Node is not Ready.
fn trusted_node_conflict(new: &JoiningHost<'_>, machine: &NodeSystemInfo, node: &Node) -> Option<Conflict> {
    let name = new.name;
    if new.role == Role::Master || node.name_any() != name {
        return None;
    }
    let why = if node.labels().contains_key(MASTER_LABEL) {
        format!("the Node {name} is a master's: run trireme remove {name} on a master if that one is lost")
    } else {
        let label = node.labels().keys().find(|key| key.contains(RESTRICTED_LABEL_DOMAIN))?;
        format!("the Node {name} is trusted by its label {label}: remove that label, or delete the Node")
    };
    Some(Conflict {
        why: format!("{why}. Or give this host another name with --name"),
        may_be_own: node.labels().contains_key(MASTER_LABEL) && of_same_machine(node, machine).is_some(),
    })
}

/// A Node's IDs, if it has this machine's ID. With another boot ID, it is this host before a reboot, or a clone of its disk.
fn of_same_machine<'a>(node: &'a Node, machine: &NodeSystemInfo) -> Option<&'a NodeSystemInfo> {
    node.status.as_ref()?.node_info.as_ref().filter(|info| info.machine_id == machine.machine_id)
}

/// This machine's IDs, as its kubelet reports them.
pub(super) fn machine_ids() -> NodeSystemInfo {
    let read = |file| fs::read_to_string(file).unwrap_or_default().trim().to_owned();
    NodeSystemInfo {
        machine_id: read("/etc/machine-id"),
        boot_id: read("/proc/sys/kernel/random/boot_id"),
        ..NodeSystemInfo::default()
    }
}

/// The node's conditions that are true.
pub fn conditions(node: &Node) -> impl Iterator<Item = &NodeCondition> {
    let all = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    all.filter(|condition| condition.status == "True")
}

pub fn is_ready(node: &Node) -> bool {
    conditions(node).any(|condition| condition.type_ == "Ready")
}

#[cfg(test)]
mod tests {
    use host_config::components::{Cluster, Master};
    use serde_json::json;

    use super::*;

    #[track_caller]
    fn expect(found: Option<String>, text: Option<&str>) {
        match (&found, text) {
            (Some(found), Some(text)) => assert!(found.contains(text), "{found}"),
            _ => assert_eq!(found.as_deref(), text),
        }
    }

    #[test]
    fn a_masters_name_and_address_are_taken() {
        let masters = vec![Master { name: "m1".into(), address: [10, 0, 0, 1].into() }];
        let cluster =
            Cluster { masters, virtual_address: Some([10, 0, 0, 100].into()), ..Cluster::default() };
        let info = ClusterInfo::new("https://10.0.0.100:6443", "authority", &cluster);
        let taken = |info: &ClusterInfo, role, name, last: u8| {
            master_conflict(&JoiningHost { role, name, address: Some([10, 0, 0, last].into()) }, info)
        };
        expect(taken(&info, Role::Worker, "w1", 2), None);
        expect(taken(&info, Role::Worker, "m1", 2), Some("has a master m1 already"));
        expect(taken(&info, Role::Worker, "w1", 1), Some("10.0.0.1 is taken by the master m1"));
        expect(taken(&info, Role::Master, "m2", 100), Some("is the cluster's endpoint"));
        // A master may resume a join that failed halfway.
        expect(taken(&info, Role::Master, "m1", 1), None);
        // Without `members`, only a cluster without an endpoint has addresses.
        let earlier = ClusterInfo { members: Vec::new(), ..info };
        expect(taken(&earlier, Role::Worker, "w1", 1), None);
        let unbalanced = ClusterInfo { masters: vec![[10, 0, 0, 1].into()], ..earlier };
        expect(taken(&unbalanced, Role::Worker, "w1", 1), Some("is taken by the master"));
    }

    #[test]
    fn a_masters_node_is_not_to_be_deleted_by_hand() {
        let node = json!({"metadata": {"name": "m1", "labels": {MASTER_LABEL: ""}},
            "status": {"conditions": [{"type": "Ready", "status": "True"}]}});
        let new = JoiningHost { role: Role::Master, name: "m1", address: Some([10, 0, 0, 2].into()) };
        let taken = node_conflict(&new, &NodeSystemInfo::default(), &serde_json::from_value(node).unwrap());
        expect(taken.map(|taken| taken.why), Some("trireme remove m1"));
    }

    #[test]
    fn a_worker_cannot_take_a_trusted_node_that_is_down() {
        let taken = |role, name, label: &str| {
            let node = serde_json::from_value(json!({"metadata": {"name": "a", "labels": {label: ""}}}));
            let new = JoiningHost { role, name, address: None };
            trusted_node_conflict(&new, &NodeSystemInfo::default(), &node.unwrap()).map(|taken| taken.why)
        };
        expect(taken(Role::Worker, "a", MASTER_LABEL), Some("trireme remove a"));
        expect(taken(Role::Worker, "a", "node-restriction.kubernetes.io/pci"), Some("remove that label"));
        expect(taken(Role::Worker, "a", "zone"), None);
        expect(taken(Role::Worker, "b", MASTER_LABEL), None);
        expect(taken(Role::Master, "a", MASTER_LABEL), None);
    }

    #[test]
    fn a_ready_nodes_name_and_address_are_taken_unless_it_was_this_host() {
        let machine = |[machine, boot]: [&str; 2]| NodeSystemInfo {
            machine_id: machine.into(),
            boot_id: boot.into(),
            ..NodeSystemInfo::default()
        };
        let (same, rebooted, other) = (["machine", "boot"], ["machine", "later"], ["other", "later"]);
        let taken = |ready: &str, name, last: u8, own| {
            let status = json!({"addresses": [{"type": "InternalIP", "address": "10.0.0.1"}],
                "conditions": [{"type": "Ready", "status": ready}], "nodeInfo": machine(same)});
            let node = serde_json::from_value(json!({"metadata": {"name": "w1"}, "status": status})).unwrap();
            let new = JoiningHost { role: Role::Worker, name, address: Some([10, 0, 0, last].into()) };
            let taken = node_conflict(&new, &machine(own), &node)?;
            assert_eq!(taken.may_be_own, own == rebooted);
            Some(taken.why)
        };
        expect(taken("True", "w2", 2, other), None);
        expect(taken("True", "w1", 2, other), Some("has a node w1, and it is Ready"));
        expect(taken("True", "w2", 1, other), Some("10.0.0.1 is taken by the node w1"));
        expect(taken("True", "w2", 1, rebooted), Some("kubectl delete node w1"));
        expect(taken("Unknown", "w1", 1, other), None);
        expect(taken("True", "w1", 2, same), None);
        expect(taken("True", "w2", 1, same), None);
    }
}
