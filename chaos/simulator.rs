//! The whole control plane in a deterministic simulation: `chaos/run simulate`.
//!
//! Store members, API servers, schedulers and controller managers are the product's own, with the flags of real hosts
//! and with TLS. The `balancer`, the `kubelet` and its `containers` are models. `cluster` runs the processes, `faults` injects the
//! plan's faults, and `search` runs many seeds.
//!
//! Invariant: a process runs one seed, because the product's static state would carry over to the next.

mod balancer;
mod cluster;
mod containers;
mod credentials;
mod faults;
mod kubelet;
mod logs;
mod paths;
mod search;
mod store;
#[cfg(test)]
mod stories;
mod table;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use clap::{Args, value_parser};
use sandbox::layout::Layout;
use sandbox::{ChaosConfig, Spec, component};
use serde::{Deserialize, Serialize};
use simulation::conditions::{Conditions, Extremes};

use crate::history::{Goal, Panic, Recorder, Setup};
use crate::plan::{CONTROL_PLANE, EVERYTHING, Plan, Selection, Stage, parse_minutes};
use crate::report::{HISTORIES, Report};
use crate::script::Settings;
use crate::workloads::goals;
use crate::{Error, Result};
use cluster::Cluster;

/// The limit for each wait, in simulated time. Nodes that were lost take a minute.
const PATIENCE: Duration = Duration::from_secs(75);
const WORKERS: u8 = 2;
const DEFAULT_PACE: u32 = 8;
const DEFAULT_SLOWNESS: u64 = 300;
/// The narrowest link between masters. The workloads write about a fifth of it.
const MIN_MEGABITS: u64 = 5;
/// The file of a seed's [`Trace`].
const TRACE_FILE: &str = "trace.json";

/// A component, its flag, and the seeds that have it.
type DrawnFlag = (&'static str, &'static str, fn(u64) -> bool);

/// With a short log and a short history, a member that was away for seconds needs a snapshot, and its API server a new list.
const DENSE_FLAGS: [DrawnFlag; 3] = [
    ("store", "--snapshot-count=40", |seed| seed % 2 == 0),
    ("store", "--witness", |seed| seed % 3 == 2),
    ("apiserver", "--etcd-compaction-interval=1s", |seed| seed % 4 < 2),
];

/// The options of `chaos/run simulate`.
#[derive(Args, Clone, Debug)]
pub struct Options {
    /// The faults to inject: names of scenarios or of single faults, as `chaos/run list` shows them.
    #[arg(value_name = "SCENARIO", default_value = EVERYTHING)]
    scenarios: Vec<String>,
    /// The number of seeds to run. A seed that fails is shrunk to the faults that matter [default: 10].
    #[arg(long, value_parser = value_parser!(u64).range(1..))]
    seeds: Option<u64>,
    /// Replay this seed, with its progress, logs and report. With --seeds, the first seed to run [default: 0].
    #[arg(long)]
    seed: Option<u64>,
    /// Keep injecting faults for about this many simulated minutes.
    #[arg(long, default_value_t = 1.0, value_parser = parse_minutes)]
    minutes: f64,
    /// Search for bugs: each seed draws a few kinds of fault and of work. Faults are short, overlap, and strike at
    /// elections, snapshots and changes of members, and commits are delayed.
    #[arg(long)]
    dense: bool,
    /// Make the clients and probes pause this many times as long as on a sandbox. With 1, gaps are measured as finely
    /// as there, and a seed takes longer.
    #[arg(long, default_value_t = DEFAULT_PACE, value_parser = value_parser!(u32).range(1..=20))]
    pace: u32,
    /// The longest round trip between masters, and the longest sync, that a seed may draw. It also draws their
    /// bandwidth and the size of objects. With 0, all seeds have a fast network and fast disks.
    #[arg(long, value_name = "MILLISECONDS", default_value_t = DEFAULT_SLOWNESS, value_parser = value_parser!(u64).range(..=10_000))]
    slowness: u64,
    /// The number of masters [default: 5 for every fifth seed, otherwise 3].
    #[arg(long, value_parser = value_parser!(u8).range(1..=9))]
    masters: Option<u8>,
    /// Run each component in a process of its own [default: for every fourth seed].
    #[arg(long, num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    separate_processes: Option<bool>,
    /// An additional flag for a component, for example store=--election-timeout=500. Can be repeated.
    #[arg(long = "flag", value_name = "COMPONENT=FLAG", value_parser = component::parse_flag)]
    flags: Vec<(String, String)>,
    /// Inject only these faults of the seed's plan, which count from 1.
    #[arg(long, value_name = "N,…", value_delimiter = ',', requires = "seed", conflicts_with = "seeds")]
    only: Vec<usize>,
    /// Do not shrink the seeds that fail.
    #[arg(long)]
    no_shrink: bool,
    /// The components' log levels in a replay, such as `info,controllers=debug`. They do not change the run.
    #[arg(long, value_name = "LEVELS", default_value = logs::DEFAULT_LEVELS)]
    log: tracing_subscriber::filter::Targets,
    /// The directory for a replay's history, logs and report [default: target/chaos/seed-N].
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Print nothing, and write no logs.
    #[arg(long, hide = true)]
    quiet: bool,
    /// The root directory of the repository.
    #[arg(long, env = "TRIREME_ROOT", default_value = ".", hide = true)]
    root: PathBuf,
}

