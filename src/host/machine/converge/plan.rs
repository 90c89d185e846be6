//! The actions that take a machine from what it has to its description. Pure.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use host_config::{
    balancer::{self, KEEPALIVED_UNIT, RELAY_UNIT},
    options::Options,
    paths::HostPaths,
    units::{self, Unit},
};

use super::{
    containerd::Setting,
    render::{Description, File, Link, Part, Reader},
    runtime::Stage,
};
use crate::kernel::dotted;

/// The share of a description that a caller wants.
#[derive(Clone, Copy, Debug)]
pub enum Goal<'a> {
    /// Modules and sysctls. Their files also show `reset` that a command has begun.
    Kernel,
    /// The container runtime, with these options.
    Runtime(Stage, &'a Options),
    /// The files with which a kubelet begins. Its configuration may have the operator's edits.
    Kubelet { keeps_config: bool },
    /// The certificates of a new master, and the CAs that it lacks.
    FirstCertificates(&'a pki::Host),
    /// A master's certificates, and the kubeconfigs that follow `admin.conf`. Its CAs must be usable.
    Certificates(&'a pki::Host),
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
    /// A removal does all that it can, and a runtime gets the changes that work.
    pub(super) fn outlasts_failures(self) -> bool {
        matches!(self, Self::Stopped | Self::Clean | Self::Runtime(..))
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
    /// Whether Docker can restart without stopping a container.
    pub(super) is_docker_idle: bool,
    /// The certificates and kubeconfigs that are missing, expire soon, or have other names or another CA.
    pub(super) outdated: Vec<PathBuf>,
    /// Whether root's kubeconfig is a copy of `admin.conf`.
    pub(super) has_root_copy: bool,
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Action {
    /// Adds a program to the journal.
    MarkStale(Reader),
    /// Writes or removes a file. A private file stays private.
    Update(File),
    /// Changes one setting in containerd's file as it is then, if containerd accepts the result.
    Edit(Setting),
    Link(Link),
    /// Issues these outdated files, and repairs the public files that follow from the CAs.
    Issue(Box<pki::Host>, Vec<PathBuf>),
    /// Fails, in the place of a change that cannot be made.
    Refuse(String),
    Warn(String),
    Restrict(PathBuf),
    LoadModule(&'static str),
    SetSysctl(String, String),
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
            Self::Reload(Reader::Unit(unit)) => ![RELAY_UNIT, KEEPALIVED_UNIT].contains(unit),
            Self::Link(link) => !link.is_needed,
            Self::Edit(setting) => *setting == Setting::SystemdDriver,
            Self::MarkStale(_) | Self::Unmark(_) | Self::Warn(_) | Self::Sync => true,
            _ => false,
        }
    }

    /// Whether it changes a file of this program.
    pub(super) fn concerns(&self, reader: Reader) -> bool {
        match self {
            Self::Update(file) => file.reader == Some(reader),
            Self::Edit(_) => reader == Reader::Containerd,
            Self::Issue(..) => matches!(reader, Reader::RootKubeconfig | Reader::Bootstrap),
            _ => false,
        }
    }

    pub(super) fn starts_kubelet(&self) -> bool {
        match self {
            Self::Start(units) => units.contains(&Unit::Worker.name()),
            Self::Restart(unit) => *unit != Unit::ControlPlane,
            _ => false,
        }
    }

    /// The action's line in a plan; `None` for bookkeeping.
    pub(super) fn describe(&self) -> Option<String> {
        Some(match self {
            Self::Update(File { path, text: Some(_), .. }) => format!("write {}", path.display()),
            Self::Update(File { path, text: None, .. }) => format!("remove {}", path.display()),
            Self::Edit(setting) => setting.describe(),
            Self::Link(link) => format!("link {} to {}", link.path.display(), link.target.display()),
            Self::Issue(_, files) if files.is_empty() => return None,
            Self::Issue(_, files) => {
                format!(
                    "issue {}",
                    Vec::from_iter(files.iter().map(|file| file.to_string_lossy())).join(", ")
                )
            }
            Self::Refuse(why) | Self::Warn(why) => format!("warning: {why}"),
            Self::Restrict(path) => format!("set the mode of {} to 0600", path.display()),
            Self::LoadModule(name) => format!("load the kernel module {name}"),
            Self::SetSysctl(name, value) => format!("set the sysctl {} to {value}", dotted(name)),
            Self::Reload(reader @ (Reader::Systemd | Reader::Unit(_))) => format!("reload {}", reader.name()),
            Self::Reload(Reader::Containerd) => "restart containerd".into(),
            Self::Reload(Reader::Docker | Reader::IdleDocker) => "restart Docker".into(),
            Self::Reload(Reader::RootKubeconfig) => "copy admin.conf to root's kubeconfig".into(),
            Self::Reload(Reader::Bootstrap) => "issue bootstrap-kubelet.conf".into(),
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
    let stale = wanted.all_readers().filter(|reader| observed.stale.contains(reader));
    let stale = stale.chain(wanted.outdated.iter().copied()).collect();
    let mut plan = Planner { wanted, observed, stale, actions: Vec::new() };
    match goal {
        Goal::Kernel => plan.kernel(),
        Goal::Runtime(..) => plan.runtime(),
        Goal::Kubelet { keeps_config } => {
            plan.reload_all();
            if !keeps_config || wanted.files.iter().any(|file| !observed.files.contains_key(&file.path)) {
                plan.files(&[Part::Kubelet]);
            }
        }
        Goal::FirstCertificates(_) | Goal::Certificates(_) => plan.certificates(),
        Goal::Masters => {
            if wanted.running.contains(&RELAY_UNIT) {
                plan.files(&[Part::Relay, Part::RelayUnit]);
                plan.actions.extend(plan.stale.take(&Reader::Systemd).map(Action::Reload));
            } else {
                plan.files(&[Part::Relay]);
            }
            if plan.stale.contains(&Reader::Unit(RELAY_UNIT)) && wanted.running.contains(&RELAY_UNIT) {
                plan.actions.push(Action::Reload(Reader::Unit(RELAY_UNIT)));
            }
            // The agent tries again for as long as `host.json` has the former masters.
            plan.files(&[Part::Record]);
        }
        Goal::Running(restarts) => plan.run(restarts),
        Goal::Stopped => plan.remove(&[Part::Unit, Part::RelayUnit]),
        Goal::Clean => plan.remove(&[
            Part::Unit,
            Part::Slice,
            Part::DropIn,
            Part::Relay,
            Part::RelayUnit,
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
        self.files(&[
            Part::DropIn,
            Part::Relay,
            Part::RelayUnit,
            Part::Keepalived,
            Part::Kubelet,
            Part::Slice,
            Part::Unit,
        ]);
        self.restrict();
        self.reload_all();
        let starts = self.starts();
        // An API server that has started without a virtual IP listens on all addresses, so the relay could not bind.
        if let [Unit::ControlPlane, others @ ..] = restarts
            && starts.contains(&RELAY_UNIT)
            && self.observed.active.contains(Unit::ControlPlane.name())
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

    /// The units that are not both enabled and active.
    fn starts(&self) -> Vec<&'static str> {
        let Observed { enabled, active, .. } = self.observed;
        self.wanted
            .running
            .iter()
            .copied()
            .filter(|unit| !enabled.contains(unit) || !active.contains(unit))
            .collect()
    }

    fn runtime(&mut self) {
        let wanted = self.wanted;
        self.actions.extend(wanted.refusals.iter().cloned().map(Action::Refuse));
        self.actions.extend(wanted.warnings.iter().cloned().map(Action::Warn));
        self.actions.extend(wanted.links.iter().cloned().map(Action::Link));
        self.files(&[Part::Runtime, Part::RuntimeFolder]);
        let starts = self.starts();
        // A runtime that is about to start needs no restart afterwards.
        if wanted.running.first().is_some_and(|runtime| !self.observed.active.contains(runtime)) {
            self.reload_all();
        }
        // Only a running containerd shows whether it has pods, which keep their cgroup driver.
        self.actions.extend((!starts.is_empty()).then_some(Action::Start(starts)));
        for setting in &wanted.settings {
            self.mark(Reader::Containerd);
            self.actions.push(Action::Edit(*setting));
        }
        self.reload_all();
        self.kernel();
    }

    fn certificates(&mut self) {
        let Some(wanted) = &self.wanted.certificates else { return };
        let Observed { outdated, has_root_copy, .. } = self.observed;
        if outdated.contains(&HostPaths::with_config(&wanted.dir).admin_conf()) {
            let readers = self.wanted.readers.iter();
            readers
                .filter(|one| **one != Reader::RootKubeconfig || *has_root_copy)
                .for_each(|one| self.mark(*one));
        }
        self.actions.push(Action::Issue(Box::new(wanted.clone()), outdated.clone()));
        self.reload_all();
    }

    fn mark(&mut self, reader: Reader) {
        if self.stale.insert(reader) {
            self.actions.push(Action::MarkStale(reader));
        }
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
                self.actions.push(Action::SetSysctl(name.clone(), value.clone()));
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
            {
                self.mark(reader);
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
            let is_due = match reader {
                Reader::IdleDocker => self.observed.is_docker_idle,
                Reader::Unit(unit) => {
                    self.observed.active.contains(unit) && !self.wanted.stopped.contains(&unit)
                }
                _ => true,
            };
            self.actions.push(if is_due { Action::Reload(reader) } else { Action::Unmark(reader) });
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
