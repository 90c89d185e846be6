//! Permissions for the user jane.

use super::{Api, custom::done};
use serde_json::{Value, json};

/// Binds a new ClusterRole with these rules to jane, and waits until authorization knows it.
pub async fn let_jane(api: &Api, name: &str, rules: Value) {
    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    done(api, "POST", &format!("{rbac}/clusterroles"), &json!({"metadata": {"name": name}, "rules": rules}))
        .await;
    let binding = json!({"metadata": {"name": name}, "subjects": [{"kind": "User", "name": "jane"}],
        "roleRef": {"kind": "ClusterRole", "name": name}});
    done(api, "POST", &format!("{rbac}/clusterrolebindings"), &binding).await;
    api.cached().await;
}
