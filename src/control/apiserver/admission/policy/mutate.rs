//! MutatingAdmissionPolicies: applies their mutations, and reinvokes them if needed.

use super::{
    Activation, MatchedBinding, bound_policies,
    definition::{BoundPolicy, Mutation},
    evaluate, matching_bindings, namespace_object,
};
use crate::{
    admission::{
        mutated, request,
        review::{Review, aggregate, within},
    },
    cel::{evaluation_error, expression::Evaluation},
};
use api::{
    Object, Resource, Schema, Status,
    meta::status::Reason,
    patch::{self, managed},
};
use serde_json::Value;
use std::sync::Arc;

/// The first round of mutating policies for a write. Tracks the policies to reinvoke (reinvocationPolicy
/// IfNeeded).
#[derive(Default)]
pub(crate) struct Round {
    /// Whether a policy changed the object.
    pub(crate) changed: bool,
    /// The reinvocable policies, each with the object as it was after that policy ran.
    again: Vec<(BoundPolicy, Option<Object>)>,
}

impl Round {
    /// Evaluates the matching policies one after the other.
    pub(crate) async fn invoke(review: &mut Review<'_>) -> api::Result<Self> {
        let mut round = Self::default();
        if review.object.is_none() {
            return Ok(round);
        }
        let known = bound_policies(review, true);
        for bound in known.iter() {
            // Boxed, to keep the future small when there are no policies.
            let Some(changed) = Box::pin(mutate(review, bound)).await? else { continue };
            round.changed |= changed;
            if bound.policy.is_reinvoked {
                round.again.push((bound.clone(), review.object.as_deref().cloned()));
            }
        }
        Ok(round)
    }

    /// Reinvokes the policies whose result has been modified since they ran.
    pub(crate) async fn reinvoke(self, review: &mut Review<'_>) -> api::Result<()> {
        for (bound, left) in self.again {
            if review.object.as_deref() != left.as_ref() {
                Box::pin(mutate(review, &bound)).await?;
            }
        }
        Ok(())
    }
}

/// Evaluates a policy for all its bindings. Returns whether the object changed, or `None` if the policy does
/// not match.
async fn mutate(review: &mut Review<'_>, bound: &BoundPolicy) -> api::Result<Option<bool>> {
    let catalog = review.scope.server.catalog();
    let (mut matched, mut changed) = (false, false);
    for MatchedBinding { binding, sent, params } in matching_bindings(review, &catalog, bound).await? {
        matched = true;
        let before = review.object.as_deref().cloned();
        let done = match params {
            Ok(params) => {
                within(review.deadline(), apply_all(review, bound, sent, params)).await.unwrap_or(Ok(()))
            }
            Err(why) => Err(why),
        };
        match done {
            Ok(()) => changed |= review.object.as_deref() != before.as_ref(),
            Err(why) if bound.policy.ignores_failures => {
                let policy = &bound.policy.name;
                tracing::warn!(policy, why, "admission policy failed, ignored by its failurePolicy");
                if let (Some(object), Some(before)) = (review.object.as_deref_mut(), before) {
                    *object = before;
                }
            }
            Err(why) => return Err(denial(review, bound, binding, &why)),
        }
    }
    Ok(matched.then_some(changed))
}

fn denial(review: &Review<'_>, bound: &BoundPolicy, binding: usize, why: &str) -> Status {
    let (policy, binding) = (&bound.policy.name, &bound.bindings[binding].name);
    review
        .denied(Reason::Invalid, &format!("policy '{policy}' with binding '{binding}' denied request: {why}"))
}

fn text(status: Status) -> String {
    status.message().to_owned()
}

/// Applies all mutations for each of the `params`.
async fn apply_all(
    review: &mut Review<'_>,
    bound: &BoundPolicy,
    sent: &Resource,
    params: Vec<Value>,
) -> Result<(), String> {
    let namespace = Arc::new(namespace_object(review).await.map_err(text)?);
    for params in params {
        for position in 0..bound.policy.mutations.len() {
            // Each mutation sees the result of the previous ones.
            let request = request::of(review, sent).await.map_err(text)?;
            let inputs = Arc::new(request::inputs(review, request).map_err(text)?);
            let seen = Activation { inputs, namespace: namespace.clone(), params: params.clone() };
            // Skip the remaining mutations if the policy's matchConditions are false.
            if !apply_one(review, bound, sent, seen, position).await? {
                break;
            }
        }
    }
    Ok(())
}

/// Evaluates and applies one mutation; `false` if a condition of the policy does not hold.
async fn apply_one(
    review: &mut Review<'_>,
    bound: &BoundPolicy,
    sent: &Resource,
    seen: Activation,
    position: usize,
) -> Result<bool, String> {
    let case = MutationEvaluation { bound: bound.clone(), seen, position };
    let found = evaluate(vec![case], MutationEvaluation::evaluate).await.map_err(text)?;
    let Some(value) = found.into_iter().next().map(|(_, value)| value).transpose()?.flatten() else {
        return Ok(false);
    };
    let Some(object) = review.object.as_deref() else { return Ok(true) };
    let before = request::convert(review, object.clone(), review.scope.resource, sent).await.map_err(text)?;
    let after = bound.policy.mutations[position].apply(
        request::schema(review, sent, &before).as_deref(),
        &before,
        &value,
    )?;
    let new = mutated::decode(review, sent, &before, after).await?;
    if let Some(object) = review.object.as_deref_mut() {
        *object = new;
    }
    Ok(true)
}

/// An evaluation of a mutation.
struct MutationEvaluation {
    bound: BoundPolicy,
    seen: Activation,
    /// Position among the mutations.
    position: usize,
}

impl MutationEvaluation {
    /// The value of the expression; `None` if a condition of the policy does not hold.
    fn evaluate(&self) -> Result<Option<Value>, String> {
        let inputs = self.seen.variables();
        let policy = &self.bound.policy;
        if self.position == 0 && !policy.conditions.verdict(&inputs).map_err(aggregate)? {
            return Ok(None);
        }
        let expression = policy.mutations[self.position].expression();
        let found = Evaluation::new(&policy.variables, &inputs).of(expression);
        found.map(Some).map_err(|why| evaluation_error(&expression.text, &why))
    }
}

impl Mutation {
    /// Applies the expression's result to the object.
    fn apply(&self, schema: Option<&Schema>, before: &Object, value: &Value) -> Result<Value, String> {
        match (self, value) {
            (Mutation::JsonPatch(_), Value::Array(_)) => {
                let patched = patch::json(before.clone().into_value(), value);
                patched.map_err(|status| format!("JSON Patch: {}", status.message()))
            }
            (Mutation::JsonPatch(_), other) => Err(format!("expected a list of JSONPatch, got {other}")),
            (Mutation::ApplyConfiguration(_), Value::Object(config)) => {
                let mut after = before.clone();
                let merged = managed::merge(schema, &mut after, config);
                merged.map_err(|why| format!("error applying patch: invalid ApplyConfiguration: {why}"))?;
                Ok(after.into_value())
            }
            (Mutation::ApplyConfiguration(_), other) => Err(format!("expected an Object, got {other}")),
        }
    }
}
