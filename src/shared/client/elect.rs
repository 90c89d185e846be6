//! Leader election over a Lease, with an epoch that fences the leader's writes.
//!
//! Invariants:
//! - The API server rejects the writes of `lead` as soon as another candidate holds the Lease. With an API server that
//!   assigns no epochs, the future of `lead` is dropped before the Lease expires by the holder's clock.
//! - A clean shutdown releases the Lease, so that a standby takes over at once.
//! - A standby waits at least the configured duration for a renewal or a heartbeat, whatever the clocks say, unless
//!   probes show that the holder has died.

mod config;
mod fields;
mod hold;
mod observed;
mod probe;
mod quiet;

pub use config::ElectionConfig;

use crate::{Client, Decoded, Error, RawObject, RequestError, raw_api, watch::watch};
use fields::{holder, seconds};
use futures::{StreamExt, stream::FuturesUnordered};
use hold::{Held, RenewalLatency};
use jiff::Timestamp;
use k8s_openapi::{
    api::coordination::v1::{Lease, LeaseSpec},
    apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta},
};
use kube::{
    Api,
    api::PostParams,
    runtime::watcher::{self, Event},
};
use meta::epoch::EPOCH_ANNOTATION;
use observed::Observed;
use platform::threads::{Priority, RuntimeThread};
use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::{oneshot, watch::Sender},
    time::{Instant, sleep, sleep_until, timeout},
};
use tokio_util::sync::CancellationToken;

/// The maximum number of overlapping attempts to read, acquire or renew the Lease.
const MAX_REQUESTS_IN_FLIGHT: u32 = 4;

/// Proof of one term of leadership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leadership {
    namespace: String,
    name: String,
    epoch: i32,
}

impl Leadership {
    /// The value of the epoch header: `NAMESPACE/NAME=N`.
    #[must_use]
    pub fn claim(&self) -> String {
        format!("{}/{}={}", self.namespace, self.name, self.epoch)
    }

    /// The number of this term; it grows with every change of holder.
    #[must_use]
    pub fn epoch(&self) -> i32 {
        self.epoch
    }
}

/// Takes part in the election until `stop`. Each time this candidate wins, `lead` is called with a fenced
/// client and runs until it returns, leadership is lost (its future is dropped), or `stop`. Returns after
/// giving up a held Lease. Keep caches outside `lead`, so that a standby is warm. The caller serves
/// `heartbeats` at the address in the identity.
pub async fn elect<F, Fut>(
    config: ElectionConfig,
    client: Client,
    heartbeats: Sender<()>,
    stop: CancellationToken,
    lead: F,
) -> Result<(), Error>
where
    F: Fn(Client, Leadership) -> Fut,
    Fut: Future<Output = ()>,
{
    // Renewals never wait behind the component's other work: they have a thread and connections of their own.
    // A term counts from when its request was sent, so no request is repeated.
    let thread =
        RuntimeThread::start("election", Priority::High).map_err(|source| Error::Thread { source })?;
    let api = Api::namespaced(thread.within(|| client.without_retries())?.kube(), &config.namespace);
    let candidate = Arc::new(Candidate::new(config, api, heartbeats));
    loop {
        let (won, winning) = oneshot::channel();
        let mut campaign = thread.run(candidate.clone().campaign(won));
        let Some(Ok(lease)) = stop.run_until_cancelled(winning).await else { return Ok(()) };
        let leadership = candidate.leadership(&lease);
        tracing::info!(claim = leadership.claim(), identity = candidate.config.identity, "became leader");
        let fenced = client.fenced(&leadership)?;
        let held = tokio::select! {
            () = stop.cancelled() => true,
            () = lead(fenced, leadership.clone()) => true,
            _ = &mut campaign => false,
        };
        drop(campaign);
        if held {
            // Fails only if the election thread has died. The Lease then expires on its own.
            let _ = thread.run(candidate.clone().release()).await;
        } else {
            tracing::warn!(claim = leadership.claim(), "lost leadership, back to standby");
        }
        if stop.is_cancelled() {
            return Ok(());
        }
    }
}

struct Candidate {
    config: ElectionConfig,
    api: Api<Lease>,
    /// The API used to read the Lease. An undecodable Lease counts as free, and is overwritten by the
    /// candidate that acquires it.
    stored: Api<RawObject>,
    latency: Mutex<RenewalLatency>,
    /// Notified whenever the API server confirms that this candidate holds the Lease.
    heartbeats: Sender<()>,
}

impl Candidate {
    fn new(config: ElectionConfig, api: Api<Lease>, heartbeats: Sender<()>) -> Self {
        Self { config, stored: raw_api(api.clone()), api, latency: Mutex::default(), heartbeats }
    }

    async fn read(&self) -> kube::Result<Option<Lease>> {
        Ok(self.stored.get_opt(&self.config.name).await?.map(decode_lease))
    }

    /// Acquires the Lease, reports it through `won`, and renews it until it is lost.
    async fn campaign(self: Arc<Self>, won: oneshot::Sender<Lease>) {
        let held = self.wait_until_acquired().await;
        if won.send(held.lease.clone()).is_ok() {
            self.hold(held).await;
        }
    }

