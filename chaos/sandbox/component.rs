//! The table of a sandbox host's components: name, program and network namespace. Trireme's components get the same
//! flags as on real hosts (`src/host/config/components.rs`).

use std::path::PathBuf;

use super::layout::Layout;
use super::{gateway::config as gateway, upstream};
use crate::{Error, Host, Result, Role};

/// The network namespace that a component runs in.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum NetworkNamespace {
    /// The namespace of the sandbox host.
    Host,
    /// The machine's namespace. The component opens its sockets in the host's namespace by itself.
    Machine,
}

/// One component.
pub struct Component {
    /// The component's name in the sandbox's files and commands.
    pub name: &'static str,
    /// Name of the program, as `ps` shows it.
    pub(crate) program: &'static str,
    /// Whether the program is the binary under test rather than one installed on the machine.
    pub(crate) is_trireme: bool,
    pub(crate) namespace: NetworkNamespace,
    roles: &'static [Role],
    arguments: fn(&Layout, &Host) -> Vec<String>,
}

/// The process that the Trireme components of a host share.
const SHARED_PROCESS: Component = Component {
    name: "trireme",
    program: "trireme",
    is_trireme: true,
    namespace: NetworkNamespace::Host,
    roles: &[Role::Master, Role::Worker],
    arguments: shared_arguments,
};

/// Our kube-proxy as a network plug-in beside upstream's, which leaves routes and NetworkPolicies to one.
const NETWORK: Component = Component {
    name: "network",
    program: "trireme",
    is_trireme: true,
    namespace: NetworkNamespace::Host,
    roles: &[Role::Worker],
    arguments: |layout, host| {
        [flags("kube-proxy", layout, host), vec!["--proxy-services=false".into()]].concat()
    },
};

/// The gateway of an open sandbox. Its program is the sandbox's own.
pub(crate) const GATEWAY: Component = Component {
    name: gateway::NAME,
    program: "sandbox",
    is_trireme: false,
    namespace: NetworkNamespace::Machine,
    roles: &[Role::Balancer],
    arguments: |_, host| vec![host.path(gateway::CONFIG)],
};

/// The load balancer. It is no part of the control plane under test, and may come from another binary.
pub(crate) const RELAY: Component = Component {
    name: "relay",
    program: "relay",
    is_trireme: false,
    namespace: NetworkNamespace::Host,
    roles: &[Role::Balancer],
    arguments: |_, host| {
        vec![format!("--config={}", host.path(crate::balancer::CONFIG)), "--listen-stdin".into()]
    },
};

const COMPONENTS: [Component; 8] = [
    RELAY,
    Component {
        name: "store",
        program: "store",
        is_trireme: true,
        namespace: NetworkNamespace::Host,
        roles: &[Role::Master],
        arguments: |layout, host| {
            let has_archive = layout.spec.host_settings && !host.replaces("store");
            let archive = has_archive.then(|| format!("--archive-dir={}", host.path("archive")));
            flags("store", layout, host).into_iter().chain(archive).collect()
        },
    },
    Component {
        name: "apiserver",
        program: "kube-apiserver",
        is_trireme: true,
        namespace: NetworkNamespace::Host,
        roles: &[Role::Master],
        arguments: |layout, host| flags("kube-apiserver", layout, host),
    },
    Component {
        name: "scheduler",
        program: "kube-scheduler",
        is_trireme: true,
        namespace: NetworkNamespace::Host,
        roles: &[Role::Master],
        arguments: |layout, host| flags("kube-scheduler", layout, host),
    },
    Component {
        name: "controller-manager",
        program: "kube-controller-manager",
        is_trireme: true,
        namespace: NetworkNamespace::Host,
        roles: &[Role::Master],
        arguments: |layout, host| flags("kube-controller-manager", layout, host),
    },
    Component {
        name: "containerd",
        program: "containerd",
        is_trireme: false,
        namespace: NetworkNamespace::Host,
        roles: &[Role::Worker],
        arguments: |_, host| vec!["--config".into(), host.path("containerd.toml")],
    },
    Component {
        name: "kubelet",
        program: "kubelet",
        is_trireme: true,
        namespace: NetworkNamespace::Host,
        roles: &[Role::Worker],
        arguments: |layout, host| flags("kubelet", layout, host),
    },
    Component {
        name: "proxy",
        program: "kube-proxy",
        is_trireme: true,
        namespace: NetworkNamespace::Host,
        roles: &[Role::Master, Role::Worker],
        arguments: |layout, host| flags("kube-proxy", layout, host),
    },
];

