//! A machine for tests, with a systemd that knows only what it has read. It panics at an action that a real one refuses.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use host_base::{Error, Result};
use host_config::{
    balancer::{self, KEEPALIVED_UNIT, RELAY_UNIT},
    components::{Cluster, Host, HostKind, Master, Role, unnamed_masters},
    options::Options,
    paths::{HOST_JSON, KEEPALIVED_CONFIG, RELAY_CONFIG, ROOT_KUBECONFIG, RUNTIME_PROXY_FILE},
    runtime::Runtime,
    settings::{Settings, Tunnel},
    setup::Setup,
    units::{self, Unit},
};

use super::{
    Machine,
    plan::{Action, Goal, Observed},
    render::{Description, Facts, Reader},
    runtime::{self, Stage, Tuning},
};
use crate::{
    cni::Directory,
    drop_ins,
    kernel::Uplinks,
    registries,
    runtime::{
        Preparation,
        cni_plugins::DEFAULT,
        containerd_config::{self, Config},
        docker_logs::DaemonFile,
    },
};

pub(super) const DAEMON_FILE: &str = "/etc/docker/daemon.json";
pub(super) const ADMIN: &str = "/etc/kubernetes/admin.conf";
pub(super) const BOOTSTRAP: &str = "/etc/kubernetes/bootstrap-kubelet.conf";
pub(super) const VIRTUAL_IP: [u8; 4] = [10, 0, 0, 100];
/// The ranges of pods and of Services, for IPv4, both families, and IPv6.
pub(super) const NETWORKS: [(&str, &str); 3] = [
    ("10.244.0.0/16", "10.96.0.0/12"),
    ("10.244.0.0/16,fd00:244::/56", "10.96.0.0/12,fd00:96::/112"),
    ("fd00:244::/56", "fd00:96::/112"),
];
pub(super) const TUNNELS: [Tunnel; 3] = [Tunnel::None, Tunnel::Vxlan, Tunnel::Wireguard];
pub(super) const ENDPOINTS: [Endpoint; 3] = [Endpoint::None, Endpoint::Virtual, Endpoint::External];

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Endpoint {
    None,
    Virtual,
    External,
}

/// A combination of a host's role and its cluster's options.
#[derive(Clone, Copy, Debug)]
pub(super) struct Case {
    pub(super) kind: HostKind,
    pub(super) endpoint: Endpoint,
    pub(super) tunnel: Tunnel,
    pub(super) networks: (&'static str, &'static str),
}

impl Case {
    pub(super) fn all() -> Vec<Self> {
        let mut all = Vec::new();
        for kind in [HostKind::MasterNode, HostKind::Master, HostKind::Witness, HostKind::Worker] {
            for endpoint in ENDPOINTS {
                for tunnel in TUNNELS {
                    all.extend(NETWORKS.map(|networks| Self { kind, endpoint, tunnel, networks }));
                }
            }
        }
        all
    }

    /// The setup that `init` or `join` gives the host.
    pub(super) fn setup(self) -> Setup {
        let is_master = self.kind != HostKind::Worker;
        let host = Host { kind: self.kind, ..Setup::example(Role::Master).host };
        let masters = match self.endpoint {
            _ if is_master => vec![Master { name: host.name.clone(), address: host.address }],
            Endpoint::None => unnamed_masters(&[host.address]),
            _ => Vec::new(),
        };
        let settings = Settings {
            pod_tunnel: self.tunnel,
            pod_network: self.networks.0.parse().unwrap(),
            service_network: self.networks.1.parse().unwrap(),
            ..Settings::of_new_cluster()
        };
        let virtual_address = (is_master && self.endpoint == Endpoint::Virtual).then(|| VIRTUAL_IP.into());
        Setup { cluster: Cluster { masters, settings, virtual_address, ..Cluster::default() }, host }
    }
}

#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct Model {
    pub(super) state: Observed,
    pub(super) authority: String,
    /// The files as systemd has last read them.
    loaded: BTreeMap<PathBuf, String>,
    /// The configuration with which each active load balancer runs.
    pub(super) balancers: BTreeMap<&'static str, String>,
    /// Whether an API server listens on all addresses.
    has_wildcard_listener: bool,
    links: BTreeMap<PathBuf, PathBuf>,
    /// The runtime's files as it has last read them, and the number of its restarts.
    pub(super) runtime_files: BTreeMap<PathBuf, String>,
    pub(super) restarts: usize,
    pub(super) has_former_limit: bool,
    /// The number of actions until the command is killed.
    pub(super) actions_left: Option<usize>,
    /// The line of the action that fails.
    pub(super) failing: Option<String>,
}

