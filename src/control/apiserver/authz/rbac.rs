//! The RBAC authorizer: an index from subject to rules, built from roles and bindings.
//!
//! All requests share the index. The first one after a change in the watch cache applies that change.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use api::Object;
use parking_lot::RwLock;
use serde_json::Value;

use super::{rules::Rule, verdict::Verdict};
use crate::{
    attributes::Attributes,
    server::Server,
    user::{UserInfo, account_user},
    watchcache::{Cursor, Entry, TooOld},
};

const GROUP: &str = "rbac.authorization.k8s.io";
const KINDS: [&str; 4] = ["roles", "clusterroles", "rolebindings", "clusterrolebindings"];

/// The index, and its position in the changes of each of [`KINDS`].
#[derive(Default)]
pub(crate) struct Rbac(RwLock<(Index, Vec<Cursor>)>);

impl Rbac {
    /// Calls `look` with the index for the current contents of the watch cache.
    pub(crate) fn read<T>(&self, server: &Server, look: impl FnOnce(&Index) -> T) -> T {
        {
            let (index, cursors) = &*self.0.read();
            if !cursors.is_empty() && !cursors.iter().any(Cursor::is_behind) {
                return look(index);
            }
        }
        let (index, cursors) = &mut *self.0.write();
        if cursors.is_empty() || cursors.iter_mut().try_for_each(|cursor| index.follow(cursor)).is_err() {
            (*index, *cursors) = load(server);
        }
        look(index)
    }
}

fn load(server: &Server) -> (Index, Vec<Cursor>) {
    let mut index = Index::default();
    let mut cursors = Vec::new();
    for shard in KINDS.iter().filter_map(|plural| server.cache().shard(&server.resource(GROUP, plural))) {
        let (entries, _, cursor) = shard.snapshot("", None);
        entries.iter().for_each(|entry| index.add(&entry.parse()));
        cursors.push(cursor);
    }
    (index, cursors)
}

/// A role that one binding grants to one subject.
#[derive(Debug)]
struct Grant {
    /// The key in [`Index::roles`].
    role: (String, String),
    /// Describes the binding in the reason of a decision:
    /// `ClusterRoleBinding "x" of ClusterRole "y" to User "z"`.
    through: String,
    /// The error message if the role does not exist.
    missing: String,
}

/// Grants by subject, by the binding's namespace, and by its name. The namespace is empty for cluster-wide ones.
type Grants = HashMap<String, HashMap<String, BTreeMap<String, Grant>>>;

/// All roles and grants.
#[derive(Debug, Default)]
pub(crate) struct Index {
    /// The rules by namespace and name.
    roles: HashMap<(String, String), Arc<Vec<Rule>>>,
    users: Grants,
    groups: Grants,
}

fn is_binding(object: &Object) -> bool {
    object.get("roleRef").is_some()
}

fn subjects(binding: &Object) -> impl Iterator<Item = (bool, String, String)> {
    binding.list_at("subjects").iter().filter_map(|subject| subject_of(subject, binding.namespace()))
}

impl Index {
    /// Applies the unread changes. A damaged object counts as deleted.
    fn follow(&mut self, cursor: &mut Cursor) -> Result<(), TooOld> {
        let readable = |entry: Option<&Entry>| entry.filter(|entry| !entry.is_damaged()).map(Entry::parse);
        for event in cursor.read(usize::MAX)? {
            readable(event.old.as_deref()).iter().for_each(|old| self.remove(old));
            readable(event.new.as_deref()).iter().for_each(|new| self.add(new));
        }
        Ok(())
    }

