//! One binary, many names: runs the component that the subcommand, or the name it was called by, says; or several.
//!
//! Owns what a process has once: logging, the cryptography provider, the exit code. How components run is left to
//! `all.rs`, everything else belongs to them.

mod all;

use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use raft::InProcess;
use tokio_util::sync::CancellationToken;
use tracing_subscriber::EnvFilter;

/// Rust's and RocksDB's: a put costs the store's members 5 to 10 % less processor time than with glibc's, a member's memory
/// is 7 % more (`tests/bench`).
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// How much is logged unless a flag says it.
const VERBOSITY: u8 = 2;

/// Kubernetes in Rust, around its own replicated store.
#[derive(Parser)]
#[command(name = "Kubernetes", bin_name = "trireme", version = serve::version::git_version(), disable_version_flag = true, args_override_self = true)]
struct Arguments {
    #[command(subcommand)]
    what: What,
    /// Number for the log level verbosity: 0 warnings, 1 and 2 (without the flag) what happens, 4 why, 6 and above
    /// everything.
    #[arg(short, long, global = true)]
    v: Option<u8>,
    /// Print the version.
    #[arg(long, action = clap::ArgAction::Version)]
    version: (),
}

#[derive(Subcommand)]
enum What {
    #[command(flatten)]
    One(Box<Component>),
    /// Several components in one process: `trireme all store FLAGS… -- kube-apiserver FLAGS… -- …`.
    ///
    /// List first what others need. An API server reaches the store's member of its process without a wire, where
    /// --etcd-servers names one of that member's client URLs.
    All {
        /// Only check the components' flags.
        #[arg(long, hide = true)]
        check: bool,
        /// Components with their flags, separated by `--`.
        #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
        components: Vec<String>,
    },
}

/// The components by their upstream names.
#[derive(Subcommand)]
enum Component {
    /// The replicated store (the etcd role).
    #[command(alias = "etcd")]
    Store(Box<raft::Cli>),
    /// The API server.
    KubeApiserver(Box<apiserver::Flags>),
    /// The scheduler.
    KubeScheduler(scheduler::Flags),
    /// The controllers.
    KubeControllerManager(Box<controllers::Flags>),
    /// The node agent.
    Kubelet(kubelet::Flags),
    /// The service proxy.
    KubeProxy(proxy::Flags),
    /// Cluster DNS.
    Dns(dns::Flags),
    /// What an operator does to a cluster.
    Admin(admin::Flags),
    /// What a master does for itself while it runs: its balancer, its certificates. `trireme run` starts it.
    #[command(hide = true)]
    Agent {
        /// Run in the unit of a master's kubelet.
        #[arg(long)]
        kubelet: bool,
    },
    /// Print the completion script of a shell: `trireme completion bash >/etc/bash_completion.d/trireme`.
    Completion {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Write the manual's pages.
    #[command(hide = true)]
    Manual {
        /// The folder for them.
        folder: PathBuf,
    },
    /// What is typed on a host.
    #[command(flatten)]
    Host(host::Command),
}

type Failure = Box<dyn std::error::Error + Send + Sync>;
type Work = Pin<Box<dyn Future<Output = Result<(), Failure>>>>;

/// A component's work, whatever its errors are called.
fn boxed<E: Into<Failure>>(work: impl Future<Output = Result<(), E>> + 'static) -> Work {
    Box::pin(async { work.await.map_err(Into::into) })
}

impl Component {
    /// Where a store's member is found by the API server of its process.
    fn place(&self) -> Option<InProcess> {
        match self {
            Self::Store(cli) => Some(InProcess::new(&cli.flags)),
            _ => None,
        }
    }

    /// Runs it until `stop`. `store` is the place of the store's member in this process.
    fn run(self, store: InProcess, stop: CancellationToken) -> Work {
        match self {
            Self::Store(flags) => boxed(raft::store(*flags, store, stop)),
            Self::KubeApiserver(flags) => boxed(apiserver::run(*flags, store, stop)),
            Self::KubeScheduler(flags) => boxed(scheduler::run(flags, stop)),
            Self::KubeControllerManager(flags) => boxed(controllers::run(*flags, stop)),
            Self::Kubelet(flags) => boxed(kubelet::run(flags, stop)),
            Self::KubeProxy(flags) => boxed(proxy::run(flags, stop)),
            Self::Dns(flags) => boxed(dns::run(flags, stop)),
            Self::Admin(flags) => boxed(admin::run(flags, stop)),
            Self::Agent { kubelet } => boxed(host::agent(kubelet, stop)),
            Self::Completion { shell } => boxed(async move {
                clap_complete::generate(shell, &mut Arguments::command(), "trireme", &mut std::io::stdout());
                Ok::<_, Failure>(())
            }),
            Self::Manual { folder } => boxed(async move {
                let command = Arguments::command().name("trireme");
                clap_mangen::generate_to(command, folder)
            }),
            Self::Host(command) => {
                boxed(host::run(command, |file, stored| Box::pin(apiserver::decrypt(file, stored)), stop))
            }
        }
    }

