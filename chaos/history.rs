//! The history of a chaos run: everything that was observed from outside the cluster, one JSON record per line.
//!
//! The rules and the report read nothing else, so a saved history can be judged again. All times are microseconds since
//! the start of the run, on one monotonic clock.

mod calls;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};
use std::time::Instant;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::{Error, Result};
pub(crate) use calls::{ANCHOR, BALANCER, Call, Change, Event, Failure, Outcome, Request, Version, Watch};

/// Microseconds since the start of the run.
pub(crate) type Time = u64;
pub(crate) const SECOND: Time = 1_000_000;

/// A time or duration in seconds, for messages.
pub(crate) fn seconds(time: Time) -> f64 {
    time as f64 / SECOND as f64
}

/// Defines `Record`, and `History` with one list for each kind of record.
macro_rules! records {
    ($($list:ident: $kind:ident,)*) => {
        /// One line of a history file.
        #[derive(Debug, Deserialize, Serialize)]
        #[serde(rename_all = "kebab-case")]
        pub(crate) enum Record { Setup(Setup), $($kind($kind),)* }

        $(impl From<$kind> for Record {
            fn from(record: $kind) -> Self {
                Self::$kind(record)
            }
        })*

        /// A run's records, each list in the order in which it was written.
        #[derive(Debug, Default)]
        pub(crate) struct History { pub(crate) setup: Setup, $(pub(crate) $list: Vec<$kind>,)* }

        impl History {
            pub(crate) fn add(&mut self, record: impl Into<Record>) {
                match record.into() {
                    Record::Setup(setup) => self.setup = setup,
                    $(Record::$kind(record) => self.$list.push(record),)*
                }
            }
        }
    };
}

records! {
    faults: Fault,
    calls: Call,
    watches: Watch,
    ready_caches: ReadyCache,
    terms: Term,
    fenced_writes: FencedWrite,
    probes: Probe,
    responders: Responders,
    leaders: Leader,
    mark_downs: MarkDown,
    censuses: Census,
    holdings: Holdings,
    bindings: Binding,
    containers: Containers,
    jobs: JobCount,
    dependents: Dependent,
    counts: Count,
    cron_runs: CronRun,
    restarts: Restart,
    panics: Panic,
    checks: Check,
    failovers: Failover,
}

/// The configuration of the run.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Setup {
    /// The name of the control plane under test.
    pub(crate) system: String,
    pub(crate) upstream: bool,
    /// Whether the components of a host shared one process.
    #[serde(default)]
    pub(crate) one_process: bool,
    /// The API server's `gitVersion`.
    pub(crate) version: String,
    /// The command that repeats the plan.
    pub(crate) command: String,
    pub(crate) seed: u64,
    /// The number of steps in the plan.
    pub(crate) planned: usize,
    /// The optional workloads that were drawn; `None` for all.
    pub(crate) workloads: Option<Vec<String>>,
    pub(crate) hosts: Vec<String>,
    /// The time that distant masters and slow disks may add to a recovery.
    #[serde(default)]
    pub(crate) slowness: Time,
}

impl Setup {
    /// How the components were divided among processes.
    pub(crate) fn layout(&self) -> &'static str {
        if self.one_process { "one process per host" } else { "one process per component" }
    }
}

/// An injected fault.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Fault {
    pub(crate) kind: String,
    pub(crate) victims: Vec<String>,
    pub(crate) start: Time,
    pub(crate) end: Time,
    /// Whether the fault was confirmed to have taken effect.
    pub(crate) verified: bool,
    /// How it was verified, or why it was not.
    pub(crate) proof: String,
}

/// An API server has answered that it is ready, and then a list from its cache.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct ReadyCache {
    /// The start of the first request.
    pub(crate) at: Time,
    pub(crate) server: String,
    /// The resource version of the list.
    pub(crate) revision: u64,
}

/// Records that the test's leader-elected operator acquired its Lease and so began a new epoch.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Term {
    pub(crate) at: Time,
    pub(crate) holder: String,
    pub(crate) epoch: u64,
    pub(crate) revision: u64,
}

/// The answer to a write that the operator made as the leader of an epoch.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct FencedWrite {
    pub(crate) at: Time,
    pub(crate) epoch: u64,
    /// The revision of the write; `None` if it was rejected.
    pub(crate) revision: Option<u64>,
}

/// The part of the cluster that a probe tests.
#[derive(Clone, Debug, Deserialize, Serialize, PartialEq, Eq)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum ProbeTarget {
    Scheduler,
    Controllers,
    /// The NodePort of this node, which leads to a pod on the same node.
    Service(String),
    /// The address of a LoadBalancer Service, which leads to a pod on any node.
    Address,
}

