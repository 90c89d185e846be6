//! `trireme relay`: the relay as a process of its own, so that it outlives a frozen or restarting master.
//!
//! A process never changes its configuration or its program. A second one starts and shares the ports. At SIGUSR1 the
//! first closes its listeners, whose queues the kernel moves (`tcp_migrate_req`), and finishes its connections.

// The simulator runs the relay without this file.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::unistd::{User, setgid, setgroups, setuid};
use platform::net::Listener;
use serde::{Deserialize, Serialize};
use socket2::{Domain, Socket, TcpKeepalive, Type};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use crate::{Backend, Relay};

/// The time that a replaced process has for its connections.
const DRAIN_TIMEOUT: Duration = Duration::from_mins(30);
/// Finds the clients that have disappeared. Connections inherit it from their listener.
const KEEP_ALIVE: TcpKeepalive = TcpKeepalive::new().with_time(Duration::from_mins(1));

/// The command line of `trireme relay`.
#[derive(clap::Args)]
pub struct Flags {
    /// The file with the addresses to listen on, the API servers and their CA.
    #[arg(long)]
    config: PathBuf,
    /// Become this user once the ports are open.
    #[arg(long)]
    user: Option<String>,
    /// Go on in the background once the ports are open, and write the process's ID to this file.
    #[arg(long)]
    pid_file: Option<PathBuf>,
    /// Also take connections from the listening socket that is the standard input.
    #[arg(long, conflicts_with = "pid_file")]
    listen_stdin: bool,
}

/// The file of `--config`.
#[derive(Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The addresses for clients. The host need not have them yet.
    pub listen: Vec<SocketAddr>,
    /// The API servers.
    pub servers: Vec<Backend>,
    /// The CA file that verifies them.
    pub authority: PathBuf,
}

impl Config {
    /// The file's text.
    ///
    /// # Panics
    /// If the path of the CA is not UTF-8.
    #[must_use]
    pub fn text(&self) -> String {
        serde_saphyr::to_string(self).expect("the configuration is plain data")
    }
}

/// The reason why the relay cannot start.
#[derive(Debug, thiserror::Error)]
#[error("the relay cannot {action}")]
pub struct Error {
    action: String,
    source: Box<dyn std::error::Error + Send + Sync>,
}

fn cannot<E: Into<Box<dyn std::error::Error + Send + Sync>>>(
    action: impl Into<String>,
) -> impl FnOnce(E) -> Error {
    |source| Error { action: action.into(), source: source.into() }
}

/// Runs the relay until `stop`, or until it is replaced and has no more connections.
///
/// # Errors
/// If a file cannot be read, or a port cannot be opened.
pub async fn run(flags: Flags, stop: CancellationToken) -> Result<(), Error> {
    if let Some(pid_file) = &flags.pid_file {
        return detach(&flags, pid_file).map_err(cannot("start in the background"));
    }
    let action = format!("read {}", flags.config.display());
    let text = std::fs::read_to_string(&flags.config).map_err(cannot(&action))?;
    let config: Config = serde_saphyr::from_str(&text).map_err(cannot(action))?;
    if config.servers.is_empty() {
        tracing::warn!("{} has no servers, so every connection will fail", flags.config.display());
    }
    let roots = serve::pem::roots(&config.authority).map_err(cannot("read the cluster's CA"))?;
    let tls = serve::crypto::client().with_root_certificates(roots).with_no_client_auth();
    let mut replaced = signal(SignalKind::user_defined1()).map_err(cannot("handle signals"))?;
    let mut rolled_back = signal(SignalKind::user_defined2()).map_err(cannot("handle signals"))?;
    platform::files::limit_open_files(None);
    let mut listeners = Vec::new();
    for address in &config.listen {
        listeners.push(listen(*address).map_err(cannot(format!("listen on {address}")))?);
    }
    if flags.listen_stdin {
        let socket = io::stdin().as_fd().try_clone_to_owned().map(Socket::from);
        listeners.push(socket.and_then(adopt).map_err(cannot("listen on the standard input"))?);
    }
    if listeners.is_empty() {
        return Err(cannot("listen")(format!("{} has no address in `listen`", flags.config.display())));
    }
    if let Some(name) = &flags.user {
        become_user(name).map_err(cannot(format!("become the user {name}")))?;
    }
    writeln!(io::stdout(), "listening on {:?}", config.listen).map_err(cannot("report its start"))?;

    let drain = CancellationToken::new();
    let give_up = async {
        replaced.recv().await;
        tracing::info!("replaced: finishing the open connections");
        drain.cancel();
        tokio::time::sleep(DRAIN_TIMEOUT).await;
    };
    // After a roll-back, the unit of 1.0.0 reloads with this signal. The first reload is the roll-back's own, which must
    // cut no request. A later one has other masters, and systemd then starts HAProxy.
    let give_way = async {
        rolled_back.recv().await;
        rolled_back.recv().await;
    };
    tokio::select! {
        () = Relay::new(config.servers).serve(listeners, tls, drain.clone()) => {}
        () = give_up => {}
        () = give_way => {}
        () = stop.cancelled() => {}
    }
    Ok(())
}

/// Starts the relay as a child, and returns when it listens. systemd then takes it for the unit's main process.
fn detach(flags: &Flags, pid_file: &Path) -> io::Result<()> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(["relay", "--config"]).arg(&flags.config);
    command.args(flags.user.iter().flat_map(|name| ["--user", name]));
    let mut child = command.stdout(Stdio::piped()).spawn()?;
    let mut output = BufReader::new(child.stdout.take().expect("the output is a pipe"));
    if output.read_line(&mut String::new())? == 0 {
        return Err(io::Error::other(format!("its process has ended with {}", child.wait()?)));
    }
    std::fs::write(pid_file, format!("{}\n", child.id())).inspect_err(|_| _ = child.kill())
}

/// Opens a port that the next process can share, also at a virtual IP that another master holds.
fn listen(address: SocketAddr) -> io::Result<Listener> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    socket.set_reuse_address(true)?;
    socket.set_reuse_port(true)?;
    // This option of IPv4 holds for IPv6 too.
    socket.set_freebind_v4(true)?;
    socket.bind(&address.into())?;
    adopt(socket)
}

fn adopt(socket: Socket) -> io::Result<Listener> {
    socket.set_tcp_keepalive(&KEEP_ALIVE)?;
    socket.set_nonblocking(true)?;
    socket.listen(i32::MAX)?;
    Ok(tokio::net::TcpListener::from_std(TcpListener::from(socket))?.into())
}

fn become_user(name: &str) -> io::Result<()> {
    let user = User::from_name(name)?.ok_or_else(|| io::Error::other("there is no such user"))?;
    setgroups(&[])?;
    setgid(user.gid)?;
    Ok(setuid(user.uid)?)
}
