//! A machine for tests, with a systemd that knows only what it has read. It panics at an action that a real one refuses.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use host_base::{Error, Result};
use host_config::{
    balancer::{self, HAPROXY_UNIT, KEEPALIVED_UNIT},
    components::{Cluster, Host, HostKind, Master, Role, unnamed_masters},
    paths::{HAPROXY_CONFIG, HOST_JSON, KEEPALIVED_CONFIG},
    settings::{Settings, Tunnel},
    setup::Setup,
    units::{self, Unit},
};

use super::{
    Machine,
    plan::{Action, Goal, Observed},
    render::{Description, Facts, Reader},
};
use crate::{drop_ins, kernel::Uplinks};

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
    /// The number of actions until the command is killed.
    pub(super) actions_left: Option<usize>,
    pub(super) failing: Option<Action>,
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

    fn text(&self, path: &str) -> &str {
        &self.state.files[Path::new(path)]
    }

    /// Lets a unit's program read its files.
    fn run(&mut self, unit: &'static str) {
        let file = units::file(unit);
        assert_eq!(self.loaded[&file], self.state.files[&file], "systemd has an earlier {unit}");
        self.state.active.insert(unit);
        let setup: Setup = serde_json::from_str(self.text(HOST_JSON)).unwrap();
        if unit == HAPROXY_UNIT {
            self.balancers.insert(unit, self.text(HAPROXY_CONFIG).into());
        } else if unit == KEEPALIVED_UNIT {
            self.balancers.insert(unit, balancer::served_by(self.text(KEEPALIVED_CONFIG)).collect());
        } else if unit == Unit::ControlPlane.name() {
            self.has_wildcard_listener =
                setup.host.is_server() && setup.cluster.virtual_addresses().is_empty();
        }
        assert!(
            !(self.has_wildcard_listener && self.state.active.contains(HAPROXY_UNIT)),
            "port 6443 is in use"
        );
    }
}

impl Machine for Model {
    fn facts(&self, setup: &Setup) -> Result<Facts> {
        Ok(Facts {
            program: "/usr/bin/trireme".into(),
            interface: "eth0".into(),
            uplinks: Uplinks { accepting: vec!["eth0".into()], recorded: None },
            drop_ins: drop_ins::ALL.iter().filter(|_| !setup.host.is_witness()).collect(),
            authority: self.authority.clone(),
            has_encryption_config: false,
            kubelet_config: self.state.files.get(&setup.host.paths.kubelet_yaml()).cloned(),
        })
    }

    fn observe(&self, _: &Description) -> Observed {
        self.state.clone()
    }

    fn perform(&mut self, action: &Action) -> Result<()> {
        if let Some(left) = &mut self.actions_left {
            *left = left.checked_sub(1).ok_or_else(|| Error::Refused("killed".into()))?;
        }
        if self.failing.as_ref() == Some(action) {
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
                state.sysctls.insert(name, value.into());
            }
            Action::Reload(Reader::Systemd) => {
                state.stale.remove(&Reader::Systemd);
                self.loaded = state.files.clone();
                self.loaded.retain(|path, _| path.starts_with(units::file("")));
            }
            Action::Reload(Reader::Unit(unit)) => {
                assert!(state.active.contains(unit) && state.stale.remove(&Reader::Unit(unit)));
                self.run(unit);
            }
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
