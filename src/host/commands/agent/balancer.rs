//! Closes the connections that HAProxy's former processes hold to lost masters.
//!
//! After a reload, the former process finishes its connections but runs no health checks. It would keep a request to a dead
//! master open until TCP gives up, after a quarter of an hour. So the agent applies the current process's checks to it.
//!
//! The commands are those of HAProxy's master CLI. `shutdown sessions server` would be shorter, but a former process refuses it.

use std::{
    collections::HashSet,
    io::{self, ErrorKind},
    net::SocketAddr,
    time::Duration,
};

use host_base::{Error, Result};
use host_config::balancer::HAPROXY_SOCKET;
use platform::net::connect;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
    time::timeout,
};

pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
/// Long enough for one retransmission of the SYN.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The seconds for which a server must have been down. A new process marks it down after a single failed check.
const MIN_DOWN_SECONDS: u64 = 2;

/// A server of the backend `masters`.
#[derive(Debug, PartialEq)]
struct Server {
    name: String,
    address: SocketAddr,
    is_down: bool,
}

/// The sessions that have been closed, by PID and ID. HAProxy still lists such a session while it has data for the server.
pub(super) type Closed = HashSet<(u32, String)>;

pub(super) async fn close_stale_sessions(closed: &mut Closed) -> Result<()> {
    let work = async {
        let pids = former_processes(&ask("show proc").await?);
        closed.retain(|(pid, _)| pids.contains(pid));
        for pid in pids {
            close_sessions_of(pid, closed).await?;
        }
        Ok(())
    };
    match work.await {
        Err(error) if !is_away(&error) => Err(Error::file("query HAProxy at", HAPROXY_SOCKET)(error)),
        _ => Ok(()),
    }
}

/// Whether HAProxy does not run, is reloading, or has started without its socket.
fn is_away(error: &io::Error) -> bool {
    use ErrorKind::{BrokenPipe, ConnectionRefused, ConnectionReset, NotFound};
    matches!(error.kind(), NotFound | ConnectionRefused | ConnectionReset | BrokenPipe)
}

async fn close_sessions_of(pid: u32, closed: &mut Closed) -> io::Result<()> {
    let current = servers(&ask("@1 show servers state masters").await?);
    let listing = ask(&format!("@!{pid} show sess")).await?;
    for server in servers(&ask(&format!("@!{pid} show servers state masters")).await?) {
        let mut ids = sessions(&listing, &server.name);
        ids.retain(|&id| !closed.contains(&(pid, id.into())));
        if ids.is_empty() || !is_lost(&server, &current).await {
            continue;
        }
        for &id in &ids {
            ask(&format!("@!{pid} shutdown session {id}")).await?;
            closed.insert((pid, id.into()));
        }
        tracing::info!(
            server = server.name,
            count = ids.len(),
            "closed stale connections of HAProxy's former process"
        );
    }
    Ok(())
}

async fn is_lost(server: &Server, current: &[Server]) -> bool {
    match is_down(server, current) {
        Some(is_down) => is_down,
        None => is_silent(server.address).await,
    }
}

/// Whether the current process has marked a server down; `None` for a master that is leaving or was removed.
fn is_down(server: &Server, current: &[Server]) -> Option<bool> {
    let same = current.iter().find(|other| other.name == server.name && other.address == server.address);
    same.map(|same| same.is_down)
}

/// A host that accepts or refuses a connection is alive, and ends its connections itself.
async fn is_silent(address: SocketAddr) -> bool {
    match timeout(PROBE_TIMEOUT, connect(&address.ip().to_string(), address.port(), None)).await {
        Ok(connected) => connected.is_err_and(|error| error.kind() == ErrorKind::HostUnreachable),
        Err(_) => true,
    }
}

async fn ask(command: &str) -> io::Result<String> {
    let exchange = async {
        let mut stream = UnixStream::connect(HAPROXY_SOCKET).await?;
        stream.write_all(format!("{command}\n").as_bytes()).await?;
        stream.shutdown().await?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await?;
        Ok(answer)
    };
    timeout(COMMAND_TIMEOUT, exchange).await?
}

