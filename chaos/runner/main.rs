//! The command line of `chaos/run`.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use chaos::plan::{EVERYTHING, FAULT_KINDS, FaultKind, Plan, Selection, Stage};
use chaos::report::Report;
use chaos::runner::{Run, SANDBOX};
use chaos::simulator;
use chaos::store::limits;
use chaos::{Error, Result};
use clap::{Args, Parser, Subcommand, value_parser};
use sandbox::{component, error_chain};

/// Inject faults into a cluster on this machine while workloads run, and check that the cluster keeps its
/// guarantees.
///
/// The exit code is 0 if all guarantees hold, 1 if one is violated, 2 if an error prevented the run, and 130
/// after Ctrl-C.
#[derive(Parser)]
#[command(name = "chaos/run", bin_name = "chaos/run", args_conflicts_with_subcommands = true)]
struct Arguments {
    #[command(subcommand)]
    action: Option<Action>,
    #[command(flatten)]
    options: Options,
}

#[derive(Subcommand)]
enum Action {
    /// List the scenarios and their faults.
    List,
    /// Run the control plane in a simulator, where a seed replays exactly. It needs neither root nor containers.
    Simulate(Box<simulator::Options>),
    /// Slow the network and the disks of the store step by step until it fails, and do the same to etcd.
    Limits(limits::Options),
    /// Check the recorded results of an earlier run again, and rewrite its report.
    Report {
        /// The output directory of the earlier run (see --out).
        dir: PathBuf,
    },
}

#[derive(Args)]
struct Options {
    /// The faults to inject: names of scenarios (groups of faults) or of single faults, as `chaos/run list`
    /// shows them.
    #[arg(value_name = "SCENARIO", default_value = "masters")]
    scenarios: Vec<String>,
    /// The seed for choosing faults. With the same seed and options, a run injects the same sequence of
    /// faults [default: random].
    #[arg(long)]
    seed: Option<u64>,
    /// Keep injecting faults for about this many minutes. At least one fault is always injected.
    #[arg(long, default_value_t = 2.0, value_parser = chaos::plan::parse_minutes)]
    minutes: f64,
    /// The number of masters.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u8).range(1..=9))]
    masters: u8,
    /// The number of workers. With 0, the masters run the pods.
    #[arg(long, default_value_t = 2, value_parser = value_parser!(u8).range(0..=99))]
    workers: u8,
    /// The round trip between two masters. Other hosts and the clients are half as far from each.
    #[arg(long, value_name = "MILLISECONDS", default_value_t = 0, value_parser = value_parser!(u64).range(..=2000))]
    distance: u64,
    #[command(flatten)]
    network: sandbox::PodNetwork,
    /// The trireme binary to test [default: the release build].
    #[arg(long, value_name = "FILE", env = "TRIREME_BIN")]
    trireme: Option<PathBuf>,
    /// For comparison, also inject the same faults into upstream Kubernetes. DIR must contain the programs
    /// etcd, kube-apiserver, kube-scheduler and kube-controller-manager.
    #[arg(long, value_name = "DIR")]
    upstream: Option<PathBuf>,
    /// An additional flag for a component, for example kubelet=--self-fence-after=20s. Can be repeated.
    #[arg(long = "flag", value_name = "COMPONENT=FLAG", value_parser = component::parse_flag)]
    flags: Vec<(String, String)>,
    /// Run each component in a process of its own [default: one process per host, as on real hosts, unless
    /// --upstream is given, or the scenario `components` or one of its faults].
    #[arg(long)]
    separate_processes: bool,
    /// Make each loss of one master last until the other masters have started a pod of a new Deployment. With
    /// self-fencing, also make each loss of one node last until the StatefulSet runs on other nodes. The run fails
    /// otherwise. It has no effect on overlapping faults, or if too few hosts remain.
    #[arg(long)]
    await_failover: bool,
    /// Make the clients and probes pause this many times as long. Use it if they leave the machine no idle time,
    /// because the gaps then measure its queues.
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u32).range(1..=20))]
    pace: u32,
    /// How long to wait for each stage of the cluster's recovery from faults before giving up.
    #[arg(long = "patience", value_name = "SECONDS", default_value_t = 120)]
    recovery_timeout: u32,
    /// The directory for the recorded results, the logs and the report [default: a new directory in
    /// target/chaos].
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// The name of the run's sandbox. Runs with different names can share a machine.
    #[arg(long, default_value = SANDBOX)]
    name: String,
    /// The root directory of the repository.
    #[arg(long, env = "TRIREME_ROOT", default_value = ".", hide = true)]
    root: PathBuf,
}