impl Component {
    pub(crate) fn path(&self, layout: &Layout, host: &Host) -> PathBuf {
        if host.replaces(self.name) {
            layout.upstream_programs().join(self.program)
        } else if self.is_trireme || self.roles == [Role::Balancer] {
            layout.programs().join(self.program)
        } else {
            self.program.into()
        }
    }

    /// The first argument, if the program also runs with others: the kubelet's watchdog is a `trireme` process too.
    pub(crate) fn subcommand(&self) -> Option<&'static str> {
        let all = [(SHARED_PROCESS.name, "all"), (NETWORK.name, "kube-proxy"), (GATEWAY.name, gateway::NAME)];
        all.into_iter().find_map(|(name, subcommand)| (self.name == name).then_some(subcommand))
    }

    /// The program's name and its arguments on `host`.
    pub fn command(&self, layout: &Layout, host: &Host) -> Vec<String> {
        [vec![self.program.to_owned()], self.command_line(layout, host)].concat()
    }

    /// The program's arguments on `host`, including additional flags.
    pub(crate) fn command_line(&self, layout: &Layout, host: &Host) -> Vec<String> {
        let mut arguments: Vec<String> = self.subcommand().map(String::from).into_iter().collect();
        arguments.extend((self.arguments)(layout, host));
        upstream::adapt_flags(self.name, host, &mut arguments);
        let timers = layout.spec.chaos.iter().flat_map(|chaos| chaos.flags_of(self.name, host));
        arguments.extend(timers.map(|flag| (*flag).to_owned()));
        let given = layout.spec.flags.iter().filter(|(name, _)| name == self.name);
        arguments.extend(given.map(|(_, flag)| flag.clone()));
        arguments
    }

    fn runs_on(&self, host: &Host) -> bool {
        self.roles.iter().any(|role| host.acts_as(*role))
    }

    /// Whether it runs in the shared process of `host`. As on real hosts, a master's kubelet does not.
    fn is_shared_on(&self, host: &Host) -> bool {
        host.one_process && self.is_trireme && self.roles.contains(&host.role)
    }
}

/// The processes of a host, in the order in which they start.
pub fn of(host: &Host) -> impl Iterator<Item = &'static Component> {
    let separate = COMPONENTS.iter().filter(|component| !component.is_shared_on(host));
    let optional = [
        host.one_process.then_some(&SHARED_PROCESS),
        host.replaces("proxy").then_some(&NETWORK),
        host.is_open.then_some(&GATEWAY),
    ];
    separate.chain(optional.into_iter().flatten()).filter(|component| component.runs_on(host))
}

/// Looks up the component `name` on `host`. If the host runs it in one process with other components, returns
/// the entry for that shared process.
pub fn find(host: &Host, name: &str) -> Result<&'static Component> {
    let shared = COMPONENTS.iter().any(|component| component.name == name && component.is_shared_on(host));
    let name = if shared { SHARED_PROCESS.name } else { name };
    of(host).find(|component| component.name == name).ok_or_else(|| Error::NoComponent {
        host: host.name.clone(),
        name: name.into(),
        components: of(host).map(|r| r.name).collect::<Vec<_>>().join(", "),
    })
}

/// The processes of `host` that run any of the components `names`, each once, in the order in which they start.
pub fn processes(host: &Host, names: &[&str]) -> Vec<&'static Component> {
    let wanted: Vec<&str> = names.iter().filter_map(|name| Some(find(host, name).ok()?.name)).collect();
    of(host).filter(|component| wanted.contains(&component.name)).collect()
}

