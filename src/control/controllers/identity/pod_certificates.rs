//! Deletes PodCertificateRequests when they are old. A kubelet whose request is deleted makes a new one.

use std::time::Duration;

use crate::{
    common::ages::Ages,
    framework::{
        controller::{Context, Controller, Key, Plan, delete},
        store::{Change, Stores},
    },
};

const LIFETIME: Duration = Duration::from_secs(15 * 60);

#[derive(Default)]
pub(crate) struct Cleaner(Ages);

impl Controller for Cleaner {
    fn keys(&self, stores: &Stores) -> Vec<Key> {
        stores.pod_certificate_requests.keys()
    }

    fn wake(&self, _: &Stores, change: &Change) -> Vec<Key> {
        match change {
            Change::PodCertificateRequest(d) => vec![d.key()],
            _ => Vec::new(),
        }
    }

    fn reconcile(&self, context: &Context<'_>, key: &Key) -> Plan {
        let Some(request) = context.stores.pod_certificate_requests.get(key) else {
            self.0.forget(key);
            return Plan::none();
        };
        let created = request.metadata.creation_timestamp.as_ref().map_or(context.now, |time| time.0);
        match LIFETIME.saturating_sub(self.0.of(context, key, created)) {
            Duration::ZERO if request.metadata.deletion_timestamp.is_some() => Plan::none(),
            Duration::ZERO => Plan::of(vec![delete(&*request)]),
            left => Plan { requeue: Some(left), ..Plan::none() },
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use meta::kinds::PodCertificateRequest;
    use serde_json::json;

    use super::*;
    use crate::framework::testing::{NOON, at, context, load, meta};

    #[test]
    fn a_request_is_deleted_after_a_quarter_of_an_hour() {
        let (stores, answers, mut metadata) = (Stores::default(), HashMap::new(), meta("r"));
        metadata["creationTimestamp"] = NOON.into();
        let request: PodCertificateRequest = load(&stores, json!({"metadata": metadata, "spec": {}}));
        let plan =
            |now| Cleaner::default().reconcile(&context(&stores, &answers, at(now)), &Key::new("ns", "r"));
        assert_eq!(
            plan("2026-01-01T12:14:00Z"),
            Plan { requeue: Some(Duration::from_secs(60)), ..Plan::none() }
        );
        assert_eq!(plan("2026-01-01T12:15:00Z"), Plan::of(vec![delete(&request)]));
    }
}