impl Model {
    /// A machine after `init` or `join`.
    pub(super) fn of(setup: &Setup) -> Self {
        let mut model = Self::default();
        model.converge(setup, Goal::Kernel).unwrap();
        model.converge(setup, Goal::Running(&[])).unwrap();
        model
    }

    pub(super) fn converge(&mut self, setup: &Setup, goal: Goal<'_>) -> Result<()> {
        super::execute(self, setup, goal)
    }

    /// Empty for a missing file.
    pub(super) fn text(&self, path: &str) -> &str {
        self.state.files.get(Path::new(path)).map_or("", String::as_str)
    }

    pub(super) fn put(&mut self, path: &str, text: &str) {
        self.state.files.insert(path.into(), text.into());
    }

    /// The files that a runtime reads only at its start.
    pub(super) fn files_of_runtime(&self) -> BTreeMap<PathBuf, String> {
        let mut all = self.state.files.clone();
        let names = [containerd_config::FILE, DAEMON_FILE, RUNTIME_PROXY_FILE].map(Path::new);
        all.retain(|path, _| names.contains(&path.as_path()) || path.ends_with("trireme-proxy.conf"));
        all
    }

    /// This containerd has no defaults and no imports.
    fn containerd(&self) -> Config {
        let file = self.text(containerd_config::FILE).to_owned();
        Config { dump: file.clone(), file }
    }

    fn reload(&mut self, reader: Reader) {
        let admin = self.text(ADMIN).to_owned();
        self.state.stale.remove(&reader);
        match reader {
            Reader::Systemd => {
                self.loaded = self.state.files.clone();
                self.loaded.retain(|path, _| path.starts_with(units::file("")));
            }
            Reader::Unit(unit) => {
                assert!(self.state.active.contains(unit));
                self.run(unit);
            }
            Reader::Docker if !self.state.active.contains(reader.name()) => {}
            Reader::Containerd | Reader::Docker | Reader::IdleDocker => {
                assert!(reader != Reader::IdleDocker || self.state.is_docker_idle, "containers stop");
                self.restarts += 1;
                self.run(if reader == Reader::IdleDocker { Reader::Docker } else { reader }.name());
            }
            Reader::RootKubeconfig => self.put(ROOT_KUBECONFIG, &admin),
            Reader::Bootstrap => self.put(BOOTSTRAP, &admin),
        }
    }

    /// Lets a unit's program read its files.
    fn run(&mut self, unit: &'static str) {
        self.state.active.insert(unit);
        if [Reader::Containerd, Reader::Docker].map(Reader::name).contains(&unit) {
            self.runtime_files = self.files_of_runtime();
            self.has_former_limit = false;
            return;
        }
        let file = units::file(unit);
        assert_eq!(self.loaded[&file], self.state.files[&file], "systemd has an earlier {unit}");
        let setup: Setup = serde_json::from_str(self.text(HOST_JSON)).unwrap();
        if unit == RELAY_UNIT {
            self.balancers.insert(unit, self.text(RELAY_CONFIG).into());
        } else if unit == KEEPALIVED_UNIT {
            self.balancers.insert(unit, balancer::served_by(self.text(KEEPALIVED_CONFIG)).collect());
        } else if unit == Unit::ControlPlane.name() {
            self.has_wildcard_listener =
                setup.host.is_server() && setup.cluster.virtual_addresses().is_empty();
        }
        assert!(
            !(self.has_wildcard_listener && self.state.active.contains(RELAY_UNIT)),
            "port 6443 is in use"
        );
    }
}

impl Machine for Model {
    fn facts(&self, setup: &Setup) -> Result<Facts> {
        Ok(Facts {
            program: "/usr/bin/trireme".into(),
            keepalived: "/usr/sbin/keepalived".into(),
            interface: "eth0".into(),
            uplinks: Uplinks { accepting: vec!["eth0".into()], recorded: None },
            drop_ins: drop_ins::ALL.iter().filter(|_| !setup.host.is_witness()).collect(),
            authority: self.authority.clone(),
            has_encryption_config: false,
            kubelet_config: self.state.files.get(&setup.host.paths.kubelet_yaml()).cloned(),
            resolvers: "/etc/resolv.conf".into(),
        })
    }

