//! A chaos run from start to end: create a sandbox, start the workloads, inject the plan's faults, wait for recovery,
//! and remove the sandbox.
//!
//! Invariants: the sandbox is removed also when the run fails or is interrupted.

mod containers;
mod rounds;
pub(crate) mod stage;
mod supervisor;

use std::fs::{self, File};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

use crate::history::{Check, Goal, Office, Panic, Record, Recorder, Setup};
use crate::plan::{Plan, REST};
use crate::report::HISTORIES;
use crate::sandbox::{power, rig};
use crate::workloads::{Group, Work};
use crate::{Error, Options, Result, Rig, Sandbox, Spec, Steps, Upstream, interrupt};
use stage::Stage;
use supervisor::Supervisor;

/// The name of the run's sandbox.
const SANDBOX: &str = "chaos";
/// How often the supervisor runs and processes are polled.
const TICK: Duration = Duration::from_millis(200);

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
    /// How long the cluster may take for each step of its recovery.
    pub patience: Duration,
}

impl Run {
    /// Runs the plan on Trireme and, if requested, on upstream Kubernetes. Writes one history file per run.
    pub fn execute(&self) -> Result<()> {
        self.check_programs()?;
        let _lock = lock(&self.root)?;
        interrupt::catch_signals()?;
        fs::create_dir_all(&self.out).map_err(Error::file("create", &self.out))?;
        HISTORIES.iter().try_for_each(|file| power::remove(&self.out.join(file)))?;
        let upstream =
            |our_timers: bool| self.upstream.clone().map(|programs| Upstream { programs, our_timers });
        let systems =
            [("Trireme", None), ("Kubernetes", upstream(false)), ("Kubernetes, our timers", upstream(true))];
        let count = if self.upstream.is_some() { systems.len() } else { 1 };
        for ((system, upstream), file) in systems.into_iter().zip(HISTORIES).take(count) {
            // Remove any sandbox that a killed run has left behind.
            Sandbox::down(&self.root, SANDBOX)?;
            let done = self.on_system(system, upstream, &self.out.join(file));
            let removed = Steps::printed().step("sandbox removed", |_| Sandbox::down(&self.root, SANDBOX));
            removed.and(interrupt::check()).and(done)?;
        }
        Ok(())
    }

    fn check_programs(&self) -> Result<()> {
        let programs =
            self.upstream.iter().flat_map(|folder| rig::UPSTREAM.map(|(_, name)| folder.join(name)));
        match programs.chain([self.trireme.clone()]).find(|program| !program.is_file()) {
            Some(path) => {
                Err(Error::Invalid(format!("{} does not exist: see chaos/README.md", path.display())))
            }
            None => Ok(()),
        }
    }

    fn on_system(&self, system: &str, upstream: Option<Upstream>, file: &Path) -> Result<()> {
        let (steps, is_upstream) = (Steps::printed(), upstream.is_some());
        host::print(&format!("{system}: {} faults from seed {}\n", self.plan.steps(), self.plan.seed))?;
        let spec = Spec {
            master_nodes: self.workers == 0,
            rig: Some(Rig { upstream, flags: self.flags.clone() }),
            ..Spec::new(self.masters, self.workers, free_port()?, self.trireme.clone())
        };
        let logs = file.with_extension("logs");
        let options = Options { spec, demo: false };
        let sandbox = steps.step("cluster", |_| Sandbox::up(&self.root, SANDBOX, &options, &Steps::quiet()));
        let sandbox = sandbox.inspect_err(|_| {
            let _ = Sandbox::open(&self.root, SANDBOX).and_then(|sandbox| save_logs(&sandbox, &logs));
        })?;
        let (sandbox, recorder) = (Arc::new(sandbox), Arc::new(Recorder::create(file)?));
        let stage = Stage {
            work: Work::deploy(&sandbox, recorder.clone())?,
            supervisor: Supervisor::new(sandbox.clone(), recorder.clone()),
            sandbox,
            recorder,
            patience: self.patience,
        };
        let done = steps.step("applications", |_| stage.wait_for_applications()).and_then(|()| {
            stage.recorder.restart_clock();
            stage.recorder.record(Record::Setup(Setup {
                system: system.into(),
                upstream: is_upstream,
                version: stage.work.anchor()?,
                command: self.command.clone(),
                seed: self.plan.seed,
                planned: self.plan.steps(),
                hosts: stage.sandbox.hosts().into_iter().map(|host| host.name).collect(),
            }));
            self.perform(&stage, &steps);
            Ok(())
        });
        let at = stage.recorder.now();
        for (log, text) in save_logs(&stage.sandbox, &logs)? {
            panics(&text).for_each(|text| stage.recorder.record(Panic { at, log: log.clone(), text }));
        }
        done.and(stage.recorder.close())
    }

    fn perform(&self, stage: &Stage, steps: &Steps) {
        let ended = CancellationToken::new();
        let repeat = |action: &mut dyn FnMut()| {
            while !ended.is_cancelled() {
                action();
                std::thread::sleep(TICK);
            }
        };
        stage.work.start();
        std::thread::scope(|scope| {
            let _end = ended.clone().drop_guard();
            scope.spawn(|| repeat(&mut || stage.supervisor.restart_exited()));
            scope.spawn(|| {
                repeat(&mut || stage.work.observe_leader(Office::Store, stage.sandbox.store_leader()))
            });
            scope.spawn(|| repeat(&mut containers::sampler(&stage.sandbox, &stage.recorder)));
            rounds::inject_all(stage, &self.plan);
            recover(stage, steps);
        });
        // Requests that are still open may be writes, which the history must contain.
        for group in [Group::Clients, Group::Observers] {
            stage.work.stop(group);
            let _ = stage.wait("the end of the clients", || Ok(stage.work.has_ended(group)));
        }
    }
}

/// Waits for each goal in turn, and records the results.
fn recover(stage: &Stage, steps: &Steps) {
    let (work, start) = (&stage.work, Instant::now());
    work.stop(Group::Apps);
    for (goal, text) in Goal::ALL.into_iter().take_while(|_| !interrupt::is_set()) {
        if goal == Goal::ApiServersAgree {
            // Keep the clients running until the end of the period in which outages caused by the last fault
            // are measured.
            stage.sleep((2 * REST).saturating_sub(start.elapsed()));
            work.stop(Group::Clients);
        }
        let check = || match goal {
            Goal::DesiredState => Ok(work.desired_state()),
            Goal::WorkFinishes => Ok(work.has_ended(Group::Apps)),
            Goal::ApiServersAgree => {
                Ok(work.has_ended(Group::Clients).and_then(|()| work.api_servers_agree()))
            }
            Goal::WatchesCatchUp => Ok(work.watches_catch_up()),
            Goal::StoresAgree => Ok(stage.sandbox.store_hash()?.map(drop)),
            Goal::WritesEnd => Ok(work.writes_end()),
        };
        let missing = steps.step(text, |_| stage.poll(check)).err();
        stage.recorder.record(Check { at: stage.recorder.now(), goal, missing });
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
    let save = |status: crate::Status| {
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
