//! The errors of the sandbox, and of the fault tests in the crate `chaos` that build on it. The message says what
//! failed and what to do; the source is the underlying error.

use std::net::SocketAddr;
use std::path::PathBuf;

/// An error of a sandbox operation, a chaos run or a store test.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A component has panicked.
    #[error("{log} has a panic: {text}")]
    Panic {
        /// The component's log file.
        log: String,
        /// The first panic in it.
        text: String,
    },
    /// A tunnel reaches only Nodes, and the masters are Nodes only without workers.
    #[error("--wireguard needs masters that are Nodes: add --workers 0")]
    WireGuardWithWorkers,
    /// A file or folder could not be read or written.
    #[error("cannot {action} {}", path.display())]
    File {
        /// The operation, such as "read" or "remove".
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
    /// A program could not be started at all.
    #[error("cannot run {program}: is its Debian package installed? deploy/up installs what is missing")]
    Program {
        /// The program.
        program: String,
        /// The underlying error.
        source: std::io::Error,
    },
    /// A program ran and failed.
    #[error("{command} failed ({status}): {message}")]
    Failed {
        /// The whole command.
        command: String,
        /// The exit status.
        status: String,
        /// The program's output, shortened.
        message: String,
    },
    /// A program failed, or an image could not be built.
    #[error(transparent)]
    Host(#[from] host_base::Error),
    /// A system call failed.
    #[error("cannot {action}")]
    System {
        /// The operation that failed.
        action: String,
        /// The underlying error.
        source: nix::Error,
    },
    /// There is no sandbox of that name.
    #[error("there is no sandbox {name}: deploy/up --name {name} creates it")]
    NoSandbox {
        /// The sandbox's name.
        name: String,
    },
    /// Another checkout has a sandbox of that name.
    #[error("the sandbox {name} runs in {}: run deploy/down in that checkout, or choose another --name", folder.display())]
    NameTaken {
        /// The sandbox's name.
        name: String,
        /// The other sandbox's folder.
        folder: PathBuf,
    },
    /// The name cannot be part of file, namespace and device names.
    #[error("{name:?} cannot be a sandbox's name: use 1 to 20 characters of a-z, 0-9 and -, a letter first")]
    BadName {
        /// The name.
        name: String,
    },
    /// No such host in the sandbox.
    #[error("there is no host {name} here; the hosts are {hosts}")]
    NoHost {
        /// The name that was given.
        name: String,
        /// The names that exist.
        hosts: String,
    },
    /// No such component on the host.
    #[error("{host} has no component {name}; it has {components}")]
    NoComponent {
        /// The host.
        host: String,
        /// The name that was given.
        name: String,
        /// The names that exist.
        components: String,
    },
    /// No program of Kubernetes replaces a component of that name.
    #[error("{name} cannot be replaced; choose from {programs}")]
    NotReplaceable {
        /// The name that was given.
        name: String,
        /// The programs that can replace a component.
        programs: String,
    },
    /// A program of Kubernetes is missing.
    #[error("{} has no program {program}: docs/sandbox.md says how to install Kubernetes' programs", folder.display())]
    NoUpstreamProgram {
        /// The folder of the programs.
        folder: PathBuf,
        /// The missing program.
        program: &'static str,
    },
    /// A component is not running.
    #[error("{component} is not running on {host}: deploy/sandbox start {host} {component}")]
    NotRunning {
        /// The host.
        host: String,
        /// The component.
        component: String,
    },
    /// A component exited right after it was started.
    #[error("{component} on {host} exited unexpectedly; last line of {}: {words}", log.display())]
    Died {
        /// The host.
        host: String,
        /// The component.
        component: String,
        /// The path of the log.
        log: PathBuf,
        /// The log's last line.
        words: String,
    },
    /// A store member is not running.
    #[error("member {name} is not running: start it first; its log is {}", log.display())]
    NoMember {
        /// The member.
        name: String,
        /// The path of the log.
        log: PathBuf,
    },
    /// No member of the store is the leader.
    #[error("the store has no leader: see deploy/sandbox status, and name a host")]
    NoLeader,
    /// The host is powered off.
    #[error("{host} is off: deploy/sandbox poweron {host}")]
    Off {
        /// The host.
        host: String,
    },
    /// A proxy between two members cannot listen.
    #[error("cannot listen on 127.0.0.1 for a proxy in front of port {port}")]
    Proxy {
        /// The port that the proxy forwards to.
        port: u16,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The gateway cannot listen for the nodes.
    #[error("cannot listen on {address}")]
    Listen {
        /// The address of its proxy.
        address: SocketAddr,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The gateway cannot reach a published port.
    #[error("cannot connect to {target}")]
    Connect {
        /// The last address that it tried.
        target: SocketAddr,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The gateway cannot use the machine's proxy. The URL is left out, because it may hold a password.
    #[error(
        "{variable} is not of the form http://[USER:PASSWORD@]HOST:PORT, so nodes cannot pull through it: change or unset it, or use deploy/up --closed"
    )]
    BadProxy {
        /// The environment variable.
        variable: String,
    },
    /// A fault could not be injected, or had no effect.
    #[error("the fault had no effect: {0}")]
    NoEffect(String),
    /// An option or a file of a chaos run is invalid.
    #[error("{0}")]
    Invalid(String),
    /// A chaos run received a signal.
    #[error("the run was interrupted")]
    Interrupted,
    /// A wait timed out.
    #[error("{what} did not happen within {seconds} s; {hint}")]
    Timeout {
        /// The awaited condition.
        what: String,
        /// The timeout.
        seconds: u64,
        /// A hint for diagnosis, such as the path of a log.
        hint: String,
    },
    /// Another process listens on the port of 127.0.0.1.
    #[error("port {port} of 127.0.0.1 is taken by another program: stop it, or choose another with --port")]
    PortTaken {
        /// The port.
        port: u16,
    },
    /// The machine has too little free disk space for a cluster.
    #[error(
        "only {free} MB free in {folder}: a cluster needs {required} MB, or its nodes report DiskPressure"
    )]
    DiskFull {
        /// The folder that would hold the sandbox.
        folder: String,
        /// The free space, in MB.
        free: u64,
        /// The required space, in MB.
        required: u64,
    },
    /// The sandbox exists with other options than the requested ones.
    #[error(
        "sandbox {name} exists with {existing}, not {requested}: deploy/down --name {name} first, or use another --name"
    )]
    SpecMismatch {
        /// The sandbox.
        name: String,
        /// The existing options.
        existing: String,
        /// The requested options.
        requested: String,
    },
    /// An API request failed.
    #[error("cannot {action} through the API")]
    Api {
        /// The operation that failed.
        action: String,
        /// The client's error.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

impl Error {
    /// For `map_err` of file operations.
    pub fn file(action: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.into();
        move |source| Self::File { action, path, source }
    }

    /// For `map_err` of system calls.
    pub fn system(action: impl Into<String>) -> impl FnOnce(nix::Error) -> Self {
        let action = action.into();
        move |source| Self::System { action, source }
    }

    /// For `map_err` of API calls.
    pub fn api<E: std::error::Error + Send + Sync + 'static>(
        action: impl Into<String>,
    ) -> impl FnOnce(E) -> Self {
        let action = action.into();
        move |source| Self::Api { action, source: Box::new(source) }
    }
}

/// Formats an error with its chain of causes.
pub fn error_chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |e| e.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}
