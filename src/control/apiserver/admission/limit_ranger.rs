//! LimitRanger: sets default requests and limits of containers, and refuses containers, pods and claims outside the
//! minimum and maximum of the namespace's LimitRanges.

use super::review::{Operation, Plugin, Review, aggregate};
use api::Object;
use std::sync::Arc;

mod rules;

pub(crate) struct LimitRanger;

impl Plugin for LimitRanger {
    async fn admit(&self, review: &mut Review<'_>) -> api::Result<()> {
        if !sets_pod_resources(review) {
            return Ok(());
        }
        let ranges = limit_ranges(review);
        if let Some(pod) = review.object.as_deref_mut() {
            rules::set_defaults(pod, &ranges);
        }
        Ok(())
    }

    async fn validate(&self, review: &Review<'_>) -> api::Result<()> {
        let Some(object) = review.object.as_deref() else { return Ok(()) };
        let mistakes = if sets_pod_resources(review) {
            rules::pod(object, &limit_ranges(review))
        } else if review.is("", "persistentvolumeclaims") && !is_terminating(review) {
            rules::claim(object, &limit_ranges(review))
        } else {
            Vec::new()
        };
        if mistakes.is_empty() { Ok(()) } else { Err(review.forbidden(aggregate(mistakes))) }
    }
}

/// Requests and limits of an existing pod change only through the subresource resize.
fn sets_pod_resources(review: &Review<'_>) -> bool {
    let creates = review.operation == Operation::Create && review.scope.subresource.is_empty();
    review.is_any("", "pods") && (creates || review.scope.subresource == "resize")
}

/// A claim from before the LimitRange must be able to lose its finalizers.
fn is_terminating(review: &Review<'_>) -> bool {
    review.old.is_some_and(|old| old.deletion_timestamp().is_some())
}

/// The LimitRanges of the request's namespace.
fn limit_ranges(review: &Review<'_>) -> Vec<Arc<Object>> {
    let resource = review.scope.server.resource("", "limitranges");
    review.scope.server.cached_list(&resource, Some(review.scope.namespace))
}
