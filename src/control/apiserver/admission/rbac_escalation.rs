//! RBACEscalation: prevents privilege escalation, as upstream does in the registries of these kinds.
//!
//! Writing a role requires holding its permissions or the verb `escalate`; binding a role requires its
//! permissions or the verb `bind`. An admission policy can reveal its `params` in messages, so its author
//! must be able to read them.

use api::meta::status::Status;
use api::{GroupVersionKind, Object};
use serde_json::Value;

use super::review::{Operation, Plugin, Review};
use crate::{
    attributes::Attributes,
    authz::{Authorizer, Rule, describe, rules_in, uncovered},
    user::MASTERS,
};

const GROUP: &str = "rbac.authorization.k8s.io";

pub(crate) struct RbacEscalation;

impl Plugin for RbacEscalation {
    async fn validate(&self, review: &Review<'_>) -> api::Result<()> {
        let writes = matches!(review.operation, Operation::Create | Operation::Update);
        let groups = [GROUP, super::review::GROUP];
        if !groups.contains(&&*review.scope.resource.group) || !writes || review.user.in_group(MASTERS) {
            return Ok(());
        }
        let Some(new) = review.object.as_deref() else { return Ok(()) };
        match review.scope.resource.plural.as_str() {
            "roles" | "clusterroles" => check_role(review, new).await,
            "rolebindings" | "clusterrolebindings" => check_binding(review, new).await,
            "validatingadmissionpolicies" | "mutatingadmissionpolicies" => {
                check_param_kind(review, new).await
            }
            "validatingadmissionpolicybindings" => {
                check_params(review, new, "validatingadmissionpolicies").await
            }
            "mutatingadmissionpolicybindings" => check_params(review, new, "mutatingadmissionpolicies").await,
            _ => Ok(()),
        }
    }
}

fn fields_equal(new: &Object, old: Option<&Object>, fields: &[&str]) -> bool {
    old.is_some_and(|old| fields.iter().all(|field| old.get(field) == new.get(field)))
}

async fn check_role(review: &Review<'_>, new: &Object) -> api::Result<()> {
    if fields_equal(new, review.old, &["rules", "aggregationRule"])
        || is_authorized(review, "escalate", review.scope.resource.plural.as_str(), new.name()).await
    {
        return Ok(());
    }
    if new.get("aggregationRule").is_some_and(|rule| !rule.is_null())
        && !fields_equal(new, review.old, &["aggregationRule"])
    {
        let (held_rules, _) = held_rules(review);
        if !uncovered(&held_rules, &full_authority()).is_empty() {
            return Err(review.forbidden("must have cluster-admin privileges to use the aggregationRule"));
        }
    }
    confirm_no_escalation(review, &rules_in(new))
}

async fn check_binding(review: &Review<'_>, new: &Object) -> api::Result<()> {
    if fields_equal(new, review.old, &["subjects", "roleRef"]) {
        return Ok(());
    }
    let (plural, namespace) = match new.str_at("roleRef.kind") {
        "Role" => ("roles", review.scope.namespace),
        _ => ("clusterroles", ""),
    };
    let name = new.str_at("roleRef.name");
    if is_authorized(review, "bind", plural, name).await {
        return Ok(());
    }
    let resource = review.scope.server.resource(GROUP, plural);
    match review.scope.server.cached_get(&resource, namespace, name) {
        Some(role) => confirm_no_escalation(review, &rules_in(&role)),
        None => Err(Status::not_found(&resource.group_resource(), name)),
    }
}

/// Whether the user may read objects of a policy's `paramKind`. An unknown kind requires access to all
/// resources.
async fn may_read_params(review: &Review<'_>, policy: Option<&Object>, attrs: Attributes<'_>) -> bool {
    let text = |field: &str| policy.map_or("", |policy| policy.str_at(field));
    let kind =
        GroupVersionKind::from_api_version(text("spec.paramKind.apiVersion"), text("spec.paramKind.kind"));
    let catalog = review.scope.server.catalog();
    let (group, resource) =
        catalog.by_kind(&kind).map_or(("*", "*"), |r| (r.group.as_str(), r.plural.as_str()));
    review.allows(&Attributes { group, resource, ..attrs }).await
}

