//! Reviews: the client creates an object and gets the result in its status. Nothing is stored.
//!
//! Covers TokenReview, SubjectAccessReview (also Local and Self), SelfSubjectRulesReview and
//! SelfSubjectReview.

mod check;

use super::call::{Row, admit_posted, answers, decode_posted, row};
use crate::{
    attributes::Attributes,
    authn::{Authenticator, revocation},
    authz::{Authorizer, Rule, verdict::Decision},
    protocol::respond,
    server::Server,
    user::UserInfo,
    verbs::Context,
};
use api::meta::revocation::{CERTIFICATE_EXTRA, Credential};
use api::{
    Object,
    meta::{
        selector::{FieldSelector, LabelSelector},
        status::Status,
    },
};
use axum::response::Response;
use bytes::Bytes;
use http::{HeaderMap, StatusCode};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;

const AUTHENTICATION: &str = "authentication.k8s.io";
const AUTHORIZATION: &str = "authorization.k8s.io";

/// The review handlers, for the table of subresources.
pub(crate) const ROWS: &[Row] = &[
    row(AUTHENTICATION, "tokenreviews", "", answers!(run)),
    row(AUTHENTICATION, "selfsubjectreviews", "", answers!(run)),
    row(AUTHORIZATION, "subjectaccessreviews", "", answers!(run)),
    row(AUTHORIZATION, "localsubjectaccessreviews", "", answers!(run)),
    row(AUTHORIZATION, "selfsubjectaccessreviews", "", answers!(run)),
    row(AUTHORIZATION, "selfsubjectrulesreviews", "", answers!(run)),
];

async fn run(ctx: &Context, body: Bytes) -> api::Result<Response> {
    let (server, user, kind) = (&*ctx.server, &*ctx.user, ctx.info.resource.as_str());
    reject_table(&ctx.headers)?;
    let mut object = decode_posted(ctx, &body)?;
    admit_posted(&ctx.scope(), "", &mut object, |object| validate(kind, object)).await?;
    let status = match kind {
        "tokenreviews" => token(server, &object).await?,
        "selfsubjectreviews" => {
            object.set("metadata", json!({"creationTimestamp": api::meta::time::now_text()}));
            json!({"userInfo": user_json(user)})
        }
        "selfsubjectrulesreviews" => {
            let rules = rules(server, user, &object)?;
            ["metadata", "spec"].into_iter().for_each(|field| object.set(field, json!({})));
            rules
        }
        kind => access(server, user, kind, &object).await?,
    };
    object.set("status", status);
    Ok(respond::value(ctx.accept, StatusCode::CREATED, &object.into_value()))
}

fn validate(kind: &str, object: &Object) -> api::Result<()> {
    let require = |path: &str, why: &str| match object.str_at(path) {
        "" => Err(Status::bad_request(why)),
        _ => Ok(()),
    };
    match kind {
        "tokenreviews" => require("spec.token", "token is required for TokenReview in authentication"),
        "selfsubjectrulesreviews" => require("spec.namespace", "no namespace on request"),
        "selfsubjectreviews" => Ok(()),
        kind => check::access(kind, object),
    }
}

/// Rejects a request that accepts only a Table: a review has no table form.
fn reject_table(headers: &HeaderMap) -> api::Result<()> {
    let accepted = headers.get_all(http::header::ACCEPT).iter().filter_map(|value| value.to_str().ok());
    let mut alternatives = accepted.flat_map(|value| value.split(',')).peekable();
    if alternatives.peek().is_some() && alternatives.all(|one| one.contains("as=")) {
        Err(Status::not_acceptable(&["application/json", "application/yaml"]))
    } else {
        Ok(())
    }
}

fn user_json(user: &UserInfo) -> Value {
    let mut shown = json!({"username": user.name, "groups": user.groups});
    if !user.uid.is_empty() {
        shown["uid"] = json!(user.uid);
    }
    if !user.extra.is_empty() {
        shown["extra"] = json!(user.extra);
    }
    shown
}

async fn token(server: &Server, object: &Object) -> api::Result<Value> {
    let token = object.str_at("spec.token");
    let requested = texts(object.get("spec.audiences"));
    let audiences = if requested.is_empty() { &server.config().audiences } else { &requested };
    let authenticator = Authenticator::of(server).ok_or_else(not_ready)?;
    Ok(match authenticator.review(token, audiences).await {
        Ok(accepted) => json!({
            "authenticated": true,
            "user": user_json(&accepted.user),
            "audiences": accepted.audiences,
        }),
        Err(reason) => json!({"user": {}, "error": reason}),
    })
}

fn not_ready() -> Status {
    Status::service_unavailable("the API server is starting, try again")
}

fn texts(list: Option<&Value>) -> Vec<String> {
    let items = list.and_then(Value::as_array);
    items.into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect()
}

