//! API Priority and Fairness: FlowSchemas and PriorityLevelConfigurations.

use crate::strategy::{
    rules::{Check, Rule, check, has, text, texts},
    simple::{Kind, SPEC_STATUS, Simple},
};
use api::meta::{
    field::{FieldError, Path},
    name,
};
use serde_json::{Map, Value};

type Json = Map<String, Value>;

const GROUP: &str = "flowcontrol.apiserver.k8s.io";

pub(super) const KINDS: &[Kind] = &[
    (
        GROUP,
        "FlowSchema",
        Simple { defaults: &[("spec.matchingPrecedence", "1000")], rules: SCHEMA, ..SPEC_STATUS },
    ),
    (
        GROUP,
        "PriorityLevelConfiguration",
        Simple {
            defaults: &[
                ("spec.limited.nominalConcurrencyShares", "30"),
                ("spec.limited.lendablePercent", "0"),
                ("spec.limited.limitResponse.queuing.handSize", "8"),
                ("spec.limited.limitResponse.queuing.queues", "64"),
                ("spec.limited.limitResponse.queuing.queueLengthLimit", "50"),
                ("spec.exempt.nominalConcurrencyShares", "0"),
                ("spec.exempt.lendablePercent", "0"),
            ],
            rules: LEVEL,
            ..SPEC_STATUS
        },
    ),
];

const SCHEMA: &[Check] = &[
    ("spec.matchingPrecedence", Rule::Within(1, i64::MAX, "must be a positive value")),
    ("spec.matchingPrecedence", Rule::Within(i64::MIN, 10_000, "must not be greater than 10000")),
    ("", Rule::Code(first_is_exempt)),
    ("spec.distinguisherMethod.type", Rule::OneOf(&["ByNamespace", "ByUser"])),
    ("spec.priorityLevelConfiguration.name", Rule::Required("must reference a priority level")),
    ("spec.priorityLevelConfiguration.name", Rule::Like(name::dns1123_subdomain)),
    ("spec.rules[]", Rule::Code(something)),
    ("spec.rules[].subjects", Rule::Required("subjects must contain at least one value")),
    ("spec.rules[].subjects[]", Rule::Code(subject)),
    ("spec.rules[].resourceRules[]", Rule::All(RESOURCES)),
    ("spec.rules[].nonResourceRules[]", Rule::All(PATHS)),
];

const RESOURCES: &[Check] = &[
    ("verbs", Rule::Required("verbs must contain at least one value")),
    ("apiGroups", Rule::Required("resource rules must supply at least one api group")),
    ("resources", Rule::Required("resource rules must supply at least one resource")),
    ("", Rule::Code(everything_alone)),
    ("", Rule::Code(namespaces)),
];

const PATHS: &[Check] = &[
    ("verbs", Rule::Required("verbs must contain at least one value")),
    ("nonResourceURLs", Rule::Required("nonResourceURLs must contain at least one value")),
    ("nonResourceURLs[]", Rule::Like(url_path)),
    ("", Rule::Code(everything_alone)),
];

const VERBS: &[&str] =
    &["create", "delete", "deletecollection", "get", "list", "patch", "proxy", "update", "watch"];

fn first_is_exempt(schema: &Json, _: &Path, errors: &mut Vec<FieldError>) {
    let part = |field: &str| schema.get(field).and_then(Value::as_object);
    let first = part("spec").and_then(|spec| spec.get("matchingPrecedence")) == Some(&Value::from(1));
    if first && part("metadata").is_none_or(|metadata| text(metadata, "name") != "exempt") {
        let why = "only the schema named 'exempt' may have matchingPrecedence 1";
        errors.push(FieldError::invalid(&Path::new("spec").child("matchingPrecedence"), 1, why));
    }
}

fn something(rule: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let empty = |field: &str| rule.get(field).and_then(Value::as_array).is_none_or(Vec::is_empty);
    if empty("resourceRules") && empty("nonResourceRules") {
        let why = "at least one of resourceRules and nonResourceRules has to be non-empty";
        errors.push(FieldError::required(path, why));
    }
}

/// A list that contains `*` may contain nothing else. Other verbs must be known API verbs.
fn everything_alone(rule: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    for (field, what) in [
        ("verbs", "verbs"),
        ("apiGroups", "api groups"),
        ("resources", "resources"),
        ("namespaces", "namespaces"),
        ("nonResourceURLs", "non-resource URLs"),
    ] {
        let given = texts(rule, field);
        if given.len() > 1 && given.contains(&"*") {
            let why = format!("if '*' is present, must not specify other {what}");
            errors.push(FieldError::invalid(&path.child(field), given, why));
        } else if field == "verbs" && given != ["*"] && given.iter().any(|verb| !VERBS.contains(verb)) {
            errors.push(FieldError::not_supported(&path.child(field), given, VERBS));
        }
    }
}

fn namespaces(rule: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let (given, path) = (texts(rule, "namespaces"), path.child("namespaces"));
    if given.is_empty() && rule.get("clusterScope") != Some(&Value::Bool(true)) {
        let why = "resource rules that are not cluster scoped must supply at least one namespace";
        errors.push(FieldError::required(&path, why));
    }
    for (i, namespace) in given.iter().enumerate().filter(|(_, namespace)| **namespace != "*") {
        let mistakes = name::dns1123_label(namespace).into_iter();
        let why = "each member of this list must be '*' or a DNS-1123 label; ";
        errors.extend(mistakes.map(|m| FieldError::invalid(&path.index(i), *namespace, why.to_owned() + &m)));
    }
}

