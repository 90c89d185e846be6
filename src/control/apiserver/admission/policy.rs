//! ValidatingAdmissionPolicies and MutatingAdmissionPolicies with their bindings.
//!
//! Invariants:
//! - Policies never apply to policies or bindings, so a bad policy can always be fixed.
//! - A policy without a binding has no effect.
//! - Expressions are evaluated on a blocking thread.

mod cache;
mod definition;
mod mutate;
mod params;
pub(crate) mod types;
mod validation;

use super::{
    matching::Inputs,
    request,
    review::{GROUP, Review, within},
};
use crate::{conversion::version::converted, registry::Reads};
use api::{Catalog, GroupVersionKind, Object, Resource, Status, cel::values::Input, meta::status::Reason};
use definition::{Binding, BoundPolicy};
use params::Params;
use serde_json::{Value, json};
use std::sync::Arc;
use validation::{Failure, Verdict};

pub(crate) use cache::Policies;
pub(super) use mutate::Round;

/// The audit annotation that lists failed validations, for the action Audit.
const FAILURES: &str = "validation.policy.admission.k8s.io/validation_failure";

/// A binding that matches a write.
struct MatchedBinding<'r> {
    /// Position among the bindings of its policy.
    binding: usize,
    /// The API version to which the objects are converted before the policy sees them.
    sent: &'r Resource,
    /// The `params` to evaluate the policy with, one after the other, or why it cannot be evaluated.
    params: Result<Vec<Value>, String>,
}

/// The bindings of a policy that match a write.
async fn matching_bindings<'r>(
    review: &Review<'r>,
    catalog: &'r Catalog,
    bound: &BoundPolicy,
) -> api::Result<Vec<MatchedBinding<'r>>> {
    let mut found = Vec::new();
    let Some(sent) = request::matches(review, &bound.policy.matcher, catalog).await? else {
        return Ok(found);
    };
    for (position, binding) in bound.bindings.iter().enumerate() {
        let matches = match &binding.matcher {
            Some(matcher) => request::matches(review, matcher, catalog).await?.is_some(),
            None => true,
        };
        if matches {
            let params = match params::of(catalog, &bound.policy, binding, review.scope.namespace) {
                Ok(None) => Ok(vec![Value::Null]),
                Ok(Some(params)) => find(review, catalog, params).await,
                Err(why) => Err(why),
            };
            found.push(MatchedBinding { binding: position, sent, params });
        }
    }
    Ok(found)
}

/// Reads the `params` of a binding.
async fn find(review: &Review<'_>, catalog: &Catalog, params: Params<'_>) -> Result<Vec<Value>, String> {
    let Params { resource, namespace, reference } = params;
    let server = review.scope.server;
    let stored = catalog.stored(&resource.group, &resource.plural).map_or(resource, AsRef::as_ref);
    let found: Vec<Arc<Object>> = if reference.name.is_empty() {
        let all = server.cached_list(stored, resource.namespaced.then_some(namespace)).into_iter();
        all.filter(|object| reference.selector.matches(object.labels())).collect()
    } else if let Some(object) = server.cached_get(stored, namespace, &reference.name) {
        vec![object]
    } else {
        // The cache may not have a new object yet.
        match server.get(stored, namespace, &reference.name).await {
            Ok(object) => vec![Arc::new(object)],
            Err(status) if status.reason() == Reason::NotFound => Vec::new(),
            Err(status) => return Err(params::configuration_error(status.message())),
        }
    };
    let mut shown = Vec::new();
    for object in found {
        let object = converted(server, (*object).clone(), stored, resource).await;
        shown.push(object.map_err(|status| params::configuration_error(status.message()))?.into_value());
    }
    params::check_found(reference, shown)
}

/// Whether no policy applies to a resource: to policies, their bindings, and the reviews of tokens and access.
fn is_exempt(resource: &Resource) -> bool {
    match resource.group.as_str() {
        GROUP => !resource.plural.ends_with("webhookconfigurations"),
        group => !resource.custom && matches!(group, "authentication.k8s.io" | "authorization.k8s.io"),
    }
}

/// The policies that have bindings. Empty if their plugin is disabled or their kind is not served.
fn bound_policies(review: &Review<'_>, mutating: bool) -> Arc<[BoundPolicy]> {
    let (server, policies) = (review.scope.server, review.scope.server.extension::<Policies>());
    let (known, plugin, policies, bindings) = if mutating {
        (
            &policies.mutating,
            "MutatingAdmissionPolicy",
            "mutatingadmissionpolicies",
            "mutatingadmissionpolicybindings",
        )
    } else {
        (
            &policies.validating,
            "ValidatingAdmissionPolicy",
            "validatingadmissionpolicies",
            "validatingadmissionpolicybindings",
        )
    };
    if is_exempt(review.scope.resource) || !server.config().admission_enabled(plugin, true) {
        return Arc::default();
    }
    let catalog = server.catalog();
    let (Some(policies), Some(bindings)) = (catalog.stored(GROUP, policies), catalog.stored(GROUP, bindings))
    else {
        return Arc::default();
    };
    let versions = (server.cached_version(policies), server.cached_version(bindings));
    known.at(versions, || [policies, bindings].map(|r| server.cached_list(r, None)))
}

/// The variables of a policy's expressions for a write.
struct Activation {
    inputs: Arc<Inputs>,
    namespace: Arc<Value>,
    params: Value,
}

impl Activation {
    fn variables(&self) -> Vec<(&'static str, &dyn Input)> {
        let more: [(_, &dyn Input); 2] = [("namespaceObject", &*self.namespace), ("params", &self.params)];
        self.inputs.variables().into_iter().chain(more).collect()
    }
}

