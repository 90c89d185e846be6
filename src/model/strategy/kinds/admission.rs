//! Webhook configurations and admission policies.

use super::expressions;
use crate::{
    formats,
    rules::{Check, Rule, conditions, has, text, texts},
    simple::{Kind, PLAIN, SPEC_STATUS, Simple},
    values::{items, map},
};
use api::{
    meta::{
        field::{FieldError, Path},
        name,
    },
    schema::defaults::Row,
};
use serde_json::{Map, Value};
use std::collections::HashSet;

const GROUP: &str = "admissionregistration.k8s.io";
const WITH_GENERATION: Simple = Simple { generation: true, ..PLAIN };

pub(super) const KINDS: &[Kind] = &[
    (
        GROUP,
        "MutatingWebhookConfiguration",
        Simple { defaults: MUTATING_WEBHOOKS, rules: WEBHOOKS, ..WITH_GENERATION },
    ),
    (
        GROUP,
        "ValidatingWebhookConfiguration",
        Simple { defaults: VALIDATING_WEBHOOKS, rules: WEBHOOKS, ..WITH_GENERATION },
    ),
    (GROUP, "ValidatingAdmissionPolicy", Simple { defaults: POLICY_DEFAULTS, rules: POLICY, ..SPEC_STATUS }),
    (
        GROUP,
        "ValidatingAdmissionPolicyBinding",
        Simple { defaults: BINDING_DEFAULTS, rules: BINDING, ..WITH_GENERATION },
    ),
    (
        GROUP,
        "MutatingAdmissionPolicy",
        Simple { defaults: POLICY_DEFAULTS, rules: MUTATING_POLICY, ..WITH_GENERATION },
    ),
    (
        GROUP,
        "MutatingAdmissionPolicyBinding",
        Simple { defaults: BINDING_DEFAULTS, rules: MUTATING_BINDING, ..WITH_GENERATION },
    ),
];

const POLICY_DEFAULTS: &[Row] = &[
    ("spec.failurePolicy", "\"Fail\""),
    ("spec.matchConstraints.matchPolicy", "\"Equivalent\""),
    ("spec.matchConstraints.namespaceSelector", "{}"),
    ("spec.matchConstraints.objectSelector", "{}"),
    ("spec.matchConstraints.resourceRules[].scope", "\"*\""),
    ("spec.matchConstraints.excludeResourceRules[].scope", "\"*\""),
];

const BINDING_DEFAULTS: &[Row] = &[
    ("spec.matchResources.matchPolicy", "\"Equivalent\""),
    ("spec.matchResources.namespaceSelector", "{}"),
    ("spec.matchResources.objectSelector", "{}"),
    ("spec.matchResources.resourceRules[].scope", "\"*\""),
    ("spec.matchResources.excludeResourceRules[].scope", "\"*\""),
];

const VALIDATING_WEBHOOKS: &[Row] = &[
    ("webhooks[].failurePolicy", "\"Fail\""),
    ("webhooks[].matchPolicy", "\"Equivalent\""),
    ("webhooks[].namespaceSelector", "{}"),
    ("webhooks[].objectSelector", "{}"),
    ("webhooks[].timeoutSeconds", "10"),
    ("webhooks[].rules[].scope", "\"*\""),
    ("webhooks[].clientConfig.service.port", "443"),
];

const MUTATING_WEBHOOKS: &[Row] = &[
    ("webhooks[].failurePolicy", "\"Fail\""),
    ("webhooks[].matchPolicy", "\"Equivalent\""),
    ("webhooks[].namespaceSelector", "{}"),
    ("webhooks[].objectSelector", "{}"),
    ("webhooks[].timeoutSeconds", "10"),
    ("webhooks[].reinvocationPolicy", "\"Never\""),
    ("webhooks[].rules[].scope", "\"*\""),
    ("webhooks[].clientConfig.service.port", "443"),
];

const WEBHOOKS: &[Check] = &[("webhooks[]", Rule::All(WEBHOOK)), ("webhooks", Rule::Unique("name"))];

const FAILURE_POLICIES: Rule = Rule::OneOf(&["Fail", "Ignore"]);
const MATCH_POLICIES: Rule = Rule::OneOf(&["Equivalent", "Exact"]);