/// The facts about a run that only a simulation has.
#[derive(Debug, Deserialize, Serialize)]
struct Trace {
    /// The hash of all packets and their times.
    hash: u64,
    /// The simulated time, without the days that were skipped.
    seconds: f64,
    /// How often each rare path was reached.
    paths: BTreeMap<String, u64>,
}

impl Options {
    /// Runs the seeds, and returns whether all passed.
    pub fn execute(self) -> Result<bool> {
        match (self.seed, self.seeds) {
            (Some(seed), None) => self.replay(seed),
            (first, count) => search::run(&self, first.unwrap_or(0), count.unwrap_or(10)),
        }
    }

    fn plan(&self, seed: u64) -> Result<Plan> {
        let separating_option =
            self.separate_processes.unwrap_or(seed % 4 == 3).then_some("--separate-processes");
        let selection = Selection { names: &self.scenarios, stage: Stage::Simulator, separating_option };
        let draw = if self.dense { Plan::dense } else { Plan::new };
        let mut plan = draw(selection, seed, Duration::from_secs_f64(self.minutes * 60.0))?;
        if let Some(number) = self.only.iter().find(|number| !(1..=plan.steps()).contains(number)) {
            return Err(Error::Invalid(format!(
                "--only {number}: the plan has the faults 1 to {}",
                plan.steps()
            )));
        }
        if !self.only.is_empty() {
            plan.retain(&self.only);
        }
        Ok(plan)
    }

    fn conditions(&self, seed: u64) -> Conditions {
        let extremes =
            Extremes { round_trip_millis: self.slowness, sync_millis: self.slowness, megabits: MIN_MEGABITS };
        if self.slowness == 0 { Conditions::default() } else { Conditions::draw(seed, extremes) }
    }

    /// The hosts of a plan, whose files lie in `folder`.
    fn layout(&self, plan: &Plan, folder: &Path) -> Result<Layout> {
        let masters = self.masters.unwrap_or(if plan.seed % 5 == 4 { 5 } else { 3 });
        let drawn = DENSE_FLAGS.iter().filter(|(.., is_drawn)| self.dense && is_drawn(plan.seed));
        let drawn = drawn.map(|&(component, flag, _)| (component.into(), flag.into()));
        let spec = Spec {
            one_process: plan.separation.is_none(),
            flags: drawn.chain(self.flags.clone()).collect(),
            chaos: Some(ChaosConfig::default()),
            ..Spec::new(masters, WORKERS, 0, PathBuf::new())
        };
        Layout::new(folder, "simulated", spec)
    }

    /// Checks the scenarios and the components' flags.
    fn check(&self, seed: u64) -> Result<()> {
        let layout = self.layout(&self.plan(seed)?, Path::new("/absent"))?;
        let master = &layout.hosts()[1];
        let processes = component::processes(master, CONTROL_PLANE);
        processes.into_iter().try_for_each(|process| cluster::components(&layout, master, process).map(drop))
    }

