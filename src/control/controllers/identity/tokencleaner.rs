//! The token cleaner: deletes expired bootstrap tokens.
//!
//! Invariants:
//! - Expiry is determined exactly as in the API server.
//! - Only the observed resource version is deleted, so a token that was just extended is kept.

use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;

use crate::framework::{
    controller::{Action, Context, Controller, Key, Plan, Target, elapsed},
    store::{Change, Stores},
};

/// The namespace of bootstrap tokens.
pub(crate) const NAMESPACE: &str = "kube-system";
/// The type of their Secrets.
pub(crate) const TYPE: &str = "bootstrap.kubernetes.io/token";
/// Maximum requeue delay, because the wall clock may jump.
pub(crate) const MAX_REQUEUE_DELAY: Duration = Duration::from_secs(600);

pub(crate) struct TokenCleaner;

impl Controller for TokenCleaner {
    fn keys(&self, stores: &Stores) -> Vec<Key> {
        stores.bootstrap_tokens.keys()
    }

    fn wake(&self, _: &Stores, change: &Change) -> Vec<Key> {
        match change {
            Change::BootstrapToken(d) => vec![d.key()],
            _ => Vec::new(),
        }
    }

    fn reconcile(&self, context: &Context<'_>, key: &Key) -> Plan {
        let Some(token) = context.stores.bootstrap_tokens.get(key) else { return Plan::none() };
        let Some(end) = expiration(&token) else { return Plan::none() };
        if end > context.now {
            return Plan { requeue: Some(elapsed(context.now, end).min(MAX_REQUEUE_DELAY)), ..Plan::none() };
        }
        Plan::of(vec![Action::Delete {
            target: Target::of(&*token),
            uid: token.metadata.uid.clone(),
            resource_version: token.metadata.resource_version.clone(),
            propagation: None,
            grace: None,
            outcome_events: None,
        }])
    }
}

/// When a token expires, if ever. An unparsable time counts as expired.
pub(crate) fn expiration(token: &Secret) -> Option<Timestamp> {
    if token.type_.as_deref() != Some(TYPE) || token.metadata.deletion_timestamp.is_some() {
        return None;
    }
    let text = std::str::from_utf8(&token.data.as_ref()?.get("expiration")?.0).ok()?;
    (!text.is_empty()).then(|| text.parse::<Timestamp>().unwrap_or(Timestamp::UNIX_EPOCH))
}

#[cfg(test)]
mod tests {
    use std::{collections::HashMap, sync::Arc};

    use k8s_openapi::ByteString;
    use serde_json::{Value, json};

    use super::*;
    use crate::framework::testing::{NOON, at, context, merge, meta};

    #[test]
    fn expired_tokens_are_deleted() {
        let check = |end: &str, extra: Value, deleted: bool, again: Option<u64>| {
            let end = ByteString(end.as_bytes().to_vec());
            let mut token = json!({"metadata": meta("t"), "type": TYPE, "data": {"expiration": end}});
            merge(&mut token, &extra);
            let (stores, answers) = (Stores::default(), HashMap::new());
            stores.bootstrap_tokens.put(Arc::new(serde_json::from_value::<Secret>(token.clone()).unwrap()));
            let plan = TokenCleaner.reconcile(&context(&stores, &answers, at(NOON)), &Key::new("ns", "t"));
            let deletes = matches!(&plan.actions[..], [Action::Delete { resource_version: Some(_), .. }]);
            assert_eq!((deletes, plan.requeue.map(|d| d.as_secs())), (deleted, again), "{token}");
        };
        check("2026-01-01T12:00:40Z", json!({}), false, Some(40));
        check("2027-01-01T12:00:00Z", json!({}), false, Some(600));
        check(NOON, json!({}), true, None);
        check("2026-01-01T12:30:00+01:00", json!({}), true, None);
        check("tomorrow", json!({}), true, None);
        check("", json!({}), false, None);
        check(NOON, json!({"data": null}), false, None);
        check(NOON, json!({"type": "Opaque"}), false, None);
        check(NOON, json!({"metadata": {"deletionTimestamp": NOON}}), false, None);
    }
}
