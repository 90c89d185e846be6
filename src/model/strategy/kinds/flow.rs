//! API Priority and Fairness: FlowSchemas and PriorityLevelConfigurations.

use crate::{
    rules::{Check, Rule, check, has, text, texts},
    simple::{Kind, SPEC_STATUS, Simple},
    values::{is, list, map, number},
};
use api::meta::{
    field::{FieldError, Path},
    name,
};
use serde_json::{Map, Value, json};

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
    ("spec.rules[]", Rule::Code(requires_a_rule)),
    ("spec.rules[].subjects", Rule::Required("subjects must contain at least one value")),
    ("spec.rules[].subjects[]", Rule::Code(subject)),
    ("spec.rules[].resourceRules[]", Rule::All(RESOURCES)),
    ("spec.rules[].nonResourceRules[]", Rule::All(PATHS)),
    ("", Rule::Code(mandatory_schema)),
    ("status", Rule::All(STATUS)),
];

const STATUS: &[Check] = &[("conditions[].type", Rule::Required("")), ("conditions", Rule::Unique("type"))];

/// The limit on the bits of a flow's hash that shuffle sharding may use.
const HASH_BITS: f64 = 60.0;

const RESOURCES: &[Check] = &[
    ("verbs", Rule::Required("verbs must contain at least one value")),
    ("apiGroups", Rule::Required("resource rules must supply at least one api group")),
    ("resources", Rule::Required("resource rules must supply at least one resource")),
    ("", Rule::Code(wildcard_alone)),
    ("", Rule::Code(namespaces)),
];

const PATHS: &[Check] = &[
    ("verbs", Rule::Required("verbs must contain at least one value")),
    ("nonResourceURLs", Rule::Required("nonResourceURLs must contain at least one value")),
    ("", Rule::Code(url_paths)),
    ("", Rule::Code(wildcard_alone)),
];

const VERBS: &[&str] =
    &["create", "delete", "deletecollection", "get", "list", "patch", "proxy", "update", "watch"];

fn name_of(object: &Json) -> &str {
    map(object, "metadata").map_or("", |metadata| text(metadata, "name"))
}

fn first_is_exempt(schema: &Json, _: &Path, errors: &mut Vec<FieldError>) {
    let precedence = map(schema, "spec").and_then(|spec| number(spec, "matchingPrecedence"));
    if precedence == Some(1) && name_of(schema) != "exempt" {
        let why = "only the schema named 'exempt' may have matchingPrecedence 1";
        errors.push(FieldError::invalid(&Path::new("spec").child("matchingPrecedence"), 1, why));
    }
}

/// The FlowSchemas `exempt` and `catch-all` are fixed, so that administrators always get through and every
/// request has a priority level.
fn mandatory_schema(schema: &Json, _: &Path, errors: &mut Vec<FieldError>) {
    let name = name_of(schema);
    let (precedence, groups): (i64, &[&str]) = match name {
        "exempt" => (1, &["system:masters"]),
        "catch-all" => (10_000, &["system:authenticated", "system:unauthenticated"]),
        _ => return,
    };
    let subjects: Value =
        groups.iter().map(|name| json!({"kind": "Group", "group": {"name": name}})).collect();
    let resources = json!({"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"], "namespaces": ["*"],
        "clusterScope": true});
    let rule = json!({"subjects": subjects, "resourceRules": [resources],
        "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}]});
    let mut fixed = json!({"matchingPrecedence": precedence, "priorityLevelConfiguration": {"name": name}, "rules": [rule]});
    if name == "catch-all" {
        fixed["distinguisherMethod"] = json!({"type": "ByUser"});
    }
    let mut spec = schema.get("spec").cloned().unwrap_or_default();
    // Kubernetes lists the two groups in the other order.
    if let Some(Value::Array(subjects)) = spec.pointer_mut("/rules/0/subjects") {
        subjects.sort_by_key(ToString::to_string);
    }
    if spec != fixed {
        errors.push(mandatory_spec_error(spec, &format!("'{name}'")));
    }
}

/// The priority levels of the mandatory FlowSchemas are fixed too, except for the shares of `exempt`.
fn mandatory_level(level: &Json, _: &Path, errors: &mut Vec<FieldError>) {
    let spec = level.get("spec").unwrap_or(&Value::Null);
    let rest =
        json!({"nominalConcurrencyShares": 5, "lendablePercent": 0, "limitResponse": {"type": "Reject"}});
    match name_of(level) {
        "exempt" if spec["type"] != "Exempt" || !spec["limited"].is_null() => {
            errors.push(mandatory_spec_error(spec.clone(), "'exempt' except the 'spec.exempt' field"));
        }
        "catch-all" if *spec != json!({"type": "Limited", "limited": rest}) => {
            errors.push(mandatory_spec_error(spec.clone(), "'catch-all'"));
        }
        _ => {}
    }
}

fn mandatory_spec_error(spec: Value, owner: &str) -> FieldError {
    FieldError::invalid(&Path::new("spec"), spec, format!("spec of {owner} must equal the fixed value"))
}

fn requires_a_rule(rule: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let empty = |field: &str| list(rule, field).next().is_none();
    if empty("resourceRules") && empty("nonResourceRules") {
        let why = "at least one of resourceRules and nonResourceRules has to be non-empty";
        errors.push(FieldError::required(path, why));
    }
}

/// A list that contains `*` may contain nothing else. Other verbs must be known API verbs.
fn wildcard_alone(rule: &Json, path: &Path, errors: &mut Vec<FieldError>) {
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
    if given.is_empty() && !is(rule, "clusterScope") {
        let why = "resource rules that are not cluster scoped must supply at least one namespace";
        errors.push(FieldError::required(&path, why));
    }
    if given.contains(&"*") {
        return;
    }
    for (i, namespace) in given.iter().enumerate() {
        let mistakes = name::dns1123_label(namespace).into_iter();
        let why = "each member of this list must be '*' or a DNS-1123 label; ";
        errors.extend(mistakes.map(|m| FieldError::invalid(&path.index(i), *namespace, why.to_owned() + &m)));
    }
}

fn url_paths(rule: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    if !texts(rule, "nonResourceURLs").contains(&"*") {
        check(rule, path, &[("nonResourceURLs[]", Rule::Like(url_path))], errors);
    }
}

fn url_path(path: &str) -> Vec<String> {
    let why = if path.is_empty() {
        "must not be empty"
    } else if !path.starts_with('/') {
        "must start with slash"
    } else if path.contains(' ') {
        "must not contain white-space"
    } else if path.contains("//") {
        "must not contain double slash"
    } else if path.strip_suffix("/*").unwrap_or(path).contains('*') {
        "wildcard can only do suffix matching"
    } else {
        return Vec::new();
    };
    vec![why.to_owned()]
}

fn account_name(name: &str) -> Vec<String> {
    if name == "*" { Vec::new() } else { name::dns1123_subdomain(name) }
}

const ACCOUNT: &[Check] = &[
    ("name", Rule::Like(account_name)),
    ("namespace", Rule::Required("must specify namespace for service account")),
    ("namespace", Rule::Like(name::dns1123_label)),
];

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
                    check(who, &at, ACCOUNT, errors);
                }
            }
            (None, false) => {}
        }
    }
}