fn url_path(path: &str) -> Vec<String> {
    let why = if path == "/" || path == "*" {
        return Vec::new();
    } else if !path.starts_with('/') {
        "must start with slash"
    } else if path.contains(' ') {
        "must not contain white-space"
    } else if path.contains("//") {
        "must not contain double slash"
    } else if path.trim_end_matches("/*").contains('*') {
        "wildcard can only do suffix matching"
    } else {
        return Vec::new();
    };
    vec![why.to_owned()]
}

/// A subject must have the field for its `kind`, and no other.
fn subject(subject: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    const KINDS: [(&str, &str); 3] =
        [("Group", "group"), ("ServiceAccount", "serviceAccount"), ("User", "user")];
    let kind = text(subject, "kind");
    if !KINDS.iter().any(|(known, _)| *known == kind) {
        let kinds = KINDS.map(|(kind, _)| kind);
        return errors.push(FieldError::not_supported(&path.child("kind"), kind, &kinds));
    }
    for (other, field) in KINDS {
        let at = path.child(field);
        match (subject.get(field).and_then(Value::as_object), other == kind) {
            (None, true) => {
                let why = format!("{field} is required when subject kind is '{kind}'");
                errors.push(FieldError::required(&at, why));
            }
            (Some(_), false) => {
                let why = format!("{field} is forbidden when subject kind is not '{other}'");
                errors.push(FieldError::forbidden(&at, why));
            }
            (Some(who), true) => {
                check(who, &at, &[("name", Rule::Required(""))], errors);
                if kind == "ServiceAccount" {
                    let why = "must specify namespace for service account";
                    check(who, &at, &[("namespace", Rule::Required(why))], errors);
                }
            }
            (None, false) => {}
        }
    }
}

const LEVEL: &[Check] = &[
    ("", Rule::Code(exempt_by_name)),
    ("spec.type", Rule::OneOf(&["Exempt", "Limited"])),
    ("spec", Rule::Code(one_half)),
    ("spec.exempt", Rule::All(SHARES)),
    ("spec.limited", Rule::All(SHARES)),
    (
        "spec.limited.borrowingLimitPercent",
        Rule::Within(0, i64::MAX, "if specified, must be a non-negative integer"),
    ),
    ("spec.limited.limitResponse.type", Rule::OneOf(&["Queue", "Reject"])),
    ("spec.limited.limitResponse", Rule::Code(queuing)),
    ("spec.limited.limitResponse.queuing.queueLengthLimit", Rule::Within(1, i64::MAX, "must be positive")),
    ("spec.limited.limitResponse.queuing.queues", Rule::Within(1, i64::MAX, "must be positive")),
    (
        "spec.limited.limitResponse.queuing.queues",
        Rule::Within(i64::MIN, 10_000_000, "must not be greater than 10000000"),
    ),
    ("spec.limited.limitResponse.queuing.handSize", Rule::Within(1, i64::MAX, "must be positive")),
    ("spec.limited.limitResponse.queuing", Rule::Code(hand)),
];

const SHARES: &[Check] = &[
    ("nominalConcurrencyShares", Rule::Within(0, i64::MAX, "must be a non-negative integer")),
    ("lendablePercent", Rule::Between(0, 100)),
];

fn exempt_by_name(level: &Json, _: &Path, errors: &mut Vec<FieldError>) {
    let part = |map: &str, field: &str| {
        level.get(map).and_then(Value::as_object).map_or("", |map| text(map, field)).to_owned()
    };
    let kind = part("spec", "type");
    if (part("metadata", "name") == "exempt") != (kind == "Exempt") {
        let why = "must be 'Exempt' if and only if `name` is 'exempt'";
        errors.push(FieldError::invalid(&Path::new("spec").child("type"), kind, why));
    }
}

fn one_half(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    match text(spec, "type") {
        "Exempt" if has(spec, "limited") => {
            let why = "must be nil if the type is not Limited";
            errors.push(FieldError::forbidden(&path.child("limited"), why));
        }
        "Limited" => {
            if has(spec, "exempt") {
                let why = "must be nil if the type is Limited";
                errors.push(FieldError::forbidden(&path.child("exempt"), why));
            }
            if !has(spec, "limited") {
                let why = "must not be empty when type is Limited";
                errors.push(FieldError::required(&path.child("limited"), why));
            }
        }
        _ => {}
    }
}

fn queuing(response: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let path = path.child("queuing");
    match (text(response, "type"), has(response, "queuing")) {
        ("Reject", true) => {
            let why = "must be nil if limited.limitResponse.type is not Limited";
            errors.push(FieldError::forbidden(&path, why));
        }
        ("Queue", false) => {
            let why = "must not be empty if limited.limitResponse.type is Limited";
            errors.push(FieldError::required(&path, why));
        }
        _ => {}
    }
}

fn hand(queuing: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let number = |field: &str| queuing.get(field).and_then(Value::as_i64).unwrap_or_default();
    let (hand, queues) = (number("handSize"), number("queues"));
    if queues > 0 && hand > queues {
        let why = format!("should not be greater than queues ({queues})");
        errors.push(FieldError::invalid(&path.child("handSize"), hand, why));
    }
}
