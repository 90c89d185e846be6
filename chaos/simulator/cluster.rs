//! The simulated hosts and their processes, which a supervisor restarts as systemd does.
//!
//! The hosts, their processes and the flags are those of a sandbox.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use clap::Parser;
use platform::threads::{Priority, RuntimeThread};
use sandbox::component::{self, Component};
use sandbox::layout::Layout;
use sandbox::{Host, Role};
use simulation::{Process, network::Interception};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::containers::Containers;
use super::store::Store;
use super::{balancer, credentials, faults, kubelet, paths};
use crate::history::{LeaderRole, Recorder, Restart};
use crate::plan::{Event, Step};
use crate::script::{self, RESTART_DELAY, SUPERVISOR_INTERVAL, Script, Settings};
use crate::workloads::Workloads;
use crate::workloads::goals::GoalResult;
use crate::{Error, Result};

/// The time after SIGTERM at which a process is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// The name of the unit that stands for a node's containers and its packet rules.
pub(super) const CONTAINERS: &str = "containers";

/// The only master that gets the flag `--witness`, if the stores have it. It keeps its API server.
const WITNESS: &str = "m3";

/// The name of a host, and the name of a process on it.
type UnitName = (String, &'static str);

pub(super) struct Cluster {
    pub(super) layout: Layout,
    pub(super) script: Script,
    pub(super) store: Store,
    /// The time that [`simulation::skip`] has passed.
    pub(super) skipped: Cell<Duration>,
    /// The seconds that a clock may be ahead, while the faults of a dense plan are under way.
    pub(super) max_clock_error: Cell<Option<i64>>,
    machines: BTreeMap<String, simulation::Host>,
    _conditions: Interception,
    containers: Rc<Containers>,
    /// The last process of each unit.
    units: RefCell<BTreeMap<UnitName, Unit>>,
    /// The units that a fault keeps down.
    held: RefCell<BTreeSet<UnitName>>,
}

struct Unit {
    process: Process,
    /// SIGTERM.
    stop: CancellationToken,
    /// The time at which the supervisor first found it dead.
    exited: Option<Instant>,
}

/// The command line of one component.
#[derive(Parser)]
#[command(no_binary_name = true, args_override_self = true)]
struct Arguments {
    #[command(subcommand)]
    component: launch::Component,
}

pub(super) fn parse(words: &[String]) -> Result<launch::Component> {
    let parsed = Arguments::try_parse_from(words).map_err(|error| Error::Invalid(error.to_string()));
    parsed.map(|arguments| arguments.component)
}

/// The components of the control plane that a process runs, each with its name in the sandbox.
pub(super) fn components(
    layout: &Layout,
    host: &Host,
    process: &Component,
) -> Result<Vec<(String, launch::Component)>> {
    let words = process.command(layout, host);
    let sections =
        words.strip_prefix(&["trireme".into(), "all".into()]).unwrap_or(&words).split(|word| word == "--");
    let simulated = sections.filter(|section| section[0] != "kube-proxy");
    simulated
        .map(|section| {
            let mut words = [section, &credentials::serving_flags(&section[0], host)].concat();
            words.retain(|word| word != "--witness" || host.name == WITNESS);
            Ok((section[0].trim_start_matches("kube-").to_owned(), parse(&words)?))
        })
        .collect()
}

impl Cluster {
    /// Creates the hosts, and starts their processes.
    pub(super) async fn new(layout: Layout, recorder: Arc<Recorder>, settings: Settings) -> Result<Self> {
        credentials::write(&layout)?;
        let hosts = layout.hosts();
        let machine = |host: &Host| (host.name.clone(), simulation::Host::new(&host.name, host.address));
        let kubeconfig = hosts[0].path("admin.conf");
        let workloads = Workloads::new(
            hosts.clone(),
            Path::new(&kubeconfig),
            Handle::current(),
            recorder.clone(),
            settings.conditions.value_bytes,
        );
        let machines = BTreeMap::from_iter(hosts.iter().map(machine));
        let masters = hosts.iter().filter(|host| host.role == Role::Master).map(|host| machines[&host.name]);
        let cluster = Self {
            _conditions: settings.conditions.impose(&Vec::from_iter(masters)),
            store: Store::new(&hosts, settings.conditions)?,
            skipped: Cell::default(),
            max_clock_error: Cell::default(),
            machines,
            containers: Rc::new(Containers::new(recorder.clone())),
            units: RefCell::default(),
            held: RefCell::default(),
            script: Script { workloads: workloads.await?, hosts, recorder, settings },
            layout,
        };
        cluster.script.hosts.iter().try_for_each(|host| cluster.boot(host))?;
        Ok(cluster)
    }

    /// While this is set, commits are delayed, the hosts' clocks differ, and a clock that has jumped stays wrong.
    pub(super) fn set_dense(&self, max_clock_error: Option<i64>) {
        self.max_clock_error.set(max_clock_error);
        simulation::set_preemption(max_clock_error.is_some());
        for host in &self.script.hosts {
            let offset = max_clock_error.map(|max| rand::random_range(-60..max)).unwrap_or_default();
            self.machine(host).set_clock_offset(offset);
        }
    }

    pub(super) fn machine(&self, host: &Host) -> simulation::Host {
        self.machines[&host.name]
    }

    /// The living processes of a host that run any of the components, or with `None` all of them.
    pub(super) fn processes(&self, host: &Host, components: Option<&[&str]>) -> Vec<Process> {
        let wanted = components.map(|names| component::processes(host, names));
        let is_wanted = |name: &str| wanted.as_ref().is_none_or(|all| all.iter().any(|one| one.name == name));
        let units = self.units.borrow();
        let own = units.iter().filter(|((owner, name), _)| *owner == host.name && is_wanted(name));
        own.map(|(_, unit)| unit.process).filter(|process| process.is_alive()).collect()
    }

    /// Returns the number of unsynced writes that the host has lost.
    pub(super) fn power_off(&self, host: &Host) -> usize {
        self.containers.lose_power(&host.name);
        self.machine(host).power_off()
    }

    /// Powers a host on, and starts its processes.
    pub(super) fn boot(&self, host: &Host) -> Result<()> {
        self.machine(host).power_on();
        if host.node {
            let process =
                self.machine(host).spawn(CONTAINERS, self.containers.clone().serve(host.name.clone()));
            let unit = Unit { process, stop: CancellationToken::new(), exited: None };
            self.units.borrow_mut().insert((host.name.clone(), CONTAINERS), unit);
        }
        component::of(host).try_for_each(|process| self.start(host, process))
    }

    /// Starts a process, unless it runs or is not simulated.
    fn start(&self, host: &Host, process: &Component) -> Result<()> {
        let (key, stop, machine) =
            ((host.name.clone(), process.name), CancellationToken::new(), self.machine(host));
        if !machine.is_on() || self.units.borrow().get(&key).is_some_and(|unit| unit.process.is_alive()) {
            return Ok(());
        }
        let until_stopped = |work: futures::future::LocalBoxFuture<'static, ()>| {
            let stop = stop.clone();
            machine
                .spawn(process.name, async move { stop.run_until_cancelled(work).await.unwrap_or_default() })
        };
        let process = match (process.name, host.role) {
            ("containerd" | "proxy", _) => return Ok(()),
            ("relay", _) => {
                until_stopped(Box::pin(balancer::run(&self.layout, self.script.recorder.clone())))
            }
            ("kubelet", _) | (_, Role::Worker) => {
                until_stopped(Box::pin(kubelet::run(host.clone(), self.containers.clone())))
            }
            _ => machine
                .spawn(process.name, run_components(components(&self.layout, host, process)?, stop.clone())),
        };
        self.units.borrow_mut().insert(key, Unit { process, stop, exited: None });
        Ok(())
    }

    /// Keeps the processes that run `components` from being restarted until [`Cluster::release`].
    pub(super) fn keep_down(&self, host: &Host, components: &[&str]) {
        let names =
            component::processes(host, components).into_iter().map(|one| (host.name.clone(), one.name));
        self.held.borrow_mut().extend(names);
    }

    /// Starts the processes that were kept down on a host.
    pub(super) fn release(&self, host: &Host) -> Result<()> {
        let was_held =
            |process: &&Component| self.held.borrow_mut().remove(&(host.name.clone(), process.name));
        component::of(host).filter(was_held).try_for_each(|process| self.start(host, process))
    }

    /// Stops the processes of `components` in reverse order of their start, and kills one that takes too long.
    pub(super) async fn shut_down(&self, host: &Host, components: &[&str]) {
        self.keep_down(host, components);
        for name in component::processes(host, components).iter().rev().map(|process| process.name) {
            let unit =
                self.units.borrow().get(&(host.name.clone(), name)).map(|it| (it.process, it.stop.clone()));
            let Some((process, stop)) = unit else { continue };
            stop.cancel();
            let _ = timeout(STOP_TIMEOUT, process.exited()).await;
            process.kill();
        }
    }

    /// Restarts the processes that have exited. Never returns.
    pub(super) async fn supervise(&self) {
        loop {
            sleep(SUPERVISOR_INTERVAL).await;
            for host in &self.script.hosts {
                for process in component::of(host).filter(|process| self.is_due(host, process.name)) {
                    // The flags were accepted at the first start.
                    let _ = self.start(host, process);
                    let (recorder, component) = (&self.script.recorder, process.name.into());
                    recorder.record(Restart { at: recorder.now(), host: host.name.clone(), component });
                }
            }
        }
    }

    /// Whether a unit has been dead for [`RESTART_DELAY`], and nothing keeps it down.
    fn is_due(&self, host: &Host, name: &'static str) -> bool {
        let (key, mut units) = ((host.name.clone(), name), self.units.borrow_mut());
        let Some(unit) = units.get_mut(&key) else { return false };
        let is_down =
            self.machine(host).is_on() && !unit.process.is_alive() && !self.held.borrow().contains(&key);
        unit.exited = is_down.then(|| unit.exited.unwrap_or_else(Instant::now));
        unit.exited.is_some_and(|since| since.elapsed() >= RESTART_DELAY)
    }

    /// Records the changes of the store's leader. Never returns.
    pub(super) async fn observe_store_leader(&self) {
        loop {
            self.script.workloads.observe_leader(LeaderRole::Store, self.store.leader().await);
            sleep(SUPERVISOR_INTERVAL).await;
        }
    }
}