const LEVEL: &[Check] = &[
    ("", Rule::Code(exempt_by_name)),
    ("spec.type", Rule::OneOf(&["Exempt", "Limited"])),
    ("spec", Rule::Code(limited_or_exempt)),
    ("", Rule::Code(mandatory_level)),
    ("status", Rule::All(STATUS)),
];

const LIMITED: &[Check] = &[
    ("borrowingLimitPercent", Rule::Within(0, i64::MAX, "if specified, must be a non-negative integer")),
    ("limitResponse.type", Rule::OneOf(&["Queue", "Reject"])),
    ("limitResponse", Rule::Code(queuing)),
];

const QUEUING: &[Check] = &[
    ("queueLengthLimit", Rule::Within(1, i64::MAX, "must be positive")),
    ("queues", Rule::Within(1, i64::MAX, "must be positive")),
    ("queues", Rule::Within(i64::MIN, 10_000_000, "must not be greater than 10000000")),
    ("", Rule::Code(validate_hand_size)),
];

const SHARES: &[Check] = &[
    ("nominalConcurrencyShares", Rule::Within(0, i64::MAX, "must be a non-negative integer")),
    ("lendablePercent", Rule::Between(0, 100)),
];

fn exempt_by_name(level: &Json, _: &Path, errors: &mut Vec<FieldError>) {
    let kind = map(level, "spec").map_or("", |spec| text(spec, "type"));
    if (name_of(level) == "exempt") != (kind == "Exempt") {
        let why = "must be 'Exempt' if and only if `name` is 'exempt'";
        errors.push(FieldError::invalid(&Path::new("spec").child("type"), kind, why));
    }
}

fn limited_or_exempt(spec: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    match text(spec, "type") {
        "Exempt" => {
            check(spec, path, &[("exempt", Rule::All(SHARES))], errors);
            if has(spec, "limited") {
                let why = "must be nil if the type is not Limited";
                errors.push(FieldError::forbidden(&path.child("limited"), why));
            }
        }
        "Limited" => {
            check(spec, path, &[("limited", Rule::All(SHARES)), ("limited", Rule::All(LIMITED))], errors);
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
    match (text(response, "type"), map(response, "queuing")) {
        ("Queue", Some(queuing)) => check(queuing, &path, QUEUING, errors),
        ("Reject", Some(_)) => {
            let why = "must be nil if limited.limitResponse.type is not Limited";
            errors.push(FieldError::forbidden(&path, why));
        }
        ("Queue", None) => {
            let why = "must not be empty if limited.limitResponse.type is Limited";
            errors.push(FieldError::required(&path, why));
        }
        _ => {}
    }
}

fn validate_hand_size(queuing: &Json, path: &Path, errors: &mut Vec<FieldError>) {
    let [hand_size, queues] = ["handSize", "queues"].map(|field| number(queuing, field).unwrap_or_default());
    let why = if hand_size <= 0 {
        "must be positive".to_owned()
    } else if hand_size > queues {
        format!("should not be greater than queues ({queues})")
    } else if (queues as f64).log2() * hand_size as f64 > HASH_BITS {
        format!(
            "required entropy bits of deckSize {queues} and handSize {hand_size} should not be greater than {HASH_BITS}"
        )
    } else {
        return;
    };
    errors.push(FieldError::invalid(&path.child("handSize"), hand_size, why));
}
