//! Matches requests against FlowSchemas and computes their flow distinguisher.

use api::Object;
use serde::Deserialize;
use serde_json::Value;

use crate::{
    attributes::url_matches,
    protocol::request::RequestInfo,
    user::{UserInfo, split_account},
};

/// A FlowSchema.
#[derive(Debug)]
pub(super) struct Schema {
    pub(super) name: String,
    pub(super) uid: String,
    spec: Spec,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    matching_precedence: i64,
    priority_level_configuration: Reference,
    distinguisher_method: Method,
    rules: Vec<Rule>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Reference {
    name: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Method {
    r#type: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Rule {
    subjects: Vec<Subject>,
    resource_rules: Vec<Resources>,
    non_resource_rules: Vec<Paths>,
}

/// Exactly one field is set, according to the subject's `kind`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Subject {
    user: Option<Reference>,
    group: Option<Reference>,
    service_account: Option<Account>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Account {
    namespace: String,
    name: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Resources {
    verbs: Vec<String>,
    api_groups: Vec<String>,
    resources: Vec<String>,
    cluster_scope: bool,
    /// Stored as null if the rule has only `clusterScope`.
    namespaces: Option<Vec<String>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Paths {
    verbs: Vec<String>,
    #[serde(rename = "nonResourceURLs")]
    urls: Vec<String>,
}

fn has(list: &[String], wanted: &str) -> bool {
    list.iter().any(|one| one == "*" || one == wanted)
}

impl Schema {
    /// Parses a FlowSchema; `None` if its spec is malformed.
    pub(super) fn read(object: &Object) -> Option<Self> {
        let spec = object.get("spec").cloned().unwrap_or(Value::Null);
        Some(Self {
            name: object.name().to_owned(),
            uid: object.uid().to_owned(),
            spec: serde_json::from_value(spec).ok()?,
        })
    }

    /// The order in which schemas are tried.
    pub(super) fn order(&self) -> (i64, &str) {
        (self.spec.matching_precedence, &self.name)
    }

    /// The name of the schema's priority level.
    pub(super) fn level(&self) -> &str {
        &self.spec.priority_level_configuration.name
    }

    pub(super) fn matches(&self, user: &UserInfo, info: &RequestInfo) -> bool {
        self.spec.rules.iter().any(|rule| {
            let asks = || {
                if info.is_resource {
                    rule.resource_rules.iter().any(|rule| rule.matches(info))
                } else {
                    rule.non_resource_rules.iter().any(|rule| rule.matches(info))
                }
            };
            rule.subjects.iter().any(|subject| subject.is(user)) && asks()
        })
    }

    /// The flow distinguisher: the user, the namespace or nothing.
    pub(super) fn flow<'a>(&self, user: &'a UserInfo, info: &'a RequestInfo) -> &'a str {
        match self.spec.distinguisher_method.r#type.as_str() {
            "ByUser" => &user.name,
            "ByNamespace" => &info.namespace,
            _ => "",
        }
    }
}

impl Subject {
    fn is(&self, user: &UserInfo) -> bool {
        let named = |wanted: &Reference, name: &str| wanted.name == "*" || wanted.name == name;
        self.user.as_ref().is_some_and(|wanted| named(wanted, &user.name))
            || self.group.as_ref().is_some_and(|wanted| user.groups.iter().any(|group| named(wanted, group)))
            || self.service_account.as_ref().is_some_and(|account| {
                split_account(&user.name).is_some_and(|(namespace, name)| {
                    account.namespace == namespace && (account.name == "*" || account.name == name)
                })
            })
    }
}

impl Resources {
    fn matches(&self, info: &RequestInfo) -> bool {
        let resource = match info.subresource.as_str() {
            "" => has(&self.resources, &info.resource),
            subresource => has(&self.resources, &format!("{}/{subresource}", info.resource)),
        };
        let scope = match info.namespace.as_str() {
            "" => self.cluster_scope,
            namespace => has(self.namespaces.as_deref().unwrap_or_default(), namespace),
        };
        resource && scope && has(&self.verbs, info.verb) && has(&self.api_groups, &info.group)
    }
}

impl Paths {
    fn matches(&self, info: &RequestInfo) -> bool {
        has(&self.verbs, info.verb) && self.urls.iter().any(|url| url_matches(url, &info.path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{bootstrap::flow, user::account_user};

    #[test]
    fn requests_find_their_schema() {
        let mut schemas: Vec<Schema> = flow::schemas().iter().filter_map(Schema::read).collect();
        schemas.sort_by(|a, b| a.order().cmp(&b.order()));
        let check = |user: &str, groups: &[&str], request: &str, expect: [&str; 2]| {
            let groups = groups.iter().map(|group| (*group).to_owned()).collect();
            let user = UserInfo::authenticated(user, groups);
            let (method, path) = request.split_once(' ').unwrap();
            let info = crate::protocol::request_info::parse(&method.parse().unwrap(), &path.parse().unwrap());
            let schema = schemas.iter().find(|schema| schema.matches(&user, &info)).unwrap();
            assert_eq!([&schema.name, schema.flow(&user, &info)], expect, "{request} of {}", user.name);
        };
        let (lease, pods) =
            ("PUT /apis/coordination.k8s.io/v1/namespaces/x/leases/a", "GET /api/v1/namespaces/x/pods");
        let node = &["system:nodes"];
        check("admin", &["system:masters"], pods, ["exempt", ""]);
        check("jane", &[], "GET /readyz", ["probes", ""]);
        check("jane", &[], "GET /version", ["global-default", "jane"]);
        check("jane", &[], pods, ["global-default", "jane"]);
        check("system:kube-scheduler", &[], lease, ["system-leader-election", "system:kube-scheduler"]);
        check("system:kube-scheduler", &[], pods, ["kube-scheduler", "x"]);
        check(
            "system:node:w1",
            node,
            "PATCH /api/v1/nodes/w1/status",
            ["system-node-high", "system:node:w1"],
        );
        check("system:node:w1", node, pods, ["system-nodes", "system:node:w1"]);
        check("system:node:w1", node, lease, ["system-nodes", "system:node:w1"]);
        let account = |namespace: &str| account_user(namespace, "a");
        let groups = &["system:serviceaccounts"];
        check(&account("kube-system"), groups, pods, ["kube-system-service-accounts", "x"]);
        check(&account("x"), groups, pods, ["service-accounts", &account("x")]);
        check(&account("x"), groups, lease, ["workload-leader-election", &account("x")]);
    }

    #[test]
    fn a_rule_without_namespaces_is_read() {
        let rule = serde_json::json!({"clusterScope": true, "namespaces": null});
        let stored = serde_json::json!({"spec": {"rules": [{"resourceRules": [rule]}]}});
        assert!(Schema::read(&Object::try_from(stored).unwrap()).is_some());
    }
}
