//! Withdraws the permission to read all pods, which releases up to 0.2.0 gave to every node and to cluster DNS.
//!
//! Nodes of those releases need it for NetworkPolicies. So once all API servers are newer, it moves from the nodes' role to
//! a binding that names those nodes. After a rollback, the earlier API server adds it to the role again.
//!
//! Invariant: that binding only shrinks, so a node gains nothing by reporting an earlier version later.

use host_base::{Error, Result};
use host_config::{
    components::{API_PORT, url},
    setup::Setup,
};
use k8s_openapi::api::{
    core::v1::Node,
    rbac::v1::{ClusterRole, ClusterRoleBinding, PolicyRule},
};
use kube::{
    Api, Client, ResourceExt,
    api::{DeleteParams, GetParams, ListParams, PostParams},
};
use serde_json::json;

use crate::api::{apply, connect_to};

const NODES_ROLE: &str = "trireme:network-policy";
const DNS_ROLE: &str = "trireme:dns";
/// The ClusterRole and its binding for the nodes that are not upgraded yet.
pub const FORMER: &str = "trireme:network-policy-before-0.3";
/// The annotation with which an operator keeps a role as it is.
const AUTOUPDATE: &str = "rbac.authorization.kubernetes.io/autoupdate";
const ACTION: &str = "withdraw the permission of nodes to read all pods";

/// Takes the next steps. All masters do so, and a conflict between them is settled by the next call.
pub async fn withdraw(client: &Client, setup: &Setup) -> Result<()> {
    let roles = Api::<ClusterRole>::all(client.clone());
    for name in [DNS_ROLE, NODES_ROLE] {
        let role = found(roles.get_with(name, &GetParams::any()).await).map_err(Error::api(ACTION))?;
        let Some(role) = role.and_then(without_pods) else { continue };
        if name == NODES_ROLE {
            if !are_servers_upgraded(setup).await {
                continue;
            }
            let users = former_users(client).await.map_err(Error::api(ACTION))?;
            apply(client, &manifest(&users)).await?;
        }
        roles.replace(name, &PostParams::default(), &role).await.map_err(Error::api(ACTION))?;
        tracing::info!(role = name, "withdrew the permission to read all pods");
    }
    shrink(client).await.map_err(Error::api(ACTION))
}

fn found<K>(answer: kube::Result<K>) -> kube::Result<Option<K>> {
    match answer {
        Err(kube::Error::Api(status)) if status.is_not_found() => Ok(None),
        answer => answer.map(Some),
    }
}

/// Removes the upgraded and the deleted nodes from the binding, and at last the binding itself.
async fn shrink(client: &Client) -> kube::Result<()> {
    let bindings = Api::<ClusterRoleBinding>::all(client.clone());
    let Some(mut binding) = found(bindings.get_with(FORMER, &GetParams::any()).await)? else { return Ok(()) };
    let users = former_users(client).await?;
    let subjects = binding.subjects.get_or_insert_default();
    let before = subjects.len();
    subjects.retain(|subject| users.contains(&subject.name));
    if subjects.is_empty() {
        bindings.delete(FORMER, &DeleteParams::default()).await?;
        Api::<ClusterRole>::all(client.clone()).delete(FORMER, &DeleteParams::default()).await?;
    } else if subjects.len() < before {
        bindings.replace(FORMER, &PostParams::default(), &binding).await?;
    }
    Ok(())
}

/// Asks each API server itself, because a master may have no Node. One that does not answer may be going back.
async fn are_servers_upgraded(setup: &Setup) -> bool {
    let admin = setup.host.paths.admin_conf();
    for master in setup.cluster.servers() {
        let Ok(client) = connect_to(&admin, &url(master.address, API_PORT)).await else { return false };
        if !client.apiserver_version().await.is_ok_and(|version| !is_former(&version.git_version)) {
            return false;
        }
    }
    true
}

/// The users with which the proxies of earlier releases run. Some hosts have a certificate for kube-proxy.
async fn former_users(client: &Client) -> kube::Result<Vec<String>> {
    let nodes = Api::<Node>::all(client.clone()).list(&ListParams::default()).await?;
    let user = |node: &Node| {
        let version = &node.status.as_ref()?.node_info.as_ref()?.kubelet_version;
        is_former(version).then(|| format!("system:node:{}", node.name_any()))
    };
    let mut users: Vec<String> = nodes.iter().filter_map(user).collect();
    if !users.is_empty() {
        users.push("system:kube-proxy".into());
    }
    Ok(users)
}

fn is_former(version: &str) -> bool {
    ["+trireme.0.1.", "+trireme.0.2."].iter().any(|release| version.contains(release))
}

/// The role without the grant of earlier releases; `None` if it stays as it is. That grant shares its rule with namespaces.
fn without_pods(mut role: ClusterRole) -> Option<ClusterRole> {
    if role.annotations().get(AUTOUPDATE).is_some_and(|value| value == "false") {
        return None;
    }
    let has = |rule: &PolicyRule, plural: &str| rule.resources.iter().flatten().any(|one| one == plural);
    let rules = role.rules.as_mut()?;
    let index = rules.iter().position(|rule| has(rule, "pods") && has(rule, "namespaces"))?;
    let mut rule = rules.remove(index);
    rule.resources.as_mut()?.retain(|plural| plural != "pods");
    if !rules.contains(&rule) {
        rules.insert(index, rule);
    }
    Some(role)
}

fn manifest(users: &[String]) -> String {
    let group = "rbac.authorization.k8s.io";
    let version = format!("{group}/v1");
    let subjects: Vec<_> =
        users.iter().map(|name| json!({"apiGroup": group, "kind": "User", "name": name})).collect();
    let role = json!({"apiVersion": version, "kind": "ClusterRole", "metadata": {"name": FORMER},
        "rules": [{"apiGroups": [""], "resources": ["pods"], "verbs": ["list", "watch"]}]});
    let binding = json!({"apiVersion": version, "kind": "ClusterRoleBinding", "metadata": {"name": FORMER},
        "roleRef": {"apiGroup": group, "kind": "ClusterRole", "name": FORMER}, "subjects": subjects});
    format!("{role}\n---\n{binding}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn role(autoupdate: &str, rules: &[&[&str]]) -> ClusterRole {
        let rules: Vec<_> =
            rules.iter().map(|plurals| json!({"resources": plurals, "verbs": ["list"]})).collect();
        serde_json::from_value(json!({"metadata": {"annotations": {AUTOUPDATE: autoupdate}}, "rules": rules}))
            .unwrap()
    }

    #[test]
    fn only_the_grant_of_earlier_releases_is_withdrawn() {
        let narrow = Some(role("true", &[&["namespaces"]]));
        assert_eq!(without_pods(role("true", &[&["namespaces", "pods"]])), narrow);
        assert_eq!(without_pods(role("true", &[&["namespaces"], &["namespaces", "pods"]])), narrow);
        assert_eq!(without_pods(role("true", &[&["namespaces"], &["pods"]])), None);
        assert_eq!(without_pods(role("false", &[&["namespaces", "pods"]])), None);
    }

    #[test]
    fn only_earlier_releases_need_it() {
        let builds = ["+trireme.0.1.0.a", "+trireme.0.2.0.a", "+trireme.0.3.0.a", "+trireme.0.20.0.a", ""];
        assert_eq!(
            builds.map(|build| is_former(&format!("v1.37.0{build}"))),
            [true, true, false, false, false]
        );
    }
}