const WEBHOOK: &[Check] = &[
    ("name", Rule::Required("")),
    ("name", Rule::Like(name::fully_qualified)),
    ("rules[]", Rule::All(OPERATIONS)),
    ("failurePolicy", FAILURE_POLICIES),
    ("matchPolicy", MATCH_POLICIES),
    ("sideEffects", Rule::Required("must specify one of None, NoneOnDryRun")),
    ("sideEffects", Rule::OneOf(&["None", "NoneOnDryRun"])),
    ("timeoutSeconds", Rule::Within(1, 30, "the timeout value must be between 1 and 30 seconds")),
    ("namespaceSelector", Rule::Selector),
    ("objectSelector", Rule::Selector),
    ("reinvocationPolicy", Rule::OneOf(&["IfNeeded", "Never"])),
    ("clientConfig", Rule::Code(formats::webhook_client)),
    ("matchConditions", Rule::AtMost(64)),
    ("matchConditions[]", Rule::All(CONDITION)),
    ("", Rule::Code(expressions::conditions)),
    ("matchConditions", Rule::Unique("name")),
    ("admissionReviewVersions", Rule::Required("must specify one of v1, v1beta1")),
    ("", Rule::Code(review_versions)),
];

const CONDITION: &[Check] = &[("name", Rule::Required("")), ("name", Rule::Like(name::qualified_name))];

/// Rules for the operations and resources that a webhook or policy matches.
const OPERATIONS: &[Check] = &[
    ("operations", Rule::Required("")),
    ("operations[]", Rule::OneOf(&["*", "CONNECT", "CREATE", "DELETE", "UPDATE"])),
    ("apiGroups", Rule::Required("")),
    ("apiVersions", Rule::Required("")),
    ("apiVersions[]", Rule::Required("")),
    ("resources", Rule::Required("")),
    ("resources[]", Rule::Required("")),
    ("scope", Rule::OneOf(&["*", "Cluster", "Namespaced"])),
    ("resourceNames[]", Rule::Like(name::path_segment)),
    ("resourceNames", Rule::Unique("")),
    ("", Rule::Code(wildcards)),
];

/// Rules shared by the specs of validating and mutating policies.
const SHARED: &[Check] = &[
    ("failurePolicy", FAILURE_POLICIES),
    ("paramKind", Rule::Code(parameter_kind)),
    ("matchConstraints", Rule::Required("")),
    ("matchConstraints", Rule::All(RESOURCES)),
    ("matchConstraints.resourceRules", Rule::Required("")),
    ("matchConditions", Rule::AtMost(64)),
    ("matchConditions[]", Rule::All(CONDITION)),
    ("matchConditions", Rule::Unique("name")),
    ("variables[].name", Rule::Required("name is not specified")),
    ("variables[].name", Rule::Like(expressions::identifier)),
    ("", Rule::Code(expressions::conditions)),
    ("", Rule::Code(expressions::policy)),
];

const POLICY: &[Check] = &[
    ("spec", Rule::All(SHARED)),
    ("spec", Rule::Code(something_to_do)),
    ("spec.validations[]", Rule::Code(expressions::message)),
    ("spec.validations[].reason", Rule::OneOf(&["Forbidden", "Invalid", "RequestEntityTooLarge"])),
    ("", Rule::Code(audit_keys)),
    ("spec.auditAnnotations", Rule::AtMost(20)),
    ("spec.auditAnnotations", Rule::Unique("key")),
    ("status.typeChecking.expressionWarnings[].fieldRef", Rule::Required("")),
    ("status.typeChecking.expressionWarnings[].warning", Rule::Required("")),
    ("status", Rule::Code(conditions)),
];

/// Rules shared by the bindings of validating and mutating policies.
const REFERENCES: &[Check] = &[
    ("policyName", Rule::Required("")),
    ("policyName", Rule::Like(name::dns1123_subdomain)),
    ("paramRef", Rule::Code(parameter)),
    ("paramRef.name", Rule::Like(name::path_segment)),
    ("paramRef.selector", Rule::Selector),
    ("paramRef.parameterNotFoundAction", Rule::Required("")),
    ("paramRef.parameterNotFoundAction", Rule::OneOf(&["Deny", "Allow"])),
    ("matchResources", Rule::All(RESOURCES)),
];

const BINDING: &[Check] = &[
    ("spec", Rule::All(REFERENCES)),
    ("spec.validationActions[]", Rule::OneOf(&["Audit", "Deny", "Warn"])),
    ("spec.validationActions", Rule::Unique("")),
    ("spec.validationActions", Rule::Required("at least one validation action is required")),
    ("spec", Rule::Code(actions)),
];