    /// Adds a role or a binding.
    fn add(&mut self, object: &Object) {
        let namespace = object.namespace();
        if !is_binding(object) {
            self.roles.insert((namespace.to_owned(), object.name().to_owned()), Arc::new(rules_in(object)));
            return;
        }
        let role_kind = object.str_at("roleRef.kind");
        let role_name = object.str_at("roleRef.name");
        let home = if role_kind == "Role" { namespace } else { "" };
        for (is_group, subject, shown) in subjects(object) {
            let grant = Grant {
                role: (home.to_owned(), role_name.to_owned()),
                through: grant_reason(object, role_kind, role_name, &shown),
                missing: format!("{}.{GROUP} {role_name:?} not found", role_kind.to_lowercase()),
            };
            let grants = if is_group { &mut self.groups } else { &mut self.users };
            let by_binding = grants.entry(subject).or_default().entry(namespace.to_owned()).or_default();
            by_binding.entry(object.name().to_owned()).or_insert(grant);
        }
    }

    /// Undoes [`Index::add`].
    fn remove(&mut self, object: &Object) {
        let namespace = object.namespace();
        if !is_binding(object) {
            self.roles.remove(&(namespace.to_owned(), object.name().to_owned()));
            return;
        }
        for (is_group, subject, _) in subjects(object) {
            let grants = if is_group { &mut self.groups } else { &mut self.users };
            let Some(by_namespace) = grants.get_mut(&subject) else { continue };
            let Some(by_binding) = by_namespace.get_mut(namespace) else { continue };
            by_binding.remove(object.name());
            if by_binding.is_empty() {
                by_namespace.remove(namespace);
            }
            if by_namespace.is_empty() {
                grants.remove(&subject);
            }
        }
    }

    fn grants<'a>(&'a self, user: &'a UserInfo, namespace: &'a str) -> impl Iterator<Item = &'a Grant> {
        let groups = user.groups.iter().filter_map(|group| self.groups.get(group));
        let homes = move || (!namespace.is_empty()).then_some(namespace).into_iter().chain([""]);
        let subjects = self.users.get(&user.name).into_iter().chain(groups);
        subjects.flat_map(move |all| homes().filter_map(move |home| all.get(home))).flat_map(BTreeMap::values)
    }

    /// Allows the request if a binding grants it. The reason names the binding.
    pub(crate) fn authorize(&self, user: &UserInfo, attrs: &Attributes<'_>) -> Verdict {
        let mut missing = Vec::new();
        for grant in self.grants(user, attrs.namespace) {
            match self.roles.get(&grant.role) {
                Some(rules) if rules.iter().any(|rule| rule.allows(attrs)) => {
                    return Verdict::allow(["RBAC: allowed by ", &grant.through].concat());
                }
                Some(_) => {}
                None => missing.push(grant.missing.clone()),
            }
        }
        missing.dedup();
        Verdict::no_opinion(match missing.as_slice() {
            [] => String::new(),
            [one] => format!("RBAC: {one}"),
            several => format!("RBAC: [{}]", several.join(", ")),
        })
    }

    /// All rules that apply to the user in the namespace, and an error for each missing role.
    pub(crate) fn rules_of(&self, user: &UserInfo, namespace: &str) -> (Vec<Arc<Vec<Rule>>>, Vec<String>) {
        let mut rules = Vec::new();
        let mut missing = Vec::new();
        for grant in self.grants(user, namespace) {
            match self.roles.get(&grant.role) {
                Some(found) => rules.push(found.clone()),
                None => missing.push(grant.missing.clone()),
            }
        }
        (rules, missing)
    }
}

/// The rules of a Role or ClusterRole. A malformed rule grants nothing.
pub(crate) fn rules_in(role: &Object) -> Vec<Rule> {
    let rules = role.get("rules").and_then(Value::as_array);
    let read = |rule: &Value| serde_json::from_value(rule.clone()).unwrap_or_default();
    rules.into_iter().flatten().map(read).collect()
}

fn grant_reason(binding: &Object, role_kind: &str, role: &str, subject: &str) -> String {
    let name = binding.name();
    match binding.namespace() {
        "" => format!("ClusterRoleBinding {name:?} of {role_kind} {role:?} to {subject}"),
        namespace => {
            let shown = format!("{name}/{namespace}");
            format!("RoleBinding {shown:?} of {role_kind} {role:?} to {subject}")
        }
    }
}

