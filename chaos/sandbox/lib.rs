//! The sandbox: a whole cluster on one machine, in which every host is a network namespace.
//!
//! Invariants: no packet of the cluster reaches the machine's interfaces; only an open sandbox has a [`gateway`]. Only
//! processes of the sandbox are signalled. `up` and `down` can be run again after any crash.

pub mod api;
pub mod balancer;
mod cgroups;
mod chaos_config;
pub mod clock;
pub mod component;
mod containerd;
pub mod disk;
mod error;
mod etcdctl;
pub mod exec;
pub mod gateway;
pub mod interrupt;
pub mod layout;
mod leader;
mod mounts;
pub mod namespace;
pub mod network;
mod owner;
pub mod panics;
pub mod power;
pub mod process;
mod sudo;
mod up;
mod upstream;

use std::fs;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

pub use exec::output;
pub use host_base::Steps;
use machine::images;
use nix::sys::signal::Signal;

pub use chaos_config::ChaosConfig;
pub use error::{Error, error_chain};
pub use etcdctl::Member;
use layout::Layout;
pub use layout::{Host, PodNetwork, Role, Spec};
pub use sudo::SudoUser;
pub use up::{DEMO_SERVICE, Options};
pub use upstream::{CONTROL_PLANE, Upstream};

/// `Result` with this crate's error.
pub type Result<T> = std::result::Result<T, Error>;

/// The state of a component's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// Running, with this PID.
    Running(i32),
    /// Paused by SIGSTOP, with this PID.
    Paused(i32),
    /// Not running.
    Dead,
}

impl State {
    /// The process ID, unless the component is dead.
    pub fn pid(self) -> Option<i32> {
        match self {
            Self::Running(pid) | Self::Paused(pid) => Some(pid),
            Self::Dead => None,
        }
    }
}

/// One component's line in `status`.
#[derive(Clone, Debug)]
pub struct Status {
    /// The host's name.
    pub host: String,
    /// Whether the host has power.
    pub on: bool,
    /// The component's name.
    pub component: &'static str,
    /// The state of the component's process.
    pub state: State,
}

/// A handle to an existing sandbox.
pub struct Sandbox {
    root: PathBuf,
    /// The names, addresses and folders of the sandbox.
    pub layout: Layout,
}

impl Sandbox {
    /// Opens the sandbox `name` in `root/.sandbox`.
    pub fn open(root: &Path, name: &str) -> Result<Self> {
        let spec = read_spec(root, name)?.ok_or_else(|| Error::NoSandbox { name: name.into() })?;
        Ok(Self { root: root.into(), layout: Layout::new(root, name, spec)? })
    }

    /// The options that the sandbox was created with.
    pub fn spec(&self) -> &Spec {
        &self.layout.spec
    }

    /// The path of the admin kubeconfig, for use from outside the sandbox.
    pub fn kubeconfig(&self) -> PathBuf {
        self.layout.kubeconfig()
    }

    /// A client of the cluster's API.
    pub fn cluster(&self) -> Result<api::Cluster> {
        api::Cluster::connect(&self.kubeconfig())
    }

    /// All hosts.
    pub fn hosts(&self) -> Vec<Host> {
        self.layout.hosts()
    }

    /// The host of that name.
    pub fn host(&self, name: &str) -> Result<Host> {
        let hosts = self.hosts();
        let names = hosts.iter().map(|h| h.name.as_str()).collect::<Vec<_>>().join(", ");
        let found = hosts.iter().find(|h| h.name == name).cloned();
        found.ok_or(Error::NoHost { name: name.into(), hosts: names })
    }

    /// Every component of every host.
    pub fn status(&self) -> Vec<Status> {
        let rows = |host: Host| {
            let on = !power::is_off(&host);
            component::of(&host)
                .map(|component| Status {
                    host: host.name.clone(),
                    on,
                    component: component.name,
                    state: process::state(&host, component),
                })
                .collect::<Vec<_>>()
        };
        self.hosts().into_iter().flat_map(rows).collect()
    }

    /// The state of a component's process, which other components may share.
    pub fn state(&self, host: &str, name: &str) -> Result<State> {
        let host = self.host(host)?;
        Ok(process::state(&host, component::find(&host, name)?))
    }

    /// The memory of a component in bytes, as proportional set size (PSS).
    pub fn memory(&self, host: &str, name: &str) -> Result<u64> {
        let host = self.host(host)?;
        process::memory(&host, component::find(&host, name)?, "Pss:")
    }

    /// The part of [`Sandbox::memory`] that is heap and stacks, without the program's code.
    pub fn anonymous_memory(&self, host: &str, name: &str) -> Result<u64> {
        let host = self.host(host)?;
        process::memory(&host, component::find(&host, name)?, "Pss_Anon:")
    }

    /// Whether the network is partitioned.
    pub fn is_partitioned(&self) -> bool {
        network::is_partitioned(&self.layout)
    }

    /// Whether the host's link to the bridge is up.
    pub fn is_link_up(&self, host: &str) -> Result<bool> {
        Ok(network::link_up(&self.layout, &self.host(host)?))
    }

    /// Kills the component (SIGKILL) and waits until it exits.
    pub fn kill(&self, host: &str, name: &str) -> Result<()> {
        self.terminate(host, name, Signal::SIGKILL, 5)
    }

    /// Stops the component (SIGTERM) and waits until it exits.
    pub fn stop(&self, host: &str, name: &str) -> Result<()> {
        self.terminate(host, name, Signal::SIGTERM, 20)
    }

