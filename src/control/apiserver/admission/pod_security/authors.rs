//! RestrictPodAuthors: in a namespace without an `enforce` label, pods and pod templates must meet `baseline`, unless
//! their author could write them in kube-system anyway. So must a pod that a user enters. That exempts administrators, controllers and nodes.

use api::Object;

use super::{
    PREFIX, Settings, TEMPLATES,
    checks::violations,
    format_violations, is_exempt, namespace_of,
    pod::Pod,
    pod_at,
    policy::{BASELINE, Level},
    written_pod,
};
use crate::{
    admission::review::{Plugin, Review},
    attributes::Attributes,
    registry::Reads,
};

pub(crate) struct RestrictAuthors;

impl Plugin for RestrictAuthors {
    async fn validate(&self, review: &Review<'_>) -> api::Result<()> {
        let entered = entered_pod(review).await?;
        let pod = entered.as_ref().and_then(|pod| pod_at(pod, "")).or_else(|| written_pod(review));
        let Some(pod) = pod.or_else(|| changed_template(review)) else { return Ok(()) };
        let found = violations(pod, BASELINE);
        if found.is_empty() || has_level(review).await? || is_trusted(review).await || is_exempt(review, pod)
        {
            return Ok(());
        }
        Err(review.forbidden(format!(
            "violates PodSecurity \"{BASELINE}\": {}. Such a pod can take over its node. To allow that for all users of the \
             namespace, an administrator runs: kubectl label namespace {} {PREFIX}enforce=privileged",
            format_violations(&found),
            review.scope.namespace
        )))
    }
}

/// The pod of an `exec`, `attach` or `port-forward`.
async fn entered_pod(review: &Review<'_>) -> api::Result<Option<Object>> {
    let scope = review.scope;
    if !review.is_any("", "pods") || !["attach", "exec", "portforward"].contains(&scope.subresource) {
        return Ok(None);
    }
    match scope.server.get(scope.resource, scope.namespace, review.name).await {
        // The request itself reports that, after its other checks.
        Err(status) if status.code() == 404 => Ok(None),
        found => found.map(Some),
    }
}

/// The pod template of a write, unless it is as before. A few annotations are checked too, but `kubectl rollout
/// restart` changes only others.
fn changed_template<'a>(review: &'a Review<'_>) -> Option<Pod<'a>> {
    let (_, _, at) = TEMPLATES.iter().find(|row| review.is(row.0, row.1))?;
    let new = pod_at(review.object.as_deref()?, at)?;
    let is_same =
        |old: Pod<'_>| old.spec == new.spec && violations(old, BASELINE) == violations(new, BASELINE);
    (!review.old.and_then(|old| pod_at(old, at)).is_some_and(is_same)).then_some(new)
}

/// Whether an administrator has chosen the namespace's level, which PodSecurity then enforces.
async fn has_level(review: &Review<'_>) -> api::Result<bool> {
    Ok(Settings::of(review.scope.server).defaults.enforce.level > Level::Privileged
        || namespace_of(review).await?.label(&format!("{PREFIX}enforce")).is_some())
}

/// Whether the user may create pods in kube-system, or write this resource there.
async fn is_trusted(review: &Review<'_>) -> bool {
    let (resource, subresource) = (&review.scope.resource, review.scope.subresource);
    let same = ["create", "update", "patch"].map(|verb| Attributes {
        subresource,
        ..Attributes::resource(verb, &resource.group, &resource.plural)
    });
    for attributes in [Attributes::resource("create", "", "pods")].into_iter().chain(same) {
        if review.allows(&Attributes { namespace: "kube-system", ..attributes }).await {
            return true;
        }
    }
    false
}
