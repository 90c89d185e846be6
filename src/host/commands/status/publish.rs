//! Each host's agent publishes the host's faults, and `trireme doctor` reads those of the other hosts.
//!
//! A worker annotates its own Node, as its kubelet may. A master may have no Node, so it writes a key of a
//! ConfigMap. A record is written only when it changes.

use std::{
    collections::BTreeMap,
    fs,
    time::{Duration, Instant, SystemTime},
};

use client::files::FileWatch;
use cluster::{api::connect_as_agent, turns::OUTDATED_LABEL};
use futures::future::select_ok;
use host_base::{Error, Result};
use host_config::{components::Role, setup::Setup, units::Unit};
use k8s_openapi::api::core::v1::{ConfigMap, Node};
use kube::{
    Api, Client, ResourceExt,
    api::{ObjectMeta, Patch, PatchParams, PostParams},
};
use machine::{
    firewall,
    records::{last_known_good::LastKnownGood, setup},
};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::{
    collect::QUERY_TIMEOUT,
    context::Context,
    deadline::{Answer, ask, reason},
    faults::{self, Fault},
    keys::{self, Fingerprints},
    problem::{Outcome, problem, some_of},
    report::HostReport,
};

const ANNOTATION: &str = "trireme.io/faults";
/// The ConfigMap in kube-system.
const CONFIG_MAP: &str = "trireme-faults";
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The interval for repeating a check that runs programs, if it has found nothing and its subject seems unchanged.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);
/// systemd changes this folder when a unit starts or stops.
const UNITS_FOLDER: &str = "/run/systemd/units";
/// The interval for reading the published record, which a restore may have replaced.
const READ_INTERVAL: Duration = Duration::from_secs(60);
/// A fault that comes and goes is published at this interval, after a burst of changes.
const WRITE_INTERVAL: Duration = Duration::from_secs(30);
const WRITE_BURST: u32 = 20;
const MAX_FAULTS: usize = 20;

/// A host's report on itself.
#[derive(Debug, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Record {
    /// The release that wrote it. After a downgrade, nothing may keep the record up to date.
    pub(super) version: String,
    pub(super) has_kubelet: bool,
    pub(super) faults: Vec<Fault>,
    #[serde(default, skip_serializing_if = "Fingerprints::is_empty")]
    pub(super) keys: Fingerprints,
}

/// The version of a check's subject when the check last found no fault, and the time of that.
#[derive(Clone, Copy)]
pub(crate) struct Passed<V>(Option<(V, Instant)>);

impl<V> Default for Passed<V> {
    fn default() -> Self {
        Self(None)
    }
}

impl<V: Copy + PartialEq> Passed<V> {
    /// Whether the check has recently passed for this version. An unknown version never has.
    pub(crate) fn is_recent(&self, version: Option<V>) -> bool {
        self.0.is_some_and(|(passed, at)| Some(passed) == version && at.elapsed() < RECHECK_INTERVAL)
    }

    pub(crate) fn record(&mut self, version: Option<V>, has_passed: bool) {
        self.0 = if has_passed { version.map(|version| (version, Instant::now())) } else { None };
    }

    /// Runs the check, unless it has recently passed for this version.
    pub(super) fn or_check(
        &mut self,
        version: Option<V>,
        check: impl FnOnce() -> Result<Vec<Fault>>,
    ) -> Result<Vec<Fault>> {
        if self.is_recent(version) {
            return Ok(Vec::new());
        }
        let faults = check()?;
        self.record(version, faults.is_empty());
        Ok(faults)
    }
}

/// The checks that run programs.
#[derive(Clone, Copy, Default)]
struct CostlyChecks {
    description: Passed<()>,
    units: Passed<SystemTime>,
    firewall: Passed<u32>,
    plugins: Passed<()>,
}