/// The PIDs of the former processes in the output of `show proc`.
fn former_processes(listing: &str) -> Vec<u32> {
    let section = listing.lines().skip_while(|line| *line != "# old workers").skip(1);
    section.map_while(|line| line.split(' ').next()?.parse().ok()).collect()
}

/// The servers in the output of `show servers state`, whose format has the version 1.
fn servers(listing: &str) -> Vec<Server> {
    let server = |line: &str| {
        let fields: Vec<&str> = line.split(' ').collect();
        let [_, _, _, name, ip, state, _, _, _, seconds, ..] = fields[..] else { return None };
        Some(Server {
            name: name.into(),
            address: SocketAddr::new(ip.parse().ok()?, fields.get(18)?.parse().ok()?),
            is_down: state == "0" && seconds.parse::<u64>().ok()? >= MIN_DOWN_SECONDS,
        })
    };
    listing.lines().filter_map(server).collect()
}

/// The IDs of a server's sessions in the output of `show sess`.
fn sessions<'a>(listing: &'a str, server: &str) -> Vec<&'a str> {
    let route = format!(" be=masters srv={server} ");
    listing
        .lines()
        .filter(|line| line.contains(&route))
        .filter_map(|line| Some(line.split_once(':')?.0))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_old_workers_are_former_processes() {
        let current =
            "#<PID>  <type>  <reloads>\n5001    master  2 [failed: 0]\n# workers\n5009    worker  0\n";
        let former = "# old workers\n5007    worker  1\n5003    worker  2\n";
        let programs = "# programs\n5002    other   0\n\n";
        assert_eq!(former_processes(&[current, former, programs].concat()), [5007, 5003]);
        assert_eq!(former_processes(&[current, former, "\n"].concat()), [5007, 5003]);
        assert!(former_processes(&[current, programs].concat()).is_empty());
    }

    #[test]
    fn a_server_is_down_after_two_seconds_at_the_same_address() {
        let current = servers(
            "1\n# be_id be_name srv_id srv_name srv_addr srv_op_state srv_admin_state srv_uweight srv_iweight …\n\
             2 masters 1 up 10.0.0.1 2 0 1 1 90 6 3 3 6 0 0 0 - 6443 - 0 0 - - 0\n\
             2 masters 2 draining 10.0.0.2 3 0 1 1 9 6 3 3 6 0 0 0 - 6443 - 0 0 - - 0\n\
             2 masters 3 just-down 10.0.0.3 0 0 1 1 1 8 2 0 6 0 0 0 - 6443 - 0 0 - - 0\n\
             2 masters 4 down fd00::4 0 0 1 1 2 8 2 0 6 0 0 0 - 6443 - 0 0 - - 0\n\n",
        );
        for (name, address, expect) in [
            ("up", "10.0.0.1:6443", Some(false)),
            ("draining", "10.0.0.2:6443", Some(false)),
            ("just-down", "10.0.0.3:6443", Some(false)),
            ("down", "[fd00::4]:6443", Some(true)),
            ("up", "10.0.0.9:6443", None),
            ("removed", "10.0.0.1:6443", None),
        ] {
            let server = Server { name: name.into(), address: address.parse().unwrap(), is_down: false };
            assert_eq!(is_down(&server, &current), expect, "{server:?}");
        }
        assert_eq!(servers("Can't find the target PID matching the prefix '@!5003'\n\n"), []);
    }

    #[test]
    fn sessions_belong_to_one_server() {
        let listing = "0x55a0: proto=tcpv4 src=10.0.0.7:46052 fe=api be=masters srv=m1 ts=00 age=3s\n\
             0x55b0: proto=tcpv6 src=fd00::7:46068 fe=api be=masters srv=m1-unready ts=00 age=3s\n\
             0x55c0: proto=unix_stream src=unix:1 fe=checks be=checks srv=m1 ts=00 age=0s\n\
             0x55d0: proto=sockpair src=unix:1 fe=GLOBAL be=<NONE> srv=<none> ts=00 age=0s\n\n";
        assert_eq!(sessions(listing, "m1"), ["0x55a0"]);
        assert_eq!(sessions(listing, "m1-unready"), ["0x55b0"]);
    }
}