/// Returns whether the subject is a group, the name to match, and its description for reasons.
fn subject_of(subject: &Value, binding_namespace: &str) -> Option<(bool, String, String)> {
    let text = |field: &str| subject.get(field).and_then(Value::as_str).unwrap_or_default();
    let name = text("name");
    match text("kind") {
        "User" => Some((false, name.to_owned(), format!("User {name:?}"))),
        "Group" => Some((true, name.to_owned(), format!("Group {name:?}"))),
        "ServiceAccount" => {
            let namespace = if text("namespace").is_empty() { binding_namespace } else { text("namespace") };
            let shown = format!("{name}/{namespace}");
            (!namespace.is_empty())
                .then(|| (false, account_user(namespace, name), format!("ServiceAccount {shown:?}")))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::roles::{cluster_roles::CLUSTER_ROLES, policy};
    use crate::user::{ANONYMOUS, account_groups};
    use serde_json::json;

    fn object(value: Value) -> Arc<Object> {
        Arc::new(Object(value.as_object().unwrap().clone()))
    }

    fn index() -> Index {
        let cluster_roles: Vec<_> = CLUSTER_ROLES.iter().map(|row| Arc::new(row.to_object())).collect();
        let mut cluster_bindings: Vec<_> =
            policy::CLUSTER_BINDINGS.iter().map(|row| Arc::new(row.to_object())).collect();
        cluster_bindings.push(object(json!({
            "metadata": {"name": "dangling"}, "roleRef": {"kind": "ClusterRole", "name": "gone"},
            "subjects": [{"kind": "User", "name": "dan"}],
        })));
        let roles = [object(json!({
            "metadata": {"name": "reader", "namespace": "a"},
            "rules": [{"verbs": ["get"], "apiGroups": [""], "resources": ["secrets"], "resourceNames": ["one"]}],
        }))];
        let bindings = [
            object(json!({
                "metadata": {"name": "edits", "namespace": "a"}, "roleRef": {"kind": "ClusterRole", "name": "edit"},
                "subjects": [{"kind": "User", "name": "eve"}],
            })),
            object(json!({
                "metadata": {"name": "reads", "namespace": "a"}, "roleRef": {"kind": "Role", "name": "reader"},
                "subjects": [{"kind": "ServiceAccount", "name": "sam"}],
            })),
        ];
        let mut index = Index::default();
        bindings
            .iter()
            .chain(&cluster_bindings)
            .chain(&roles)
            .chain(&cluster_roles)
            .for_each(|one| index.add(one));
        index
    }

    #[test]
    fn a_removed_role_or_binding_grants_nothing_and_leaves_nothing() {
        let role = object(json!({
            "metadata": {"name": "r", "namespace": "a"},
            "rules": [{"verbs": ["get"], "apiGroups": [""], "resources": ["pods"]}],
        }));
        let binding = |name: &str| {
            let subjects = json!([{"kind": "User", "name": "eve"}, {"kind": "User", "name": "eve"}]);
            let metadata = json!({"name": name, "namespace": "a"});
            object(
                json!({"metadata": metadata, "roleRef": {"kind": "Role", "name": "r"}, "subjects": subjects}),
            )
        };
        let mut index = Index::default();
        let mut check = |change: fn(&mut Index, &Object), object: &Object, expect: bool| {
            change(&mut index, object);
            let attrs = Attributes { namespace: "a", ..Attributes::resource("get", "", "pods") };
            assert_eq!(index.authorize(&user("eve"), &attrs).is_allowed(), expect);
        };
        check(Index::add, &binding("one"), false);
        check(Index::add, &role, true);
        check(Index::add, &binding("two"), true);
        check(Index::remove, &binding("one"), true);
        check(Index::remove, &role, false);
        check(Index::add, &role, true);
        check(Index::remove, &binding("two"), false);
        assert!(index.users.is_empty());
    }

    fn user(name: &str) -> UserInfo {
        match name {
            ANONYMOUS => UserInfo::anonymous(),
            "sam" => UserInfo::authenticated(account_user("a", "sam"), account_groups("a")),
            name => UserInfo::authenticated(name, Vec::new()),
        }
    }

    #[test]
    fn the_bootstrap_policy_decides() {
        let index = index();
        let check = |who: &str, verb: &str, what: &str, namespace: &str, name: &str, expect: bool| {
            let (group, rest) = what.split_once(':').unwrap_or(("", what));
            let (resource, subresource) = rest.split_once('/').unwrap_or((rest, ""));
            let attrs =
                Attributes { namespace, name, subresource, ..Attributes::resource(verb, group, resource) };
            let verdict = index.authorize(&user(who), &attrs);
            assert_eq!(verdict.is_allowed(), expect, "{who} {verb} {what} in {namespace:?}: {verdict:?}");
        };
        check("eve", "create", "apps:deployments", "a", "", true);
        check("eve", "create", "apps:deployments", "b", "", false);
        check("eve", "list", "apps:deployments", "a", "", true);
        check("eve", "list", "apps:deployments", "", "", false);
        check("eve", "list", "metrics.k8s.io:pods", "a", "", true);
        check("eve", "list", "metrics.k8s.io:pods", "b", "", false);
        check("system:kube-controller-manager", "list", "metrics.k8s.io:pods", "", "", true);
        check("eve", "create", "pods/exec", "a", "x", true);
        check("eve", "create", "endpoints", "a", "x", false);
        check("eve", "create", "rbac.authorization.k8s.io:roles", "a", "x", false);
        check("sam", "get", "secrets", "a", "one", true);
        check("sam", "get", "secrets", "a", "two", false);
        check("sam", "list", "secrets", "a", "", false);
        check("bob", "create", "authorization.k8s.io:selfsubjectaccessreviews", "", "", true);
        check("bob", "get", "secrets", "a", "one", false);
        check(ANONYMOUS, "create", "authorization.k8s.io:selfsubjectaccessreviews", "", "", false);
        check("system:kube-scheduler", "create", "pods/binding", "a", "x", true);
        check(
            "system:kube-scheduler",
            "update",
            "coordination.k8s.io:leases",
            "kube-system",
            "kube-scheduler",
            true,
        );
        check("system:kube-scheduler", "update", "coordination.k8s.io:leases", "kube-system", "other", false);
        check("system:kube-scheduler", "get", "secrets", "a", "x", false);
        check("system:kube-proxy", "watch", "discovery.k8s.io:endpointslices", "", "", true);
        check("system:kube-proxy", "get", "secrets", "a", "x", false);
    }

    #[test]
    fn paths_without_resources() {
        let index = index();
        let check = |who: &str, path: &str, expect: bool| {
            let attrs = Attributes { verb: "get", path, ..Attributes::default() };
            assert_eq!(index.authorize(&user(who), &attrs).is_allowed(), expect, "{who} {path}");
        };
        check(ANONYMOUS, "/healthz", true);
        check(ANONYMOUS, "/readyz", true);
        check(ANONYMOUS, "/version", true);
        check(ANONYMOUS, "/metrics", false);
        check(ANONYMOUS, "/api", false);
        check(ANONYMOUS, "/openapi/v2", false);
        check("bob", "/api", true);
        check("bob", "/openapi/v3/apis/apps/v1", true);
        check("bob", "/metrics", false);
        check("sam", "/openid/v1/jwks", true);
    }

    #[test]
    fn reasons_name_the_binding() {
        let index = index();
        let check = |who: &str, attrs: Attributes<'_>, expect: Verdict| {
            assert_eq!(index.authorize(&user(who), &attrs), expect);
        };
        let secret = Attributes { namespace: "a", name: "one", ..Attributes::resource("get", "", "secrets") };
        let through = "RoleBinding \"reads/a\" of Role \"reader\" to ServiceAccount \"sam/a\"";
        check("sam", secret, Verdict::allow(format!("RBAC: allowed by {through}")));
        let missing = "RBAC: clusterrole.rbac.authorization.k8s.io \"gone\" not found";
        check("dan", secret, Verdict::no_opinion(missing));
    }
}
