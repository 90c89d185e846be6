//! `deploy/sandbox`: the command line of the sandbox.

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use sandbox::gateway::{self, PROXY_VARIABLES, Proxies};
use sandbox::{
    DEMO_SERVICE, Error, Options, PodNetwork, Result, Sandbox, Spec, State, Steps, SudoUser, Upstream,
    component, error_chain,
};

/// Run a cluster on this machine, with a network namespace for each host.
#[derive(Parser)]
#[command(name = "deploy/sandbox")]
struct Arguments {
    /// Name of the sandbox.
    #[arg(long, global = true, default_value = "default")]
    name: String,
    /// Root folder of the repository.
    #[arg(long, global = true, env = "TRIREME_ROOT", default_value = ".", hide = true)]
    root: PathBuf,
    #[command(subcommand)]
    action: Action,
}

#[derive(Subcommand)]
enum Action {
    /// Create the sandbox, or complete a partly created one, and wait until the cluster is ready.
    Up {
        /// Number of masters.
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=9))]
        masters: u8,
        /// Number of workers. With 0, the masters run the pods.
        #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(0..=99))]
        workers: u8,
        /// Port of the API endpoint on 127.0.0.1.
        #[arg(long, default_value_t = 6443)]
        port: u16,
        /// Do not deploy the demo app.
        #[arg(long)]
        no_demo: bool,
        /// Let nodes pull images through this machine, and publish the ports of Services on 127.0.0.1.
        #[arg(long)]
        open: bool,
        /// Say at the end that the binary is not the fast build.
        #[arg(long, hide = true)]
        unoptimised: bool,
        /// Run the Trireme components of a host in one process, as real hosts do. A master's kubelet has its own.
        #[arg(long)]
        one_process: bool,
        #[command(flatten)]
        network: PodNetwork,
        /// Run Kubernetes' own programs from this directory in the place of Trireme's components.
        #[arg(long, value_name = "DIR", conflicts_with = "one_process")]
        upstream: Option<PathBuf>,
        /// The programs to take from that directory [default: all that it has].
        #[arg(value_name = "COMPONENT", requires = "upstream")]
        replaced: Vec<String>,
        /// An additional flag for a component, for example kubelet=--max-pods=20. Can be repeated.
        #[arg(long = "flag", value_name = "COMPONENT=FLAG", value_parser = component::parse_flag)]
        flags: Vec<(String, String)>,
        /// Path of the trireme binary to run.
        #[arg(long, env = "TRIREME_BIN")]
        binary: PathBuf,
    },
    /// Remove the sandbox with its processes, mounts, namespaces and files.
    Down,
    /// Show the state of every component on every host, and the published ports.
    Status,
    /// Kill a component (SIGKILL).
    Kill { host: String, component: String },
    /// Stop a component (SIGTERM) and wait until it exits.
    Stop { host: String, component: String },
    /// Start a component.
    Start { host: String, component: String },
    /// Pause a component (SIGSTOP).
    Pause { host: String, component: String },
    /// Resume a paused component (SIGCONT).
    Resume { host: String, component: String },
    /// Power off a host: disconnect its network link, then kill all its processes.
    Poweroff {
        /// A host's name, or `leader` for the host of the store's leader.
        host: String,
    },
    /// Power on a host. Its runtime state is cleared; its data on disk is kept.
    Poweron { host: String },
    /// Partition the network between the given hosts and all other hosts.
    Partition {
        #[arg(required = true)]
        hosts: Vec<String>,
    },
    /// Remove the network partition.
    Heal,
    /// Fail if a component's log has a panic.
    Panics,
    /// Run a command inside a host.
    Exec {
        host: String,
        #[arg(last = true, required = true)]
        command: Vec<String>,
    },
    /// Import an image archive into the container runtime of every node.
    Import { file: PathBuf },
    /// Show which hosts run the store's leader, the active scheduler and the active controller manager.
    Leader,
    /// Run the gateway of an open sandbox.
    #[command(hide = true)]
    Gateway { config: PathBuf },
}

fn main() -> ExitCode {
    let Arguments { name, root, action } = Arguments::parse();
    let done = root.canonicalize().map_err(|source| Error::File { action: "find", path: root, source });
    match done.and_then(|root| execute(&root, &name, action)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {}", error_chain(&error));
            ExitCode::FAILURE
        }
    }
}

