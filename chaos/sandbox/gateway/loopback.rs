//! Registries on the machine's loopback address, as in `localhost:5000/app`.
//!
//! containerd never asks a proxy for such a host. So each port on which the machine listens gets a `hosts.toml` that
//! gives the registry another name, which the gateway translates back.

use std::collections::BTreeSet;
use std::path::Path;

use host_base::os::files::{self, Mode};
use procfs::net::{TcpState, tcp, tcp6};

use crate::{Error, Result, power};

/// The name of the machine's loopback address for containerd.
pub(super) const ALIAS: &str = "loopback.invalid";

/// Makes `folder` describe the ports on which the machine listens now.
pub(super) fn converge(folder: &Path) -> Result<()> {
    let sockets =
        tcp().map_err(|error| Error::file("read", "/proc/net/tcp")(std::io::Error::other(error)))?;
    // A kernel without IPv6 has no such table.
    let sockets = sockets.into_iter().chain(tcp6().unwrap_or_default());
    let listeners =
        sockets.filter(|socket| socket.state == TcpState::Listen).map(|socket| socket.local_address);
    let local = listeners.filter(|address| address.ip().is_loopback() || address.ip().is_unspecified());
    describe(folder, &local.map(|address| address.port()).collect())
}

fn describe(folder: &Path, ports: &BTreeSet<u16>) -> Result<()> {
    let mut wanted = BTreeSet::new();
    for port in ports {
        for host in ["localhost", "127.0.0.1"] {
            let registry = folder.join(format!("{host}:{port}"));
            let text = format!("server = \"http://{ALIAS}:{port}\"\n[host]\n");
            files::update(&registry.join("hosts.toml"), &text, Mode::Public)?;
            wanted.insert(registry);
        }
    }
    let existing = files::entries(folder)?;
    existing.iter().filter(|registry| !wanted.contains(*registry)).try_for_each(|stale| power::remove(stale))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_is_described_while_the_machine_listens_on_it() {
        let folder = tempfile::tempdir().unwrap();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        converge(folder.path()).unwrap();
        let text =
            std::fs::read_to_string(folder.path().join(format!("localhost:{port}/hosts.toml"))).unwrap();
        assert!(text.contains(&format!("\"http://loopback.invalid:{port}\"")), "{text}");
        describe(folder.path(), &[1].into()).unwrap();
        assert_eq!(files::entries(folder.path()).unwrap().len(), 2);
    }
}
