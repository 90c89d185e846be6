//! The description of a host: all that follows from its setup, and from a few facts of its machine. Pure.

use std::path::{Path, PathBuf};

use host_config::{
    balancer::{self, KEEPALIVED_UNIT, RELAY_DROP_IN, RELAY_UNIT},
    components::{Host, host_of},
    kubelet,
    options::Options,
    paths::{HAPROXY_CONFIG, HOST_JSON, KEEPALIVED_CONFIG, KERNEL_FILES, RELAY_CONFIG},
    settings::{Hardening, NetworkPlugin},
    setup::Setup,
    units::{self, SLICE, Unit},
    values::is_certificate_name,
};

use super::containerd::Setting;
use crate::{
    cni,
    drop_ins::{self, DropIn},
    kernel::{self, Uplinks},
};

/// The properties of a machine on which its description depends.
#[derive(Clone, Debug, Default)]
pub(super) struct Facts {
    /// The path of this program.
    pub(super) program: PathBuf,
    pub(super) keepalived: PathBuf,
    /// The interface with the host's address, if the host serves a virtual IP.
    pub(super) interface: String,
    pub(super) uplinks: Uplinks,
    /// The drop-ins that the machine's other programs need.
    pub(super) drop_ins: Vec<&'static DropIn>,
    /// The hash of the cluster's CA bundle, which the relay reads only at a reload.
    pub(super) authority: String,
    pub(super) has_encryption_config: bool,
    /// The kubelet's file, if defaults may be added to it.
    pub(super) kubelet_config: Option<String>,
    /// The file with the name servers that pods inherit.
    pub(super) resolvers: PathBuf,
}

/// A program that reads its files again only when it is told to, in the order of reloads.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Reader {
    Systemd,
    Unit(&'static str),
    Containerd,
    /// Docker, for a change that is not worth stopping a container.
    IdleDocker,
    Docker,
    /// The copy of `admin.conf` for root's kubectl.
    RootKubeconfig,
    /// The kubeconfig with which a master's kubelet requests its certificates. It has the endpoint of `admin.conf`.
    Bootstrap,
}

impl Reader {
    /// The name in the journal.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Systemd => "systemd",
            Self::Unit(name) => name,
            Self::Containerd => "containerd.service",
            Self::Docker => "docker.service",
            Self::IdleDocker => "idle-docker",
            Self::RootKubeconfig => "root-kubeconfig",
            Self::Bootstrap => "bootstrap-kubeconfig",
        }
    }
}

/// The job of a file. A goal covers some of these.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Part {
    Kernel,
    Record,
    DropIn,
    Relay,
    /// It names the program that reads the relay's file, so the two change together.
    RelayUnit,
    Keepalived,
    Kubelet,
    Unit,
    /// It stays while pods run. Without its I/O weight, systemd removes all their blkio groups in cgroup v1.
    Slice,
    Runtime,
    /// A file of the runtime that is removed with its folder, if that is empty then.
    RuntimeFolder,
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct File {
    pub(super) path: PathBuf,
    pub(super) part: Part,
    pub(super) reader: Option<Reader>,
    /// `None` if the host must not have the file.
    pub(super) text: Option<String>,
    pub(super) is_secret: bool,
}

/// A symbolic link that the machine lacks.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Link {
    pub(super) path: PathBuf,
    pub(super) target: PathBuf,
    pub(super) is_needed: bool,
}

#[derive(Debug, Default)]
pub(super) struct Description {
    /// In the order in which they are written.
    pub(super) files: Vec<File>,
    /// The files that only root may read, if they exist.
    pub(super) private: Vec<PathBuf>,
    pub(super) modules: Vec<&'static str>,
    /// Paths below `/proc/sys`, and their values.
    pub(super) sysctls: Vec<(String, String)>,
    pub(super) running: Vec<&'static str>,
    /// The units that the host must not have, in the order in which they stop.
    pub(super) stopped: Vec<&'static str>,
    pub(super) links: Vec<Link>,
    /// The settings that containerd lacks, in the order in which they are added.
    pub(super) settings: Vec<Setting>,
    pub(super) certificates: Option<pki::Host>,
    /// The readers of this description beside those of `files`.
    pub(super) readers: Vec<Reader>,
    /// The readers that need a reload whatever the journal says.
    pub(super) outdated: Vec<Reader>,
    /// The reasons why a part of the description is missing.
    pub(super) refusals: Vec<String>,
    pub(super) warnings: Vec<String>,
}

