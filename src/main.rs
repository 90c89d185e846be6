//! The `trireme` binary. The subcommand, or the name by which the binary is called, selects the component to
//! run.
//!
//! This file sets up the process: logging, panics, the cryptography provider and the exit code. `all.rs` runs the
//! components.

mod all;
mod gates;
mod help;
#[cfg(test)]
mod reference;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use launch::BoxError;
use tokio::runtime::{Builder, Runtime};
use tokio_util::sync::CancellationToken;
use tracing_subscriber::EnvFilter;

/// The allocator for Rust and RocksDB. Compared with glibc's, a put takes 5 to 10 % less CPU time on the
/// store's members, and a member uses 7 % more memory (`tests/bench`).
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The log level without `-v`.
const DEFAULT_VERBOSITY: u8 = 2;

/// Kubernetes in Rust, with its own replicated store.
#[derive(Parser)]
#[command(name = "Kubernetes", bin_name = "trireme", version = serve::version::git_version(), disable_version_flag = true, args_override_self = true)]
struct Arguments {
    #[command(subcommand)]
    subcommand: Command,
    /// Log level verbosity: 0 for warnings, 1 to 3 for info, 4 and 5 for debug, 6 and above for trace
    /// [default: 2].
    #[arg(short, long, global = true)]
    v: Option<u8>,
    /// Print the version.
    #[arg(long, action = clap::ArgAction::Version)]
    version: (),
}

#[derive(Subcommand)]
enum Command {
    #[command(flatten)]
    One(Box<Component>),
    /// Run a cluster with simulated nodes on this machine, without root.
    ///
    /// The masters are real, and can be killed, paused and restarted. The cluster is removed at Ctrl-C, or when the
    /// command after `--` ends. Actions apply to the cluster that KUBECONFIG names, or else to your only one.
    Dev(dev::Flags),
    /// Run several components in one process: `trireme all store FLAGS… -- kube-apiserver FLAGS… -- …`.
    ///
    /// List each component after the ones it depends on. If --etcd-servers includes a client URL of the store
    /// member in the same process, the API server calls that member directly instead of over the network.
    All {
        /// Only check the components' flags.
        #[arg(long, hide = true)]
        check: bool,
        /// Also refuse settings without effect, and errors in the kubelet's files.
        #[arg(long, hide = true, requires = "check")]
        strict: bool,
        /// Die with this process, which is the parent.
        #[arg(long, hide = true)]
        parent: Option<i32>,
        /// Components with their flags, separated by `--`.
        #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
        components: Vec<OsString>,
    },
}

/// The subcommands: the operator's commands, and the components by their upstream names.
#[derive(Subcommand)]
enum Component {
    /// The operator's commands.
    #[command(flatten)]
    Host(commands::Command),
    /// The control plane.
    #[command(flatten)]
    Plane(launch::Component),
    /// Run the kubelet, the node agent.
    Kubelet(Box<kubelet::Flags>),
    /// Run kube-proxy, which implements Services and NetworkPolicies.
    KubeProxy(Box<proxy::Flags>),
    /// Run the cluster DNS server.
    Dns(dns::Flags),
    /// Run the load balancer in front of the API servers. Hosts have a unit for it.
    #[command(hide = true)]
    Relay(relay::Flags),
    /// Low-level tools: generate certificates, kubeconfigs and bootstrap tokens, or set up envtest.
    Admin(pki::Flags),
    /// Run the host's background tasks, such as load balancer updates and certificate renewal. `trireme run`
    /// starts this command.
    #[command(hide = true)]
    Agent {
        /// Run in the unit of a master's kubelet.
        #[arg(long)]
        kubelet: bool,
    },
    /// Kill the StatefulSet pods of a node that has not renewed its Lease. A kubelet with --self-fence-after starts
    /// this command.
    #[command(hide = true)]
    FenceWatchdog {
        /// The kubelet's fencing directory.
        directory: PathBuf,
    },
    /// Print a shell completion script: `trireme completion bash >/etc/bash_completion.d/trireme`.
    Completion {
        /// Shell to generate the script for.
        shell: clap_complete::Shell,
    },
    /// Generate the man pages.
    #[command(hide = true)]
    Manual {
        /// Output directory.
        folder: PathBuf,
    },
}