    /// The arguments of `chaos/run` that replay a seed.
    fn arguments(&self, seed: u64) -> Vec<String> {
        let only: Vec<String> = self.only.iter().map(ToString::to_string).collect();
        let options = [
            Some(format!("--seed={seed}")),
            self.dense.then(|| "--dense".into()),
            (self.minutes != 1.0).then(|| format!("--minutes={}", self.minutes)),
            (self.pace != DEFAULT_PACE).then(|| format!("--pace={}", self.pace)),
            (self.slowness != DEFAULT_SLOWNESS).then(|| format!("--slowness={}", self.slowness)),
            self.masters.map(|count| format!("--masters={count}")),
            self.separate_processes.map(|value| format!("--separate-processes={value}")),
            (!only.is_empty()).then(|| format!("--only={}", only.join(","))),
        ];
        let flags = self.flags.iter().map(|(component, flag)| format!("--flag={component}={flag}"));
        let words = ["simulate".to_owned()].into_iter().chain(self.scenarios.iter().cloned());
        words.chain(options.into_iter().flatten()).chain(flags).collect()
    }

    fn command(&self, seed: u64) -> String {
        format!("chaos/run {}", self.arguments(seed).join(" "))
    }

    /// Runs one seed in this process, and writes its report.
    fn replay(self, seed: u64) -> Result<bool> {
        let plan = self.plan(seed)?;
        let out = self.out.clone().unwrap_or_else(|| self.root.join(format!("target/chaos/seed-{seed}")));
        fs::create_dir_all(&out).map_err(Error::file("create", &out))?;
        let (history, files) = (out.join(HISTORIES[0]), scratch_folder()?);
        let layout = self.layout(&plan, files.path())?;
        logs::start((!self.quiet).then_some(&history.with_extension("log")), self.log.clone())?;
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        let setup =
            Setup { system: "Simulated Trireme".into(), command: self.command(seed), ..Setup::default() };
        let conditions = self.conditions(seed);
        if !self.quiet {
            host_base::print(&format!("Conditions: {conditions}\n"))?;
        }
        let settings = Settings {
            await_failover: false,
            await_fencing: false,
            patience: conditions.allow(PATIENCE),
            conditions,
            pace: self.pace,
            is_quiet: self.quiet,
        };
        let trace =
            simulation::run(seed, async move || simulate(layout, &plan, setup, settings, &history).await)?;
        let (path, text) =
            (out.join(TRACE_FILE), serde_json::to_string(&trace).expect("a trace is plain data"));
        fs::write(&path, text).map_err(Error::file("write", &path))?;
        if self.quiet {
            return Ok(Report::write(&out)?.passed());
        }
        host_base::print(&format!("Trace {:016x}; logs: {}/history.log\n", trace.hash, out.display()))?;
        Report::print(&out)
    }
}

/// A temporary folder, in memory if possible, so that the hosts' small files are synced at no cost.
fn scratch_folder() -> Result<tempfile::TempDir> {
    let folder = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
    folder.map_err(Error::file("create", "a temporary folder"))
}

/// The main task of a simulation.
async fn simulate(
    layout: Layout,
    plan: &Plan,
    setup: Setup,
    settings: Settings,
    history: &Path,
) -> Result<Trace> {
    let recorder = Arc::new(Recorder::create(history)?);
    let cluster = Rc::new(Cluster::new(layout, recorder.clone(), settings).await?);
    let script = &cluster.script;
    let course = async {
        script.deploy(Path::new("/volumes")).await?;
        script.begin(plan, setup).await?;
        cluster.set_dense(plan.max_clock_error());
        let last_fault = script.inject_all(&*cluster, plan).await;
        cluster.set_dense(None);
        for (goal, _) in Goal::ALL {
            // The history has the result.
            let _ = script.reach(&*cluster, goal, last_fault).await;
        }
        script.end().await;
        let (objects, path) =
            (goals::objects(&script.workloads.client).await, history.with_file_name("objects.json"));
        let objects: Vec<_> = objects.into_iter().flatten().map(|(_, object)| object).collect();
        fs::write(&path, format!("{:#}\n", serde_json::json!(objects)))
            .map_err(Error::file("write", &path))?;
        Ok::<_, Error>(())
    };
    let done = tokio::select! {
        done = course => done,
        () = cluster.supervise() => Ok(()),
        () = cluster.observe_store_leader() => Ok(()),
    };
    for simulation::Panic { at, host, text } in simulation::take_panics() {
        recorder.record(Panic { at: at.as_micros() as u64, log: host, text });
    }
    done.and(recorder.close())?;
    Ok(Trace {
        hash: simulation::trace(),
        paths: paths::counts(),
        seconds: (simulation::elapsed() - cluster.skipped.get()).as_secs_f64(),
    })
}
