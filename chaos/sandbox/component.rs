//! The table of a sandbox host's components: name, program and network namespace. Trireme's components get the same
//! flags as on real hosts (`src/host/config/components.rs`).

use std::path::PathBuf;

use super::layout::Layout;
use crate::{Error, Host, Result, Role};

/// The network namespace that a component runs in.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Place {
    /// The namespace of the sandbox host.
    Host,
    /// The machine's namespace. The component (HAProxy) opens its sockets in the host's namespace by itself.
    Machine,
}

/// One component.
pub(crate) struct Row {
    /// The component's name in the sandbox's files and commands.
    pub(crate) name: &'static str,
    /// Name of the program, as `ps` shows it.
    pub(crate) program: &'static str,
    /// Whether the program is the binary under test rather than one installed on the machine.
    pub(crate) ours: bool,
    pub(crate) place: Place,
    roles: &'static [Role],
    pub(crate) arguments: fn(&Layout, &Host) -> Vec<String>,
}

/// All Trireme components of a host in one process.
const TOGETHER: Row = Row {
    name: "trireme",
    program: "trireme",
    ours: true,
    place: Place::Host,
    roles: &[Role::Master, Role::Worker],
    arguments: together,
};

const ROWS: [Row; 8] = [
    Row {
        name: "haproxy",
        program: "haproxy",
        ours: false,
        place: Place::Machine,
        roles: &[Role::Balancer],
        arguments: |_, host| vec!["-db".into(), "-f".into(), host.path("haproxy.cfg")],
    },
    Row {
        name: "store",
        program: "store",
        ours: true,
        place: Place::Host,
        roles: &[Role::Master],
        arguments: |layout, host| flags("store", layout, host),
    },
    Row {
        name: "apiserver",
        program: "kube-apiserver",
        ours: true,
        place: Place::Host,
        roles: &[Role::Master],
        arguments: |layout, host| flags("kube-apiserver", layout, host),
    },
    Row {
        name: "scheduler",
        program: "kube-scheduler",
        ours: true,
        place: Place::Host,
        roles: &[Role::Master],
        arguments: |layout, host| flags("kube-scheduler", layout, host),
    },
    Row {
        name: "controller-manager",
        program: "kube-controller-manager",
        ours: true,
        place: Place::Host,
        roles: &[Role::Master],
        arguments: |layout, host| flags("kube-controller-manager", layout, host),
    },
    Row {
        name: "containerd",
        program: "containerd",
        ours: false,
        place: Place::Host,
        roles: &[Role::Worker],
        arguments: |_, host| vec!["--config".into(), host.path("containerd.toml")],
    },
    Row {
        name: "kubelet",
        program: "kubelet",
        ours: true,
        place: Place::Host,
        roles: &[Role::Worker],
        arguments: |layout, host| flags("kubelet", layout, host),
    },
    Row {
        name: "proxy",
        program: "kube-proxy",
        ours: true,
        place: Place::Host,
        roles: &[Role::Master, Role::Worker],
        arguments: |layout, host| flags("kube-proxy", layout, host),
    },
];

impl Row {
    pub(crate) fn path(&self, layout: &Layout) -> PathBuf {
        if self.ours { layout.programs().join(self.program) } else { PathBuf::from(self.program) }
    }

    fn runs_on(&self, host: &Host) -> bool {
        self.roles.iter().any(|role| host.acts_as(*role))
    }
}

/// The components of a host, in the order in which they start.
pub(crate) fn of(host: &Host) -> impl Iterator<Item = &'static Row> {
    let apart = ROWS.iter().filter(|row| !(host.one_process && row.ours));
    apart.chain(host.one_process.then_some(&TOGETHER)).filter(|row| row.runs_on(host))
}

/// Looks up the component `name` on `host`. If the host runs it in one process with other components, returns
/// the entry for that shared process.
pub(crate) fn find(host: &Host, name: &str) -> Result<&'static Row> {
    let shared = host.one_process && ROWS.iter().any(|row| row.name == name && row.ours && row.runs_on(host));
    let name = if shared { TOGETHER.name } else { name };
    of(host).find(|row| row.name == name).ok_or_else(|| Error::NoComponent {
        host: host.name.clone(),
        name: name.into(),
        components: of(host).map(|r| r.name).collect::<Vec<_>>().join(", "),
    })
}

/// The program names that are symlinks to the Trireme binary.
pub(crate) fn programs() -> impl Iterator<Item = &'static str> {
    ROWS.iter().chain([&TOGETHER]).filter(|r| r.ours).map(|r| r.program)
}

/// The names of all components.
pub fn names() -> impl Iterator<Item = &'static str> {
    ROWS.iter().map(|r| r.name)
}

/// The components of a host with their flags, as `trireme all` takes them.
fn together(layout: &Layout, host: &Host) -> Vec<String> {
    [vec!["all".to_string()], host::together(&layout.cluster(), &host.described())].concat()
}

/// The flags of a Trireme component on this host.
fn flags(program: &str, layout: &Layout, host: &Host) -> Vec<String> {
    let component = host::COMPONENTS.iter().find(|component| component.program == program);
    let component = component.expect("the table has every program that is ours");
    let cluster = host::Cluster { joined: host.joined_marker().exists(), ..layout.cluster() };
    (component.flags)(&cluster, &host.described())
}