async fn access(server: &Server, user: &UserInfo, kind: &str, object: &Object) -> api::Result<Value> {
    let authorizer = Authorizer::of(server).ok_or_else(not_ready)?;
    let subject = match kind {
        "selfsubjectaccessreviews" => user.clone(),
        _ => subject(object),
    };
    if revocation::is_revoked(server, &subject) {
        return Ok(json!({"allowed": false, "denied": true, "reason": "the client certificate is revoked"}));
    }
    Ok(decide(authorizer, &subject, object).await)
}

fn subject(object: &Object) -> UserInfo {
    let extra: BTreeMap<String, Vec<String>> = object
        .map_at("spec.extra")
        .into_iter()
        .flatten()
        .map(|(key, values)| (key.to_lowercase(), texts(Some(values))))
        .collect();
    let name = object.str_at("spec.user");
    UserInfo {
        name: name.to_owned(),
        credential: extra.get(CERTIFICATE_EXTRA).and_then(|values| Credential::from_extra(name, values)),
        uid: object.str_at("spec.uid").to_owned(),
        groups: texts(object.get("spec.groups")),
        extra,
        constraint: None,
    }
}

async fn decide(authorizer: &Authorizer, subject: &UserInfo, object: &Object) -> Value {
    let [fields, labels] =
        [selector(object, "fieldSelector", field_term).0, selector(object, "labelSelector", label_term).0];
    let verdict = authorizer.decide(subject, &attrs(object, &fields, &labels)).await;
    let mut status = Map::new();
    status.insert("allowed".into(), json!(verdict.is_allowed()));
    if verdict.decision == Decision::Deny {
        status.insert("denied".into(), json!(true));
    }
    let errors: Vec<String> =
        [verdict.error].into_iter().chain(ignored_selector_notes(object)).filter(|e| !e.is_empty()).collect();
    for (field, text) in [("reason", verdict.reason), ("evaluationError", errors.join("; "))] {
        if !text.is_empty() {
            status.insert(field.into(), json!(text));
        }
    }
    Value::Object(status)
}

fn attrs<'a>(object: &'a Object, field_selector: &'a str, label_selector: &'a str) -> Attributes<'a> {
    if let Some(attributes) = object.map_at("spec.nonResourceAttributes") {
        let text = |field: &str| attributes.get(field).and_then(Value::as_str).unwrap_or_default();
        return Attributes { verb: text("verb"), path: text("path"), ..Attributes::default() };
    }
    let text = |field: &str| object.str_at(&format!("spec.resourceAttributes.{field}"));
    Attributes {
        version: Some(text("version")).filter(|version| !version.is_empty()).unwrap_or("*"),
        subresource: text("subresource"),
        namespace: text("namespace"),
        name: text("name"),
        field_selector,
        label_selector,
        ..Attributes::resource(text("verb"), text("group"), text("resource"))
    }
}

/// Formats a requirement with this key, operator and values, if a selector can express it.
type Term = fn(&str, &str, &[String]) -> Option<String>;

fn field_term(key: &str, operator: &str, values: &[String]) -> Option<String> {
    // A key or a value must not add a requirement of its own.
    let escaped = |value: &str| value.replace('\\', r"\\").replace(',', r"\,").replace('=', r"\=");
    match (operator, values) {
        _ if key.contains([',', '=', '!']) => None,
        ("In", [value]) => Some(format!("{key}={}", escaped(value))),
        ("NotIn", [value]) => Some(format!("{key}!={}", escaped(value))),
        _ => None,
    }
}

fn label_term(key: &str, operator: &str, values: &[String]) -> Option<String> {
    match operator {
        "In" => Some(format!("{key} in ({})", values.join(","))),
        "NotIn" => Some(format!("{key} notin ({})", values.join(","))),
        "Exists" => Some(key.to_owned()),
        "DoesNotExist" => Some(format!("!{key}")),
        _ => None,
    }
}

/// Notes about the selectors of a review that are left out, wholly or in part.
fn ignored_selector_notes(object: &Object) -> impl Iterator<Item = String> {
    let note = |field: &str, term: Term, parses: fn(&str) -> bool| {
        let (text, left_out) = selector(object, field, term);
        let how = if left_out && !text.is_empty() { "partially ignored" } else { "ignored" };
        (left_out || !parses(&text))
            .then(|| format!("spec.resourceAttributes.{field} {how} due to parse error"))
    };
    let fields = note("fieldSelector", field_term, |text| FieldSelector::parse(text).is_ok());
    fields.into_iter().chain(note("labelSelector", label_term, |text| LabelSelector::parse(text).is_ok()))
}

/// A selector as a string: the raw selector, or the requirements as `term` formats them, and whether a
/// requirement is left out. Omitting one only widens the access that is checked.
fn selector(object: &Object, field: &str, term: Term) -> (String, bool) {
    let base = format!("spec.resourceAttributes.{field}");
    let raw = object.str_at(&format!("{base}.rawSelector"));
    if !raw.is_empty() {
        return (raw.to_owned(), false);
    }
    let term = |requirement: &Value| {
        let (key, operator) = (requirement.get("key")?.as_str()?, requirement.get("operator")?.as_str()?);
        term(key, operator, &texts(requirement.get("values")))
    };
    let requirements = object.list_at(&format!("{base}.requirements"));
    let terms: Vec<String> = requirements.iter().filter_map(term).collect();
    (terms.join(","), terms.len() < requirements.len())
}