impl script::Cluster for Cluster {
    async fn inject(&self, step: &Step, victims: &[Host], _: bool) -> Result<String> {
        faults::inject(self, step, victims).await
    }

    async fn until(&self, event: Event) {
        paths::next(event).await;
    }

    async fn store_health(&self) -> GoalResult {
        self.store.health().await
    }

    async fn stores_agree(&self) -> GoalResult {
        self.store.hashes_agree().await
    }
}

/// The main function of a master's process. Each component has a thread, as in the binary.
async fn run_components(components: Vec<(String, launch::Component)>, stop: CancellationToken) {
    let shared = launch::Shared::among(components.iter().map(|(_, component)| component)).unwrap_or_default();
    let start = |(name, component): (String, launch::Component), stop| {
        let thread = RuntimeThread::start(&name, Priority::Normal)?;
        let running = thread.run(component.run(shared.clone(), stop));
        io::Result::Ok(async move {
            let (ended, _thread) = (running.await, thread);
            let logged =
                |error: &launch::BoxError| tracing::error!("{name}: {}", serve::error::chain(error.as_ref()));
            ended.is_ok_and(|ended| ended.inspect_err(logged).is_ok())
        })
    };
    // The supervisor restarts the process whatever the result is.
    let _ = launch::run_together(components, start, stop.cancelled()).await;
}