/// A completed probe.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Probe {
    pub(crate) at: Time,
    pub(crate) subject: ProbeTarget,
    pub(crate) failure: Option<Failure>,
}

/// The machines that answered ARP requests for the load balancer address during the second before `at`.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Responders {
    pub(crate) at: Time,
    pub(crate) macs: BTreeSet<String>,
}

/// A role that has one leader.
#[derive(Clone, Copy, Debug, Deserialize, Serialize, PartialEq, Eq, PartialOrd, Ord)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum LeaderRole {
    Store,
    Scheduler,
    ControllerManager,
}

/// A change of leader.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Leader {
    pub(crate) at: Time,
    pub(crate) office: LeaderRole,
    pub(crate) host: Option<String>,
    /// The `leaseTransitions` of the leader's Lease. It also grows when the same process acquires the Lease again.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) term: Option<i64>,
}

/// The load balancer has marked a master down, and closed its connections.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct MarkDown {
    pub(crate) at: Time,
    pub(crate) master: String,
}

/// A sample of the state of the pods and nodes, as the API reports it.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Census {
    pub(crate) at: Time,
    /// The Ready pods of the applications.
    pub(crate) ready_pods: usize,
    pub(crate) unready_nodes: Vec<String>,
}

/// The IP addresses and ports found in one list of pods or Services, each paired with the object that holds
/// it.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Holdings {
    pub(crate) at: Time,
    pub(crate) held: Vec<(String, String)>,
}

/// A pod was bound to a node.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Binding {
    pub(crate) at: Time,
    /// The pod's UID.
    pub(crate) pod: String,
    pub(crate) node: String,
}

/// The StatefulSet containers that run at one moment, according to the kernel.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Containers {
    pub(crate) at: Time,
    pub(crate) running: Vec<Container>,
}

/// A running container of a StatefulSet.
#[derive(Clone, Debug, Deserialize, Serialize, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Container {
    /// The pod's name, which ends in its ordinal.
    pub(crate) pod: String,
    pub(crate) host: String,
    pub(crate) id: String,
}

/// The pod counts in a completed Job's status, and the actual counts of its pods. A finalizer keeps the pods
/// in the API so that they can be counted.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct JobCount {
    pub(crate) at: Time,
    pub(crate) name: String,
    /// `status.succeeded` and `status.failed`.
    pub(crate) succeeded: u64,
    pub(crate) failed: u64,
    pub(crate) pods: u64,
    pub(crate) succeeded_pods: u64,
    /// Succeeded pods that are being deleted. The Job may have counted them as failed.
    pub(crate) succeeded_while_deleted: u64,
}

/// One observation of an object that has an owner and a finalizer.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Dependent {
    pub(crate) at: Time,
    pub(crate) name: String,
    /// Whether a deletion of its owner had been requested.
    pub(crate) orphaned: bool,
    pub(crate) life: DeletionState,
}

/// How far the deletion of an object has come.
#[derive(Clone, Copy, Debug, Deserialize, Serialize, PartialEq, Eq)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum DeletionState {
    Alive,
    Terminating,
    Gone,
}

/// A number that must not exceed a limit.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Count {
    pub(crate) at: Time,
    pub(crate) limit: Limit,
    /// The things that were counted, such as "pods in namespace a".
    pub(crate) subject: String,
    pub(crate) count: usize,
    pub(crate) allowed: usize,
}

/// The reason why a number is limited.
#[derive(Clone, Copy, Debug, Deserialize, Serialize, PartialEq, Eq)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Limit {
    Quota,
    DisruptionBudget,
    /// The objects' namespace or definition has been deleted.
    Deletion,
}

/// A Job that a CronJob has created.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct CronRun {
    pub(crate) at: Time,
    /// The Job's name, which ends in its scheduled time.
    pub(crate) name: String,
    pub(crate) uid: String,
}

/// A component exited by itself and was restarted.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Restart {
    pub(crate) at: Time,
    pub(crate) host: String,
    pub(crate) component: String,
}

/// A panic in a component's log.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Panic {
    pub(crate) at: Time,
    pub(crate) log: String,
    pub(crate) text: String,
}

/// A condition that the cluster must reach after the last fault. Goals are checked in this order.
#[derive(Clone, Copy, Debug, Deserialize, Serialize, PartialEq, Eq)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Goal {
    DesiredState,
    WorkFinishes,
    ApiServersAgree,
    WatchesCatchUp,
    StoresAgree,
    WritesEnd,
}

