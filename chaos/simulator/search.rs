//! Runs many seeds, each in a process of its own and one for each processor, and shrinks those that fail.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::table::{FaultGaps, Table};
use super::{Options, TRACE_FILE, Trace, scratch_folder};
use crate::plan::Plan;
use crate::{Error, Result};

/// The real time that a seed may take for each planned minute. One that takes longer is stuck in a loop.
const TIME_LIMIT: Duration = Duration::from_secs(900);

/// The part of `report.json` that a search reads.
#[derive(Default, Deserialize)]
struct Report {
    violations: Vec<Violation>,
    faults: Vec<FaultGaps>,
    healed_ms: Option<f64>,
}

#[derive(Deserialize)]
struct Violation {
    rule: String,
    message: String,
    evidence: Vec<String>,
}

/// The results of the seeds so far.
#[derive(Default)]
struct Totals {
    passed: u64,
    failed: Vec<u64>,
    simulated_seconds: f64,
    table: Table,
    /// The verified faults of the seeds that passed.
    faults: usize,
    paths: BTreeMap<String, u64>,
}

/// Runs `count` seeds from `first` on, and returns whether all passed.
pub(super) fn run(options: &Options, first: u64, count: u64) -> Result<bool> {
    options.check(first)?;
    let (seeds, totals) = (Mutex::new(first..first.saturating_add(count)), Mutex::new(Totals::default()));
    let take = || seeds.lock().next();
    let work = || std::iter::from_fn(take).try_for_each(|seed| run_and_shrink(options, seed, &totals));
    std::thread::scope(|scope| {
        let processors = std::thread::available_parallelism().map_or(1, usize::from);
        let workers: Vec<_> = (0..processors).map(|_| scope.spawn(work)).collect();
        workers.into_iter().try_for_each(|worker| worker.join().expect("a panic of a worker is passed on"))
    })?;
    let Totals { passed, mut failed, simulated_seconds, table, faults, paths } = totals.into_inner();
    let paths: String = paths.iter().map(|(path, count)| format!("{count:>8}  {path}\n")).collect();
    failed.sort_unstable();
    let speed = children_cpu_seconds().map_or(0.0, |cpu| simulated_seconds / cpu);
    let verdict = if failed.is_empty() { "PASS".into() } else { format!("FAIL (seeds {failed:?})") };
    host_base::print(&format!(
        "\n{table}\n REACHED  RARE PATH\n{paths}\n{verdict}: {passed} of {count} seeds broke no rule with {faults} faults, in \
         {simulated_seconds:.0} simulated seconds, {speed:.1} for each CPU second\n"
    ))?;
    Ok(failed.is_empty())
}

fn children_cpu_seconds() -> Option<f64> {
    let stat = procfs::process::Process::myself().ok()?.stat().ok()?;
    Some((stat.cutime + stat.cstime) as f64 / procfs::ticks_per_second() as f64)
}

fn run_and_shrink(options: &Options, seed: u64, totals: &Mutex<Totals>) -> Result<()> {
    let (report, seconds) = run_seed(options, seed, totals)?;
    totals.lock().table.add(&report.faults, report.healed_ms);
    let conditions = options.conditions(seed);
    let faults =
        |options: &Options| options.plan(seed).map(|plan| format!("{} ({conditions})", describe(&plan)));
    let Some(Violation { rule, message, evidence }) = report.violations.first() else {
        totals.lock().passed += 1;
        totals.lock().faults += report.faults.iter().filter(|fault| fault.verified).count();
        return Ok(host_base::print(&format!(
            "seed {seed}: passed {seconds:.0} s of {}\n",
            faults(options)?
        ))?);
    };
    totals.lock().failed.push(seed);
    let shrunk = if options.no_shrink { options.clone() } else { shrink(options, seed, rule, totals)? };
    let evidence: String = evidence.iter().map(|line| format!("    {line}\n")).collect();
    let (faults, command) = (faults(&shrunk)?, shrunk.command(seed));
    Ok(host_base::print(&format!(
        "seed {seed}: FAILED {rule}: {message}\n{evidence}  faults: {faults}\n  replay: {command}\n"
    ))?)
}

/// A plan's faults in order, or the kinds of fault and of work that it has drawn.
fn describe(plan: &Plan) -> String {
    let mut names = Vec::from_iter(plan.names());
    let Some(workloads) = &plan.workloads else { return names.join(" ") };
    names.sort_unstable();
    names.dedup();
    format!("{}, under {}", names.join(" "), workloads.join(", "))
}

/// Leaves out one fault after another, the last one first, as long as the rule is still broken.
fn shrink(options: &Options, seed: u64, rule: &str, totals: &Mutex<Totals>) -> Result<Options> {
    let mut shrunk = Options { only: (1..=options.plan(seed)?.steps()).collect(), ..options.clone() };
    for index in (0..shrunk.only.len()).rev() {
        let mut fewer = shrunk.clone();
        fewer.only.remove(index);
        if !fewer.only.is_empty()
            && run_seed(&fewer, seed, totals)?.0.violations.iter().any(|it| it.rule == rule)
        {
            shrunk = fewer;
        }
    }
    Ok(shrunk)
}

/// Runs a seed in a new process. Returns its report and its simulated seconds. A seed that ends without a report
/// breaks the rule `completes`.
fn run_seed(options: &Options, seed: u64, totals: &Mutex<Totals>) -> Result<(Report, f64)> {
    let (out, program) =
        (scratch_folder()?, std::env::current_exe().map_err(Error::file("find", "this program"))?);
    let errors = out.path().join("errors");
    let mut command = Command::new(&program);
    command.args(options.arguments(seed)).arg("--quiet").arg("--out").arg(out.path()).stdin(Stdio::null());
    command.stderr(fs::File::create(&errors).map_err(Error::file("create", &errors))?);
    let ending = wait(&mut command, TIME_LIMIT.mul_f64(options.minutes.max(1.0)))
        .map_err(Error::file("run", &program))?;
    let (Some(report), Some(Trace { seconds, paths, .. })) =
        (read(out.path(), "report.json"), read(out.path(), TRACE_FILE))
    else {
        let evidence =
            fs::read_to_string(errors).unwrap_or_default().lines().take(5).map(String::from).collect();
        let violation =
            Violation { rule: "completes".into(), message: format!("the run {ending}"), evidence };
        return Ok((Report { violations: vec![violation], ..Report::default() }, 0.0));
    };
    let mut totals = totals.lock();
    totals.simulated_seconds += seconds;
    for (path, count) in paths {
        *totals.paths.entry(path).or_default() += count;
    }
    Ok((report, seconds))
}

/// Runs a command, and kills it at the limit. Returns how it ended.
fn wait(command: &mut Command, limit: Duration) -> std::io::Result<String> {
    let (mut child, start) = (command.spawn()?, Instant::now());
    while start.elapsed() < limit {
        if let Some(status) = child.try_wait()? {
            return Ok(format!("ended with {status}"));
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    child.kill().and_then(|()| child.wait())?;
    Ok(format!("did not end within {} s", limit.as_secs()))
}

fn read<T: DeserializeOwned>(folder: &Path, file: &str) -> Option<T> {
    serde_json::from_slice(&fs::read(folder.join(file)).ok()?).ok()
}
