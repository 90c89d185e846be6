//! Type checking of ValidatingAdmissionPolicies: reports, in a policy's status, the fields that its
//! expressions use but the matched kinds lack.

use api::{
    Catalog, Object, Resource,
    schema::view::{ValueKind, View},
};
use serde_json::{Value, json};
use strategy::cel_source::{self, Step};

/// Maximum number of kinds that an expression is checked against.
const MAX_KINDS: usize = 10;

fn is_checked(policy: &Object) -> bool {
    policy.get("status.typeChecking").is_some()
        && policy.i64_at("status.observedGeneration") == Some(policy.generation())
}

/// Sets `status.typeChecking` for the policy's current generation, unless the policy is being deleted.
pub(crate) fn with_type_checking(catalog: &Catalog, mut policy: Object) -> Object {
    if !is_checked(&policy) && policy.deletion_timestamp().is_none() {
        let warnings = warnings(catalog, &policy);
        let found = if warnings.is_empty() { json!({}) } else { json!({"expressionWarnings": warnings}) };
        policy.set("status.typeChecking", found);
        policy.set("status.observedGeneration", policy.generation());
    }
    policy
}

/// Expressions of a policy that type checking covers.
const CHECKED_FIELDS: &[(&str, &str)] =
    &[("variables", "expression"), ("validations", "expression"), ("validations", "messageExpression")];

fn warnings(catalog: &Catalog, policy: &Object) -> Vec<Value> {
    let resources = resources(catalog, policy);
    let mut warnings = Vec::new();
    for (list, field) in CHECKED_FIELDS {
        for (i, item) in policy.list_at(&format!("spec.{list}")).iter().enumerate() {
            let Some(expression) = item.get(field).and_then(Value::as_str) else { continue };
            let found = resources.iter().filter_map(|r| {
                let mistakes = undefined_fields(View::new(r.schema.as_deref()), expression);
                let kind = format!("{}, Kind={}", r.group_version(), r.kind);
                (!mistakes.is_empty()).then(|| format!("{kind}: {}", mistakes.join("\n")))
            });
            let found: Vec<String> = found.collect();
            if !found.is_empty() {
                warnings.push(
                    json!({"fieldRef": format!("spec.{list}[{i}].{field}"), "warning": found.join("\n")}),
                );
            }
        }
    }
    warnings
}

/// The resources that a policy names explicitly. Wildcards are ignored.
fn resources<'c>(catalog: &'c Catalog, policy: &Object) -> Vec<&'c Resource> {
    let mut found: Vec<&Resource> = Vec::new();
    for rule in policy.list_at("spec.matchConstraints.resourceRules") {
        let has = |field: &str, value: &str| {
            rule.get(field)
                .and_then(Value::as_array)
                .is_some_and(|list| list.iter().any(|item| item == value))
        };
        let named = catalog.iter().filter(|r| {
            has("apiGroups", &r.group) && has("apiVersions", &r.version) && has("resources", &r.plural)
        });
        found.extend(named.map(AsRef::as_ref));
    }
    found.dedup_by_key(|r| r.gvk());
    found.truncate(MAX_KINDS);
    found
}

/// An error for each field of `object` or `oldObject` that an expression uses but the schema lacks.
fn undefined_fields(object: View<'_>, expression: &str) -> Vec<String> {
    let mut mistakes = Vec::new();
    for steps in cel_source::paths(expression, &["object", "oldObject"]) {
        let mut view = object;
        for step in steps {
            view = match (step, view.kind()) {
                (Step::Item, ValueKind::List) => view.item(),
                (Step::Item, ValueKind::Map) => match view.field("") {
                    Some((view, _)) => view,
                    None => break,
                },
                (Step::Field(name, at), ValueKind::Map) => match view.field(&name) {
                    Some((view, _)) => view,
                    None => {
                        mistakes.push(cel_source::format_error(
                            expression,
                            at,
                            &format!("undefined field '{name}'"),
                        ));
                        break;
                    }
                },
                _ => break,
            };
        }
    }
    mistakes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn undefined_fields_are_found() {
        let catalog = Catalog::builtin();
        let check = |resources: &[&str], expression: &str, expect: Option<&str>| {
            let policy = json!({"metadata": {"name": "p", "generation": 2}, "spec": {
                "matchConstraints": {"resourceRules": [{"apiGroups": ["", "apps"], "apiVersions": ["v1"], "resources": resources}]},
                "validations": [{"expression": "true"}, {"expression": expression}],
            }});
            let policy = with_type_checking(&catalog, Object::try_from(policy).unwrap());
            assert_eq!(policy.i64_at("status.observedGeneration"), Some(2));
            let warnings = policy.get("status.typeChecking.expressionWarnings").cloned();
            let expect =
                expect.map(|text| json!([{"fieldRef": "spec.validations[1].expression", "warning": text}]));
            assert_eq!(warnings, expect, "{expression}");
        };
        let deployments = &["deployments"][..];
        check(
            deployments,
            "object.replicas > 1",
            Some(
                "apps/v1, Kind=Deployment: ERROR: <input>:1:7: undefined field 'replicas'\n | object.replicas > 1\n | ......^",
            ),
        );
        let long = "object.spec.template.spec.containers[0].ports[0].wrong == 1";
        let why = "apps/v1, Kind=Deployment: ERROR: <input>:1:49: undefined field 'wrong'";
        check(deployments, long, Some(&format!("{why}\n | {long}\n | {}^", ".".repeat(48))));
        for fine in [
            "object.spec.replicas > 1 && object.kind == 'Deployment'",
            "object.metadata.labels.anything == object.metadata.labels['other']",
            "object.spec.template.spec.containers.all(c, c.image.startsWith('a'))",
            "object.spec.template.spec.?securityContext.runAsUser.orValue(0) == 0",
            "request.object.replicas == 1 && 'object.replicas' != ''",
        ] {
            check(deployments, fine, None);
        }
        check(&["*"], "object.replicas > 1", None);
        check(&["pods"], "oldObject.spec.nodeName != ''", None);
    }
}