type ComponentFuture = Pin<Box<dyn Future<Output = Result<(), BoxError>>>>;

/// Boxes a component's future and its error type.
fn boxed<E: Into<BoxError>>(work: impl Future<Output = Result<(), E>> + 'static) -> ComponentFuture {
    Box::pin(async { work.await.map_err(Into::into) })
}

impl Component {
    fn of_plane(&self) -> Option<&launch::Component> {
        match self {
            Self::Plane(component) => Some(component),
            _ => None,
        }
    }

    /// Runs the component until `stop` is cancelled.
    fn run(self, shared: launch::Shared, stop: CancellationToken) -> ComponentFuture {
        match self {
            // The API server runs as a task, so that a new connection wakes only the worker thread that polls the socket.
            Self::Plane(server @ launch::Component::KubeApiserver(_)) => {
                Box::pin(async { tokio::spawn(server.run(shared, stop)).await? })
            }
            Self::Plane(component) => component.run(shared, stop),
            Self::Kubelet(flags) => boxed(kubelet::run(*flags, stop)),
            Self::KubeProxy(flags) => boxed(proxy::run(*flags, stop)),
            Self::Dns(flags) => boxed(dns::run(flags, stop)),
            Self::Relay(flags) => boxed(relay::run(flags, stop)),
            Self::Admin(flags) => boxed(pki::run(flags, stop)),
            Self::Agent { kubelet } => boxed(commands::agent(kubelet, stop)),
            Self::FenceWatchdog { directory } => boxed(kubelet::fence_watchdog(directory, stop)),
            Self::Completion { shell } => boxed(async move {
                clap_complete::generate(shell, &mut Arguments::command(), "trireme", &mut std::io::stdout());
                Ok::<_, BoxError>(())
            }),
            Self::Manual { folder } => boxed(async move {
                let command = Arguments::command().name("trireme");
                clap_mangen::generate_to(command, folder)
            }),
            Self::Host(command) => boxed(commands::run(command, apiserver::admission_plugins(), stop)),
        }
    }

    /// Rejects flag values that the parser accepts but the component would ignore.
    fn check(&self) -> Result<(), String> {
        match self {
            Self::Plane(component) => component.check(),
            Self::Kubelet(flags) => flags.check(),
            _ => Ok(()),
        }
    }

    /// Rejects settings without effect.
    fn check_effect(&self) -> Result<(), String> {
        match self {
            Self::Plane(component) => component.check_effect(),
            Self::Kubelet(flags) => flags.check_effect(),
            Self::KubeProxy(flags) => flags.check_effect(),
            _ => Ok(()),
        }
    }

    /// Whether this is an interactive command, whose errors are printed as plain text instead of log lines.
    fn is_interactive(&self) -> bool {
        matches!(self, Self::Admin(_) | Self::Completion { .. } | Self::Host(_) | Self::Manual { .. })
    }

    /// The name of its threads, as `top -H` and `perf` show it.
    fn thread_name(&self) -> &'static str {
        match self {
            Self::Plane(component) => component.thread_name(),
            Self::Kubelet(_) => "kubelet",
            Self::KubeProxy(_) => "kube-proxy",
            Self::Relay(_) => "relay",
            Self::Agent { .. } => "agent",
            _ => "trireme",
        }
    }

    /// The component's Tokio runtime.
    fn runtime(&self) -> std::io::Result<Runtime> {
        let mut builder = match self {
            // These wait in their main future. With a worker thread, each event would wake two threads.
            Self::KubeProxy(_) | Self::Relay(_) => Builder::new_current_thread(),
            _ => Builder::new_multi_thread(),
        };
        let workers = self.of_plane().map_or(1, launch::Component::threads);
        builder.worker_threads(workers).thread_name(self.thread_name()).enable_all().build()
    }
}

