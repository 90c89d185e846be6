//! A chaos run from start to end: create a sandbox, start the workloads, inject the plan's faults, wait for recovery,
//! and remove the sandbox.
//!
//! Invariants: the sandbox is removed also when the run fails or is interrupted.

mod containers;
mod rounds;
mod supervisor;
pub(crate) mod testbed;

use std::fs::{self, File};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use sandbox::{CONTROL_PLANE, ChaosConfig, Options, Sandbox, Spec, Steps, Upstream, interrupt, power};
use tokio_util::sync::CancellationToken;

use crate::history::{Check, Goal, LeaderRole, Panic, Record, Recorder, Setup};
use crate::plan::layout::{Constraints, ProcessLayout};
use crate::plan::{Plan, ROUND_PAUSE};
use crate::report::HISTORIES;
use crate::workloads::{Group, Workloads};
use crate::{Error, Result};
use supervisor::Supervisor;
use testbed::Testbed;

/// The name of the run's sandbox.
const SANDBOX: &str = "chaos";
/// How often the supervisor runs and processes are polled.
const SUPERVISOR_INTERVAL: Duration = Duration::from_millis(200);

/// The settings of a chaos run.
pub struct Run {
    /// The root directory of the repository.
    pub root: PathBuf,
    /// The directory for histories, logs and the report.
    pub out: PathBuf,
    /// The faults.
    pub plan: Plan,
    /// The command that repeats the run.
    pub command: String,
    /// The number of masters.
    pub masters: u8,
    /// The number of workers. With 0, the masters run the pods.
    pub workers: u8,
    /// The binary under test.
    pub trireme: PathBuf,
    /// The directory of upstream's programs, to run the plan on those too.
    pub upstream: Option<PathBuf>,
    /// Additional flags: the component's name and the flag.
    pub flags: Vec<(String, String)>,
    /// Whether each component gets a process of its own, even if the plan does not need that.
    pub separate_processes: bool,
    /// Whether the loss of one master lasts until the other masters have started a new pod.
    pub await_failover: bool,
    /// How long the cluster may take for each step of its recovery.
    pub recovery_timeout: Duration,
}

/// A control plane that a plan runs on.
struct System {
    name: &'static str,
    upstream: Option<Upstream>,
    upstream_timers: bool,
}

impl Run {
    /// Runs the plan on Trireme and, if requested, on upstream Kubernetes. Writes one history file per run.
    pub fn execute(&self) -> Result<()> {
        self.check_program()?;
        let upstream =
            self.upstream.as_ref().map(|folder| Upstream::find(folder, &CONTROL_PLANE)).transpose()?;
        let _lock = lock(&self.root)?;
        interrupt::catch_signals()?;
        fs::create_dir_all(&self.out).map_err(Error::file("create", &self.out))?;
        HISTORIES.iter().try_for_each(|file| power::remove(&self.out.join(file)))?;
        let systems = [
            System { name: "Trireme", upstream: None, upstream_timers: false },
            System { name: "Kubernetes", upstream: upstream.clone(), upstream_timers: true },
            System { name: "Kubernetes, our timers", upstream, upstream_timers: false },
        ];
        let layout = self.process_layout()?;
        let count = if self.upstream.is_some() { systems.len() } else { 1 };
        for (system, file) in systems.into_iter().zip(HISTORIES).take(count) {
            // Remove any sandbox that a killed run has left behind.
            Sandbox::down(&self.root, SANDBOX)?;
            let done = self.run_on(system, &layout, &self.out.join(file));
            let removed = Steps::printed().step("sandbox removed", |_| Sandbox::down(&self.root, SANDBOX));
            removed.and(interrupt::check()).and(done)?;
        }
        Ok(())
    }

    fn check_program(&self) -> Result<()> {
        let missing =
            || Error::Invalid(format!("{} does not exist: see chaos/README.md", self.trireme.display()));
        self.trireme.is_file().then_some(()).ok_or_else(missing)
    }

    fn process_layout(&self) -> Result<ProcessLayout> {
        // This only parses flags.
        let check = sandbox::output(&self.trireme.to_string_lossy(), &["all", "--check", "kube-scheduler"])?;
        let (forced, upstream) = (self.separate_processes, self.upstream.is_some());
        Ok(ProcessLayout::choose(&self.plan, Constraints { forced, upstream, old_binary: !check.success }))
    }

    fn run_on(&self, system: System, layout: &ProcessLayout, file: &Path) -> Result<()> {
        let System { name: system, upstream, upstream_timers } = system;
        let (steps, is_upstream) = (Steps::printed(), upstream.is_some());
        host::print(&format!(
            "{system}: {} faults from seed {}, {layout}\n",
            self.plan.steps(),
            self.plan.seed
        ))?;
        let spec = Spec {
            one_process: *layout == ProcessLayout::PerHost,
            master_nodes: self.workers == 0,
            upstream,
            flags: self.flags.clone(),
            chaos: Some(ChaosConfig { upstream_timers }),
            ..Spec::new(self.masters, self.workers, free_port()?, self.trireme.clone())
        };
        let logs = file.with_extension("logs");
        let options = Options { spec, demo: false };
        let sandbox = steps.step("cluster", |_| Sandbox::up(&self.root, SANDBOX, &options, &Steps::quiet()));
        let sandbox = sandbox.inspect_err(|_| {
            let _ = Sandbox::open(&self.root, SANDBOX).and_then(|sandbox| save_logs(&sandbox, &logs));
        })?;
        let (sandbox, recorder) = (Arc::new(sandbox), Arc::new(Recorder::create(file)?));
        let testbed = Testbed {
            workloads: Workloads::deploy(&sandbox, recorder.clone())?,
            supervisor: Supervisor::new(sandbox.clone(), recorder.clone()),
            sandbox,
            recorder,
            await_failover: self.await_failover,
            recovery_timeout: self.recovery_timeout,
        };
        let done = steps.step("applications", |_| testbed.wait_for_applications()).and_then(|()| {
            testbed.recorder.restart_clock();
            testbed.recorder.record(Record::Setup(Setup {
                system: system.into(),
                upstream: is_upstream,
                one_process: testbed.sandbox.spec().one_process,
                version: testbed.workloads.anchor()?,
                command: self.command.clone(),
                seed: self.plan.seed,
                planned: self.plan.steps(),
                hosts: testbed.sandbox.hosts().into_iter().map(|host| host.name).collect(),
            }));
            self.run_plan(&testbed, &steps);
            Ok(())
        });
        let at = testbed.recorder.now();
        for (log, text) in save_logs(&testbed.sandbox, &logs)? {
            panics(&text).for_each(|text| testbed.recorder.record(Panic { at, log: log.clone(), text }));
        }
        done.and(testbed.recorder.close())
    }