/// The simulator allocates as much as the whole control plane does.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let Arguments { action, options } = Arguments::parse();
    let done = match action {
        Some(Action::List) => host_base::print(&list()).map(|()| true).map_err(Error::from),
        Some(Action::Simulate(options)) => options.execute(),
        Some(Action::Limits(options)) => options.execute(),
        Some(Action::Report { dir }) => Report::print(&dir),
        None => options.into_run().and_then(|run| run.execute().and_then(|()| Report::print(&run.out))),
    };
    match done {
        Ok(passed) => ExitCode::from(u8::from(!passed)),
        Err(error) => {
            eprintln!("error: {}", error_chain(&error));
            ExitCode::from(if matches!(error, Error::Interrupted) { 130 } else { 2 })
        }
    }
}

fn list() -> String {
    let scenarios = FAULT_KINDS.chunk_by(|a, b| a.scenario == b.scenario).map(|kinds| {
        let note = |kind: &FaultKind| match kind.only_in() {
            Some(Stage::Simulator) => " (only simulated)",
            Some(Stage::Sandbox) => " (not simulated)",
            None => "",
        };
        let faults: String =
            kinds.iter().map(|kind| format!("  {:<26}{}{}\n", kind.name, kind.about, note(kind))).collect();
        format!("{}\n{faults}", kinds[0].scenario)
    });
    scenarios.chain([format!("{EVERYTHING}\n  all of these, up to three at a time\n")]).collect()
}

fn find(path: PathBuf) -> Result<PathBuf> {
    path.canonicalize().map_err(|source| Error::File { action: "find", path, source })
}

impl Options {
    fn into_run(self) -> Result<Run> {
        let seed = self.seed.unwrap_or_else(|| rand::random_range(0..1_000_000));
        let (command, root) = (self.command(seed), find(self.root)?);
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
        let beside_this = || std::env::current_exe().unwrap_or_default().with_file_name("trireme");
        let options =
            [(self.separate_processes, "--separate-processes"), (self.upstream.is_some(), "--upstream")];
        let separating_option = options.into_iter().find_map(|(is_given, name)| is_given.then_some(name));
        let selection = Selection { names: &self.scenarios, stage: Stage::Sandbox, separating_option };
        Ok(Run {
            plan: Plan::new(selection, seed, Duration::from_secs_f64(self.minutes * 60.0))?,
            out: self.out.unwrap_or_else(|| root.join(format!("target/chaos/{now}"))),
            trireme: find(self.trireme.unwrap_or_else(beside_this))?,
            upstream: self.upstream.map(find).transpose()?,
            masters: self.masters,
            workers: self.workers,
            distance: Duration::from_millis(self.distance),
            network: self.network,
            flags: self.flags,
            name: self.name,
            await_failover: self.await_failover,
            pace: self.pace,
            recovery_timeout: Duration::from_secs(self.recovery_timeout.into()),
            command,
            root,
        })
    }

    /// The command that repeats the run.
    fn command(&self, seed: u64) -> String {
        let Self { minutes, masters, workers, .. } = self;
        let flags = self.flags.iter().map(|(component, flag)| format!(" --flag {component}={flag}"));
        let switches = [
            self.upstream.is_some().then_some(" --upstream DIR"),
            self.separate_processes.then_some(" --separate-processes"),
            self.await_failover.then_some(" --await-failover"),
        ];
        let more: String = flags
            .chain((self.distance > 0).then(|| format!(" --distance {}", self.distance)))
            .chain((self.pace > 1).then(|| format!(" --pace {}", self.pace)))
            .chain([self.network.flags()])
            .chain(switches.into_iter().flatten().map(String::from))
            .collect();
        let scenarios = self.scenarios.join(" ");
        format!(
            "chaos/run {scenarios} --seed {seed} --minutes {minutes} --masters {masters} --workers {workers}{more}"
        )
    }
}