async fn check_param_kind(review: &Review<'_>, new: &Object) -> api::Result<()> {
    let attrs = Attributes { namespace: "*", name: "*", ..Attributes::resource("get", "", "") };
    if new.map_at("spec.paramKind").is_none()
        || fields_equal(new, review.old, &["spec.paramKind"])
        || may_read_params(review, Some(new), attrs).await
    {
        return Ok(());
    }
    let user = &review.user.name;
    let why =
        format!("user {user:?} must have \"get\" permission on all objects of the referenced paramKind");
    Err(review.forbidden(why))
}

async fn check_params(review: &Review<'_>, new: &Object, policies: &str) -> api::Result<()> {
    if new.map_at("spec.paramRef").is_none()
        || fields_equal(new, review.old, &["spec.policyName", "spec.paramRef"])
    {
        return Ok(());
    }
    let policies = review.scope.server.resource(super::review::GROUP, policies);
    let policy = review.scope.server.cached_get(&policies, "", new.str_at("spec.policyName"));
    let (name, namespace) = (new.str_at("spec.paramRef.name"), new.str_at("spec.paramRef.namespace"));
    let verb = if name.is_empty() { "list" } else { "get" };
    if may_read_params(
        review,
        policy.as_deref(),
        Attributes { namespace, name, ..Attributes::resource(verb, "", "") },
    )
    .await
    {
        return Ok(());
    }
    let user = &review.user.name;
    let why = format!("user {user:?} does not have {verb:?} permission on the object referenced by paramRef");
    Err(review.forbidden(why))
}

async fn is_authorized(review: &Review<'_>, verb: &str, plural: &str, name: &str) -> bool {
    review
        .allows(&Attributes {
            namespace: review.scope.namespace,
            name,
            ..Attributes::resource(verb, GROUP, plural)
        })
        .await
}

fn held_rules(review: &Review<'_>) -> (Vec<Rule>, Vec<String>) {
    let Some(authorizer) = Authorizer::of(review.scope.server) else { return (Vec::new(), Vec::new()) };
    let (rules, errors) = authorizer.rules_of(review.user, review.scope.namespace);
    (rules.iter().flat_map(|rules| rules.iter().cloned()).collect(), errors)
}

fn confirm_no_escalation(review: &Review<'_>, wanted: &[Rule]) -> api::Result<()> {
    let (held_rules, errors) = held_rules(review);
    let gaps = uncovered(&held_rules, wanted);
    if gaps.is_empty() {
        return Ok(());
    }
    Err(review.forbidden(escalation_message(&review.user.name, &review.user.groups, &gaps, &errors)))
}

fn escalation_message(user: &str, groups: &[String], gaps: &[&Rule], errors: &[String]) -> String {
    let groups: Vec<String> = groups.iter().map(|group| format!("{group:?}")).collect();
    let mut lines: Vec<String> = gaps.iter().map(|rule| describe(rule)).collect();
    lines.sort();
    lines.dedup();
    let mut text = format!(
        "user {user:?} (groups=[{}]) is attempting to grant RBAC permissions not currently held:\n{}",
        groups.join(" "),
        lines.join("\n")
    );
    if !errors.is_empty() {
        text = format!("{text}; resolution errors: [{}]", errors.join(", "));
    }
    text
}

fn full_authority() -> Vec<Rule> {
    let rule = |value: Value| serde_json::from_value(value).unwrap_or_default();
    vec![
        rule(serde_json::json!({"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"]})),
        rule(serde_json::json!({"verbs": ["*"], "nonResourceURLs": ["*"]})),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn refusals() {
        let rule: Rule =
            serde_json::from_value(json!({"verbs": ["get"], "apiGroups": [""], "resources": ["pods"]}))
                .unwrap();
        assert_eq!(
            escalation_message("bob", &["dev".into(), "ops".into()], &[&rule, &rule], &[]),
            "user \"bob\" (groups=[\"dev\" \"ops\"]) is attempting to grant RBAC permissions not currently held:\n\
             {APIGroups:[\"\"], Resources:[\"pods\"], Verbs:[\"get\"]}"
        );
    }

    #[test]
    fn unchanged_fields_need_no_permission() {
        let object = |value: Value| Object(value.as_object().unwrap().clone());
        let role = object(json!({"rules": [{"verbs": ["get"]}]}));
        let mut labelled = role.clone();
        labelled.set("metadata.labels", json!({"a": "b"}));
        assert!(fields_equal(&labelled, Some(&role), &["rules", "aggregationRule"]));
        assert!(!fields_equal(&labelled, None, &["rules"]));
        labelled.set("rules", json!([]));
        assert!(!fields_equal(&labelled, Some(&role), &["rules"]));
    }
}