fn rules(server: &Server, user: &UserInfo, object: &Object) -> api::Result<Value> {
    let namespace = object.str_at("spec.namespace");
    let authorizer = Authorizer::of(server).ok_or_else(not_ready)?;
    let (rules, errors) = authorizer.rules_of(user, namespace);
    let all: Vec<&Rule> = rules.iter().flat_map(|rules| rules.iter()).collect();
    let resource = all.iter().filter(|rule| rule.non_resource_urls.is_empty());
    let paths = all.iter().filter(|rule| !rule.non_resource_urls.is_empty());
    let errors = [authorizer.incomplete_rules_reason(user), errors].concat();
    let mut status = json!({
        "resourceRules": resource.map(|rule| resource_rule(rule)).collect::<Vec<_>>(),
        "nonResourceRules": paths
            .map(|rule| json!({"verbs": rule.verbs, "nonResourceURLs": rule.non_resource_urls}))
            .collect::<Vec<_>>(),
        "incomplete": !errors.is_empty(),
    });
    if !errors.is_empty() {
        status["evaluationError"] = json!(errors.join(", "));
    }
    Ok(status)
}

fn resource_rule(rule: &Rule) -> Value {
    let mut shown = json!({"verbs": rule.verbs, "apiGroups": rule.api_groups, "resources": rule.resources});
    if !rule.resource_names.is_empty() {
        shown["resourceNames"] = json!(rule.resource_names);
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(spec: Value) -> Object {
        Object::try_from(json!({"metadata": {"namespace": "a"}, "spec": spec})).unwrap()
    }

    #[test]
    fn malformed_reviews() {
        let check = |kind: &str, spec: Value, expect: &str| {
            let found = check::access(kind, &object(spec.clone())).err();
            let text = found.as_ref().map(Status::message).unwrap_or_default();
            assert!(text.contains(expect) && text.is_empty() == expect.is_empty(), "{spec}: {text}");
        };
        let pods = json!({"resource": "pods", "verb": "get", "namespace": "a"});
        check("subjectaccessreviews", json!({"user": "x", "resourceAttributes": pods}), "");
        check("selfsubjectaccessreviews", json!({"resourceAttributes": pods}), "");
        check("localsubjectaccessreviews", json!({"user": "x", "resourceAttributes": pods}), "");
        check("subjectaccessreviews", json!({"resourceAttributes": pods}), "at least one of user or group");
        for (selector, expect) in [
            (json!({}), "requirements or rawSelector is required"),
            (json!({"requirements": [{"key": "a", "operator": "In"}]}), "requirements[0].values: Required"),
            (json!({"requirements": [{"key": "a b", "operator": "Exists"}]}), "requirements[0].key: Invalid"),
            (json!({"requirements": [{"key": "a", "operator": "Newer"}]}), ""),
        ] {
            check(
                "selfsubjectaccessreviews",
                json!({"resourceAttributes": {"labelSelector": selector}}),
                expect,
            );
        }
        check("subjectaccessreviews", json!({"user": "x"}), "exactly one of nonResourceAttributes");
        check(
            "localsubjectaccessreviews",
            json!({"user": "x", "resourceAttributes": {"namespace": "b"}}),
            "must match metadata.namespace",
        );
    }

    #[test]
    fn selectors_of_reviews() {
        let check = |selector: Value, expect: &str| {
            let review = object(json!({"resourceAttributes": {"fieldSelector": selector}}));
            assert_eq!(super::selector(&review, "fieldSelector", field_term).0, expect);
        };
        check(json!({"rawSelector": "spec.nodeName=w1"}), "spec.nodeName=w1");
        check(
            json!({"requirements": [{"key": "spec.nodeName", "operator": "In", "values": ["w1"]}]}),
            "spec.nodeName=w1",
        );
        check(json!({"requirements": [{"key": "a", "operator": "NotIn", "values": ["b"]}]}), "a!=b");
        check(json!({"requirements": [{"key": "a", "operator": "Exists"}]}), "");
        check(
            json!({"requirements": [{"key": "a=b,spec.nodeName", "operator": "In", "values": ["w1"]}]}),
            "",
        );
        check(json!({"requirements": [{"key": "a", "operator": "In", "values": ["b,c=d"]}]}), r"a=b\,c\=d");
        check(json!(null), "");
        let review = object(json!({"resourceAttributes": {"labelSelector": {"requirements": [
            {"key": "a", "operator": "In", "values": ["b", "c"]}, {"key": "d", "operator": "DoesNotExist"},
        ]}}}));
        assert_eq!(selector(&review, "labelSelector", label_term), ("a in (b,c),!d".to_owned(), false));
        let review = object(json!({"resourceAttributes": {"fieldSelector": {"rawSelector": "a"}}}));
        let notes: Vec<String> = ignored_selector_notes(&review).collect();
        assert_eq!(notes, ["spec.resourceAttributes.fieldSelector ignored due to parse error"]);
    }
}
