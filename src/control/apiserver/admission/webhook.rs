//! Mutating and validating admission webhooks.
//!
//! Invariants:
//! - Webhook configurations are never sent to webhooks, so a broken one can always be fixed.
//! - A write that is retried after a conflict does not repeat a call with the same body.
//! - A heartbeat is refused only by a denial, never because a webhook is slow or down.
//! - A call ends within its timeout, and a patch cannot change the identity of the object.

mod answer;
mod hook;
mod record;

use super::{
    mutated, request,
    review::{GROUP, Review, aggregate, within},
};
use crate::{blocking, heartbeat, metrics::requests::exclude_from_sli, server::Server, tunnel};
use answer::{Answer, Question};
use api::meta::phrase::Phrase;
use api::{Object, Resource, Status};
use futures::future::join_all;
use hook::Hook;
use record::Stage;
use serde_json::Value;
use sha2::{Digest, Sha256};
use std::{sync::Arc, time::Instant};

use parking_lot::Mutex;

pub(crate) use record::Record;

/// Webhooks of all configurations, compiled again when a configuration changes.
#[derive(Debug, Default)]
pub(crate) struct Webhooks {
    mutating: Mutex<HookCache>,
    validating: Mutex<HookCache>,
}

#[derive(Debug, Default)]
struct HookCache {
    version: u64,
    hooks: Arc<[Arc<Hook>]>,
}

impl Webhooks {
    fn current(&self, server: &Server, mutating: bool) -> Arc<[Arc<Hook>]> {
        let (known, plural, plugin) = if mutating {
            (&self.mutating, "mutatingwebhookconfigurations", "MutatingAdmissionWebhook")
        } else {
            (&self.validating, "validatingwebhookconfigurations", "ValidatingAdmissionWebhook")
        };
        if !server.config().admission_enabled(plugin, true) {
            return Arc::default();
        }
        let resource = server.resource(GROUP, plural);
        let version = server.cached_version(&resource);
        let mut known = known.lock();
        if known.version != version {
            let mut configurations = server.cached_list(&resource, None);
            configurations.sort_by(|a, b| a.name().cmp(b.name()));
            let hooks = configurations.iter().flat_map(|configuration| hook::of(configuration));
            *known = HookCache { version, hooks: blocking::run(true, || hooks.map(Arc::new).collect()) };
        }
        known.hooks.clone()
    }
}

/// All webhooks; none for webhook configurations themselves.
fn hooks(review: &Review<'_>, mutating: bool) -> Arc<[Arc<Hook>]> {
    if review.scope.resource.group == GROUP {
        return Arc::default();
    }
    review.scope.server.extension::<Webhooks>().current(review.scope.server, mutating)
}

/// The request for a webhook whose rules and selectors match. `None` if it is not to be called.
async fn request_for(review: &Review<'_>, hook: &Arc<Hook>, sent: &Resource) -> api::Result<Option<Value>> {
    if review.deadline().is_some() && hook.paused_until.lock().is_some_and(|until| Instant::now() < until) {
        return Ok(None);
    }
    let request = request::of(review, sent).await?;
    if !conditions_match(review, hook, &request).await? {
        return Ok(None);
    }
    if review.scope.dry_run && !hook.takes_dry_runs {
        let text = format!("admission webhook {:?} does not support dry run", hook.name);
        return Err(Status::bad_request(text));
    }
    Ok(Some(request))
}

/// Whether the matchConditions of a webhook hold for a request. Applies failurePolicy to their errors.
async fn conditions_match(review: &Review<'_>, hook: &Arc<Hook>, request: &Value) -> api::Result<bool> {
    if hook.conditions.is_empty() {
        return Ok(true);
    }
    // An expression can be slow, or wait for an authorization webhook. It must not delay other requests.
    let (inputs, own) = (request::inputs(review, request.clone())?, hook.clone());
    let verdict = platform::threads::blocking(move || own.conditions.verdict(&inputs.variables()));
    let Some(verdict) = within(review.deadline(), verdict).await else { return Ok(false) };
    match verdict.unwrap_or_else(|error| Err(vec![format!("evaluation failed: {error}")])).map_err(aggregate)
    {
        Err(why) if hook.ignores_failures => {
            tracing::warn!(webhook = hook.name, why, "matchConditions failed, ignored by the failurePolicy");
            Ok(false)
        }
        verdict => verdict.map_err(|why| review.forbidden(why)),
    }
}

/// Calls a webhook and returns its patch. Applies failurePolicy to a failed call.
async fn ask(review: &Review<'_>, hook: &Hook, request: Value, stage: Stage) -> api::Result<Vec<Value>> {
    // Boxed, to keep the future small for the writes that match no webhook.
    let answer = within(review.deadline(), Box::pin(call_once(review, hook, request, stage))).await;
    let webhook = &hook.name;
    match answer.unwrap_or_else(|| Err(format!("no answer within {:?}", heartbeat::PATIENCE))) {
        Ok(answer) => {
            answer.warnings.into_iter().for_each(|text| review.warn(text));
            return answer.denial.map_or(Ok(answer.patch), Err);
        }
        Err(why) if review.deadline().is_some() => {
            let before = hook.paused_until.lock().replace(Instant::now() + heartbeat::PAUSE);
            if before.is_none_or(|until| until < Instant::now()) {
                let advice = "exclude Leases from the rules of the webhook";
                tracing::warn!(webhook, why, advice, "webhook call failed, ignored for a Lease renewal");
            }
        }
        Err(why) if hook.ignores_failures => {
            tracing::warn!(webhook, why, "webhook call failed, ignored by its failurePolicy");
        }
        Err(why) => return Err(Status::internal(format!("{} {webhook:?}: {why}", Phrase::WebhookFailed))),
    }
    Ok(Vec::new())
}