fn main() -> ExitCode {
    platform::tasks::report_panics();
    serve::version::set_build(env!("TRIREME_BUILD"));
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let mut command = help::grouped(gates::add_flag(Arguments::command()));
    let arguments = parse(&mut command, std::env::args_os().collect());
    match arguments.subcommand {
        Command::Dev(flags) => {
            arguments.v.into_iter().for_each(init_logging);
            return dev::run(flags, arguments.v).unwrap_or_else(|error| report(&error));
        }
        Command::All { parent: Some(parent), .. } if let Err(error) = dev::follow_parent(parent) => {
            return report(&error);
        }
        _ => {}
    }
    let (components, verbosity) = components(&mut command, arguments);
    if components.is_empty() {
        return ExitCode::SUCCESS;
    }
    init_logging(verbosity.unwrap_or(DEFAULT_VERBOSITY));
    match all::run(components) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(failure) => {
            tracing::error!("{}", serve::error::chain(failure.as_ref()));
            ExitCode::FAILURE
        }
    }
}

fn report(error: &dev::Error) -> ExitCode {
    eprintln!("error: {}", serve::error::chain(error));
    ExitCode::FAILURE
}

/// Parses a command line. `kubelet --x` means the same as `trireme kubelet --x`.
fn parse(command: &mut clap::Command, mut arguments: Vec<OsString>) -> Arguments {
    let called =
        arguments.first().and_then(|a| Path::new(a).file_name()).map(|n| n.to_string_lossy().into_owned());
    if let Some(name) = called.filter(|name| command.find_subcommand(name).is_some()) {
        // `kubelet FLAGS -- kube-proxy FLAGS` is several components.
        let is_several = name == "kubelet" && arguments.iter().any(|word| word == "--");
        let mut words = vec!["trireme".to_owned()];
        if is_several {
            words.push("all".to_owned());
        }
        words.push(name);
        arguments.splice(..1, words.into_iter().map(Into::into));
    }
    let matches = command.try_get_matches_from_mut(arguments);
    matches.and_then(|matches| Arguments::from_arg_matches(&matches)).unwrap_or_else(|error| error.exit())
}

/// The components that a command line names, and the log verbosity.
fn components(command: &mut clap::Command, arguments: Arguments) -> (Vec<Component>, Option<u8>) {
    let Arguments { subcommand, v, .. } = arguments;
    match subcommand {
        Command::One(component) => (vec![*component], v),
        Command::Dev(_) => {
            clap::Error::raw(clap::error::ErrorKind::InvalidSubcommand, "dev is not a component\n").exit()
        }
        Command::All { components, check, strict, .. } => {
            let one = |words: &[OsString]| {
                let arguments = parse(command, [&["trireme".into()], words].concat());
                self::components(command, arguments)
            };
            let (components, levels): (Vec<_>, Vec<_>) =
                components.split(|word| word == "--").map(one).unzip();
            let components: Vec<Component> = components.into_iter().flatten().collect();
            if !check {
                return (components, levels.into_iter().fold(v, Option::max));
            }
            let check =
                |one: &Component| one.check().and_then(|()| if strict { one.check_effect() } else { Ok(()) });
            if let Err(mistake) = components.iter().try_for_each(check) {
                clap::Error::raw(clap::error::ErrorKind::InvalidValue, mistake).exit();
            }
            (Vec::new(), v)
        }
    }
}

/// Sets up logging to standard error. `RUST_LOG` overrides the level from `-v`.
fn init_logging(verbosity: u8) {
    let level = match verbosity {
        0 => "warn",
        // The kube client's connection errors are muted, because its callers log them. hickory logs every DNS query, and
        // openraft every heartbeat that a member misses.
        1..=3 => {
            "info,tower=warn,hyper=warn,h2=warn,openraft=warn,hickory_server=warn,kube_client::client::builder=off,\
             openraft::core::heartbeat=error,openraft::engine::handler::replication_handler=error"
        }
        4..=5 => "debug,hyper=info,h2=info,openraft=info",
        _ => "trace",
    };
    // The kube client logs responses that it cannot decode, and responses can contain secrets.
    let quiet = "kube_client::client=error".parse().expect("a directive");
    let filter =
        EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(level)).add_directive(quiet);
    tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).with_ansi(false).init();
}