/// An evaluation of a policy.
struct PolicyEvaluation {
    bound: BoundPolicy,
    binding: usize,
    seen: Activation,
}

impl PolicyEvaluation {
    fn validate(&self) -> Verdict {
        validation::validate(&self.bound.policy, &self.seen.variables())
    }
}

/// Evaluates the ValidatingAdmissionPolicies that match a write.
pub(super) async fn validate(review: &Review<'_>) -> api::Result<()> {
    let known = bound_policies(review, false);
    if known.is_empty() {
        return Ok(());
    }
    // Boxed, to keep the future small when there are no policies.
    within(review.deadline(), Box::pin(validate_all(review, &known))).await.unwrap_or(Ok(()))
}

async fn validate_all(review: &Review<'_>, known: &[BoundPolicy]) -> api::Result<()> {
    let catalog = review.scope.server.catalog();
    let mut refusals = Vec::new();
    let mut cases = Vec::new();
    let mut inputs: Vec<(GroupVersionKind, Arc<Inputs>)> = Vec::new();
    let mut namespace = None;
    for bound in known {
        for MatchedBinding { binding, sent, params } in matching_bindings(review, &catalog, bound).await? {
            let params = match params {
                Ok(params) => params,
                Err(why) => {
                    // A misconfigured policy or binding denies, whatever the binding's actions are.
                    let failure = (!bound.policy.ignores_failures).then(|| Failure::error(why));
                    refusals.extend(failure.map(|f| denial(review, bound, &bound.bindings[binding], &f)));
                    continue;
                }
            };
            if !inputs.iter().any(|(kind, _)| *kind == sent.gvk()) {
                let seen = request::inputs(review, request::of(review, sent).await?)?;
                inputs.push((sent.gvk(), Arc::new(seen)));
            }
            let Some((_, inputs)) = inputs.iter().find(|(kind, _)| *kind == sent.gvk()) else { continue };
            if namespace.is_none() {
                namespace = Some(Arc::new(namespace_object(review).await?));
            }
            cases.extend(params.into_iter().map(|params| PolicyEvaluation {
                bound: bound.clone(),
                binding,
                seen: Activation {
                    inputs: inputs.clone(),
                    namespace: namespace.clone().unwrap_or_default(),
                    params,
                },
            }));
        }
    }
    if !cases.is_empty() {
        let mut audited = Vec::new();
        for (case, verdict) in evaluate(cases, PolicyEvaluation::validate).await? {
            let binding = &case.bound.bindings[case.binding];
            refusals.extend(apply_actions(review, &case.bound, binding, verdict, &mut audited));
        }
        if let Some(record) = review.scope.record.filter(|_| !audited.is_empty()) {
            record.annotate(FAILURES, Value::from(audited).to_string());
        }
    }
    refusals.into_iter().next().map_or(Ok(()), Err)
}

/// The variable `namespaceObject`, which lacks some fields of a Namespace.
async fn namespace_object(review: &Review<'_>) -> api::Result<Value> {
    let Some(home) = request::namespace_object(review).await? else { return Ok(Value::Null) };
    let mut shown = Object::clone(&home);
    for path in ["apiVersion", "kind", "metadata.managedFields", "metadata.ownerReferences"] {
        shown.remove(path);
    }
    Ok(shown.into_value())
}

/// Evaluates the cases on a blocking thread, because expressions can be slow.
async fn evaluate<C: Send + 'static, V: Send + 'static>(
    cases: Vec<C>,
    work: fn(&C) -> V,
) -> api::Result<Vec<(C, V)>> {
    let judged = platform::threads::blocking(move || {
        let judged = cases.into_iter().map(|case| {
            let verdict = work(&case);
            (case, verdict)
        });
        judged.collect()
    });
    judged.await.map_err(|error| Status::internal(format!("admission policies were not evaluated: {error}")))
}

/// Applies a binding's validationActions to a policy's failures. Audit appends to `audited`; Deny returns the
/// error.
fn apply_actions(
    review: &Review<'_>,
    bound: &BoundPolicy,
    binding: &Binding,
    verdict: Verdict,
    audited: &mut Vec<Value>,
) -> Option<Status> {
    let does = |action: &str| binding.actions.iter().any(|wanted| wanted == action);
    if let Some(record) = review.scope.record {
        for (key, value) in verdict.annotations {
            record.annotate(&format!("{}/{key}", bound.policy.name), value);
        }
    }
    if does("Audit") {
        audited.extend(failures(bound, binding, &verdict.failures));
    }
    if does("Warn") {
        for failure in &verdict.failures {
            review.warn(format!(
                "Validation failed for ValidatingAdmissionPolicy '{}' with binding '{}': {}",
                bound.policy.name, binding.name, failure.message
            ));
        }
    }
    let first = verdict.failures.first().filter(|_| does("Deny")).or(verdict.annotation_failure.as_ref());
    first.map(|failure| denial(review, bound, binding, failure))
}

fn failures(bound: &BoundPolicy, binding: &Binding, failures: &[Failure]) -> impl Iterator<Item = Value> {
    failures.iter().map(|failure| {
        json!({
            "message": failure.message,
            "policy": bound.policy.name,
            "binding": binding.name,
            "expressionIndex": failure.index,
            "validationActions": binding.actions,
        })
    })
}

/// The error for a request that a policy denies.
fn denial(review: &Review<'_>, bound: &BoundPolicy, binding: &Binding, failure: &Failure) -> Status {
    let (policy, binding) = (&bound.policy.name, &binding.name);
    let why = format!(
        "ValidatingAdmissionPolicy '{policy}' with binding '{binding}' denied request: {}",
        failure.message
    );
    review.denied(failure.reason, &why)
}