    /// Mistakes in the flags that the parser accepts and the component would ignore.
    fn check(&self) -> Result<(), String> {
        match self {
            Self::KubeControllerManager(flags) => controllers::check_names(&flags.controllers),
            _ => Ok(()),
        }
    }

    /// Whether somebody has typed it and waits for its end: then an error is an answer, not a line of a log.
    fn is_typed(&self) -> bool {
        matches!(self, Self::Admin(_) | Self::Completion { .. } | Self::Host(_) | Self::Manual { .. })
    }

    /// Threads that run the component's tasks. The few that carry load get more; memory follows threads.
    fn threads(&self) -> usize {
        let half = std::thread::available_parallelism().map_or(2, usize::from) / 2;
        match self {
            // The group, its log and its state have threads of their own, which want the other half of the processors.
            Self::Store(_) => half.clamp(1, 4),
            // The store wants the other half. Threads that share a processor spend their time waking each other.
            Self::KubeApiserver(_) => half.clamp(1, 8),
            _ => 1,
        }
    }
}

fn main() -> ExitCode {
    serve::version::set_build(env!("TRIREME_BUILD"));
    let (components, verbosity) = parse(std::env::args().collect());
    if components.is_empty() {
        return ExitCode::SUCCESS;
    }
    log(verbosity.unwrap_or(VERBOSITY));
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    match all::run(components) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(failure) => {
            tracing::error!("{}", chain(failure.as_ref()));
            ExitCode::FAILURE
        }
    }
}

/// The components of a command line, and the log level's verbosity. Called as `kubelet --x` or as `trireme kubelet --x`, the
/// same is meant.
fn parse(mut arguments: Vec<String>) -> (Vec<Component>, Option<u8>) {
    let called =
        arguments.first().and_then(|a| Path::new(a).file_name()).map(|n| n.to_string_lossy().into_owned());
    let command = Arguments::command();
    if let Some(name) = called.filter(|name| command.find_subcommand(name).is_some()) {
        // `kubelet FLAGS -- kube-proxy FLAGS` is several components.
        let is_several = name == "kubelet" && arguments.iter().any(|word| word == "--");
        let words = std::iter::once("trireme").chain(is_several.then_some("all")).map(str::to_owned);
        arguments.splice(..1, words.chain([name]));
    }
    let parsed = Arguments::from_arg_matches(&command.get_matches_from(arguments));
    let Arguments { what, v, .. } = parsed.unwrap_or_else(|error| error.exit());
    match what {
        What::One(component) => (vec![*component], v),
        What::All { components, check } => {
            let one = |words: &[String]| parse([&["trireme".into()], words].concat());
            let (components, levels): (Vec<_>, Vec<_>) =
                components.split(|word| word == "--").map(one).unzip();
            let components: Vec<Component> = components.into_iter().flatten().collect();
            if !check {
                return (components, levels.into_iter().fold(v, Option::max));
            }
            if let Err(mistake) = components.iter().try_for_each(Component::check) {
                clap::Error::raw(clap::error::ErrorKind::InvalidValue, mistake).exit();
            }
            (Vec::new(), v)
        }
    }
}

/// To the standard error; `RUST_LOG` overrides the level that `-v` gives.
fn log(verbosity: u8) {
    let level = match verbosity {
        0 => "warn",
        // Who asks for a connection says why there is none.
        1..=3 => "info,tower=warn,hyper=warn,h2=warn,openraft=warn,kube_client::client::builder=off",
        4..=5 => "debug,hyper=info,h2=info,openraft=info",
        _ => "trace",
    };
    // The client library writes answers that it cannot decode into the log, and answers hold secrets.
    let quiet = "kube_client::client=error".parse().expect("a directive");
    let filter =
        EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new(level)).add_directive(quiet);
    tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).with_ansi(false).init();
}

/// An error and everything that caused it, on one line.
fn chain(failure: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(failure.source(), |e| e.source());
    causes.fold(failure.to_string(), |text, cause| format!("{text}: {cause}"))
}
