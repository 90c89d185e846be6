//! A node with two pods, and an external host, as isolated network namespaces.
//!
//! ```text
//! outside 10.90.0.99 ─┐
//! node    10.90.0.21 ─┴ (veth)   node ─ bridge cni0 10.244.1.1 ─ a 10.244.1.2, b 10.244.1.3
//! ```

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use nix::sched::{CloneFlags, setns};
use proxy::{Applied, KernelTable, Table};

pub(crate) const WAIT: Duration = Duration::from_secs(2);
static NUMBER: AtomicU32 = AtomicU32::new(0);

pub(crate) fn wait<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(work)
}

/// A node with two pods, and an external host. Dropping it removes the namespaces.
pub(crate) struct World {
    prefix: String,
    hosts: &'static [&'static str],
}

impl World {
    /// Hosts without any connection.
    pub(crate) fn of(hosts: &'static [&'static str]) -> Self {
        assert!(nix::unistd::geteuid().is_root(), "this test needs root: it makes network namespaces");
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let world = Self { prefix: format!("px{}-{number}", std::process::id()), hosts };
        for name in hosts {
            world.ip(&format!("netns add {}", world.name(name)));
            world.ip(&format!("-n {} link set lo up", world.name(name)));
            world.inside(name, || std::fs::write("/proc/sys/net/ipv6/conf/default/accept_dad", "0").unwrap());
        }
        world
    }

    pub(crate) fn new() -> Self {
        let world = Self::of(&["node", "out", "a", "b"]);
        world.link("node", "eth0", "10.90.0.21/24", "out", "eth0", Some("10.90.0.99/24"));
        let node = world.name("node");
        world.ip(&format!("-n {node} link add cni0 type bridge"));
        world.ip(&format!("-n {node} addr add 10.244.1.1/24 dev cni0"));
        world.ip(&format!("-n {node} link set cni0 up"));
        for (pod, address) in [("a", "10.244.1.2"), ("b", "10.244.1.3")] {
            world.link(pod, "eth0", &format!("{address}/24"), "node", &format!("veth{pod}"), None);
            world.ip(&format!("-n {node} link set veth{pod} master cni0"));
            world.ip(&format!("-n {node} link set veth{pod} type bridge_slave hairpin on"));
            world.ip(&format!("-n {} route add default via 10.244.1.1", world.name(pod)));
        }
        world.ip(&format!("-n {node} route add 10.96.0.0/12 dev eth0"));
        world.ip(&format!("-n {} route add 10.96.0.0/12 via 10.90.0.21", world.name("out")));
        world.inside("node", || {
            std::fs::write("/proc/sys/net/ipv4/ip_forward", "1").unwrap();
            // Packets from outside to a Service leave by the interface that they came in on. Without this
            // setting, the node would send ICMP redirects.
            std::fs::write("/proc/sys/net/ipv4/conf/all/send_redirects", "0").unwrap();
            std::fs::write("/proc/sys/net/ipv4/conf/eth0/send_redirects", "0").unwrap();
            let _ = std::fs::write("/proc/sys/net/bridge/bridge-nf-call-iptables", "1");
        });
        world
    }

    pub(crate) fn name(&self, host: &str) -> String {
        format!("{}-{host}", self.prefix)
    }

    pub(crate) fn ip(&self, arguments: &str) {
        let output = Command::new("ip").args(arguments.split(' ')).output().expect("ip (iproute2) is needed");
        assert!(output.status.success(), "ip {arguments}: {}", String::from_utf8_lossy(&output.stderr));
    }

    pub(crate) fn link(
        &self,
        host: &str,
        dev: &str,
        address: &str,
        peer: &str,
        peer_dev: &str,
        peer_address: Option<&str>,
    ) {
        let (host, peer) = (self.name(host), self.name(peer));
        self.ip(&format!("link add {dev} netns {host} type veth peer name {peer_dev} netns {peer}"));
        self.ip(&format!("-n {host} addr add {address} dev {dev}"));
        if let Some(address) = peer_address {
            self.ip(&format!("-n {peer} addr add {address} dev {peer_dev}"));
        }
        self.ip(&format!("-n {host} link set {dev} up"));
        self.ip(&format!("-n {peer} link set {peer_dev} up"));
    }

    /// Runs `work` in a thread in the host's network namespace.
    pub(crate) fn inside<T: Send>(&self, host: &str, work: impl FnOnce() -> T + Send) -> T {
        let path = format!("/run/netns/{}", self.name(host));
        let enter = move || {
            let file = std::fs::File::open(path).expect("the namespace exists");
            setns(file, CloneFlags::CLONE_NEWNET).expect("root may enter a namespace");
        };
        std::thread::scope(|scope| {
            let thread = scope.spawn(move || {
                enter();
                work()
            });
            thread.join().expect("the work inside did not panic")
        })
    }

    /// The output of a shell command on a host.
    pub(crate) fn output(&self, host: &str, command: &str) -> String {
        let output = self.inside(host, || Command::new("sh").args(["-c", command]).output().unwrap());
        String::from_utf8(output.stdout).unwrap().trim().into()
    }

    /// Applies rules on the node.
    pub(crate) fn apply(&self, kernel: &mut KernelTable, rules: Table) -> Applied {
        self.inside("node", || wait(kernel.apply(rules)).expect("nft takes the rules"))
    }

    /// A TCP server on a pod that answers `NAME CLIENT-ADDRESS`.
    pub(crate) fn serve_tcp(&self, host: &str, port: u16) {
        let name = host.to_owned();
        let listener = self.inside(host, || TcpListener::bind(("::", port)).unwrap());
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let client =
                    stream.peer_addr().map(|a| a.ip().to_canonical().to_string()).unwrap_or_default();
                let _ = write!(stream, "{name} {client}");
            }
        });
    }

    pub(crate) fn serve_udp(&self, host: &str, port: u16) {
        let name = host.to_owned();
        let socket = self.inside(host, || UdpSocket::bind(("::", port)).unwrap());
        std::thread::spawn(move || {
            let mut buffer = [0; 64];
            while let Ok((_, from)) = socket.recv_from(&mut buffer) {
                let _ = socket.send_to(name.as_bytes(), from);
            }
        });
    }

    /// Connects from `host` by TCP, and returns the response.
    pub(crate) fn ask(&self, host: &str, to: &str) -> std::io::Result<String> {
        let to: SocketAddr = to.parse().unwrap();
        self.inside(host, || {
            let mut stream = TcpStream::connect_timeout(&to, WAIT)?;
            stream.set_read_timeout(Some(WAIT))?;
            let mut text = String::new();
            stream.read_to_string(&mut text)?;
            Ok(text)
        })
    }

    /// Which pods answer over `tries` connections.
    pub(crate) fn answering(&self, host: &str, to: &str, tries: usize) -> BTreeSet<String> {
        let name = |text: String| text.split(' ').next().unwrap_or_default().to_owned();
        (0..tries).map(|_| name(self.ask(host, to).expect("a connection"))).collect()
    }

    #[track_caller]
    pub(crate) fn refused(&self, host: &str, to: &str) {
        let error = self.ask(host, to).expect_err("nobody answers");
        assert_eq!(error.kind(), std::io::ErrorKind::ConnectionRefused, "{error}");
    }
}

impl Drop for World {
    fn drop(&mut self) {
        for name in self.hosts {
            let _ = Command::new("ip").args(["netns", "del", &self.name(name)]).status();
        }
    }
}