    fn terminate(&self, host: &str, name: &str, signal: Signal, seconds: u64) -> Result<()> {
        let host = self.host(host)?;
        let component = component::find(&host, name)?;
        process::signal(&host, component, signal)?;
        process::wait_for_exit(&host, component, seconds)
    }

    /// Starts the component unless it runs.
    pub fn start(&self, host: &str, name: &str) -> Result<()> {
        let host = self.host(host)?;
        if power::is_off(&host) {
            return Err(Error::Off { host: host.name });
        }
        let component = component::find(&host, name)?;
        process::start(&self.layout, &host, component)?;
        process::verify_started(&host, component)
    }

    /// Pauses the component (SIGSTOP) and waits until the process has stopped.
    pub fn pause(&self, host: &str, name: &str) -> Result<()> {
        let host = self.host(host)?;
        process::pause(&host, component::find(&host, name)?)
    }

    /// Resumes the component (SIGCONT).
    pub fn resume(&self, host: &str, name: &str) -> Result<()> {
        self.signal(host, name, Signal::SIGCONT)
    }

    fn signal(&self, host: &str, name: &str, signal: Signal) -> Result<()> {
        let host = self.host(host)?;
        process::signal(&host, component::find(&host, name)?, signal)
    }

    /// Powers the host off. The link goes down before the processes are killed, so that no peer gets a FIN or RST.
    pub fn poweroff(&self, host: &str) -> Result<()> {
        power::poweroff(&self.layout, &[self.host(host)?])
    }

    /// Powers the host on, unless it is on already.
    pub fn poweron(&self, host: &str) -> Result<()> {
        let host = self.host(host)?;
        if power::is_off(&host) { power::poweron(&self.layout, &host) } else { Ok(()) }
    }

    /// Partitions the network between these hosts and all others. Replaces any existing partition.
    pub fn partition(&self, hosts: &[String]) -> Result<()> {
        let hosts = hosts.iter().map(|h| self.host(h)).collect::<Result<Vec<_>>>()?;
        network::partition(&self.layout, &hosts)
    }

    /// Ends the partition.
    pub fn heal(&self) -> Result<()> {
        network::heal(&self.layout)
    }

    /// A command that will run inside the host.
    pub fn command(&self, host: &str, program: &str) -> Result<Command> {
        let host = self.host(host)?;
        let mut command = Command::new("nsenter");
        command.arg(format!("--net=/run/netns/{}", host.namespace)).arg("--").arg(program);
        Ok(command)
    }

    /// Replaces this process with a command inside the host. Returns only on failure.
    pub fn exec(&self, host: &str, words: &[String]) -> Error {
        let (program, arguments) = words.split_first().map_or(("sh", &[][..]), |(p, a)| (p.as_str(), a));
        match self.command(host, program) {
            Ok(mut command) => {
                Error::Program { program: program.into(), source: command.args(arguments).exec() }
            }
            Err(error) => error,
        }
    }

    /// Imports an image archive on all nodes.
    pub fn import(&self, archive: &Path) -> Result<()> {
        on_each(&self.layout.nodes(), |node| containerd::import(node, archive))
    }

    /// The images that a node has.
    pub fn images(&self, node: &str) -> Result<Vec<String>> {
        containerd::images(&self.host(node)?)
    }

    /// Removes the sandbox `name`, complete or not: processes, mounts, control groups, namespaces, files.
    pub fn down(root: &Path, name: &str) -> Result<()> {
        // A crash may have left no `sandbox.json`. Assume the largest sandbox then, so that all leftovers are found.
        let largest = Spec { gateway: Some(PathBuf::new()), ..Spec::new(9, 99, 0, PathBuf::new()) };
        let spec = read_spec(root, name)?.unwrap_or(largest);
        let layout = Layout::new(root, name, spec)?;
        owner::check(&layout)?;
        for host in layout.hosts() {
            for component in
                component::of(&host).filter(|r| r.namespace == component::NetworkNamespace::Machine)
            {
                process::kill_if_running(&host, component)?;
            }
        }
        // A process that waits for a frozen disk cannot be killed. Thawing fails if the disk is not frozen.
        layout.hosts().iter().filter_map(Host::disk).for_each(|disk| drop(disk.freeze(false)));
        // Two passes: a process may have started another one just before it was killed.
        on_each(&layout.hosts(), process::kill_all)?;
        on_each(&layout.hosts(), process::kill_all)?;
        mounts::unmount_below(&layout.folder)?;
        network::remove(&layout)?;
        cgroups::remove(&layout.cgroup());
        owner::release(&layout)?;
        power::remove(&layout.folder)
    }
}

fn read_spec(root: &Path, name: &str) -> Result<Option<Spec>> {
    let file = root.join(".sandbox").join(name).join("sandbox.json");
    let Ok(text) = fs::read_to_string(file) else { return Ok(None) };
    Ok(serde_json::from_str(&text).ok())
}

/// Runs `work` for all hosts in parallel, waits for all of them, and returns the first error.
pub fn on_each(hosts: &[Host], work: impl Fn(&Host) -> Result<()> + Sync) -> Result<()> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = hosts.iter().map(|host| scope.spawn(|| work(host))).collect();
        let done: Vec<Result<()>> =
            threads.into_iter().map(|t| t.join().expect("a panic on a host is passed on")).collect();
        done.into_iter().collect()
    })
}
