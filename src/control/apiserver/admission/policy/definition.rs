//! Admission policies and their bindings, parsed and compiled. Pure.

use crate::{
    admission::matching::Matcher,
    cel::{
        Conditions,
        expression::{Expression, Variables},
    },
};
use api::{
    GroupVersionKind, Object,
    meta::{selector::LabelSelector, status::Reason},
};
use serde_json::Value;
use std::sync::Arc;

/// A ValidatingAdmissionPolicy or a MutatingAdmissionPolicy.
#[derive(Debug)]
pub(super) struct Policy {
    pub(super) name: String,
    /// Whether failurePolicy is Ignore.
    pub(super) ignores_failures: bool,
    pub(super) matcher: Matcher,
    pub(super) conditions: Conditions,
    pub(super) param_kind: Option<GroupVersionKind>,
    pub(super) variables: Variables,
    pub(super) validations: Vec<Validation>,
    /// Keys and `valueExpression`s.
    pub(super) annotations: Vec<(String, Expression)>,
    pub(super) mutations: Vec<Mutation>,
    /// Whether reinvocationPolicy is IfNeeded.
    pub(super) is_reinvoked: bool,
}

/// A mutation by the type of its patch.
#[derive(Debug)]
pub(super) enum Mutation {
    /// An expression that returns an apply configuration to merge.
    ApplyConfiguration(Expression),
    /// An expression that returns a list of JSON Patch operations.
    JsonPatch(Expression),
}

#[derive(Debug)]
pub(super) struct Validation {
    pub(super) expression: Expression,
    pub(super) message: String,
    pub(super) message_expression: Option<Expression>,
    pub(super) reason: Reason,
}

/// A binding of a policy.
#[derive(Debug)]
pub(super) struct Binding {
    pub(super) name: String,
    pub(super) policy: String,
    /// `None` if it matches everything that its policy matches.
    pub(super) matcher: Option<Matcher>,
    pub(super) params: Option<ParamRef>,
    /// `Deny`, `Warn`, `Audit`.
    pub(super) actions: Vec<String>,
}

/// A binding's `paramRef`: the objects that its policy gets as `params`.
#[derive(Debug)]
pub(super) struct ParamRef {
    pub(super) name: String,
    pub(super) namespace: String,
    pub(super) selector: LabelSelector,
    /// Whether parameterNotFoundAction is Allow.
    pub(super) may_lack: bool,
}

/// A policy with its bindings.
#[derive(Clone, Debug)]
pub(super) struct BoundPolicy {
    pub(super) policy: Arc<Policy>,
    pub(super) bindings: Arc<[Binding]>,
}

fn text(value: &Value, field: &str) -> String {
    value.get(field).and_then(Value::as_str).unwrap_or_default().to_owned()
}

/// The kind in a `paramKind`.
fn kind(value: &Value) -> GroupVersionKind {
    GroupVersionKind::from_api_version(&text(value, "apiVersion"), &text(value, "kind"))
}

impl Policy {
    pub(super) fn new(object: &Object) -> Self {
        let param_kind = object.get("spec.paramKind").filter(|value| value.is_object()).map(kind);
        let variables = Variables::new(object.list_at("spec.variables"), param_kind.is_some());
        let annotation =
            |value: &Value| (text(value, "key"), variables.compile(&text(value, "valueExpression")));
        Self {
            name: object.name().to_owned(),
            ignores_failures: object.str_at("spec.failurePolicy") == "Ignore",
            matcher: Matcher::of_policy(object.get("spec.matchConstraints").unwrap_or(&Value::Null)),
            conditions: Conditions::new(object.get("spec.matchConditions"), &variables.inputs()),
            param_kind,
            validations: object
                .list_at("spec.validations")
                .iter()
                .map(|value| Validation::new(value, &variables))
                .collect(),
            annotations: object.list_at("spec.auditAnnotations").iter().map(annotation).collect(),
            mutations: object
                .list_at("spec.mutations")
                .iter()
                .map(|value| Mutation::new(value, &variables))
                .collect(),
            is_reinvoked: object.str_at("spec.reinvocationPolicy") == "IfNeeded",
            variables,
        }
    }
}

impl Mutation {
    fn new(value: &Value, variables: &Variables) -> Self {
        let compile =
            |field: &str| variables.compile(&text(value.get(field).unwrap_or(&Value::Null), "expression"));
        match text(value, "patchType").as_str() {
            "JSONPatch" => Self::JsonPatch(compile("jsonPatch")),
            _ => Self::ApplyConfiguration(compile("applyConfiguration")),
        }
    }

    pub(super) fn expression(&self) -> &Expression {
        match self {
            Self::ApplyConfiguration(expression) | Self::JsonPatch(expression) => expression,
        }
    }
}

impl Validation {
    fn new(value: &Value, variables: &Variables) -> Self {
        let message = text(value, "messageExpression");
        Self {
            expression: variables.compile(&text(value, "expression")),
            message: text(value, "message").trim().to_owned(),
            message_expression: (!message.is_empty()).then(|| variables.message(&message)),
            reason: match text(value, "reason").as_str() {
                "Forbidden" => Reason::Forbidden,
                "Unauthorized" => Reason::Unauthorized,
                "RequestEntityTooLarge" => Reason::RequestEntityTooLarge,
                _ => Reason::Invalid,
            },
        }
    }
}

impl Binding {
    pub(super) fn new(object: &Object) -> Self {
        let given = |path: &str| object.get(path).filter(|value| value.is_object());
        let actions = object.list_at("spec.validationActions").iter();
        Self {
            name: object.name().to_owned(),
            policy: object.str_at("spec.policyName").to_owned(),
            matcher: given("spec.matchResources").map(Matcher::of_policy),
            params: given("spec.paramRef").map(|reference| ParamRef {
                name: text(reference, "name"),
                namespace: text(reference, "namespace"),
                // Validation has refused invalid selectors.
                selector: LabelSelector::from_value(reference.get("selector"))
                    .unwrap_or_else(|_| LabelSelector::nothing()),
                may_lack: text(reference, "parameterNotFoundAction") == "Allow",
            }),
            actions: actions.filter_map(Value::as_str).map(str::to_owned).collect(),
        }
    }
}