const MUTATING_POLICY: &[Check] = &[
    ("spec", Rule::All(SHARED)),
    ("spec.matchConstraints.resourceRules[]", Rule::Code(reject_delete_operation)),
    ("spec.mutations", Rule::Required("mutations must contain at least one item")),
    ("spec.mutations[]", Rule::Code(mutation)),
    ("spec.reinvocationPolicy", Rule::Required("")),
    ("spec.reinvocationPolicy", Rule::OneOf(&["IfNeeded", "Never"])),
];

const MUTATING_BINDING: &[Check] = &[
    ("spec", Rule::All(REFERENCES)),
    ("spec.matchResources.resourceRules[]", Rule::Code(reject_delete_operation)),
];

const RESOURCES: &[Check] = &[
    ("matchPolicy", MATCH_POLICIES),
    ("namespaceSelector", Rule::Selector),
    ("objectSelector", Rule::Selector),
    ("resourceRules[]", Rule::All(OPERATIONS)),
    ("excludeResourceRules[]", Rule::All(OPERATIONS)),
];

fn review_versions(webhook: &Map<String, Value>, path: &Path, errors: &mut Vec<FieldError>) {
    let (versions, path) = (texts(webhook, "admissionReviewVersions"), path.child("admissionReviewVersions"));
    let mut seen = HashSet::new();
    for (i, version) in versions.iter().enumerate() {
        if !seen.insert(*version) {
            errors.push(FieldError::invalid(&path.index(i), *version, "duplicate version"));
        } else {
            let mistakes = name::dns1035_label(version).into_iter();
            errors.extend(mistakes.map(|why| FieldError::invalid(&path.index(i), *version, why)));
        }
    }
    if !versions.is_empty() && !versions.iter().any(|version| matches!(*version, "v1" | "v1beta1")) {
        errors.push(FieldError::invalid(&path, versions, "must include at least one of v1, v1beta1"));
    }
}

/// A list that contains `*` may contain nothing else.
fn wildcards(rule: &Map<String, Value>, path: &Path, errors: &mut Vec<FieldError>) {
    for (field, what) in
        [("operations", "operations"), ("apiGroups", "API groups"), ("apiVersions", "API versions")]
    {
        let given = texts(rule, field);
        if given.len() > 1 && given.contains(&"*") {
            let why = format!("if '*' is present, must not specify other {what}");
            errors.push(FieldError::invalid(&path.child(field), given, why));
        }
    }
    let (resources, path) = (texts(rule, "resources"), path.child("resources"));
    let mut earlier: HashSet<&str> = HashSet::new();
    for (i, resource) in resources.iter().enumerate() {
        let Some((main, sub)) = resource.split_once('/') else { continue };
        for wide in [format!("{main}/*"), format!("*/{sub}")] {
            if earlier.contains(wide.as_str()) {
                let why = format!("if '{wide}' is present, must not specify {resource}");
                errors.push(FieldError::invalid(&path.index(i), *resource, why));
            }
        }
        earlier.insert(resource);
    }
    // As in Kubernetes, only the last resource without a subresource counts.
    let last = resources.iter().rfind(|resource| !resource.is_empty() && !resource.contains('/'));
    let whole = last.is_some_and(|resource| *resource != "*");
    if resources.len() > 1 && resources.contains(&"*/*") {
        let why = "if '*/*' is present, must not specify other resources";
        errors.push(FieldError::invalid(&path, resources, why));
    } else if whole && resources.contains(&"*") {
        let why = "if '*' is present, must not specify other resources without subresources";
        errors.push(FieldError::invalid(&path, resources, why));
    }
}

fn something_to_do(spec: &Map<String, Value>, path: &Path, errors: &mut Vec<FieldError>) {
    let empty = |field: &str| spec.get(field).and_then(Value::as_array).is_none_or(Vec::is_empty);
    if empty("validations") && empty("auditAnnotations") {
        let why = "validations or auditAnnotations must contain at least one item";
        for field in ["validations", "auditAnnotations"] {
            errors.push(FieldError::required(&path.child(field), why));
        }
    }
}