fn execute(root: &std::path::Path, name: &str, action: Action) -> Result<()> {
    match action {
        Action::Up {
            masters,
            workers,
            port,
            no_demo,
            open,
            unoptimised,
            one_process,
            network,
            upstream,
            replaced,
            flags,
            binary,
        } => {
            let found = binary.canonicalize();
            let binary = found.map_err(|source| Error::File { action: "find", path: binary, source })?;
            let upstream = upstream.map(|folder| Upstream::find(&folder, &replaced)).transpose()?;
            let spec = Spec {
                one_process,
                network,
                upstream,
                flags,
                master_nodes: workers == 0,
                gateway: open.then(host_base::os::exec::installed_program).transpose()?,
                ..Spec::new(masters, workers, port, binary)
            };
            let options = Options { spec, demo: !no_demo };
            let sandbox = Sandbox::up(root, name, &options, &Steps::printed())?;
            let user = SudoUser::from_environment();
            user.map(|user| user.give(root, &sandbox.kubeconfig())).transpose()?;
            let sudo = if user.is_some() { "sudo " } else { "" };
            return print(&[next_steps(&sandbox, !no_demo, sudo), notes(open, unoptimised, sudo)?].concat());
        }
        Action::Down => return Sandbox::down(root, name),
        Action::Gateway { config } => return gateway::run(&config),
        _ => {}
    }
    let sandbox = Sandbox::open(root, name)?;
    match action {
        Action::Kill { host, component } => sandbox.kill(&host, &component),
        Action::Stop { host, component } => sandbox.stop(&host, &component),
        Action::Start { host, component } => sandbox.start(&host, &component),
        Action::Pause { host, component } => sandbox.pause(&host, &component),
        Action::Resume { host, component } => sandbox.resume(&host, &component),
        Action::Poweroff { host } if host == "leader" => {
            let host = sandbox.store_leader().ok_or(Error::NoLeader)?;
            sandbox.poweroff(&host).and_then(|()| print(&[format!("{host} is off")]))
        }
        Action::Poweroff { host } => sandbox.poweroff(&host),
        Action::Poweron { host } => sandbox.poweron(&host),
        Action::Partition { hosts } => sandbox.partition(&hosts),
        Action::Heal => sandbox.heal(),
        Action::Panics => sandbox.check_panics(),
        Action::Exec { host, command } => Err(sandbox.exec(&host, &command)),
        Action::Import { file } => sandbox.import(&file),
        Action::Leader => leader(&sandbox),
        Action::Status | Action::Up { .. } | Action::Down | Action::Gateway { .. } => {
            print(&status(&sandbox))
        }
    }
}

fn print(lines: &[String]) -> Result<()> {
    Ok(host_base::print(&(lines.join("\n") + "\n"))?)
}

fn status(sandbox: &Sandbox) -> Vec<String> {
    let mut lines = vec![format!("{:<5} {:<20} STATE", "HOST", "COMPONENT")];
    for line in sandbox.status() {
        let state = match line.state {
            State::Running(pid) => format!("running, pid {pid}"),
            State::Paused(pid) => format!("paused, pid {pid}"),
            State::Dead if !line.on => "host is off".into(),
            State::Dead => "not running".into(),
        };
        lines.push(format!("{:<5} {:<20} {state}", line.host, line.component));
    }
    lines.extend(sandbox.published().iter().flatten().map(ToString::to_string));
    if sandbox.is_partitioned() {
        lines.push("the network is partitioned; deploy/sandbox heal restores it".into());
    }
    lines
}

fn leader(sandbox: &Sandbox) -> Result<()> {
    let show = |role: &str, host: Option<String>| {
        print(&[format!("{role:<20} {}", host.as_deref().unwrap_or("none"))])
    };
    show("store", sandbox.store_leader())?;
    show("scheduler", sandbox.scheduler()?)?;
    show("controller-manager", sandbox.controller_manager()?)
}

fn next_steps(sandbox: &Sandbox, demo: bool, sudo: &str) -> Vec<String> {
    let upstream =
        sandbox.spec().upstream.as_ref().map(|one| format!(", with Kubernetes' {}", one.describe()));
    let name = &sandbox.layout.name;
    let option = if name == "default" { String::new() } else { format!(" --name {name}") };
    let tool = format!("{sudo}deploy/sandbox{option}");
    let mut lines = vec![
        format!("\nThe cluster is ready{}. Next steps:\n", upstream.unwrap_or_default()),
        format!("  export KUBECONFIG={}", host_config::quoted(&sandbox.kubeconfig())),
        "  kubectl get nodes,pods -A -o wide".into(),
    ];
    let published = sandbox.published().unwrap_or_default();
    if demo && let Some(node) = sandbox.hosts().iter().find(|host| host.node) {
        let request = match published.iter().find(|port| port.service == DEMO_SERVICE && port.error.is_none())
        {
            Some(open) => format!("curl http://127.0.0.1:{}", open.port),
            None => format!("{tool} exec m1 -- busybox wget -qO- http://{}:30080", node.address),
        };
        lines.push(format!("  {request}   # the demo app"));
        lines.push("  kubectl scale deployment web --replicas=6".into());
    }
    if sandbox.spec().gateway.is_some() {
        lines.push("  kubectl create deployment nginx --image nginx".into());
        let expose = "kubectl expose deployment nginx --type LoadBalancer --port 8080 --target-port 80";
        lines.push(format!("  {expose}   # http://127.0.0.1:8080"));
    }
    lines.push(format!("  {tool} leader; {tool} poweroff m1; {tool} poweron m1"));
    lines.push(format!("  {sudo}deploy/down{option}   # removes the cluster\n"));
    lines.extend(published.iter().filter(|port| port.error.is_some()).map(ToString::to_string));
    lines
}

/// The closing notes on ports, proxies and the build.
fn notes(open: bool, unoptimised: bool, sudo: &str) -> Result<Vec<String>> {
    let mut lines = Vec::new();
    if open {
        lines.push("Node ports and the ports of LoadBalancer Services are open on 127.0.0.1.".into());
        let proxies = Proxies::from_environment()?;
        let way =
            proxies.for_tls().map_or("without a proxy".into(), |proxy| format!("with the proxy {proxy}"));
        lines.push(format!("Nodes pull images through this machine, {way}."));
        if proxies.for_tls().is_none() && !sudo.is_empty() {
            lines.push("If you need one, let sudo keep its variables, and repeat your options:".into());
            lines.push(format!("  sudo --preserve-env={} deploy/up", PROXY_VARIABLES.join(",")));
        }
    } else {
        lines.push(
            "The sandbox is closed: nodes cannot pull images, and only the API is open on 127.0.0.1.".into(),
        );
    }
    if unoptimised {
        lines.push(format!(
            "This is not the fast build. For that, run {sudo}deploy/down, then {sudo}deploy/up --optimised."
        ));
    }
    Ok(lines)
}