impl Record {
    fn of(setup: &Setup, passed: &mut CostlyChecks) -> Result<Self> {
        let units_changed_at = fs::metadata(UNITS_FOLDER).and_then(|folder| folder.modified()).ok();
        let is_rejected =
            Unit::of(&setup.host).iter().any(|unit| LastKnownGood::read(unit.name()).rejected.is_some());
        let mut faults = [
            match faults::of_settings(setup) {
                Some(fault) => vec![fault],
                None => passed
                    .description
                    .or_check(Some(()), || Ok(Vec::from_iter(faults::of_description(setup))))?,
            },
            faults::of_machine(setup),
            passed.units.or_check(units_changed_at, || faults::of_units(setup))?,
            Vec::from_iter(faults::of_proxy(setup)),
            passed.firewall.or_check(firewall::generation(), || faults::of_firewall(setup))?,
            passed.plugins.or_check(Some(()), || Ok(faults::of_plugins(setup)))?,
            faults::of_files(setup),
        ]
        .concat();
        faults.extend(is_rejected.then_some(Fault::Configuration));
        faults.truncate(MAX_FAULTS);
        Ok(Self {
            version: serve::version::git_version().into(),
            has_kubelet: setup.host.is_node(),
            faults,
            keys: keys::fingerprints(&setup.host),
        })
    }

    /// Whether the host asks for its turn to restart, or has not finished it.
    fn is_outdated(&self) -> bool {
        self.faults.iter().any(|fault| matches!(fault, Fault::OutdatedSettings(_) | Fault::Restarting))
    }
}

/// Keeps this host's published record up to date. It never returns.
pub(crate) async fn publish_faults() {
    let (mut publisher, mut last_error) = (Publisher::default(), String::new());
    let mut passed = CostlyChecks::default();
    let mut units = FileWatch::default();
    loop {
        let inspect =
            move || setup::read().and_then(|setup| Ok((Record::of(&setup, &mut passed)?, setup, passed)));
        let failure = match tokio::task::spawn_blocking(inspect).await {
            Ok(Ok((record, setup, now_passed))) => {
                passed = now_passed;
                // A stopped balancer is published at once.
                if setup.cluster.virtual_address.is_some() {
                    units.add(UNITS_FOLDER.as_ref());
                }
                let done = ask(QUERY_TIMEOUT, publisher.publish(&setup, &record, Instant::now())).await;
                // Other loops log an API that does not answer.
                let _ = done.inspect_err(|why| tracing::debug!("cannot publish this host's faults: {why}"));
                String::new()
            }
            Ok(Err(error)) => reason(&error),
            Err(error) => error.to_string(),
        };
        if !failure.is_empty() && failure != last_error {
            tracing::warn!("cannot check this host for trireme doctor: {failure}");
        }
        last_error = failure;
        units.changed(CHECK_INTERVAL).await;
    }
}

#[derive(Default)]
pub(super) struct Publisher {
    /// The published record, and when it was read or written.
    known: Option<(String, Instant)>,
    /// The time at which a whole burst of writes is allowed again.
    rested_at: Option<Instant>,
}

impl Publisher {
    pub(super) async fn publish(&mut self, setup: &Setup, record: &Record, now: Instant) -> Result<()> {
        let text = serde_json::to_string(record).map_err(Error::api("encode this host's faults"))?;
        let is_known =
            self.known.as_ref().is_some_and(|(known, at)| *known == text && now < *at + READ_INTERVAL);
        let rested_at = self.rested_at.map_or(now, |at| at.max(now));
        if is_known || rested_at >= now + WRITE_INTERVAL * WRITE_BURST {
            return Ok(());
        }
        self.known = None;
        let host = &setup.host;
        let client = connect_as_agent(host).await?;
        let has_written = match host.role() {
            Role::Worker => annotate(client, &host.name, &text, record.is_outdated()).await,
            Role::Master => write_key(client, &host.name, &text).await,
        };
        if has_written.map_err(Error::api("write the record"))? {
            self.rested_at = Some(rested_at + WRITE_INTERVAL);
        }
        self.known = Some((text, now));
        Ok(())
    }
}

/// Sets a Node's annotation and its label for the rollout, and returns whether that needed a write.
async fn annotate(client: Client, name: &str, text: &str, is_outdated: bool) -> kube::Result<bool> {
    let nodes = Api::<Node>::all(client);
    let node = nodes.get(name).await?;
    if node.annotations().get(ANNOTATION).is_some_and(|old| old == text)
        && node.labels().contains_key(OUTDATED_LABEL) == is_outdated
    {
        return Ok(false);
    }
    let labels = json!({OUTDATED_LABEL: is_outdated.then_some("true")});
    let patch = Patch::Merge(json!({"metadata": {"annotations": {ANNOTATION: text}, "labels": labels}}));
    nodes.patch(name, &PatchParams::default(), &patch).await.map(|_| true)
}

