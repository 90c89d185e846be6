//! Withdraws the permission of nodes and of cluster DNS to read all pods, which a restored backup may have.

use host_base::{Error, Result};
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding, PolicyRule};
use kube::{
    Api, Client, ResourceExt,
    api::{DeleteParams, GetParams, PostParams},
};

const ROLES: [&str; 2] = ["trireme:dns", "trireme:network-policy"];
/// A ClusterRole and its binding, which give that permission to single nodes.
const OF_SINGLE_NODES: &str = "trireme:network-policy-before-0.3";
/// The annotation with which an operator keeps a role as it is.
const AUTOUPDATE: &str = "rbac.authorization.kubernetes.io/autoupdate";

/// All masters do so, and a conflict between them is settled by the next call.
pub async fn withdraw(client: &Client) -> Result<()> {
    let roles = Api::<ClusterRole>::all(client.clone());
    let bindings = Api::<ClusterRoleBinding>::all(client.clone());
    let work = async {
        for name in ROLES {
            if let Some(role) = found(roles.get_with(name, &GetParams::any()).await)?.and_then(without_pods) {
                roles.replace(name, &PostParams::default(), &role).await?;
                tracing::info!(role = name, "withdrew the permission to read all pods");
            }
        }
        if found(bindings.get_with(OF_SINGLE_NODES, &GetParams::any()).await)?.is_some() {
            found(roles.delete(OF_SINGLE_NODES, &DeleteParams::default()).await)?;
            found(bindings.delete(OF_SINGLE_NODES, &DeleteParams::default()).await)?;
        }
        Ok::<_, kube::Error>(())
    };
    work.await.map_err(Error::api("withdraw the permission of nodes to read all pods"))
}

fn found<K>(answer: kube::Result<K>) -> kube::Result<Option<K>> {
    match answer {
        Err(kube::Error::Api(status)) if status.is_not_found() => Ok(None),
        answer => answer.map(Some),
    }
}

/// The role without the grant for pods that shares its rule with namespaces; `None` if it stays as it is.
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

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn role(autoupdate: &str, rules: &[&[&str]]) -> ClusterRole {
        let rules: Vec<_> =
            rules.iter().map(|plurals| json!({"resources": plurals, "verbs": ["list"]})).collect();
        serde_json::from_value(json!({"metadata": {"annotations": {AUTOUPDATE: autoupdate}}, "rules": rules}))
            .unwrap()
    }

    #[test]
    fn only_the_shared_grant_is_withdrawn() {
        let narrow = Some(role("true", &[&["namespaces"]]));
        assert_eq!(without_pods(role("true", &[&["namespaces", "pods"]])), narrow);
        assert_eq!(without_pods(role("true", &[&["namespaces"], &["namespaces", "pods"]])), narrow);
        assert_eq!(without_pods(role("true", &[&["namespaces"], &["pods"]])), None);
        assert_eq!(without_pods(role("false", &[&["namespaces", "pods"]])), None);
    }
}