impl Description {
    /// The programs whose entries in the journal belong to this description.
    pub(super) fn all_readers(&self) -> impl Iterator<Item = Reader> {
        self.files.iter().filter_map(|file| file.reader).chain(self.readers.iter().copied())
    }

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

pub(super) fn file(path: impl Into<PathBuf>, part: Part, reader: Option<Reader>) -> File {
    File { path: path.into(), part, reader, text: None, is_secret: false }
}

/// The description of a host that has left its cluster. It lists all that [`render`] can fill in.
pub(super) fn nothing(host: &Host) -> Description {
    // The kubelet needs the API until it has stopped, and the virtual IP must move before this control plane stops.
    let mut stopped = vec![KEEPALIVED_UNIT, RELAY_UNIT];
    for unit in Unit::of(host) {
        stopped.insert(if *unit == Unit::ControlPlane { stopped.len() } else { 0 }, unit.name());
    }
    stopped.push(units::BOOT_UNIT);
    let mut files = Vec::from(KERNEL_FILES.map(|path| file(path, Part::Kernel, None)));
    for one in &drop_ins::ALL {
        files.push(file(one.file, Part::DropIn, Some(one.reader.map_or(Reader::Systemd, Reader::Unit))));
    }
    files.push(file(RELAY_CONFIG, Part::Relay, Some(Reader::Unit(RELAY_UNIT))));
    files.push(file(KEEPALIVED_CONFIG, Part::Keepalived, Some(Reader::Unit(KEEPALIVED_UNIT))));
    files.push(file(units::file(SLICE.0), Part::Slice, Some(Reader::Systemd)));
    files.push(file(RELAY_DROP_IN, Part::Unit, Some(Reader::Systemd)));
    for name in &stopped {
        let part = if *name == RELAY_UNIT { Part::RelayUnit } else { Part::Unit };
        files.push(file(units::file(name), part, Some(Reader::Systemd)));
    }
    // It goes last, because HAProxy's unit needs it.
    files.push(file(HAPROXY_CONFIG, Part::Relay, Some(Reader::Unit(RELAY_UNIT))));
    Description { files, stopped, ..Description::default() }
}

pub(super) fn render(setup: &Setup, facts: &Facts) -> Description {
    let Setup { cluster, host } = setup;
    let settings = &cluster.settings;
    let mut all = nothing(host);

    all.modules = kernel::modules().collect();
    all.sysctls = kernel::sysctls(&facts.uplinks, settings)
        .into_iter()
        .map(|(name, value)| (name, value.into()))
        .collect();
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
    if settings.network_plugin == NetworkPlugin::Trireme && !host.is_witness() {
        all.run(units::BOOT_UNIT, units::boot_text(&facts.program));
    }
    for unit in Unit::of(host) {
        all.run(unit.name(), unit.text(&facts.program, settings.hardening));
    }
    for (name, text) in balancer::units(setup, &facts.program, &facts.keepalived) {
        all.run(name, text);
    }
    if settings.hardening == Hardening::Cis && host.is_node() {
        // The CIS benchmark asks for this. The files have no secrets.
        all.private = vec![units::file(Unit::Worker.name()), host.paths.kubelet_yaml(), cni::own_file(host)];
    }
    all
}

/// The first files of a host's kubelet. A master has the CA, so its kubelet needs no token.
pub(super) fn new_kubelet(Setup { cluster, host }: &Setup, facts: &Facts) -> Description {
    let text = Some(kubelet::kubelet_config(cluster, host, &facts.resolvers));
    Description {
        files: vec![File { text, ..file(host.paths.kubelet_yaml(), Part::Kubelet, None) }],
        outdated: Vec::from_iter((host.is_master()).then_some(Reader::Bootstrap)),
        ..Description::default()
    }
}

/// The certificates of a master that runs already.
pub(super) fn renewal(host: &Host, wanted: &pki::Host) -> Description {
    let readers = [Reader::RootKubeconfig].into_iter().chain(host.is_node().then_some(Reader::Bootstrap));
    Description { certificates: Some(wanted.clone()), readers: readers.collect(), ..Description::default() }
}

/// The description of a master's certificates, with `endpoint` as the server in its kubeconfigs. The API server's
/// certificate gets the `tls-san` names of both the cluster and this host's options.
pub fn certificates(Setup { cluster, host }: &Setup, endpoint: &str, options: &Options) -> pki::Host {
    let settings = &cluster.settings;
    let names = settings.tls_san.iter().chain(&options.tls_san).filter(|name| is_certificate_name(name));
    pki::Host {
        dir: host.paths.config.clone(),
        shared: host.paths.pki(),
        role: pki::Role::Master,
        name: host.name.clone(),
        addresses: vec![host.address],
        endpoint: endpoint.to_owned(),
        sans: host_of(endpoint).into_iter().chain(names.map(|name| name.to_ascii_lowercase())).collect(),
        service_address: settings.api_address(),
        domain: settings.cluster_domain.clone(),
        renew: false,
    }
}
