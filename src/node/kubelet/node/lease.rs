//! The node's heartbeat: its Lease in `kube-node-lease`.
//!
//! Invariants:
//! - The Lease is renewed every quarter of its duration, and recreated if deleted.
//! - Renewals have a thread and a connection of their own. They wait neither for other work nor for a disk.
//! - `renewTime` only moves forward, even if the clock is set back; otherwise the node would be considered dead.
//! - Every renewal sets or removes the promise of self-fencing.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use client::Client;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::{
    api::coordination::v1::{Lease, LeaseSpec},
    apimachinery::pkg::apis::meta::v1::{MicroTime, OwnerReference},
};
use kube::{Api, api::PostParams};
use meta::rules::fencing::set_promise;
use platform::threads::{Priority, RuntimeThread};
use tokio::time::{MissedTickBehavior, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::{Error, context::Context, error::Result, fence::Fence};

/// Delay after a request that failed.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Time for which renewals go on after a session. The limit lets the Lease expire if no session follows, and
/// nothing reports the node's status.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(60);

/// Renews the Lease until dropped.
pub(crate) struct Heartbeat {
    _task: AbortOnDropHandle<()>,
    _thread: RuntimeThread,
}

/// The node that holds a Lease.
struct Holder {
    node: String,
    /// The Lease's duration.
    seconds: i32,
    fence: Option<Arc<Fence>>,
    /// Returns the UID of the Node.
    uid: Box<dyn Fn() -> Option<String> + Send + Sync>,
    on_renewal: Box<dyn Fn() + Send + Sync>,
}

impl Heartbeat {
    /// # Errors
    /// When the thread or its client cannot be created.
    pub(crate) fn start(context: &Arc<Context>, client: &Client) -> Result<Self> {
        let (for_uid, for_health) = (context.clone(), context.clone());
        let holder = Holder {
            node: context.config.node.clone(),
            seconds: context.config.lease_seconds,
            fence: context.fence.clone(),
            uid: Box::new(move || for_uid.node()?.metadata.uid.clone()),
            on_renewal: Box::new(move || for_health.health.record_renewal()),
        };
        Self::of(holder, client).map_err(Error::Heartbeat)
    }

    fn of(
        holder: Holder,
        client: &Client,
    ) -> std::result::Result<Self, Box<dyn std::error::Error + Send + Sync>> {
        let thread = RuntimeThread::start("lease", Priority::High)?;
        let api = Api::namespaced(thread.within(|| client.separate())?.kube(), "kube-node-lease");
        Ok(Self { _task: thread.run(holder.renew(api)), _thread: thread })
    }

    /// Goes on while the next session starts, until the result is dropped.
    pub(crate) fn hand_over(self) -> AbortOnDropHandle<()> {
        AbortOnDropHandle::new(tokio::spawn(async move {
            sleep(HANDOVER_TIMEOUT).await;
            drop(self);
        }))
    }
}

impl Holder {
    fn period(&self) -> Duration {
        Duration::from_secs(self.seconds.unsigned_abs().into()) / 4
    }

    async fn renew(self, api: Api<Lease>) {
        let mut known = None;
        let mut renewed = Instant::now();
        let mut logged: Option<Instant> = None;
        let mut interval = tokio::time::interval(self.period());
        interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            interval.tick().await;
            match self.renew_once(&api, known.take(), renewed).await {
                Ok(lease) => (known, renewed) = (Some(lease), Instant::now()),
                Err(error) => {
                    if logged.is_none_or(|time| time.elapsed() >= self.period()) {
                        tracing::warn!(error, "cannot renew the node's lease");
                        logged = Some(Instant::now());
                    }
                    interval.reset_after(RETRY_INTERVAL.min(self.period()));
                }
            }
        }
    }

    /// Writes the Lease, after reading it unless it is `known`. `renewed` is the time of the last success.
    async fn renew_once(
        &self,
        api: &Api<Lease>,
        known: Option<Lease>,
        renewed: Instant,
    ) -> std::result::Result<Lease, String> {
        let known = match known {
            Some(lease) => Some(lease),
            None => self.request(api.get_opt(&self.node)).await?,
        };
        let (exists, params, disk_timeout) = (known.is_some(), PostParams::default(), self.period() / 2);
        let fencing = match &self.fence {
            Some(fence) => Some((fence, fence.begin_renewal(disk_timeout).await)),
            None => None,
        };
        let mut lease = self.next(known.unwrap_or_default(), renewed.elapsed());
        set_promise(&mut lease.metadata, fencing.as_ref().and_then(|(_, renewal)| renewal.promise));
        let lease = if exists {
            self.request(api.replace(&self.node, &params, &lease)).await?
        } else {
            self.request(api.create(&params, &lease)).await?
        };
        (self.on_renewal)();
        if let Some((fence, renewal)) = fencing {
            fence.renewed(renewal, disk_timeout).await;
        }
        Ok(lease)
    }

    /// Each request has a whole period, so that a slow API server still gets a read and a write through.
    async fn request<T>(
        &self,
        request: impl Future<Output = kube::Result<T>>,
    ) -> std::result::Result<T, String> {
        let answer = timeout(self.period(), request).await.map_err(|_| "the request timed out")?;
        answer.map_err(|error| client::RequestError::from(error).to_string())
    }

    /// The Lease as it is written `elapsed` after the last renewal.
    fn next(&self, mut lease: Lease, elapsed: Duration) -> Lease {
        let before = lease.spec.and_then(|spec| spec.renew_time).map(|time| time.0);
        lease.spec = Some(LeaseSpec {
            holder_identity: Some(self.node.clone()),
            lease_duration_seconds: Some(self.seconds),
            renew_time: Some(MicroTime(next_renew_time(before, elapsed, Timestamp::now()))),
            ..LeaseSpec::default()
        });
        lease.metadata.name = Some(self.node.clone());
        // A Node that was deleted and registered again has a new UID; with the old one the Lease would be garbage
        // collected.
        if let Some(uid) = (self.uid)() {
            let (api_version, kind, name) = ("v1".into(), "Node".into(), self.node.clone());
            let owner = OwnerReference { api_version, kind, name, uid, ..OwnerReference::default() };
            lease.metadata.owner_references = Some(vec![owner]);
        }
        lease
    }
}

