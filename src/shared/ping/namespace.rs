//! Finds and enters the network namespace of a pod. Nothing in it is changed.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io,
    net::IpAddr,
    thread,
};

use nix::sched::{CloneFlags, setns};
use tokio::{runtime::Handle, sync::oneshot};

/// Opens the network namespace of the pod that has `address`. It works with any container runtime.
#[must_use]
pub fn namespace_of(address: IpAddr) -> Option<File> {
    let mut seen = BTreeSet::from([fs::read_link("/proc/self/ns/net").ok()?]);
    let processes = fs::read_dir("/proc").ok()?.flatten().map(|entry| entry.path());
    let list = if address.is_ipv4() { "net/fib_trie" } else { "net/if_inet6" };
    let is_process = |name: &str| name.parse::<u32>().is_ok();
    processes
        .filter(|process| process.file_name().and_then(|name| name.to_str()).is_some_and(is_process))
        .filter(|process| fs::read_link(process.join("ns/net")).is_ok_and(|namespace| seen.insert(namespace)))
        .filter(|process| fs::read_to_string(process.join(list)).is_ok_and(|text| is_local(&text, address)))
        .find_map(|process| File::open(process.join("ns/net")).ok())
}

/// Whether the text of `/proc/net/fib_trie`, or of `/proc/net/if_inet6`, has `address` as a local address.
fn is_local(trie: &str, address: IpAddr) -> bool {
    if let IpAddr::V6(address) = address {
        return trie.lines().any(|line| line.starts_with(&hex::encode(address.octets())));
    }
    let (leaf, lines) = (format!("|-- {address}"), trie.lines().map(str::trim));
    lines.clone().zip(lines.skip(1)).any(|(line, next)| line == leaf && next == "/32 host LOCAL")
}

/// Runs `work` in the namespace of the pod that has `address`, on a thread that then ends.
pub(crate) async fn inside<T: Send + 'static>(
    address: IpAddr,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let ((sender, result), runtime) = (oneshot::channel(), Handle::current());
    let enter = move || {
        let _runtime = runtime.enter();
        setns(namespace_of(address).ok_or(io::ErrorKind::NotFound)?, CloneFlags::CLONE_NEWNET)?;
        work()
    };
    thread::Builder::new().spawn(move || drop(sender.send(enter())))?;
    result.await.map_err(io::Error::other)?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gateway_is_not_a_pods_address() {
        let trie =
            "Local:\n  |-- 10.244.0.1\n     /32 link UNICAST\n  |-- 10.244.0.12\n     /32 host LOCAL\n";
        assert!(is_local(trie, [10, 244, 0, 12].into()) && !is_local(trie, [10, 244, 0, 1].into()));
    }
}
