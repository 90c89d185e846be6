//! A chaos run from start to end: create a sandbox, start the workloads, inject the plan's faults, wait for recovery,
//! and remove the sandbox.
//!
//! Invariants: the sandbox is removed also when the run fails or is interrupted.

mod containers;
mod mark_downs;
mod responders;
mod supervisor;
pub(crate) mod testbed;

use std::{
    fs::{self, File},
    net::TcpListener,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use sandbox::{
    CONTROL_PLANE, ChaosConfig, Options, PodNetwork, Sandbox, Spec, Steps, Upstream, interrupt, power,
};
use simulation::conditions::Conditions;
use testbed::Testbed;
use tokio_util::sync::CancellationToken;

use crate::{
    Error, Result,
    faults::Wire,
    history::{Goal, LeaderRole, Panic, Recorder, Setup},
    plan::Plan,
    report::HISTORIES,
    script::{SUPERVISOR_INTERVAL, Settings},
    workloads::address,
};

/// The name of the run's sandbox, unless another is given.
pub const SANDBOX: &str = "chaos";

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
    /// The round trip between two masters.
    pub distance: Duration,
    /// The kind of pod network.
    pub network: PodNetwork,
    /// The binary under test.
    pub trireme: PathBuf,
    /// The directory of upstream's programs, to run the plan on those too.
    pub upstream: Option<PathBuf>,
    /// Additional flags: the component's name and the flag.
    pub flags: Vec<(String, String)>,
    /// The name of the sandbox.
    pub name: String,
    /// Whether the loss of one host lasts until the others have taken over: see `chaos/run --await-failover`.
    pub await_failover: bool,
    /// The factor for the pauses of clients and probes.
    pub pace: u32,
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
        let _lock = lock(&self.root, &self.name)?;
        interrupt::catch_signals()?;
        fs::create_dir_all(&self.out).map_err(Error::file("create", &self.out))?;
        HISTORIES.iter().try_for_each(|file| power::remove(&self.out.join(file)))?;
        let systems = [
            System { name: "Trireme", upstream: None, upstream_timers: false },
            System { name: "Kubernetes", upstream: upstream.clone(), upstream_timers: true },
            System { name: "Kubernetes, our timers", upstream, upstream_timers: false },
        ];
        let separation = self.plan.separation.as_deref();
        let count = if self.upstream.is_some() { systems.len() } else { 1 };
        for (system, file) in systems.into_iter().zip(HISTORIES).take(count) {
            // Remove any sandbox that a killed run has left behind.
            Sandbox::down(&self.root, &self.name)?;
            let done = self.run_on(system, separation, &self.out.join(file));
            let removed = Steps::printed().step("sandbox removed", |_| Sandbox::down(&self.root, &self.name));
            removed.and(interrupt::check()).and(done)?;
        }
        Ok(())
    }

    fn check_program(&self) -> Result<()> {
        let missing =
            || Error::Invalid(format!("{} does not exist: see chaos/README.md", self.trireme.display()));
        self.trireme.is_file().then_some(()).ok_or_else(missing)
    }

    fn run_on(&self, system: System, separation: Option<&str>, file: &Path) -> Result<()> {
        let System { name: system, upstream, upstream_timers } = system;
        let steps = Steps::printed();
        let is_upstream = upstream.is_some();
        let layout = separation.map_or("one process per host".into(), |reason| {
            format!("one process per component because of {reason}")
        });
        host_base::print(&format!(
            "{system}: {} faults from seed {}, {layout}\n",
            self.plan.steps(),
            self.plan.seed
        ))?;
        let spec = Spec {
            one_process: separation.is_none(),
            master_nodes: self.workers == 0,
            network: self.network,
            upstream,
            flags: self.flags.clone(),
            chaos: Some(ChaosConfig { upstream_timers }),
            ..Spec::new(self.masters, self.workers, free_port()?, self.trireme.clone())
        };
        let logs = file.with_extension("logs");
        let options = Options { spec, demo: false };
        let sandbox =
            steps.step("cluster", |_| Sandbox::up(&self.root, &self.name, &options, &Steps::quiet()));
        let sandbox = sandbox.inspect_err(|_| {
            let _ = Sandbox::open(&self.root, &self.name).and_then(|sandbox| save_logs(&sandbox, &logs));
        })?;
        let recorder = Arc::new(Recorder::create(file)?);
        let settings = Settings {
            await_failover: self.await_failover,
            await_fencing: self.await_failover
                && self.flags.iter().any(|(_, flag)| flag.starts_with("--self-fence-after")),
            patience: self.recovery_timeout,
            pace: self.pace,
            conditions: Conditions { round_trip: self.distance, ..Conditions::default() },
            is_quiet: false,
        };
        let testbed = Arc::new(Testbed::new(sandbox, recorder.clone(), settings)?);
        let _wires = self.spread_masters(&testbed)?;
        let has_pool = !is_upstream;
        let deployed = steps.step("applications", |_| testbed.deploy(has_pool));
        let done = deployed.and_then(|()| {
            recorder.restart_clock();
            let setup = Setup {
                system: system.into(),
                upstream: is_upstream,
                command: self.command.clone(),
                ..Setup::default()
            };
            testbed.block_on(testbed.script.begin(&self.plan, setup))?;
            self.run_plan(&testbed, &steps, has_pool);
            Ok(())
        });
        let at = recorder.now();
        for (log, text) in save_logs(&testbed.sandbox, &logs)? {
            sandbox::panics::in_log(&text)
                .for_each(|text| recorder.record(Panic { at, log: log.clone(), text }));
        }
        done.and(recorder.close())
    }

    /// Moves each master away from the switch. A round trip between two crosses both wires twice.
    fn spread_masters(&self, testbed: &Testbed) -> Result<Vec<Wire>> {
        let masters = testbed.script.masters().filter(|_| !self.distance.is_zero());
        masters.map(|master| Wire::extend(&testbed.sandbox.layout, master, self.distance / 4)).collect()
    }

    fn run_plan(&self, testbed: &Arc<Testbed>, steps: &Steps, has_pool: bool) {
        let script = &testbed.script;
        let ended = CancellationToken::new();
        let repeat = |action: &mut dyn FnMut()| {
            while !ended.is_cancelled() {
                action();
                std::thread::sleep(SUPERVISOR_INTERVAL);
            }
        };
        std::thread::scope(|scope| {
            let _end = ended.clone().drop_guard();
            scope.spawn(|| repeat(&mut || testbed.supervisor.restart_exited()));
            scope.spawn(|| {
                repeat(&mut || {
                    script.workloads.observe_leader(LeaderRole::Store, testbed.sandbox.store_leader())
                })
            });
            scope.spawn(|| repeat(&mut containers::sampler(&testbed.sandbox, &script.recorder)));
            scope.spawn(|| repeat(&mut mark_downs::sampler(&testbed.sandbox, &script.recorder)));
            if has_pool {
                address::poll(&script.workloads.client);
                scope.spawn(|| repeat(&mut || responders::sample(&testbed.sandbox, &script.recorder)));
            }
            let last_fault = testbed.block_on(script.inject_all(testbed, &self.plan));
            for (goal, text) in Goal::ALL.into_iter().take_while(|_| !interrupt::is_set()) {
                // The history has the result.
                let _ = steps.step(text, |_| testbed.block_on(script.reach(testbed, goal, last_fault)));
            }
        });
        testbed.block_on(script.end());
    }
}

fn lock(root: &Path, name: &str) -> Result<File> {
    let folder = root.join(".sandbox");
    let path = folder.join(format!("{name}.lock"));
    let file = fs::create_dir_all(folder)
        .and_then(|()| File::create(&path))
        .map_err(Error::file("create", &path))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(_) => Err(Error::Invalid(format!(
            "another chaos run holds {}: wait for its end, or use --name",
            path.display()
        ))),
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
