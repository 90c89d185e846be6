//! Matching of requests to webhooks and admission policies, by rules and selectors. Pure.

use api::{
    Object, Resource,
    cel::{
        authorization::{AUTHORIZER, REQUEST_RESOURCE},
        values::{Boxed, Input},
    },
    meta::selector::LabelSelector,
};
use serde::Deserialize;
use serde_json::Value;

/// The rules and selectors of a webhook, a policy or a binding.
#[derive(Debug)]
pub(super) struct Matcher {
    rules: Vec<Rule>,
    excluded: Vec<Rule>,
    equivalent: bool,
    pub(super) namespaces: LabelSelector,
    objects: LabelSelector,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Rule {
    operations: Vec<String>,
    api_groups: Vec<String>,
    api_versions: Vec<String>,
    resources: Vec<String>,
    resource_names: Vec<String>,
    scope: String,
}

/// The attributes of a request that rules match on.
#[derive(Clone, Copy, Debug)]
pub(super) struct Action<'a> {
    /// `CREATE`, `UPDATE`, `DELETE` or `CONNECT`.
    pub(super) operation: &'a str,
    pub(super) subresource: &'a str,
    /// Name of the object, empty if it has none yet.
    pub(super) name: &'a str,
}

impl Matcher {
    /// Parses a webhook.
    pub(super) fn of_webhook(webhook: &Value) -> Self {
        Self::new(webhook, "rules")
    }

    /// Parses the `matchConstraints` of a policy or the `matchResources` of a binding. Without rules, all
    /// resources match.
    pub(super) fn of_policy(resources: &Value) -> Self {
        let mut matcher = Self::new(resources, "resourceRules");
        if matcher.rules.is_empty() {
            matcher.rules.push(Rule::match_all());
        }
        matcher
    }

    fn new(value: &Value, rules: &str) -> Self {
        let list =
            |field: &str| value.get(field).and_then(|rules| Vec::deserialize(rules).ok()).unwrap_or_default();
        let selector = |field: &str| match value.get(field) {
            None | Some(Value::Null) => LabelSelector::everything(),
            // Validation has refused invalid selectors.
            selector => LabelSelector::from_value(selector).unwrap_or_else(|_| LabelSelector::nothing()),
        };
        Self {
            rules: list(rules),
            excluded: list("excludeResourceRules"),
            equivalent: value.get("matchPolicy").and_then(Value::as_str) != Some("Exact"),
            namespaces: selector("namespaceSelector"),
            objects: selector("objectSelector"),
        }
    }

    /// Returns the first entry of `versions` that matches a rule, or `None` if any entry matches
    /// excludeResourceRules. With matchPolicy Exact, only the first entry, which is the request's own
    /// version, is considered.
    pub(super) fn matching_version<'r, V: Iterator<Item = &'r Resource>>(
        &self,
        action: Action<'_>,
        versions: impl Fn() -> V,
    ) -> Option<&'r Resource> {
        let most = if self.equivalent { usize::MAX } else { 1 };
        let find =
            |rules: &[Rule]| versions().take(most).find(|r| rules.iter().any(|rule| rule.matches(action, r)));
        find(&self.rules).filter(|_| self.excluded.is_empty() || find(&self.excluded).is_none())
    }

    /// Whether the objectSelector matches the new or the old object.
    pub(super) fn selects_object(&self, objects: [Option<&Object>; 2]) -> bool {
        let chosen = |object: &Object| self.objects.matches(object.labels());
        self.objects.is_everything() || objects.into_iter().flatten().any(chosen)
    }
}

impl Rule {
    fn match_all() -> Self {
        let all = || vec!["*".to_owned()];
        Self {
            operations: all(),
            api_groups: all(),
            api_versions: all(),
            resources: vec!["*/*".to_owned()],
            ..Self::default()
        }
    }

    fn matches(&self, action: Action<'_>, r: &Resource) -> bool {
        let has = |list: &[String], value: &str| list.iter().any(|item| item == "*" || item == value);
        let named = self.resources.iter().any(|resource| {
            let (main, sub) = resource.split_once('/').unwrap_or((resource, ""));
            (main == "*" || main == r.plural) && (sub == "*" || sub == action.subresource)
        });
        let in_scope = match self.scope.as_str() {
            "Namespaced" => r.namespaced,
            "Cluster" => !r.namespaced,
            _ => true,
        };
        named
            && in_scope
            && (self.resource_names.is_empty() || self.resource_names.iter().any(|name| name == action.name))
            && has(&self.operations, action.operation)
            && has(&self.api_groups, &r.group)
            && has(&self.api_versions, &r.version)
    }
}

