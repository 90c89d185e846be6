//! Compares an informer's store with a live list, before a decision that a stale store would make wrong.

use std::time::Duration;

use crate::framework::{
    controller::{Answer, Context, Key, Plan, Question, Resource},
    store::Watched,
};

/// Retry delay when the store is behind the API server.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The resourceVersion of a live list of a namespace, if the store has all its objects. The error is the plan that finds out.
pub(crate) fn catch_up<K: Watched + kube::Resource>(
    context: &Context<'_>,
    namespace: &str,
) -> Result<u64, Plan> {
    let question = Question::Versions { resource: Resource::of::<K>(), namespace: namespace.into() };
    let has_seen = |(key, version): &(Key, u64)| K::store(context.stores).has_seen(key, *version);
    match context.answers.get(&question) {
        None => Err(Plan::ask(vec![question])),
        Some(Answer::Versions { list, objects }) if objects.iter().all(has_seen) => Ok(*list),
        Some(_) => Err(Plan { requeue: Some(RETRY_DELAY), ..Plan::none() }),
    }
}
