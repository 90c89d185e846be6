//! The client of a workload: its connection, and the state that all workloads share.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use host_config::components::API_PORT;
use http::Method;
use parking_lot::Mutex;
use sandbox::{Host, Role};
use serde_json::json;
use tokio::runtime::Handle;
use tokio_rustls::TlsConnector;
use tokio_util::sync::CancellationToken;

use super::api::{Api, Query, items, name};
use crate::history::{ANCHOR, Call, Leader, LeaderRole, Record, Recorder, Time};

// The collections in the applications' namespace.
pub(super) const PODS: &str = "/api/v1/namespaces/chaos/pods";
pub(super) const SERVICES: &str = "/api/v1/namespaces/chaos/services";
pub(super) const CONFIG_MAPS: &str = "/api/v1/namespaces/chaos/configmaps";
pub(super) const JOBS: &str = "/apis/batch/v1/namespaces/chaos/jobs";
pub(super) const APPS: &str = "/apis/apps/v1/namespaces/chaos";

/// One instance of a workload.
pub(crate) struct Client {
    pub(super) shared: Arc<Shared>,
    pub(super) api: Api,
    /// The name of the server that `api` connects to.
    pub(super) server: String,
    /// Unique among all clients.
    pub(super) id: usize,
    /// The client's index among the instances of its workload.
    pub(super) index: usize,
}

/// The state of all workloads.
pub(super) struct Shared {
    hosts: Vec<Host>,
    tls: TlsConnector,
    pub(super) runtime: Handle,
    pub(super) recorder: Arc<Recorder>,
    /// The text that makes each key's object larger.
    pub(super) padding: String,
    counter: AtomicU64,
    progress: Mutex<Progress>,
    /// Cancelled when the run ends.
    pub(super) closing: CancellationToken,
    pub(super) leaders: Mutex<BTreeMap<LeaderRole, Leader>>,
    /// The keys that probably exist, each with the revision that was seen last.
    pub(super) keys: Mutex<BTreeMap<u64, u64>>,
    /// For each server, the revision from which its watch resumes.
    pub(super) watches: Mutex<BTreeMap<String, u64>>,
    /// The node of each pod in the last census, by the pod's UID.
    pub(super) placements: Mutex<BTreeMap<String, String>>,
    /// The UIDs of the CronJob's Jobs that have been recorded.
    pub(super) cron_runs: Mutex<BTreeSet<String>>,
}

/// The requests of the key workload in a period.
#[derive(Clone, Copy, Default)]
pub(crate) struct Progress {
    pub(crate) since: Time,
    pub(crate) answered: u64,
    pub(crate) failed: u64,
    /// The longest time without an acknowledged write.
    pub(crate) longest_gap: Time,
    last_write: Option<Time>,
}

impl Shared {
    pub(super) fn new(
        hosts: Vec<Host>,
        tls: TlsConnector,
        runtime: Handle,
        recorder: Arc<Recorder>,
        padding: usize,
    ) -> Self {
        Self {
            hosts,
            tls,
            runtime,
            recorder,
            padding: "p".repeat(padding),
            counter: AtomicU64::new(ANCHOR + 1),
            progress: Mutex::default(),
            closing: CancellationToken::new(),
            leaders: Mutex::default(),
            keys: Mutex::default(),
            watches: Mutex::default(),
            placements: Mutex::default(),
            cron_runs: Mutex::default(),
        }
    }

    pub(super) fn masters(&self) -> impl Iterator<Item = &str> {
        self.hosts.iter().filter(|host| host.role == Role::Master).map(|host| host.name.as_str())
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = &Host> {
        self.hosts.iter().filter(|host| host.node)
    }

    pub(super) fn connect(&self, server: &str) -> Api {
        let host =
            self.hosts.iter().find(|host| host.name == server).expect("a server is a host of the sandbox");
        Api::new(SocketAddr::from((host.address, API_PORT)), self.tls.clone(), self.runtime.clone())
    }

    pub(super) fn observe_leader(&self, office: LeaderRole, host: Option<String>, term: Option<i64>) {
        let leader = Leader { at: self.recorder.now(), office, host, term };
        let before = self.leaders.lock().insert(office, leader.clone());
        if before.map_or((None, None), |before| (before.host, before.term)) != (leader.host.clone(), term) {
            self.recorder.record(leader);
        }
    }

    pub(super) fn take_progress(&self) -> Progress {
        let (mut progress, now) = (self.progress.lock(), self.recorder.now());
        progress.extend_gap(now);
        let next = Progress { since: now, last_write: progress.last_write, ..Progress::default() };
        std::mem::replace(&mut progress, next)
    }
}

impl Progress {
    fn extend_gap(&mut self, now: Time) {
        self.longest_gap = self.longest_gap.max(self.last_write.map_or(0, |last| now.saturating_sub(last)));
    }

    fn count(&mut self, call: &Call) {
        *(if call.failure().is_some() { &mut self.failed } else { &mut self.answered }) += 1;
        if call.is_acknowledged_write() {
            self.extend_gap(call.end);
            self.last_write = Some(call.end);
        }
    }
}

impl Client {
    pub(super) fn new(shared: Arc<Shared>, server: &str, index: usize) -> Self {
        let id = shared.counter.fetch_add(1, Ordering::Relaxed) as usize;
        Self { api: shared.connect(server), shared, server: server.into(), id, index }
    }

    /// A number that is used only once in the run.
    pub(super) fn unique(&self) -> u64 {
        self.shared.counter.fetch_add(1, Ordering::Relaxed)
    }

    pub(super) fn now(&self) -> Time {
        self.shared.recorder.now()
    }

    pub(super) fn record(&self, record: impl Into<Record>) {
        let record = record.into();
        if let Record::Call(call) = &record {
            self.shared.progress.lock().count(call);
        }
        self.shared.recorder.record(record);
    }

    /// One more connection to each API server, for requests that compete.
    pub(super) fn rivals(&self) -> Vec<Api> {
        self.shared.masters().map(|master| self.shared.connect(master)).collect()
    }

    /// Removes what a workload's earlier rounds have left in a collection. Objects are deleted by name, so that a
    /// request that takes effect late cannot remove those of a later round.
    pub(super) async fn delete_leftovers(&self, collection: &str, workload: &str) -> Option<()> {
        let list = self
            .api
            .send_with_retry(&Query::get(format!("{collection}?labelSelector=workload%3D{workload}")))
            .await?;
        for object in items(&list) {
            let path = format!("{collection}/{}", name(object));
            if object["metadata"]["finalizers"].is_array() {
                self.api
                    .send_with_retry(&Query::new(
                        Method::PATCH,
                        &path,
                        &json!({"metadata": {"finalizers": null}}),
                    ))
                    .await;
            }
            let options = json!({"gracePeriodSeconds": 0, "propagationPolicy": "Background"});
            self.api.send_with_retry(&Query::new(Method::DELETE, path, &options)).await;
        }
        Some(())
    }
}