/// An audit annotation is written as `POLICY/KEY`, which must be a qualified name.
fn audit_keys(policy: &Map<String, Value>, _: &Path, errors: &mut Vec<FieldError>) {
    let name = map(policy, "metadata").map_or("", |metadata| text(metadata, "name"));
    let annotations = map(policy, "spec").map(|spec| items(spec, "auditAnnotations")).unwrap_or_default();
    for (i, annotation) in annotations.into_iter().enumerate() {
        let (at, key) = (Path::new("spec.auditAnnotations").index(i).child("key"), text(annotation, "key"));
        if name.is_empty() {
            errors.push(FieldError::invalid(&at, key, "requires metadata.name be non-empty"));
            continue;
        }
        let key = format!("{name}/{key}");
        errors.extend(name::qualified_name(&key).into_iter().map(|why| FieldError::invalid(&at, &*key, why)));
    }
}

fn parameter_kind(given: &Map<String, Value>, path: &Path, errors: &mut Vec<FieldError>) {
    let (api_version, at) = (text(given, "apiVersion"), path.child("apiVersion"));
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    if api_version.is_empty() {
        errors.push(FieldError::required(&at, ""));
    } else if version.contains('/') {
        errors.push(FieldError::invalid(
            &at,
            api_version,
            format!("unexpected GroupVersion string: {api_version}"),
        ));
    } else if version.is_empty() {
        errors.push(FieldError::invalid(&at, api_version, "version must be specified"));
    } else {
        let parts = [(group, name::dns1123_subdomain(group)), (version, name::dns1035_label(version))];
        let wrong = parts.into_iter().filter(|(part, mistakes)| !part.is_empty() && !mistakes.is_empty());
        errors.extend(wrong.map(|(part, mistakes)| FieldError::invalid(&at, part, mistakes.join(","))));
    }
    let (kind, at) = (text(given, "kind"), path.child("kind"));
    let mistakes = name::dns1035_label(&kind.to_lowercase()).join(",");
    if kind.is_empty() {
        errors.push(FieldError::required(&at, ""));
    } else if !mistakes.is_empty() {
        let why = format!("may have mixed case, but should otherwise match: {mistakes}");
        errors.push(FieldError::invalid(&at, kind, why));
    }
}

/// A mutation must have the field for its `patchType`, and not the other one.
fn mutation(mutation: &Map<String, Value>, path: &Path, errors: &mut Vec<FieldError>) {
    let kind = text(mutation, "patchType");
    let types = [("ApplyConfiguration", "applyConfiguration"), ("JSONPatch", "jsonPatch")];
    if kind.is_empty() {
        errors.push(FieldError::required(&path.child("patchType"), ""));
    } else if !types.iter().any(|(known, _)| *known == kind) {
        let known = types.map(|(known, _)| known);
        errors.push(FieldError::not_supported(&path.child("patchType"), kind, &known));
    }
    for (known, field) in types {
        let expression =
            mutation.get(field).and_then(|value| value.get("expression")).and_then(Value::as_str);
        if kind == known && expression.is_none_or(str::is_empty) {
            let why = format!("must be specified when patchType is {known}");
            errors.push(FieldError::required(&path.child(field).child("expression"), &why));
        } else if kind != known && has(mutation, field) {
            let why = format!("may only be specified when patchType is {known}");
            errors.push(FieldError::forbidden(&path.child(field), &why));
        }
    }
}

/// There is nothing to mutate in a deletion.
fn reject_delete_operation(rule: &Map<String, Value>, path: &Path, errors: &mut Vec<FieldError>) {
    for (i, operation) in texts(rule, "operations").into_iter().enumerate() {
        if operation == "DELETE" {
            let at = path.child("operations").index(i);
            errors.push(FieldError::not_supported(&at, operation, &["*", "CONNECT", "CREATE", "UPDATE"]));
        }
    }
}

fn parameter(reference: &Map<String, Value>, path: &Path, errors: &mut Vec<FieldError>) {
    match (has(reference, "name"), has(reference, "selector")) {
        (false, false) => {
            errors.push(FieldError::required(path, "one of name or selector must be specified"))
        }
        (true, true) => {
            let why = "name and selector are mutually exclusive";
            errors.extend(["name", "selector"].map(|field| FieldError::forbidden(&path.child(field), why)));
        }
        _ => {}
    }
}

fn actions(spec: &Map<String, Value>, path: &Path, errors: &mut Vec<FieldError>) {
    let actions = texts(spec, "validationActions");
    if actions.contains(&"Deny") && actions.contains(&"Warn") {
        let why = "must not contain both Deny and Warn (repeating the same validation failure information in the API response and headers serves no purpose)";
        errors.push(FieldError::invalid(&path.child("validationActions"), actions, why));
    }
}