    fn runtime_facts(&self, Setup { host, .. }: &Setup, options: &Options, stage: Stage) -> runtime::Facts {
        let mut registry_files = self.state.files.clone();
        registry_files.retain(|path, _| path.ends_with("hosts.toml") || path.ends_with("config.json"));
        let is_docker = host.runtime == Runtime::Docker;
        let preparation = Preparation {
            units: vec![if is_docker { Reader::Docker } else { Reader::Containerd }.name()],
            plugins: Vec::new(),
            changes_driver: !is_docker,
        };
        let text = self.text(DAEMON_FILE).to_owned();
        let docker =
            DaemonFile { path: DAEMON_FILE.into(), text, is_private: false, kubelet: serde_json::Map::new() };
        let tuning = Tuning {
            has_nvidia: true,
            has_former_limit: self.has_former_limit,
            sysctls: vec![("kernel/panic".into(), "10".into())],
            docker: is_docker.then_some(docker),
        };
        let is_linked = is_docker || self.links.contains_key(Path::new(DEFAULT));
        runtime::Facts {
            subnet: host.address.into(),
            registries: registries::resolve(&options.registries, host.runtime),
            registry_files,
            containerd: Ok(self.containerd()),
            cni: if is_linked { Directory::Searched } else { Directory::Free("/usr/lib/cni".into()) },
            preparation: if stage == Stage::Setup { preparation } else { Preparation::default() },
            tuning: if stage == Stage::Start { tuning } else { Tuning::default() },
        }
    }

    /// A kubeconfig has only its endpoint here.
    fn observe(&self, wanted: &Description) -> Observed {
        let is_outdated = wanted.certificates.as_ref().is_some_and(|host| host.endpoint != self.text(ADMIN));
        Observed {
            outdated: Vec::from_iter(is_outdated.then(|| ADMIN.into())),
            has_root_copy: self.text(ROOT_KUBECONFIG) == self.text(ADMIN),
            ..self.state.clone()
        }
    }

    fn perform(&mut self, _: &Host, action: &Action) -> Result<()> {
        if let Some(left) = &mut self.actions_left {
            *left = left.checked_sub(1).ok_or_else(|| Error::Refused("killed".into()))?;
        }
        if self.failing.is_some() && self.failing == action.describe() {
            return Err(Error::Refused("failed".into()));
        }
        let state = &mut self.state;
        match action.clone() {
            Action::MarkStale(reader) => assert!(state.stale.insert(reader)),
            Action::Unmark(reader) => assert!(state.stale.remove(&reader)),
            Action::Update(file) => {
                state.files.remove(&file.path);
                state.files.extend(file.text.map(|text| (file.path, text)));
                state.private.retain(|path| state.files.contains_key(path));
            }
            Action::Restrict(path) => assert!(state.files.contains_key(&path) && state.private.insert(path)),
            Action::LoadModule(name) => assert!(state.modules.insert(name)),
            Action::SetSysctl(name, value) => {
                assert!(!name.contains("bridge") || state.modules.contains("br_netfilter"));
                state.sysctls.insert(name, value);
            }
            Action::Edit(setting) => {
                let before = self.containerd();
                let text = setting.edit(&before).ok_or_else(|| Error::Refused(setting.refusal()))?;
                self.put(containerd_config::FILE, &text);
                assert!(setting.has_effect(&before, text), "{setting:?}");
            }
            Action::Link(link) => assert!(self.links.insert(link.path, link.target).is_none()),
            Action::Issue(wanted, _) => self.put(ADMIN, &wanted.endpoint),
            Action::Refuse(why) | Action::Warn(why) => return Err(Error::Refused(why)),
            Action::Reload(reader) => self.reload(reader),
            Action::Start(mut units) => {
                state.enabled.extend(&units);
                units.retain(|unit| !state.active.contains(unit));
                units.into_iter().for_each(|unit| self.run(unit));
            }
            Action::Stop(unit) => {
                assert!(state.files.contains_key(&units::file(unit)));
                state.enabled.remove(unit);
                state.active.remove(unit);
                self.balancers.remove(unit);
                self.has_wildcard_listener &= unit != Unit::ControlPlane.name();
            }
            Action::Restart(unit) => self.run(unit.name()),
            Action::Sync => {}
        }
        Ok(())
    }
}