/// The values of the CEL variables (`object`, `request` and so on) for one request.
#[derive(Debug)]
pub(super) struct Inputs {
    object: Value,
    old: Value,
    request: Value,
    authorizer: [Boxed<'static>; 2],
}

impl Inputs {
    /// Moves the objects out of an `AdmissionReview` request, because CEL exposes them as separate variables.
    pub(super) fn new(mut request: Value, authorizer: [Boxed<'static>; 2]) -> Self {
        let mut take = |field: &str| request.get_mut(field).map(Value::take).unwrap_or_default();
        Self { object: take("object"), old: take("oldObject"), request, authorizer }
    }

    pub(super) fn variables(&self) -> [(&'static str, &dyn Input); 5] {
        let [authorizer, resource] = &self.authorizer;
        [
            ("object", &self.object),
            ("oldObject", &self.old),
            ("request", &self.request),
            (AUTHORIZER, authorizer),
            (REQUEST_RESOURCE, resource),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::Catalog;
    use serde_json::json;
    use std::{iter::once, sync::Arc};

    fn matcher(rule: Value, more: Value) -> Matcher {
        let mut webhook = json!({"rules": [rule]});
        webhook.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        Matcher::of_webhook(&webhook)
    }

    #[test]
    fn rules() {
        let catalog = Catalog::builtin();
        let check = |rule: Value, more: Value, asked: &str, expect: Option<&str>| {
            let mut parts = asked.split(' ');
            let (operation, path) = (parts.next().unwrap(), parts.next().unwrap());
            let [group, version, resource] = path.split('/').take(3).collect::<Vec<_>>()[..] else {
                panic!()
            };
            let subresource = path.split('/').nth(3).unwrap_or_default();
            let asked = catalog.find(group, version, resource).expect(path);
            let same = |r: &&Arc<Resource>| r.plural == asked.plural && r.storage == asked.storage;
            let others = || catalog.iter().filter(same).filter(|r| r.version != asked.version);
            let action = Action { operation, subresource, name: "web" };
            let matcher = matcher(rule.clone(), more);
            let found = matcher.matching_version(action, || once(asked).chain(others()).map(AsRef::as_ref));
            assert_eq!(found.map(|r| r.version.as_str()), expect, "{rule} {path}");
        };
        let rule = |operations: &str, group: &str, version: &str, resource: &str| json!({"operations": [operations], "apiGroups": [group], "apiVersions": [version], "resources": [resource]});
        let none = || json!({});
        check(rule("CREATE", "", "v1", "pods"), none(), "CREATE /v1/pods", Some("v1"));
        check(rule("*", "*", "*", "*"), none(), "DELETE /v1/pods", Some("v1"));
        check(rule("*", "*", "*", "*"), none(), "UPDATE /v1/pods/status", None);
        check(rule("*", "*", "*", "*/*"), none(), "UPDATE /v1/pods/status", Some("v1"));
        check(rule("*", "*", "*", "pods/*"), none(), "UPDATE /v1/pods/status", Some("v1"));
        check(rule("*", "*", "*", "pods/attach"), none(), "CONNECT /v1/pods/attach", Some("v1"));
        check(rule("CREATE", "", "v1", "pods"), none(), "UPDATE /v1/pods", None);
        check(rule("CREATE", "apps", "v1", "pods"), none(), "CREATE /v1/pods", None);
        let scaler = rule("*", "autoscaling", "v1", "horizontalpodautoscalers");
        let asked = "CREATE autoscaling/v2/horizontalpodautoscalers";
        check(scaler.clone(), none(), asked, Some("v1"));
        check(scaler, json!({"matchPolicy": "Exact"}), asked, None);
        let mut cluster = rule("*", "*", "*", "*");
        cluster["scope"] = json!("Cluster");
        check(cluster.clone(), none(), "CREATE /v1/pods", None);
        check(cluster, none(), "CREATE /v1/namespaces", Some("v1"));
        let mut named = rule("*", "*", "*", "*");
        named["resourceNames"] = json!(["web"]);
        check(named.clone(), none(), "UPDATE /v1/pods", Some("v1"));
        named["resourceNames"] = json!(["other"]);
        check(named, none(), "UPDATE /v1/pods", None);
        let but = |rule: Value| json!({"excludeResourceRules": [rule]});
        check(rule("*", "*", "*", "*"), but(rule("DELETE", "*", "*", "pods")), "DELETE /v1/pods", None);
        check(rule("*", "*", "*", "*"), but(rule("DELETE", "*", "*", "pods")), "CREATE /v1/pods", Some("v1"));
    }

    #[test]
    fn selectors() {
        let labelled = |value: &str| Object::try_from(json!({"metadata": {"labels": {"a": value}}})).unwrap();
        let (yes, no) = (labelled("yes"), labelled("no"));
        let only = json!({"matchLabels": {"a": "yes"}});
        let by_object = matcher(json!({}), json!({"objectSelector": only}));
        assert!(by_object.selects_object([Some(&no), Some(&yes)]), "the old object counts as well");
        assert!(!by_object.selects_object([Some(&no), None]));
        let without = json!({"matchExpressions": [{"key": "a", "operator": "DoesNotExist"}]});
        assert!(!matcher(json!({}), json!({"objectSelector": without})).selects_object([None, None]));
        assert!(matcher(json!({}), json!({})).selects_object([None, None]));
    }
}
