//! The actions that take a machine from what it has to its description. Pure.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use host_config::{
    balancer::{self, HAPROXY_UNIT, KEEPALIVED_UNIT},
    units::{self, Unit},
};

use super::render::{Description, File, Part, Reader};
use crate::kernel::dotted;

/// The share of a description that a caller wants.
#[derive(Clone, Copy, Debug)]
pub enum Goal<'a> {
    /// Modules and sysctls.
    Kernel,
    /// The list of masters. The agent has this goal, because it must not start a unit that the operator has stopped.
    Masters,
    /// All of it, with a restart of these units.
    Running(&'a [Unit]),
    /// No units.
    Stopped,
    /// No units and no generated files.
    Clean,
}

impl Goal<'_> {
    pub(super) fn removes(self) -> bool {
        matches!(self, Self::Stopped | Self::Clean)
    }
}

/// A machine's state, as far as a description names it.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct Observed {
    pub(super) files: BTreeMap<PathBuf, String>,
    pub(super) private: BTreeSet<PathBuf>,
    pub(super) modules: BTreeSet<&'static str>,
    pub(super) sysctls: BTreeMap<String, String>,
    pub(super) enabled: BTreeSet<&'static str>,
    pub(super) active: BTreeSet<&'static str>,
    /// The journal: the programs that may not have read their changed files yet.
    pub(super) stale: BTreeSet<Reader>,
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Action {
    /// Adds a program to the journal.
    MarkStale(Reader),
    /// Writes or removes a file. A private file stays private.
    Update(File),
    Restrict(PathBuf),
    LoadModule(&'static str),
    SetSysctl(String, &'static str),
    /// Reloads a program if it runs, and takes it out of the journal.
    Reload(Reader),
    /// Takes a program that does not run out of the journal.
    Unmark(Reader),
    /// Enables and starts units.
    Start(Vec<&'static str>),
    /// Disables and stops a unit.
    Stop(&'static str),
    Restart(Unit),
    Sync,
}

impl Action {
    /// Whether a host works without it.
    pub(super) fn is_optional(&self) -> bool {
        match self {
            Self::Update(file) => file.part == Part::DropIn && file.text.is_some(),
            Self::Reload(Reader::Unit(unit)) => ![HAPROXY_UNIT, KEEPALIVED_UNIT].contains(unit),
            Self::MarkStale(_) | Self::Unmark(_) | Self::Sync => true,
            _ => false,
        }
    }

    /// The action's line in a plan; `None` for bookkeeping.
    pub(super) fn describe(&self) -> Option<String> {
        Some(match self {
            Self::Update(File { path, text: Some(_), .. }) => format!("write {}", path.display()),
            Self::Update(File { path, text: None, .. }) => format!("remove {}", path.display()),
            Self::Restrict(path) => format!("set the mode of {} to 0600", path.display()),
            Self::LoadModule(name) => format!("load the kernel module {name}"),
            Self::SetSysctl(name, value) => format!("set the sysctl {} to {value}", dotted(name)),
            Self::Reload(Reader::Systemd) => "reload systemd".into(),
            Self::Reload(Reader::Unit(unit)) => format!("reload {unit}"),
            Self::Start(units) => format!("enable and start {}", units.join(", ")),
            Self::Stop(unit) => format!("disable and stop {unit}"),
            Self::Restart(unit) => format!("restart {}", unit.name()),
            Self::MarkStale(_) | Self::Unmark(_) | Self::Sync => return None,
        })
    }

    /// The name of the file, module or sysctl that it corrects.
    pub(super) fn difference(&self) -> Option<String> {
        match self {
            Self::Update(file) if file.part != Part::Record => Some(file.path.display().to_string()),
            Self::LoadModule(name) => Some(format!("the kernel module {name}")),
            Self::SetSysctl(name, _) => Some(format!("the sysctl {}", dotted(name))),
            _ => None,
        }
    }
}

pub(super) fn plan(wanted: &Description, observed: &Observed, goal: Goal<'_>) -> Vec<Action> {
    let mut plan = Planner { wanted, observed, stale: observed.stale.clone(), actions: Vec::new() };
    match goal {
        Goal::Kernel => plan.kernel(),
        Goal::Masters => {
            plan.files(&[Part::Haproxy]);
            if plan.stale.contains(&Reader::Unit(HAPROXY_UNIT)) && wanted.running.contains(&HAPROXY_UNIT) {
                plan.actions.push(Action::Reload(Reader::Unit(HAPROXY_UNIT)));
            }
            // The agent tries again for as long as `host.json` has the former masters.
            plan.files(&[Part::Record]);
        }
        Goal::Running(restarts) => plan.run(restarts),
        Goal::Stopped => plan.remove(&[Part::Unit]),
        Goal::Clean => plan.remove(&[
            Part::Unit,
            Part::Slice,
            Part::DropIn,
            Part::Haproxy,
            Part::Keepalived,
            Part::Kernel,
        ]),
    }
    plan.actions
}

struct Planner<'a> {
    wanted: &'a Description,
    observed: &'a Observed,
    /// The journal after `actions`.
    stale: BTreeSet<Reader>,
    actions: Vec<Action>,
}

impl Planner<'_> {
    fn run(&mut self, mut restarts: &[Unit]) {
        self.kernel();
        // A command that finds `host.json` after a power cut does not prepare the host again.
        self.actions.push(Action::Sync);
        self.files(&[Part::Record]);
        self.stop_units();
        self.files(&[Part::DropIn, Part::Haproxy, Part::Keepalived, Part::Kubelet, Part::Slice, Part::Unit]);
        self.restrict();
        self.reload_all();
        let Observed { enabled, active, .. } = self.observed;
        let mut starts = self.wanted.running.clone();
        starts.retain(|unit| !enabled.contains(unit) || !active.contains(unit));
        // An API server that has started without a virtual IP listens on all addresses, so HAProxy could not bind.
        if let [Unit::ControlPlane, others @ ..] = restarts
            && starts.contains(&HAPROXY_UNIT)
            && active.contains(Unit::ControlPlane.name())
        {
            self.actions.push(Action::Restart(Unit::ControlPlane));
            restarts = others;
        }
        if !starts.is_empty() {
            self.actions.push(Action::Start(starts));
        }
        self.actions.push(Action::Sync);
        self.actions.extend(restarts.iter().copied().map(Action::Restart));
    }

    fn remove(&mut self, parts: &[Part]) {
        self.stop_units();
        self.files(parts);
        self.actions.push(Action::Sync);
        self.reload_all();
    }

    fn kernel(&mut self) {
        self.files(&[Part::Kernel]);
        let missing = self.wanted.modules.iter().filter(|name| !self.observed.modules.contains(*name));
        self.actions.extend(missing.copied().map(Action::LoadModule));
        for (name, value) in &self.wanted.sysctls {
            if self.observed.sysctls.get(name).is_none_or(|present| present != value) {
                self.actions.push(Action::SetSysctl(name.clone(), value));
            }
        }
    }

    fn stop_units(&mut self) {
        let present =
            self.wanted.stopped.iter().filter(|unit| self.observed.files.contains_key(&units::file(unit)));
        self.actions.extend(present.copied().map(Action::Stop));
    }

    fn files(&mut self, parts: &[Part]) {
        for file in self.wanted.files.iter().filter(|file| parts.contains(&file.part)) {
            let present = self.observed.files.get(&file.path);
            if present == file.text.as_ref() {
                continue;
            }
            if let Some(reader) = file.reader
                && needs_reload(file, present)
                && self.stale.insert(reader)
            {
                self.actions.push(Action::MarkStale(reader));
            }
            self.actions.push(Action::Update(file.clone()));
        }
    }

    fn restrict(&mut self) {
        for path in &self.wanted.private {
            let is_written = self.wanted.files.iter().any(|file| file.path == *path && file.text.is_some());
            if (is_written || self.observed.files.contains_key(path)) && !self.observed.private.contains(path)
            {
                self.actions.push(Action::Restrict(path.clone()));
            }
        }
    }

    fn reload_all(&mut self) {
        for reader in std::mem::take(&mut self.stale) {
            let is_running = match reader {
                Reader::Systemd => true,
                Reader::Unit(unit) => {
                    self.observed.active.contains(unit) && !self.wanted.stopped.contains(&unit)
                }
            };
            self.actions.push(if is_running { Action::Reload(reader) } else { Action::Unmark(reader) });
        }
    }
}

/// A reload of keepalived moves the virtual IP, so only other addresses or another interface are worth one.
fn needs_reload(file: &File, present: Option<&String>) -> bool {
    match (file.part, present, &file.text) {
        (Part::Keepalived, Some(old), Some(new)) => balancer::served_by(old).ne(balancer::served_by(new)),
        _ => true,
    }
}