/// The next `renewTime`: now, but at least `elapsed` after the previous one.
fn next_renew_time(before: Option<Timestamp>, elapsed: Duration, now: Timestamp) -> Timestamp {
    let elapsed = SignedDuration::try_from(elapsed).unwrap_or_default().max(SignedDuration::from_micros(1));
    before.and_then(|before| before.checked_add(elapsed).ok()).map_or(now, |least| least.max(now))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use axum::{Json, Router, routing::get};

    use super::*;

    /// The Lease lasts a second in these tests.
    const PERIOD: Duration = Duration::from_millis(250);

    /// Runs a heartbeat against an API server that takes `delay` for each request. Returns after three renewals, with
    /// the last Lease that was written. The calling thread, and with it the caller's runtime, is blocked meanwhile.
    fn renew_three_times(delay: Duration, fence: Option<Arc<Fence>>) -> Lease {
        let (write, written) = mpsc::channel();
        let answer = move |lease: Lease| async move {
            sleep(delay).await;
            Json(lease)
        };
        let replace = move |Json(lease): Json<Lease>| {
            let _ = write.send(lease.clone());
            answer(lease)
        };
        let path = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/n";
        let routes = Router::new().route(path, get(move || answer(Lease::default())).put(replace));
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let mut config =
            kube::Config::new(format!("http://{}", listener.local_addr().unwrap()).parse().unwrap());
        config.root_cert = Some(Vec::new());
        let server = RuntimeThread::start("server", Priority::Normal).unwrap();
        let _serving = server
            .run(async { axum::serve(tokio::net::TcpListener::from_std(listener).unwrap(), routes).await });
        let (renew, renewed) = mpsc::channel();
        let (uid, on_renewal) = (Box::new(|| Some("u".to_owned())), Box::new(move || _ = renew.send(())));
        let holder = Holder { node: "n".into(), seconds: 1, fence, uid, on_renewal };
        let _heartbeat = Heartbeat::of(holder, &Client::new(config, "kubelet").unwrap()).unwrap();
        for _ in 0..3 {
            renewed.recv_timeout(Duration::from_secs(60)).expect("the Lease is renewed");
        }
        written.try_iter().last().unwrap()
    }

    #[tokio::test]
    async fn a_blocked_kubelet_renews_its_lease() {
        let lease = renew_three_times(Duration::ZERO, None);
        assert_eq!(lease.metadata.owner_references.unwrap()[0].uid, "u");
        assert_eq!(lease.spec.unwrap().holder_identity.as_deref(), Some("n"));
    }

    #[tokio::test]
    async fn a_read_and_a_write_may_take_longer_than_a_period_together() {
        assert_eq!(renew_three_times(PERIOD * 11 / 20, None).spec.unwrap().lease_duration_seconds, Some(1));
    }

    #[tokio::test]
    async fn a_hung_disk_costs_only_the_promise_of_self_fencing() {
        let root = tempfile::tempdir().unwrap();
        let fence = Fence::open(root.path(), Some(Duration::from_secs(30))).unwrap();
        fence.retain(|_| true);
        // Opening a FIFO hangs until its other end is opened.
        let file = std::fs::read_dir(root.path().join("fence")).unwrap().next().unwrap().unwrap().path();
        std::fs::remove_file(&file).unwrap();
        nix::unistd::mkfifo(&file, nix::sys::stat::Mode::S_IRWXU).unwrap();
        let lease = renew_three_times(Duration::ZERO, Some(fence));
        assert_eq!(lease.metadata.annotations, None);
    }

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