/// Whether the component `name` is part of the Trireme binary.
pub fn is_trireme(name: &str) -> bool {
    COMPONENTS.iter().any(|component| component.name == name && component.is_trireme)
}

/// The program names that are symlinks to the Trireme binary.
pub(crate) fn programs() -> impl Iterator<Item = &'static str> {
    COMPONENTS.iter().chain([&SHARED_PROCESS]).filter(|r| r.is_trireme).map(|r| r.program)
}

/// The program name of a component.
pub(crate) fn program(name: &str) -> Option<&'static str> {
    COMPONENTS.iter().find(|component| component.name == name).map(|component| component.program)
}

/// The names of all components.
pub fn names() -> impl Iterator<Item = &'static str> {
    COMPONENTS.iter().map(|r| r.name)
}

/// Parses the option `COMPONENT=FLAG`.
pub fn parse_flag(text: &str) -> std::result::Result<(String, String), String> {
    let names: Vec<&str> = names().collect();
    let known = text.split_once('=').filter(|(component, _)| names.contains(component));
    let (component, flag) = known.ok_or_else(|| format!("begin with one of {}, and =", names.join(", ")))?;
    Ok((component.into(), flag.into()))
}

/// The components of a host with their flags, as `trireme all` takes them.
fn shared_arguments(layout: &Layout, host: &Host) -> Vec<String> {
    let section = |component: &Component| component.command(layout, host);
    let sections: Vec<_> =
        COMPONENTS.iter().filter(|component| component.is_shared_on(host)).map(section).collect();
    sections.join(&"--".to_owned())
}

/// The flags of a Trireme component on this host.
fn flags(program: &str, layout: &Layout, host: &Host) -> Vec<String> {
    let component = host_config::components::COMPONENTS.iter().find(|component| component.program == program);
    let component = component.expect("the table has every program that is ours");
    let cluster =
        host_config::components::Cluster { joined: host.joined_marker().exists(), ..layout.cluster() };
    machine::inventory::flags(component, &cluster, &host.to_config())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Spec;

    fn layout(one_process: bool) -> Layout {
        let flags = vec![("store".into(), "--for-store".into()), ("kubelet".into(), "--for-kubelet".into())];
        let spec = Spec { one_process, master_nodes: true, flags, ..Spec::new(1, 1, 1, "/x".into()) };
        Layout::new("/x".as_ref(), "x", spec).unwrap()
    }

    #[test]
    fn components_resolve_to_their_processes() {
        let check = |one_process: bool, host: &str, names: &[&str], expect: &[&str]| {
            let host = layout(one_process).hosts().into_iter().find(|it| it.name == host).unwrap();
            let found: Vec<&str> = processes(&host, names).iter().map(|component| component.name).collect();
            assert_eq!(found, expect, "{names:?} on {}", host.name);
        };
        let all: Vec<&str> = names().collect();
        check(false, "m1", &["apiserver", "store"], &["store", "apiserver"]);
        check(true, "m1", &["apiserver", "store"], &["trireme"]);
        check(true, "m1", &all, &["containerd", "kubelet", "trireme"]);
        check(true, "w1", &all, &["containerd", "trireme"]);
        check(true, "w1", &["store"], &[]);
        check(true, "lb", &all, &["relay"]);
    }

    #[test]
    fn additional_flags_reach_their_component_in_the_shared_process() {
        let layout = layout(true);
        let [master, worker] =
            [1, 2].map(|index| SHARED_PROCESS.command_line(&layout, &layout.hosts()[index]).join(" "));
        assert!(
            master.starts_with("all store ") && master.contains(" --for-store -- kube-apiserver "),
            "{master}"
        );
        assert!(!master.contains("--for-kubelet"), "{master}");
        assert!(
            worker.starts_with("all kubelet ") && worker.contains(" --for-kubelet -- kube-proxy "),
            "{worker}"
        );
    }
}
