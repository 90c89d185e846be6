//! The node's heartbeat: its Lease in `kube-node-lease`.
//!
//! Invariants:
//! - The Lease is renewed every quarter of its duration, over a dedicated connection, and recreated if deleted.
//! - `renewTime` only moves forward, even if the clock is set back; otherwise the node would be considered dead.
//! - Every renewal sets or removes the promise of self-fencing.

use std::time::{Duration, Instant};

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::{
    api::{
        coordination::v1::{Lease, LeaseSpec},
        core::v1::Node,
    },
    apimachinery::pkg::apis::meta::v1::{MicroTime, OwnerReference},
};
use kube::{
    Api,
    api::{ObjectMeta, PostParams},
};
use meta::rules::fencing::set_promise;

use crate::{cluster::has_status_code, fence::Fence, node::health::Health};

/// Renews the Lease until dropped. `seconds` is its duration.
pub(crate) async fn renew(
    kube: kube::Client,
    node: String,
    seconds: i32,
    fence: Option<&Fence>,
    health: &Health,
    object: impl Fn() -> Option<Node>,
) {
    let api: Api<Lease> = Api::namespaced(kube, "kube-node-lease");
    let period = Duration::from_millis(u64::try_from(seconds).unwrap_or(40) * 250);
    let mut known: Option<Lease> = None;
    let mut renewed = Instant::now();
    let mut interval = tokio::time::interval(period);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        interval.tick().await;
        let renewal = fence.map(Fence::begin_renewal);
        let promise = renewal.as_ref().and_then(|renewal| renewal.promise);
        let request = renew_once(&api, &node, seconds, known.take(), renewed.elapsed(), object(), promise);
        // The timeout keeps a hung renewal from delaying the next one.
        match tokio::time::timeout(period, request).await {
            Ok(Ok(lease)) => {
                (known, renewed) = (Some(lease), Instant::now());
                health.record_renewal();
                if let Some((fence, renewal)) = fence.zip(renewal) {
                    fence.renewed(&renewal);
                }
            }
            Ok(Err(error)) => {
                tracing::warn!(error = %client::RequestError::from(error), "cannot renew the node's lease");
                interval.reset_after(Duration::from_millis(200).min(period));
            }
            Err(_) => tracing::warn!("renewing the node's lease timed out"),
        }
    }
}

/// The next `renewTime`: now, but at least `elapsed` after the previous one.
fn next_renew_time(before: Option<Timestamp>, elapsed: Duration, now: Timestamp) -> Timestamp {
    let elapsed = SignedDuration::try_from(elapsed).unwrap_or_default().max(SignedDuration::from_micros(1));
    before.and_then(|before| before.checked_add(elapsed).ok()).map_or(now, |least| least.max(now))
}

async fn renew_once(
    api: &Api<Lease>,
    node: &str,
    seconds: i32,
    known: Option<Lease>,
    elapsed: Duration,
    object: Option<Node>,
    promise: Option<Duration>,
) -> Result<Lease, kube::Error> {
    let known = match known {
        Some(lease) => Some(lease),
        None => api.get_opt(node).await?,
    };
    let before = known.as_ref().and_then(|lease| lease.spec.as_ref()?.renew_time.as_ref());
    let spec = LeaseSpec {
        holder_identity: Some(node.to_owned()),
        lease_duration_seconds: Some(seconds),
        renew_time: Some(MicroTime(next_renew_time(before.map(|time| time.0), elapsed, Timestamp::now()))),
        ..LeaseSpec::default()
    };
    let owner = object.and_then(|object| {
        Some(OwnerReference {
            api_version: "v1".into(),
            kind: "Node".into(),
            name: node.to_owned(),
            uid: object.metadata.uid?,
            ..OwnerReference::default()
        })
    });
    let Some(mut lease) = known else {
        let mut metadata = ObjectMeta {
            name: Some(node.to_owned()),
            namespace: Some("kube-node-lease".into()),
            owner_references: owner.map(|owner| vec![owner]),
            ..ObjectMeta::default()
        };
        set_promise(&mut metadata, promise);
        let lease = Lease { metadata, spec: Some(spec) };
        return api.create(&PostParams::default(), &lease).await;
    };
    lease.spec = Some(spec);
    set_promise(&mut lease.metadata, promise);
    // A Node that was deleted and registered again has a new UID; with the old one the Lease would be garbage
    // collected.
    if let Some(owner) = owner {
        lease.metadata.owner_references = Some(vec![owner]);
    }
    match api.replace(node, &PostParams::default(), &lease).await {
        Err(error) if has_status_code(&error, 404) || has_status_code(&error, 409) => {
            tracing::debug!("the node's lease was modified or deleted concurrently");
            Err(error)
        }
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renewals_only_move_forward() {
        let check = |before: Option<&str>, elapsed: u64, now: &str, expect: &str| {
            let time = |text: &str| text.parse::<Timestamp>().unwrap();
            let got = next_renew_time(before.map(time), Duration::from_secs(elapsed), time(now));
            assert_eq!(got, time(expect), "{before:?}");
        };
        check(None, 0, "2026-01-01T12:00:00Z", "2026-01-01T12:00:00Z");
        check(Some("2026-01-01T12:00:00Z"), 10, "2026-01-01T12:00:10Z", "2026-01-01T12:00:10Z");
        // The clock was set back by an hour, then forward by a day.
        check(Some("2026-01-01T12:00:00Z"), 10, "2026-01-01T11:00:10Z", "2026-01-01T12:00:10Z");
        check(Some("2026-01-01T12:00:00Z"), 0, "2026-01-01T11:00:10Z", "2026-01-01T12:00:00.000001Z");
        check(Some("2026-01-01T12:00:00Z"), 10, "2026-01-02T12:00:10Z", "2026-01-02T12:00:10Z");
    }
}