impl Goal {
    pub(crate) const ALL: [(Self, &str); 6] = [
        (Self::DesiredState, "nodes and applications are healthy"),
        (Self::WorkFinishes, "Jobs complete and dependents are collected"),
        (Self::ApiServersAgree, "all API servers return the same objects"),
        (Self::WatchesCatchUp, "all watches deliver the last write"),
        (Self::StoresAgree, "all store members have the same hash"),
        (Self::WritesEnd, "controllers stop writing"),
    ];
}

/// The result of waiting for a goal.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Check {
    pub(crate) at: Time,
    pub(crate) goal: Goal,
    /// The reason why the goal was not reached; `None` if it was.
    pub(crate) missing: Option<String>,
}

/// The result of waiting for the other hosts to start a new pod while one host is lost.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct Failover {
    pub(crate) at: Time,
    pub(crate) lost: String,
    /// The reason why no pod became ready; `None` if one did.
    pub(crate) missing: Option<String>,
}

impl History {
    /// Reads a history file. An incomplete last line, which a killed run leaves, is ignored.
    pub(crate) fn read(path: &Path) -> Result<Self> {
        let bytes = fs::read(path).map_err(Error::file("read", path))?;
        let text = String::from_utf8_lossy(&bytes);
        let mut history = Self::default();
        for (index, line) in text.trim_start_matches('\u{feff}').split_inclusive('\n').enumerate() {
            match serde_json::from_str::<Record>(line) {
                Ok(record) => history.add(record),
                Err(_) if line.trim().is_empty() || index > 0 && !line.ends_with('\n') => {}
                Err(error) => {
                    let (path, number) = (path.display(), index + 1);
                    return Err(Error::Invalid(format!(
                        "{path}, line {number}, is not a history record: {error}"
                    )));
                }
            }
        }
        Ok(history)
    }

    /// The time of the last observation.
    pub(crate) fn end(&self) -> Time {
        let ends = self.calls.iter().map(|call| call.end).chain(self.checks.iter().map(|check| check.at));
        ends.chain(self.faults.iter().map(|fault| fault.end)).max().unwrap_or(0)
    }
}

/// Writes a history file, and keeps the run's clock.
pub(crate) struct Recorder {
    start: Mutex<Instant>,
    path: PathBuf,
    /// The file, or the first error in writing it.
    file: Mutex<std::io::Result<BufWriter<File>>>,
}

impl Recorder {
    pub(crate) fn create(path: &Path) -> Result<Self> {
        let file = File::create(path).map_err(Error::file("create", path))?;
        Ok(Self {
            start: Instant::now().into(),
            path: path.into(),
            file: Mutex::new(Ok(BufWriter::new(file))),
        })
    }

    /// Makes this moment the start of the run.
    pub(crate) fn restart_clock(&self) {
        *self.start.lock() = Instant::now();
    }

    pub(crate) fn now(&self) -> Time {
        self.start.lock().elapsed().as_micros() as Time
    }

    pub(crate) fn record(&self, record: impl Into<Record>) {
        let mut line = serde_json::to_vec(&record.into()).expect("a record is plain data");
        line.push(b'\n');
        let mut file = self.file.lock();
        if let Ok(Err(error)) = file.as_mut().map(|file| file.write_all(&line)) {
            *file = Err(error);
        }
    }

    /// Flushes and closes the file. Fails if any record was not written.
    pub(crate) fn close(&self) -> Result<()> {
        let file = std::mem::replace(&mut *self.file.lock(), Err(std::io::ErrorKind::BrokenPipe.into()));
        file.and_then(|mut file| file.flush()).map_err(Error::file("write", &self.path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_read_as_it_was_written_or_the_bad_line_is_named() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("history.jsonl");
        let recorder = Recorder::create(&path).unwrap();
        recorder.record(Record::Setup(Setup { seed: 7, ..Setup::default() }));
        recorder.record(Fault::default());
        recorder.close().unwrap();
        let clean = fs::read_to_string(&path).unwrap();
        let read = |text: String| {
            fs::write(&path, text).unwrap();
            History::read(&path).map(|history| (history.setup.seed, history.faults.len()))
        };
        assert_eq!(read(clean.clone()).unwrap(), (7, 1));
        assert_eq!(read(format!("\u{feff}{}\r\n", clean.replace('\n', "\r\n"))).unwrap(), (7, 1));
        assert_eq!(read(clean.trim_end().into()).unwrap(), (7, 1));
        assert_eq!(read(format!("{clean}{{\"fault\":")).unwrap(), (7, 1));
        assert!(read(format!("{clean}nonsense\n")).unwrap_err().to_string().contains("line 3"));
    }
}
