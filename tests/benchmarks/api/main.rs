//! Measures clusters. `tests/bench api` and `node` compare three masters with Kubernetes' in a sandbox, `soak` looks
//! for what grows, and `scale` runs a large cluster of hollow nodes.
//!
//! One cluster runs at a time, and rounds alternate between them. CPU time and memory are sums over all components.
//! This program shares the machine with them, which caps the rates.

mod cluster;
mod hollow;
mod load;
mod node;
mod objects;
mod plane;
mod request;
mod round;
mod rows;
mod scale;
mod soak;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::{Parser, Subcommand, ValueEnum};
use tokio::signal::unix::{SignalKind, signal};
#[cfg(test)]
use unify as _; // Otherwise cargo calls it unused, because this package has no library.

use cluster::{Cluster, Programs};
use plane::ControlPlane;
use request::Result;
use round::Round;

/// Measure clusters. Run it in the repository's root.
#[derive(Parser)]
struct Arguments {
    /// Release build of trireme to measure.
    #[arg(long, env = "TRIREME_BIN")]
    binary: PathBuf,
    #[command(subcommand)]
    benchmark: Benchmark,
}

#[derive(Subcommand)]
enum Benchmark {
    /// Measure the latency, rates, CPU time and memory of the control plane.
    Api {
        /// Parts to run. Default: all.
        parts: Vec<rows::Part>,
        /// Duration of each timed load, in seconds.
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
        seconds: u32,
        #[command(flatten)]
        comparison: Comparison,
    },
    /// Measure masters that are nodes: when they idle, start pods, and route to a new pod.
    Node {
        /// Parts to run. Default: all.
        parts: Vec<node::Part>,
        /// Duration of the idle part, in seconds.
        #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u32).range(1..))]
        seconds: u32,
        #[command(flatten)]
        comparison: Comparison,
    },
    /// Create and delete applications and definitions, and fail unless memory, threads, files, rules and disk use level off.
    Soak {
        /// Duration, in minutes.
        #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u16).range(1..))]
        minutes: u16,
    },
    /// Fill a cluster of hollow nodes with 30 pods per node, then kill the store's leader.
    Scale {
        /// Number of nodes.
        #[arg(long, default_value_t = 5000, value_parser = clap::value_parser!(u16).range(10..))]
        nodes: u16,
        /// Folder for data and logs. It must be on a disk, not in memory.
        #[arg(long, default_value = "/var/tmp/trireme-bench")]
        folder: PathBuf,
    },
}

#[derive(clap::Args)]
struct Comparison {
    /// Folder with etcd and Kubernetes' programs, to measure them too.
    #[arg(long)]
    upstream: Option<PathBuf>,
    /// Another build of trireme to measure too.
    #[arg(long)]
    former: Option<PathBuf>,
    /// Number of measurements per cluster.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    rounds: u8,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    match Box::pin(run(Arguments::parse())).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {}", sandbox::error_chain(&*error));
            ExitCode::FAILURE
        }
    }
}

async fn run(Arguments { binary, benchmark }: Arguments) -> Result<()> {
    let ours = Programs { trireme: binary.clone(), relay: binary.clone(), upstream: None };
    match benchmark {
        Benchmark::Api { parts, seconds, comparison } => {
            let work = async |round: &mut Round| Box::pin(rows::run(round, &chosen(&parts))).await;
            in_sandbox(comparison.run(ours, false, seconds, work)).await
        }
        Benchmark::Node { parts, seconds, comparison } => {
            let work = async |round: &mut Round| Box::pin(node::run(round, &chosen(&parts))).await;
            in_sandbox(comparison.run(ours, true, seconds, work)).await
        }
        Benchmark::Soak { minutes } => {
            in_sandbox(run_soak(ours, Duration::from_secs(60) * minutes.into())).await
        }
        Benchmark::Scale { nodes, folder } => {
            run_scale(&binary, &folder.join(std::process::id().to_string()), nodes.into()).await
        }
    }
}

/// The given parts in their usual order, or all of them.
fn chosen<P: ValueEnum + PartialEq>(parts: &[P]) -> Vec<P> {
    P::value_variants().iter().filter(|part| parts.is_empty() || parts.contains(part)).cloned().collect()
}

/// Runs `work` until it ends or a signal arrives.
async fn until_signal(work: impl Future<Output = Result<()>>) -> Result<()> {
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    tokio::select! {
        done = Box::pin(work) => done,
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
    }
}

/// Runs work on the sandbox, which stays after an error.
async fn in_sandbox(work: impl Future<Output = Result<()>>) -> Result<()> {
    let name = cluster::NAME;
    let hint = |_: &_| {
        eprintln!("The logs are in .sandbox/{name}. Remove the cluster with: deploy/down --name {name}")
    };
    until_signal(work).await.inspect_err(hint)?;
    cluster::remove()
}

async fn run_soak(ours: Programs, length: Duration) -> Result<()> {
    cluster::remove()?;
    let cluster = Cluster::start(&ours, true).await?;
    tokio::task::spawn_blocking(move || soak::run(&cluster, length)).await?
}

/// After an error, the logs stay.
async fn run_scale(binary: &Path, folder: &Path, nodes: usize) -> Result<()> {
    until_signal(async { scale::run(ControlPlane::start(binary, folder).await?, nodes).await }).await?;
    Ok(std::fs::remove_dir_all(folder)?)
}

impl Comparison {
    /// Measures `work` on a new cluster of each kind in turn, and prints the table.
    async fn run(
        self,
        ours: Programs,
        has_nodes: bool,
        seconds: u32,
        work: impl AsyncFn(&mut Round) -> Result<()>,
    ) -> Result<()> {
        let kinds = [
            ("Kubernetes", self.upstream.map(|folder| Programs { upstream: Some(folder), ..ours.clone() })),
            ("Former", self.former.map(|trireme| Programs { trireme, ..ours.clone() })),
            ("Trireme", Some(ours)),
        ];
        let mut kinds: Vec<_> =
            kinds.into_iter().filter_map(|(name, programs)| Some((name, programs?, Vec::new()))).collect();
        for number in 1..=self.rounds {
            for (name, programs, rounds) in &mut kinds {
                eprintln!("round {number}: {name}");
                cluster::remove()?;
                let begun = Instant::now();
                let cluster = Cluster::start(programs, has_nodes).await?;
                let mut round = Round { cluster, seconds, figures: Vec::new() };
                round.record("Start of a new cluster", "s", begun.elapsed().as_secs_f64());
                work(&mut round).await?;
                rounds.push(round.figures);
            }
        }
        round::print(&Vec::from_iter(kinds.into_iter().map(|(name, _, rounds)| (name, rounds))));
        Ok(())
    }
}