    fn run_plan(&self, testbed: &Testbed, steps: &Steps) {
        let ended = CancellationToken::new();
        let repeat = |action: &mut dyn FnMut()| {
            while !ended.is_cancelled() {
                action();
                std::thread::sleep(SUPERVISOR_INTERVAL);
            }
        };
        testbed.workloads.start();
        std::thread::scope(|scope| {
            let _end = ended.clone().drop_guard();
            scope.spawn(|| repeat(&mut || testbed.supervisor.restart_exited()));
            scope.spawn(|| {
                repeat(&mut || {
                    testbed.workloads.observe_leader(LeaderRole::Store, testbed.sandbox.store_leader())
                })
            });
            scope.spawn(|| repeat(&mut containers::sampler(&testbed.sandbox, &testbed.recorder)));
            rounds::inject_all(testbed, &self.plan);
            recover(testbed, steps);
        });
        // Requests that are still open may be writes, which the history must contain.
        for group in [Group::Clients, Group::Observers] {
            testbed.workloads.stop(group);
            let _ = testbed.wait("the end of the clients", || Ok(testbed.workloads.has_ended(group)));
        }
    }
}

/// Waits for each goal in turn, and records the results.
fn recover(testbed: &Testbed, steps: &Steps) {
    let (workloads, start) = (&testbed.workloads, Instant::now());
    workloads.stop(Group::Apps);
    for (goal, text) in Goal::ALL.into_iter().take_while(|_| !interrupt::is_set()) {
        if goal == Goal::ApiServersAgree {
            // Keep the clients running until the end of the period in which outages caused by the last fault
            // are measured.
            testbed.sleep((2 * ROUND_PAUSE).saturating_sub(start.elapsed()));
            workloads.stop(Group::Clients);
        }
        let check = || match goal {
            Goal::DesiredState => Ok(workloads.desired_state()),
            Goal::WorkFinishes => Ok(workloads.has_ended(Group::Apps)),
            Goal::ApiServersAgree => {
                Ok(workloads.has_ended(Group::Clients).and_then(|()| workloads.api_servers_agree()))
            }
            Goal::WatchesCatchUp => Ok(workloads.watches_catch_up()),
            Goal::StoresAgree => Ok(testbed.sandbox.store_hash()?.map(drop)),
            Goal::WritesEnd => Ok(workloads.writes_end()),
        };
        let missing = steps.step(text, |_| testbed.poll(check)).err();
        testbed.recorder.record(Check { at: testbed.recorder.now(), goal, missing });
    }
}

fn lock(root: &Path) -> Result<File> {
    let folder = root.join(".sandbox");
    let path = folder.join("chaos.lock");
    let file = fs::create_dir_all(folder)
        .and_then(|()| File::create(&path))
        .map_err(Error::file("create", &path))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(_) => {
            Err(Error::Invalid(format!("another chaos run holds {}: wait for its end", path.display())))
        }
    }
}

fn free_port() -> Result<u16> {
    let address = TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr());
    Ok(address.map_err(Error::file("bind", "127.0.0.1:0"))?.port())
}

/// Copies the components' logs, and returns their names and texts.
fn save_logs(sandbox: &Sandbox, folder: &Path) -> Result<Vec<(String, String)>> {
    power::remove(folder)?;
    fs::create_dir_all(folder).map_err(Error::file("create", folder))?;
    let save = |status: sandbox::Status| {
        let name = format!("{}-{}.log", status.host, status.component);
        let source = sandbox.host(&status.host)?.path(&format!("{}.log", status.component));
        let bytes = fs::read(source).unwrap_or_default();
        fs::write(folder.join(&name), &bytes).map_err(Error::file("write", folder.join(&name)))?;
        Ok((name, String::from_utf8_lossy(&bytes).into_owned()))
    };
    sandbox.status().into_iter().map(save).collect()
}

/// The panics of Rust and Go programs in a log, each with the line after it.
fn panics(log: &str) -> impl Iterator<Item = String> {
    let is_panic = |line: &str| line.contains(" panicked at ") || line.starts_with("panic: ");
    let lines = log.lines().zip(log.lines().skip(1).chain([""]));
    lines
        .filter(move |(line, _)| is_panic(line))
        .map(|(line, next)| format!("{line} {next}").trim().to_owned())
}

#[cfg(test)]
mod tests {
    #[test]
    fn panics_are_found_with_their_message() {
        let log = "INFO no panic here\nthread 'main' panicked at a.rs:1:1:\nboom\nINFO ok\npanic: nil map";
        let found: Vec<String> = super::panics(log).collect();
        assert_eq!(found, ["thread 'main' panicked at a.rs:1:1: boom", "panic: nil map"]);
    }
}