/// Calls a webhook, unless the request's record has the answer.
async fn call_once(review: &Review<'_>, hook: &Hook, request: Value, stage: Stage) -> Result<Answer, String> {
    let (record, digest) = (review.scope.record, Sha256::digest(request.to_string()).into());
    if let Some(answer) = record.and_then(|record| record.find(&hook.id, stage, digest)) {
        return answer;
    }
    let answer = call(review.scope.server, hook, request, stage != Stage::Validation).await;
    if let Some(record) = record {
        record.insert(&hook.id, stage, digest, answer.clone());
    }
    answer
}

async fn call(server: &Server, hook: &Hook, request: Value, mutates: bool) -> Result<Answer, String> {
    let uid = uuid::Uuid::new_v4().to_string();
    let question = Question { webhook: &hook.name, version: hook.version, mutates, uid: &uid };
    let body = question.body(request).to_string().into();
    let failed = |why: &String| format!("failed to call webhook: {why}");
    let endpoint = hook.endpoint.as_ref().map_err(failed)?;
    let route = tunnel::to_webhook(server, endpoint);
    question.read(&endpoint.post(route, body, hook.timeout).await.map_err(|why| failed(&why))?)
}

/// Calls all matching validating webhooks in parallel.
pub(super) async fn validate(review: &Review<'_>) -> api::Result<()> {
    let hooks = hooks(review, false);
    if hooks.is_empty() {
        return Ok(());
    }
    let (catalog, mut calls) = (review.scope.server.catalog(), Vec::new());
    for hook in hooks.iter() {
        if let Some(sent) = request::matches(review, &hook.matcher, &catalog).await?
            && let Some(request) = request_for(review, hook, sent).await?
        {
            calls.push(ask(review, hook, request, Stage::Validation));
        }
    }
    exclude_from_sli(join_all(calls)).await.into_iter().try_for_each(|answer| answer.map(drop))
}

/// The first round of mutating webhook calls for a write. Tracks the webhooks to reinvoke (reinvocationPolicy
/// IfNeeded).
#[derive(Default)]
pub(super) struct Round {
    /// Whether a webhook patched the object.
    pub(super) changed: bool,
    /// The reinvocable webhooks that were called.
    called: Vec<Arc<Hook>>,
    /// The number of those that were called before the last patch.
    outdated: usize,
}

impl Round {
    /// Calls the matching mutating webhooks one after the other.
    pub(super) async fn invoke(review: &mut Review<'_>) -> api::Result<Self> {
        let mut round = Self::default();
        for hook in hooks(review, true).iter() {
            let Some(patched) = mutate(review, hook, Stage::Mutation).await? else { continue };
            if patched {
                (round.changed, round.outdated) = (true, round.called.len());
            }
            if hook.is_reinvoked {
                round.called.push(hook.clone());
            }
        }
        Ok(round)
    }

    /// Calls a reinvocable webhook again if the object was modified after its first call. `changed` means
    /// that plugins or policies have modified the object since the first round.
    pub(super) async fn reinvoke(self, review: &mut Review<'_>, mut changed: bool) -> api::Result<()> {
        for (position, hook) in self.called.iter().enumerate() {
            if changed || position < self.outdated {
                changed |= mutate(review, hook, Stage::Reinvocation).await? == Some(true);
            }
        }
        Ok(())
    }
}

/// Calls a mutating webhook and applies its patch. Returns whether there was one, or `None` if the webhook was
/// skipped.
async fn mutate(review: &mut Review<'_>, hook: &Arc<Hook>, stage: Stage) -> api::Result<Option<bool>> {
    let catalog = review.scope.server.catalog();
    let Some(sent) = request::matches(review, &hook.matcher, &catalog).await? else { return Ok(None) };
    let Some(request) = request_for(review, hook, sent).await? else { return Ok(None) };
    let patch = exclude_from_sli(ask(review, hook, request, stage)).await?;
    if patch.is_empty() {
        return Ok(Some(false));
    }
    let new = apply_patch(review, &hook.name, sent, &patch.into()).await?;
    if let Some(object) = review.object.as_deref_mut() {
        *object = new;
    }
    Ok(Some(true))
}

/// Applies a webhook's patch to the object.
async fn apply_patch(review: &Review<'_>, name: &str, sent: &Resource, patch: &Value) -> api::Result<Object> {
    let Some(object) = review.object.as_deref() else {
        return Err(Status::internal(format!(
            "admission webhook {name:?} attempted to modify the object, which is not supported for this operation"
        )));
    };
    let invalid_patch =
        |why: &str| Status::internal(format!("admission webhook {name:?} returned an invalid patch: {why}"));
    let before = request::convert(review, object.clone(), review.scope.resource, sent).await?;
    let after =
        api::patch::json(before.clone().into_value(), patch).map_err(|s| invalid_patch(s.message()))?;
    mutated::decode(review, sent, &before, after).await.map_err(|why| invalid_patch(&why))
}
