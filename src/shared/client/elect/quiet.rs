//! Quiet Leases, which spare the disks of an idle cluster. The holder writes such a Lease only every ten seconds. In
//! between it reads the Lease in the place of each renewal, and sends a heartbeat from its health port. A standby takes
//! a heartbeat for a renewal, so it notices a dead holder as fast as with renewals.
//!
//! Invariant: a standby that misses heartbeats, as behind a firewall, asks for renewals before it takes over.

use super::{
    config::ElectionConfig,
    fields::{holder, seconds},
    probe::location,
};
use crate::Client;
use futures::{
    StreamExt,
    stream::{self, BoxStream},
};
use http_body_util::{BodyExt, Empty};
use hyper::body::{Bytes, Incoming};
use k8s_openapi::api::coordination::v1::Lease;
use meta::epoch::QUIET_ANNOTATION;
use serve::health::HEARTBEATS_PATH;
use std::{net::SocketAddr, time::Duration};
use tokio::time::{sleep, timeout};

/// The time between two writes of a quiet Lease.
pub(super) const WRITE_INTERVAL: Duration = Duration::from_secs(10);
/// The time between two linearizable reads. The reads in between do not show that the store has lost its quorum.
pub(super) const CONFIRM_INTERVAL: Duration = Duration::from_secs(2);
/// The duration of a quiet Lease, equal to upstream's default.
const DURATION: Duration = Duration::from_secs(15);
/// The time for which a holder writes every renewal after a standby has asked for that.
pub(super) const RENEWAL_PERIOD: Duration = Duration::from_secs(60);
/// The timeout of a connection to the holder, and the pause before the next.
const CONNECT_INTERVAL: Duration = Duration::from_secs(1);

/// Whether the Lease is quiet. A candidate of Kubernetes keeps the annotation of the previous holder.
pub(super) fn is_quiet(lease: &Lease) -> bool {
    let marked = lease.metadata.annotations.as_ref().and_then(|all| all.get(QUIET_ANNOTATION));
    marked.is_some_and(|identity| identity == holder(lease))
}

/// Makes a Lease quiet, with a duration that covers the time between two writes.
pub(super) fn begin(lease: &mut Lease, config: &ElectionConfig) {
    let identity = config.identity.clone();
    lease.metadata.annotations.get_or_insert_default().insert(QUIET_ANNOTATION.into(), identity);
    lease.spec.get_or_insert_default().lease_duration_seconds = Some(seconds(DURATION.max(config.lease)));
}

/// Makes a Lease an ordinary one of the duration `term`.
pub(super) fn end(lease: &mut Lease, term: Duration) {
    if let Some(annotations) = &mut lease.metadata.annotations {
        annotations.remove(QUIET_ANNOTATION);
    }
    lease.spec.get_or_insert_default().lease_duration_seconds = Some(seconds(term));
}

/// The heartbeats of a Lease's holder. The stream never ends. `None` unless the Lease is quiet.
pub(super) fn heartbeats(lease: &Lease) -> Option<BoxStream<'static, ()>> {
    let (_, address) = location(holder(lease)).filter(|_| is_quiet(lease))?;
    let pauses = stream::once(async {}).chain(stream::repeat(CONNECT_INTERVAL).then(sleep));
    let responses = pauses.filter_map(move |()| async move {
        timeout(CONNECT_INTERVAL, request(address)).await.ok().flatten()
    });
    let lines = |body: Incoming| {
        let chunks = body.into_data_stream();
        chunks.take_while(|chunk| std::future::ready(chunk.is_ok())).map(drop)
    };
    Some(responses.flat_map(lines).boxed())
}

/// Requests the heartbeats. The holder's certificate is usually self-signed, so it is not verified: the request has no
/// credentials, and forged heartbeats delay a takeover only until the Lease expires.
async fn request(address: SocketAddr) -> Option<Incoming> {
    let mut config = kube::Config::new(format!("https://{address}").parse().ok()?);
    (config.accept_invalid_certs, config.root_cert) = (true, Some(Vec::new()));
    let request = http::Request::get(HEARTBEATS_PATH).body(Empty::<Bytes>::new()).ok()?;
    let response = Client::new(config, "standby").ok()?.stream(request).ok()?.await.ok()?;
    response.status().is_success().then(|| response.into_body())
}