/// Sets a key of the masters' ConfigMap, and returns whether that needed a write.
async fn write_key(client: Client, name: &str, text: &str) -> kube::Result<bool> {
    let (maps, data) =
        (Api::<ConfigMap>::namespaced(client, "kube-system"), [(name.into(), text.into())].into());
    let metadata = ObjectMeta { name: Some(CONFIG_MAP.into()), ..ObjectMeta::default() };
    let map = ConfigMap { metadata, data: Some(data), ..ConfigMap::default() };
    match maps.get_opt(CONFIG_MAP).await?.map(|old| old.data.unwrap_or_default()) {
        Some(old) if old.get(name).is_some_and(|old| old == text) => Ok(false),
        Some(_) => maps.patch(CONFIG_MAP, &PatchParams::default(), &Patch::Merge(&map)).await.map(|_| true),
        None => maps.create(&PostParams::default(), &map).await.map(|_| true),
    }
}

/// The check of `trireme doctor`.
pub(super) fn examine(context: &Context) -> Result<Outcome> {
    let (report, cluster) = (context.report(), context.cluster());
    let ready = report.hosts.iter().filter(|host| host.role == Role::Master && !host.witness && host.ready);
    let masters: Vec<_> = ready.filter_map(|host| host.address.parse().ok()).collect();
    if masters.is_empty() {
        return Ok(Outcome::incomplete(
            "the other hosts' units, firewalls and disks, because no master is ready",
        ));
    }
    let read = async |master| {
        let maps = Api::<ConfigMap>::namespaced(context.client(Some(master)).await?, "kube-system");
        maps.get_opt(CONFIG_MAP).await.map_err(Error::api("read the masters' records"))
    };
    let first = select_ok(masters.into_iter().map(|master| Box::pin(read(master))));
    let of_masters: Answer<_> = context.block_on(ask(context.time_left(), async { Ok(first.await?.0) }));
    let of_masters = of_masters.map_err(Error::Refused)?.and_then(|map| map.data).unwrap_or_default();
    let nodes = cluster.iter().flat_map(|cluster| cluster.nodes);
    let of_workers: BTreeMap<_, _> = nodes
        .filter_map(|node| Some((node.name_any(), node.annotations().get(ANNOTATION)?.clone())))
        .collect();
    let record = |host: &HostReport| {
        let records = if host.role == Role::Master { &of_masters } else { &of_workers };
        serde_json::from_str(records.get(&host.name)?).ok()
    };
    Ok(evaluate(&context.setup, &report.hosts, report.api_failure.is_none(), record))
}

/// The problems in the records of the hosts that are ready. The record of any other host is out of date.
pub(super) fn evaluate(
    setup: &Setup,
    hosts: &[HostReport],
    has_nodes: bool,
    record: impl Fn(&HostReport) -> Option<Record>,
) -> Outcome {
    let (mut outcome, mut silent) = (Outcome::default(), Vec::new());
    let own_keys = keys::fingerprints(&setup.host);
    for host in hosts.iter().filter(|host| host.ready) {
        let has_kubelet = match record(host)
            .filter(|record| host.witness || Some(&record.version) == host.version.as_ref())
        {
            _ if host.name == setup.host.name => setup.host.is_node(),
            Some(record) => {
                let faults = record.faults.iter().take(MAX_FAULTS);
                outcome
                    .problems
                    .extend(faults.map(|one| one.problem(&host.name, setup.cluster.settings.pod_network)));
                if host.role == Role::Master {
                    outcome.problems.extend(keys::problems(&own_keys, &host.name, &record.keys));
                }
                record.has_kubelet
            }
            None => {
                silent.push(&host.name);
                false
            }
        };
        if has_kubelet && has_nodes && host.node.is_none() {
            let remedy = "run systemctl restart kubelet there, which registers the Node again";
            outcome.problems.push(problem(
                &host.name,
                "this master has a kubelet, but no Node",
                None,
                remedy,
            ));
        }
    }
    if !silent.is_empty() {
        let names = some_of(&silent);
        outcome
            .untested
            .push(format!("the units, firewalls and disks of {names}, which have not reported them yet"));
    }
    outcome
}
