//! The description of a host: all that follows from its setup, and from a few facts of its machine. Pure.

use std::path::{Path, PathBuf};

use host_config::{
    balancer::{self, HAPROXY_DROP_IN, HAPROXY_UNIT, KEEPALIVED_UNIT},
    components::Host,
    kubelet,
    paths::{HAPROXY_CONFIG, HOST_JSON, KEEPALIVED_CONFIG, KERNEL_FILES},
    settings::Hardening,
    setup::Setup,
    units::{self, SLICE, Unit},
};

use crate::{
    drop_ins::{self, DropIn},
    kernel::{self, Uplinks},
};

/// The properties of a machine on which its description depends.
#[derive(Clone, Debug, Default)]
pub(super) struct Facts {
    /// The path of this program.
    pub(super) program: PathBuf,
    /// The interface with the host's address, if the host serves a virtual IP.
    pub(super) interface: String,
    pub(super) uplinks: Uplinks,
    /// The drop-ins that the machine's other programs need.
    pub(super) drop_ins: Vec<&'static DropIn>,
    /// The hash of the cluster's CA bundle, which HAProxy reads only at a reload.
    pub(super) authority: String,
    pub(super) has_encryption_config: bool,
    /// The kubelet's file, if defaults may be added to it.
    pub(super) kubelet_config: Option<String>,
}

/// A program that reads its files again only when it is told to, in the order of reloads.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Reader {
    Systemd,
    Unit(&'static str),
}

/// The job of a file. A goal covers some of these.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Part {
    Kernel,
    Record,
    DropIn,
    Haproxy,
    Keepalived,
    Kubelet,
    Unit,
    /// It stays while pods run. Without its I/O weight, systemd removes all their blkio groups in cgroup v1.
    Slice,
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct File {
    pub(super) path: PathBuf,
    pub(super) part: Part,
    pub(super) reader: Option<Reader>,
    /// `None` if the host must not have the file.
    pub(super) text: Option<String>,
}

#[derive(Debug, Default)]
pub(super) struct Description {
    /// In the order in which they are written.
    pub(super) files: Vec<File>,
    /// The files that only root may read, if they exist.
    pub(super) private: Vec<PathBuf>,
    pub(super) modules: Vec<&'static str>,
    /// Paths below `/proc/sys`, and their values.
    pub(super) sysctls: Vec<(String, &'static str)>,
    pub(super) running: Vec<&'static str>,
    /// The units that the host must not have, in the order in which they stop.
    pub(super) stopped: Vec<&'static str>,
}

impl Description {
    fn set(&mut self, path: impl AsRef<Path>, text: String) {
        if let Some(file) = self.files.iter_mut().find(|file| file.path == path.as_ref()) {
            file.text = Some(text);
        }
    }

    fn run(&mut self, unit: &'static str, text: String) {
        self.set(units::file(unit), text);
        self.stopped.retain(|name| *name != unit);
        self.running.push(unit);
    }
}

fn file(path: impl Into<PathBuf>, part: Part, reader: Option<Reader>) -> File {
    File { path: path.into(), part, reader, text: None }
}

/// The description of a host that has left its cluster. It lists all that [`render`] can fill in.
pub(super) fn nothing(host: &Host) -> Description {
    // The kubelet needs the API until it has stopped, and the virtual IP must move before this control plane stops.
    let mut stopped = vec![KEEPALIVED_UNIT, HAPROXY_UNIT];
    for unit in Unit::of(host) {
        stopped.insert(if *unit == Unit::ControlPlane { stopped.len() } else { 0 }, unit.name());
    }
    let mut files = Vec::from(KERNEL_FILES.map(|path| file(path, Part::Kernel, None)));
    for one in &drop_ins::ALL {
        files.push(file(one.file, Part::DropIn, Some(one.reader.map_or(Reader::Systemd, Reader::Unit))));
    }
    files.push(file(HAPROXY_CONFIG, Part::Haproxy, Some(Reader::Unit(HAPROXY_UNIT))));
    files.push(file(KEEPALIVED_CONFIG, Part::Keepalived, Some(Reader::Unit(KEEPALIVED_UNIT))));
    files.push(file(units::file(SLICE.0), Part::Slice, Some(Reader::Systemd)));
    files.push(file(HAPROXY_DROP_IN, Part::Unit, Some(Reader::Systemd)));
    for name in &stopped {
        files.push(file(units::file(name), Part::Unit, Some(Reader::Systemd)));
    }
    Description { files, stopped, ..Description::default() }
}

pub(super) fn render(setup: &Setup, facts: &Facts) -> Description {
    let Setup { cluster, host } = setup;
    let settings = &cluster.settings;
    let mut all = nothing(host);

    all.modules = kernel::modules().collect();
    all.sysctls = kernel::sysctls(&facts.uplinks, settings);
    for (path, text) in KERNEL_FILES.into_iter().zip(kernel::texts(&facts.uplinks, settings)) {
        all.set(path, text);
    }
    all.files.push(file(HOST_JSON, Part::Record, None));
    all.set(HOST_JSON, setup.text(facts.has_encryption_config));
    for one in &facts.drop_ins {
        all.set(one.file, one.text.into());
    }
    // A drop-in that the operator's own has overridden does no harm.
    all.files.retain(|file| file.part != Part::DropIn || file.text.is_some());
    for (path, text) in balancer::files(setup, &facts.interface, &facts.authority) {
        all.set(path, text);
    }
    if let Some(text) = &facts.kubelet_config {
        all.files.push(file(host.paths.kubelet_yaml(), Part::Kubelet, None));
        all.set(host.paths.kubelet_yaml(), kubelet::with_later_defaults(text, cluster, host));
    }

    all.set(units::file(SLICE.0), SLICE.1.into());
    for unit in Unit::of(host) {
        all.run(unit.name(), unit.text(&facts.program, settings.hardening));
    }
    for (name, text) in balancer::units(setup) {
        all.run(name, text);
    }
    if settings.hardening == Hardening::Cis && host.is_node() {
        // The CIS benchmark asks for this. The files have no secrets.
        let network = host.paths.cni.join("10-trireme.conflist");
        all.private = vec![units::file(Unit::Worker.name()), host.paths.kubelet_yaml(), network];
    }
    all
}