    /// Waits until this candidate has acquired the Lease. Watches the Lease, so that a release is seen at
    /// once, and follows its holder.
    async fn wait_until_acquired(&self) -> Held {
        let fields = format!("metadata.name={}", self.config.name);
        let mut events = watch(self.stored.clone(), watcher::Config::default().fields(&fields));
        let mut observed: Option<Observed> = None;
        let (mut next_attempt, mut next_watch) = (Instant::now(), Instant::now());
        loop {
            let expiry =
                Instant::now() + observed.as_ref().map_or(Duration::ZERO, |o| o.expires_in(&self.config));
            let event = async {
                sleep_until(next_watch).await;
                events.next().await
            };
            let current = tokio::select! {
                () = sleep_until(expiry.max(next_attempt)) => {
                    let known = observed.as_ref().map(|o| &o.lease);
                    match self.overlapped(|| self.acquire(known)).await {
                        Ok(held) => return held,
                        Err(error) => tracing::debug!(error = %RequestError::from(error), "did not get the lease"),
                    }
                    let current = self.overlapped(|| self.read()).await;
                    next_attempt = Instant::now() + self.config.retry;
                    let Ok(current) = current else { continue };
                    current
                }
                request = Observed::follow(&mut observed, &self.config) => {
                    if let Some(lease) = request {
                        // If this fails, another standby was faster, or the Lease expires in the configured time.
                        let post = PostParams::default();
                        let _ = timeout(self.config.retry, self.api.replace(&self.config.name, &post, &lease)).await;
                    }
                    continue;
                }
                event = event => match event {
                    Some(Ok(Event::Apply(new) | Event::InitApply(new))) => {
                        next_attempt = Instant::now();
                        Some(decode_lease(new))
                    }
                    Some(Ok(Event::Delete(_))) => None,
                    Some(Ok(_)) => continue,
                    Some(Err(_)) | None => {
                        next_watch = Instant::now() + self.config.retry;
                        continue;
                    }
                }
            };
            observed = current.map(|lease| Observed::after(observed.take(), lease, &self.config));
        }
    }

    /// Sends a request, and again while there is no response, because its API server may have died. Returns the
    /// first response.
    async fn overlapped<F: Future>(&self, request: impl Fn() -> F) -> F::Output {
        let send = async |number: u32| {
            sleep(self.config.retry / 2 * number).await;
            request().await
        };
        (0..MAX_REQUESTS_IN_FLIGHT).map(send).collect::<FuturesUnordered<_>>().select_next_some().await
    }

    async fn acquire(&self, current: Option<&Lease>) -> kube::Result<Held> {
        let (sent, term) = (Instant::now(), self.term());
        let now = Some(MicroTime(Timestamp::now()));
        let spec = LeaseSpec {
            holder_identity: Some(self.config.identity.clone()),
            lease_duration_seconds: Some(seconds(term)),
            acquire_time: now.clone(),
            renew_time: now,
            lease_transitions: current
                .and_then(|l| l.spec.as_ref()?.lease_transitions)
                .map(|n| n.checked_add(1).unwrap_or(0)),
            ..Default::default()
        };
        let name = Some(self.config.name.clone());
        let new = || ObjectMeta { name, ..Default::default() };
        let mut metadata = current.map_or_else(new, |current| current.metadata.clone());
        metadata.annotations.get_or_insert_default().insert(EPOCH_ANNOTATION.into(), String::new());
        let (post, lease) = (PostParams::default(), Lease { metadata, spec: Some(spec) });
        let lease = match current {
            Some(_) => self.api.replace(&self.config.name, &post, &lease).await?,
            None => self.api.create(&post, &lease).await?,
        };
        self.record(sent.elapsed());
        Ok(self.held(lease, sent, term))
    }

    /// Releases the Lease so that a standby can take over sooner. Errors are ignored, because the Lease
    /// expires anyway.
    async fn release(self: Arc<Self>) {
        let attempt = async {
            if let Some(mut lease) = self.read().await?.filter(|lease| self.holds(lease))
                && let Some(spec) = lease.spec.as_mut()
            {
                spec.holder_identity = Some(String::new());
                spec.lease_duration_seconds = Some(1);
                spec.renew_time = Some(MicroTime(Timestamp::now()));
                self.api.replace(&self.config.name, &PostParams::default(), &lease).await?;
            }
            Ok::<_, kube::Error>(())
        };
        match timeout(self.config.lease, attempt).await {
            Ok(Ok(())) => tracing::info!(lease = self.config.name, "released the lease"),
            Ok(Err(error)) => {
                tracing::debug!(error = %RequestError::from(error), "could not release the lease")
            }
            Err(_) => tracing::debug!("could not release the lease in time"),
        }
    }

    fn holds(&self, lease: &Lease) -> bool {
        holder(lease) == self.config.identity
    }

    /// The term of leadership that `lease` represents. API servers other than Trireme's assign no epochs, so
    /// the fallback is `leaseTransitions`.
    fn leadership(&self, lease: &Lease) -> Leadership {
        let given =
            lease.metadata.annotations.as_ref().and_then(|all| all.get(EPOCH_ANNOTATION)?.parse().ok());
        let changes = || lease.spec.as_ref().and_then(|s| s.lease_transitions);
        Leadership {
            namespace: self.config.namespace.clone(),
            name: self.config.name.clone(),
            epoch: given.or_else(changes).unwrap_or_default(),
        }
    }
}

fn decode_lease(stored: RawObject) -> Lease {
    match stored.decode() {
        Decoded::Object(lease) => lease,
        Decoded::Undecodable(undecodable) => Lease { metadata: undecodable.meta, spec: None },
    }
}
