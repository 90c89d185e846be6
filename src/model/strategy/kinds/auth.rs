//! Roles and their bindings.

use crate::{
    rules::{Check, Rule, label_selector, text, texts},
    simple::{Kind, PLAIN, Simple},
};
use api::{
    Object,
    meta::{
        field::{FieldError, Path},
        name,
    },
    schema::defaults::visit,
};
use serde_json::{Map, Value};

type Json = Map<String, Value>;

const RBAC: &str = "rbac.authorization.k8s.io";

pub(super) const KINDS: &[Kind] = &[
    (RBAC, "Role", Simple { name: name::path_segment, rules: ROLE, ..PLAIN }),
    (RBAC, "ClusterRole", Simple { name: name::path_segment, rules: CLUSTER_ROLE, ..PLAIN }),
    (RBAC, "RoleBinding", Simple { rules: ROLE_BINDING, ..BINDING }),
    (RBAC, "ClusterRoleBinding", Simple { rules: CLUSTER_ROLE_BINDING, ..BINDING }),
];

const BINDING: Simple = Simple {
    defaults: &[("roleRef.apiGroup", "\"rbac.authorization.k8s.io\"")],
    complete: subject_groups,
    name: name::path_segment,
    ..PLAIN
};

const ROLE: &[Check] = &[("rules[]", Rule::Code(|rule, path, errors| policy_rule(rule, true, path, errors)))];

const CLUSTER_ROLE: &[Check] = &[
    ("rules[]", Rule::Code(|rule, path, errors| policy_rule(rule, false, path, errors))),
    (
        "aggregationRule.clusterRoleSelectors",
        Rule::Required("at least one clusterRoleSelector required if aggregationRule is non-nil"),
    ),
    ("aggregationRule.clusterRoleSelectors[]", Rule::Code(role_selector)),
];

const ROLE_BINDING: &[Check] = &[
    ("roleRef", Rule::All(ROLE_REFERENCE)),
    ("roleRef.kind", Rule::OneOf(&["Role", "ClusterRole"])),
    ("roleRef", Rule::Fixed("cannot change roleRef")),
    ("subjects[]", Rule::Code(subject)),
];

const CLUSTER_ROLE_BINDING: &[Check] = &[
    ("roleRef", Rule::All(ROLE_REFERENCE)),
    ("roleRef.kind", Rule::OneOf(&["ClusterRole"])),
    ("roleRef", Rule::Fixed("cannot change roleRef")),
    ("subjects[]", Rule::Code(subject)),
    ("subjects[]", Rule::Code(account_with_namespace)),
];

const ROLE_REFERENCE: &[Check] = &[
    ("apiGroup", Rule::OneOf(&[RBAC])),
    ("name", Rule::Required("")),
    ("name", Rule::Like(name::path_segment)),
];

fn role_selector(selector: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let before = errors.len();
    label_selector(selector, path, errors);
    if errors.len() > before {
        errors.push(FieldError::invalid(path, Value::Null, "invalid label selector."));
    }
}

/// Validates a role's rule. It applies to resources or to non-resource URLs, never both.
fn policy_rule(rule: &Json, namespaced: bool, path: &Path, errors: &mut Vec<FieldError>) {
    let mut demand = |field: &str, why: &str| {
        if texts(rule, field).is_empty() {
            errors.push(FieldError::required(&path.child(field), why));
        }
    };
    demand("verbs", "verbs must contain at least one value");
    let urls = texts(rule, "nonResourceURLs");
    if urls.is_empty() {
        demand("apiGroups", "resource rules must supply at least one api group");
        demand("resources", "resource rules must supply at least one resource");
        return;
    }
    let mut refuse = |why: &str| {
        errors.push(FieldError::invalid(&path.child("nonResourceURLs"), urls.clone(), why));
    };
    if namespaced {
        refuse("namespaced rules cannot apply to non-resource URLs");
    }
    if ["apiGroups", "resources", "resourceNames"].iter().any(|field| !texts(rule, field).is_empty()) {
        refuse("rules cannot apply to both regular resources and non-resource URLs");
    }
}

/// Defaults the `apiGroup` of User and Group subjects to RBAC's. ServiceAccounts are in the core group.
fn subject_groups(binding: &mut Object) {
    visit(binding, "subjects[]", &mut |subject| {
        if text(subject, "apiGroup").is_empty() && matches!(text(subject, "kind"), "User" | "Group") {
            subject.insert("apiGroup".into(), RBAC.into());
        }
    });
}

fn subject(subject: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let (kind, name, group) = (text(subject, "kind"), text(subject, "name"), text(subject, "apiGroup"));
    if name.is_empty() {
        errors.push(FieldError::required(&path.child("name"), ""));
    }
    let own_group = match kind {
        "ServiceAccount" => "",
        "User" | "Group" => RBAC,
        other => {
            let kinds = ["ServiceAccount", "User", "Group"];
            return errors.push(FieldError::not_supported(&path.child("kind"), other, &kinds));
        }
    };
    if kind == "ServiceAccount" && !name.is_empty() {
        let mistakes = name::dns1123_subdomain(name).into_iter();
        errors.extend(mistakes.map(|why| FieldError::invalid(&path.child("name"), name, why)));
    }
    if group != own_group {
        errors.push(FieldError::not_supported(&path.child("apiGroup"), group, &[own_group]));
    }
}

fn account_with_namespace(subject: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    if text(subject, "kind") == "ServiceAccount" && text(subject, "namespace").is_empty() {
        errors.push(FieldError::required(&path.child("namespace"), ""));
    }
}
