//! The shared state of a simulation: hosts, their disks and members, and the records of the run.

use super::{observer::Observer, ordeals::Ordeal, recorder::Recorder, service::Served};
use crate::services::member::Member;
use simulation::conditions::Conditions;
use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    rc::Rc,
    sync::Arc,
};

/// The number of hosts.
pub(super) const HOSTS: usize = 5;

/// The kind of run that a seed drives.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Scenario {
    /// `drive.rs`: many short faults, short timers and all kinds of clients.
    Faults,
    /// `failover.rs`: default timers, and only writers.
    Failover,
    /// `ordeals.rs`: default timers, and the clients of `service.rs`.
    Ordeal,
}

/// Statistics of a run, to detect one that exercised nothing.
#[derive(Clone, Debug, Default)]
pub(super) struct Stats {
    /// Event counts by name.
    pub(super) counts: BTreeMap<&'static str, u64>,
    /// All leaders, as (term, member ID). openraft allows several leaders in one term, and each has a greater
    /// member ID than the one before.
    pub(super) leaders: BTreeSet<(u64, u64)>,
}

/// The occupant of a host.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Occupant {
    /// No member.
    Free,
    /// A member. `joined` is `None` for an initial member. For one added later, it lists the hosts of all
    /// members at the time of the addition.
    Member { joined: Option<Vec<usize>> },
}

/// The state of one simulation.
pub(super) struct World {
    pub(super) seed: u64,
    pub(super) scenario: Scenario,
    pub(super) initial_members: usize,
    pub(super) conditions: Cell<Conditions>,
    /// The sizes of the values that clients write next, before they go on with those of the conditions.
    pub(super) next_values: RefCell<Vec<usize>>,
    pub(super) served: RefCell<[Served; HOSTS]>,
    /// Log entries between snapshots.
    pub(super) snapshot_count: u64,
    /// The folder for files outside the databases.
    folder: PathBuf,
    /// How often the disk of each host was replaced.
    disks: RefCell<[u64; HOSTS]>,
    /// The versions of each mark file since its last sync.
    pub(super) marks: RefCell<BTreeMap<PathBuf, Vec<Vec<u8>>>>,
    /// The occupant of each host.
    pub(super) occupants: RefCell<[Occupant; HOSTS]>,
    /// Members that run.
    pub(super) running: RefCell<[Option<Arc<Member>>; HOSTS]>,
    /// How often each host was started.
    pub(super) starts: RefCell<[u64; HOSTS]>,
    /// The host whose client is changing the membership.
    pub(super) changing: Cell<Option<usize>>,
    /// The clients' calls and watches.
    pub(super) recorder: RefCell<Recorder>,
    /// The record of the entries that each member applied, and of its votes.
    pub(super) observer: RefCell<Observer>,
    /// The run's statistics.
    pub(super) stats: RefCell<Stats>,
    /// When set, clients start no new calls.
    pub(super) draining: Cell<bool>,
    /// The first violated guarantee.
    pub(super) violation: RefCell<Option<String>>,
}

thread_local! {
    static WORLD: RefCell<Option<Rc<World>>> = const { RefCell::new(None) };
}

impl World {
    /// Creates a world with empty disks and makes it this thread's current one.
    pub(super) fn new(seed: u64, scenario: Scenario, folder: &Path) -> Rc<Self> {
        let (initial_members, snapshot_count) = match scenario {
            Scenario::Faults => (3, [12, 40, 150][(seed % 3) as usize]),
            Scenario::Failover => (3, 10_000),
            Scenario::Ordeal => (Ordeal::members(seed), Ordeal::snapshot_count(seed)),
        };
        let member =
            |host| if host < initial_members { Occupant::Member { joined: None } } else { Occupant::Free };
        let world = Rc::new(Self {
            seed,
            scenario,
            initial_members,
            conditions: Cell::default(),
            next_values: RefCell::default(),
            served: RefCell::default(),
            snapshot_count,
            folder: folder.into(),
            disks: RefCell::default(),
            marks: RefCell::default(),
            occupants: RefCell::new(std::array::from_fn(member)),
            running: RefCell::default(),
            starts: RefCell::default(),
            changing: Cell::default(),
            recorder: RefCell::default(),
            observer: RefCell::default(),
            stats: RefCell::default(),
            draining: Cell::new(false),
            violation: RefCell::default(),
        });
        WORLD.set(Some(world.clone()));
        world
    }

    /// Detaches the world from this thread and drops the members.
    pub(super) fn end(&self) {
        WORLD.take();
        self.running.take();
    }

    /// This thread's world.
    pub(super) fn current() -> Option<Rc<Self>> {
        WORLD.with_borrow(Clone::clone)
    }

    /// The data directory on a host's current disk.
    pub(super) fn data_dir(&self, host: usize) -> PathBuf {
        self.folder.join(format!("{}-{}", name(host), self.disks.borrow()[host]))
    }

    /// The host whose member has its data at a path.
    pub(super) fn host_of(&self, path: &Path) -> Option<usize> {
        (0..HOSTS).find(|host| path.starts_with(self.data_dir(*host)))
    }

    /// Gives a host a new, empty disk.
    pub(super) fn replace_disk(&self, host: usize) {
        self.disks.borrow_mut()[host] += 1;
    }

    /// Counts an event for the statistics.
    pub(super) fn count(&self, name: &'static str) {
        *self.stats.borrow_mut().counts.entry(name).or_default() += 1;
        self.recorder.borrow_mut().tick(&name);
    }

    /// How often an event was counted.
    pub(super) fn counted(&self, name: &str) -> u64 {
        self.stats.borrow().counts.get(name).copied().unwrap_or_default()
    }

    /// Records a violated guarantee. Only the first is kept, since later ones follow from it.
    pub(super) fn fail(&self, problem: String) {
        self.recorder.borrow_mut().tick(&problem);
        self.violation.borrow_mut().get_or_insert(problem);
    }

    /// The hosts of members.
    pub(super) fn members(&self) -> Vec<usize> {
        let occupants = self.occupants.borrow();
        (0..HOSTS).filter(|host| occupants[*host] != Occupant::Free).collect()
    }

    /// The host of a leader.
    pub(super) fn leader(&self) -> Option<usize> {
        let leads = |server: &Option<Arc<Member>>| {
            server.as_ref().is_some_and(|server| server.node.leader() == Some(server.config.id))
        };
        self.running.borrow().iter().position(leads)
    }
}

pub(super) fn name(host: usize) -> String {
    format!("m{host}")
}

/// A host's peer URL. It says `https` because `http` is allowed only on loopback; the simulation has no TLS.
pub(super) fn url(host: usize) -> String {
    format!("https://{}:{PORT}", name(host))
}

/// The peer port.
pub(super) const PORT: u16 = 2380;
