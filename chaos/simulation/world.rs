//! The state of a simulation, which belongs to its thread.
//!
//! Invariant: no task runs, and none is dropped, while the world is borrowed.

use std::{cell::RefCell, collections::BTreeMap, hash::DefaultHasher, net::Ipv4Addr, rc::Rc, time::Duration};

use rand::{SeedableRng, rngs::SmallRng};
use tokio::{runtime::RuntimeMetrics, sync::oneshot};

use crate::{
    Host, Panic, Process,
    disk::Disk,
    network::{Network, tcp},
    scheduler,
};

thread_local! {
    static WORLD: RefCell<Option<World>> = const { RefCell::new(None) };
}

pub(crate) struct World {
    pub(crate) hosts: Vec<HostState>,
    pub(crate) processes: Vec<ProcessState>,
    /// The threads that exist, sorted by an ID that only grows.
    pub(crate) threads: Vec<Thread>,
    pub(crate) next_thread: usize,
    /// The thread that runs now, or that ran last.
    pub(crate) current: Option<Location>,
    pub(crate) network: Network,
    /// The coming events, by their time and then by the order in which they were scheduled.
    pub(crate) events: BTreeMap<(Duration, u64), Event>,
    scheduled: u64,
    /// The time between two checks of all tokio timers.
    pub(crate) tick: Duration,
    pub(crate) next_tick: Duration,
    /// The random numbers of the simulation itself. The programs have their own.
    pub(crate) random: SmallRng,
    pub(crate) trace: DefaultHasher,
    pub(crate) panics: Vec<Panic>,
    pub(crate) preempts: bool,
}

pub(crate) struct HostState {
    pub(crate) name: String,
    pub(crate) address: Ipv4Addr,
    pub(crate) is_on: bool,
    /// The error of its wall clock, in seconds.
    pub(crate) clock_offset: i64,
    pub(crate) disk: Disk,
}

pub(crate) struct ProcessState {
    pub(crate) host: Host,
    pub(crate) life: Life,
    /// Whether it has opened a database on its host's disk.
    pub(crate) uses_disk: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Life {
    Running,
    Paused,
    Dead,
}

/// A thread's process and name.
#[derive(Clone)]
pub(crate) struct Location {
    pub(crate) process: Process,
    pub(crate) name: Rc<str>,
}

/// A tokio runtime, which stands for a thread or a pool of threads.
pub(crate) struct Thread {
    pub(crate) id: usize,
    pub(crate) location: Location,
    pub(crate) runtime: Rc<tokio::runtime::Runtime>,
    pub(crate) metrics: RuntimeMetrics,
    /// Whether its owner has dropped it.
    pub(crate) is_stopped: bool,
}

pub(crate) enum Event {
    Wake(oneshot::Sender<()>),
    Tcp(tcp::Event),
}

impl World {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            hosts: Vec::new(),
            processes: Vec::new(),
            threads: Vec::new(),
            next_thread: 0,
            current: None,
            network: Network::default(),
            events: BTreeMap::new(),
            scheduled: 0,
            tick: scheduler::TICK,
            next_tick: Duration::ZERO,
            random: SmallRng::seed_from_u64(seed),
            trace: DefaultHasher::new(),
            preempts: false,
            panics: Vec::new(),
        }
    }

    pub(crate) fn schedule(&mut self, at: Duration, event: Event) {
        self.scheduled += 1;
        self.events.insert((at, self.scheduled), event);
    }

    pub(crate) fn current_thread(&self) -> &Location {
        self.current.as_ref().expect("only a simulated task asks")
    }

    pub(crate) fn host_of(&self, process: Process) -> Host {
        self.processes[process.0].host
    }

    pub(crate) fn current_host(&self) -> &HostState {
        &self.hosts[self.host_of(self.current_thread().process).0]
    }

    pub(crate) fn life(&self, process: Process) -> Life {
        self.processes[process.0].life
    }

    pub(crate) fn thread(&mut self, id: usize) -> Option<&mut Thread> {
        let index = self.threads.binary_search_by_key(&id, |thread| thread.id).ok()?;
        self.threads.get_mut(index)
    }
}

pub(crate) fn set(world: Option<World>) {
    drop(WORLD.replace(world));
}

/// Calls `act` with this thread's world.
pub(crate) fn with<T>(act: impl FnOnce(&mut World) -> T) -> T {
    try_with(act).expect("this runs in a simulation, and not in one of its interceptors")
}

/// Like [`with`], and `None` outside a simulation.
pub(crate) fn try_with<T>(act: impl FnOnce(&mut World) -> T) -> Option<T> {
    WORLD.try_with(|world| world.try_borrow_mut().ok()?.as_mut().map(act)).ok().flatten()
}
