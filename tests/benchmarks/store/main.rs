//! Compares the store's performance with etcd's: the same client and workloads, on three members each.
//!
//! `tests/bench [ROW…] [--rounds N] [--seconds N]` builds and runs it; `bench --list` prints the rows. It prints one
//! line `row=… round=… store=…` per measurement, with all figures and the load average, and then a table of medians,
//! ranges and goals. `tests/bench puts-1000 --rounds 1 --seconds 600` looks for spurious elections during ten minutes
//! of full load, and fills 5 GB on each member's disk.
//!
//! Invariants:
//! - Every measurement starts with new members and an empty folder on a disk. Rounds alternate between the stores.
//! - Both stores get the same flags, so both sync every write on a majority before they respond.
//! - A run with a failed request or too few operations counts as failed, whatever its figures.
//! - On SIGINT or SIGTERM, no member outlives the benchmark.

mod connect;
mod faults;
mod load;
mod memory;
mod op;
mod report;
mod rows;
mod sample;
mod watchers;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use chaos::store::members::{Kind, Members};
use clap::{Parser, ValueEnum};
use sandbox::error_chain;
use tokio::signal::unix::{SignalKind, signal};

use report::Report;
use rows::{ROWS, Row, Workload};
use sample::Sample;

/// The number of threads of the benchmark client, which shares the machine with the store members.
const THREADS: usize = 2;

/// The number of members in each store.
const MEMBERS: usize = 3;

/// The largest quota that etcd's documentation suggests, so that minutes of uncompacted writes fit.
const QUOTA: &str = "--quota-backend-bytes=8589934592";

type Failure = Box<dyn std::error::Error + Send + Sync>;
type Result<T> = std::result::Result<T, Failure>;

/// Compare the performance of Trireme's store and etcd.
#[derive(Parser)]
struct Arguments {
    /// Benchmarks to run (see --list). Default: all.
    rows: Vec<String>,
    /// Number of measurements per benchmark and store.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    /// Duration of each measurement after the warm-up, in seconds.
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Measure only this store.
    #[arg(long)]
    store: Option<Store>,
    /// Path of the trireme binary.
    #[arg(long, env = "TRIREME_BIN", default_value = "target/release/trireme")]
    trireme: PathBuf,
    /// Path of the etcd binary.
    #[arg(long, default_value = "/usr/bin/etcd")]
    etcd: PathBuf,
    /// Folder for the members' data. It must be on a disk, not in memory.
    #[arg(long, default_value = "/var/tmp/trireme-bench")]
    folder: PathBuf,
    /// List the benchmarks and exit.
    #[arg(long)]
    list: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Store {
    Trireme,
    Etcd,
}

impl Arguments {
    fn kinds(&self) -> Vec<Kind> {
        let ours = (self.store != Some(Store::Etcd)).then(|| Kind::Ours(self.trireme.clone()));
        let etcd = (self.store != Some(Store::Trireme)).then(|| Kind::Etcd(self.etcd.clone()));
        ours.into_iter().chain(etcd).collect()
    }

    fn rows(&self) -> Result<Vec<&'static Row>> {
        if self.rows.is_empty() {
            return Ok(ROWS.iter().collect());
        }
        let find = |name: &String| {
            let unknown = || format!("there is no row {name:?}: bench --list prints them");
            ROWS.iter().find(|row| row.name == name).ok_or_else(|| unknown().into())
        };
        self.rows.iter().map(find).collect()
    }
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if arguments.list {
        ROWS.iter().for_each(|row| println!("{:<10} {}", row.name, row.text));
        return ExitCode::SUCCESS;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(THREADS).enable_all().build();
    let work = async {
        tokio::select! {
            done = measure_all(&arguments) => done,
            // A signal drops the other branch, which kills the members.
            signalled = shutdown_signal() => Err(signalled.err().unwrap_or_else(|| "interrupted by a signal".into())),
        }
    };
    let done = runtime.map_err(Failure::from).and_then(|runtime| runtime.block_on(work));
    match done {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("bench: {}", error_chain(&*error));
            ExitCode::FAILURE
        }
    }
}

/// Waits for SIGTERM or SIGINT.
async fn shutdown_signal() -> Result<()> {
    let (mut term, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    tokio::select! {
        _ = term.recv() => {}
        _ = interrupt.recv() => {}
    }
    Ok(())
}

/// Runs the selected benchmark cases and prints the results. Returns whether every run was valid.
async fn measure_all(arguments: &Arguments) -> Result<bool> {
    let mut report = Report::default();
    for row in arguments.rows()? {
        for round in 1..=arguments.rounds {
            for kind in arguments.kinds() {
                let done = measure(row, &kind, arguments).await;
                report.add(row, round, &kind, done.map_err(|error| error_chain(&*error)));
            }
        }
    }
    print!("{}", report.table());
    Ok(report.is_valid())
}

/// Runs one measurement on new members. After a failure their folder is kept, because it holds their logs.
async fn measure(row: &Row, kind: &Kind, arguments: &Arguments) -> Result<Vec<Sample>> {
    let folder = arguments.folder.join(format!("{}-{}", std::process::id(), kind.name()));
    clear(&folder)?;
    let mut members = Members::start(kind.clone(), &folder, MEMBERS, &[QUOTA]).await?;
    let time = Duration::from_secs(arguments.seconds);
    let samples = match row.work {
        Workload::Load(load) => vec![load::measure(&members, load, time).await?],
        Workload::Watch(watch) => vec![watchers::measure(&members, watch, time).await?],
        Workload::Fault(fault) => faults::measure(&mut members, fault).await?,
        Workload::Memory(fill) => vec![memory::measure(&members, fill).await?],
    };
    drop(members);
    clear(&folder)?;
    Ok(samples)
}

fn clear(folder: &Path) -> Result<()> {
    match std::fs::remove_dir_all(folder) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(format!("cannot remove {}: {error}", folder.display()).into())
        }
        _ => Ok(()),
    }
}
