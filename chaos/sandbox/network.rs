//! The sandbox's network: a namespace for each host, and one for the bridge (the "switch"). No route leads outside.
//!
//! A host has `eth0` with its address and no default route. The other end of that veth pair is a port of the bridge.
//! Neither end is ever in the machine's own namespace.

use super::layout::{Layout, SWITCH};
use super::namespace;
use crate::{Host, Result, exec};

/// The name of the bridge in the switch's namespace.
pub const BRIDGE: &str = "br0";

/// Creates the switch's namespace and bridge, unless the namespace exists.
pub(crate) fn ensure_switch(layout: &Layout) -> Result<()> {
    let switch = layout.namespace(SWITCH);
    if !ensure_namespace(&switch)? {
        return Ok(());
    }
    batch(
        &switch,
        &format!(
            "link set lo up\nlink add {BRIDGE} type bridge forward_delay 0 stp_state 0\nlink set {BRIDGE} up\n"
        ),
    )?;
    // Disable bridge netfilter: the switch must not track or filter traffic between hosts as if it were its own.
    let quiet = "for f in /proc/sys/net/bridge/bridge-nf-call-*; do [ -e $f ] && echo 0 > $f; done; true";
    exec::run("nsenter", &[&format!("--net=/run/netns/{switch}"), "sh", "-c", quiet])?;
    Ok(())
}

/// Gives the switch an address, so that clients in its namespace reach all hosts. Partitions do not affect them.
pub fn connect_clients(layout: &Layout) -> Result<()> {
    // Without a MAC address of its own, a bridge changes it when ports come and go.
    let commands =
        format!("link set {BRIDGE} address 02:00:00:00:00:01\naddr replace 10.90.0.1/24 dev {BRIDGE}\n");
    batch(&layout.namespace(SWITCH), &commands)
}

/// Creates a host's namespace and veth pair, unless they exist.
pub(crate) fn ensure_host(layout: &Layout, host: &Host) -> Result<()> {
    ensure_namespace(&host.namespace)?;
    let (switch, port) = (layout.namespace(SWITCH), host.port());
    let plugged = exec::output("ip", &["-n", &switch, "link", "show", &port])?.status.success();
    if !plugged {
        let (net, ns) = (&switch, &host.namespace);
        exec::run(
            "ip",
            &["-n", net, "link", "add", &port, "type", "veth", "peer", "name", "eth0", "netns", ns],
        )?;
        batch(&switch, &format!("link set {port} master {BRIDGE}\nlink set {port} up\n"))?;
        configure(host)?;
    }
    Ok(())
}

/// Assigns the address of `eth0`, and enables IP forwarding for the host's pods.
fn configure(host: &Host) -> Result<()> {
    batch(
        &host.namespace,
        &format!("link set lo up\naddr replace {}/24 dev eth0\nlink set eth0 up\n", host.address),
    )?;
    let forward = "echo 1 > /proc/sys/net/ipv6/conf/all/forwarding; echo 1 > /proc/sys/net/ipv4/ip_forward";
    exec::run("nsenter", &[&format!("--net=/run/netns/{}", host.namespace), "sh", "-c", forward])?;
    Ok(())
}

/// Sets the host's bridge port up or down.
pub(crate) fn set_link(layout: &Layout, host: &Host, up: bool) -> Result<()> {
    let (switch, port) = (layout.namespace(SWITCH), host.port());
    exec::run("ip", &["-n", &switch, "link", "set", &port, if up { "up" } else { "down" }])?;
    Ok(())
}

/// Whether the host's bridge port is up.
pub(crate) fn link_up(layout: &Layout, host: &Host) -> bool {
    let (switch, port) = (layout.namespace(SWITCH), host.port());
    let shown = exec::output("ip", &["-n", &switch, "-o", "link", "show", &port]);
    shown.is_ok_and(|o| {
        o.text().split(['<', '>']).nth(1).is_some_and(|flags| flags.split(',').any(|f| f == "UP"))
    })
}

/// Clears the network state that a reboot loses: nftables rules, containers' links, routes and connections.
pub(crate) fn reset(host: &Host) -> Result<()> {
    let script = "nft flush ruleset; conntrack -F; ss -K state all
        iptables-legacy --wait -t security -F; ip6tables-legacy --wait -t security -F
        for l in $(ip -o link show | awk -F': ' '{print $2}' | cut -d@ -f1); do
            case $l in lo|eth0) ;; *) ip link del $l;; esac
        done
        ip link set eth0 down; ip addr flush dev eth0; ip route flush table main; true";
    exec::run("nsenter", &[&format!("--net=/run/netns/{}", host.namespace), "sh", "-c", script])?;
    configure(host)
}

/// Drops traffic between `hosts` and all other hosts at the bridge. Replaces any existing partition. The switch's
/// clients still reach `hosts`, but are on the other side for an address that moves.
pub(crate) fn partition(layout: &Layout, hosts: &[Host]) -> Result<()> {
    rules(layout, &partition_rules(hosts))
}

/// Ends the partition.
pub(crate) fn heal(layout: &Layout) -> Result<()> {
    rules(layout, "add table bridge faults\ndelete table bridge faults\n")
}

fn partition_rules(hosts: &[Host]) -> String {
    let ports = hosts.iter().map(|h| format!("\"{}\"", h.port())).collect::<Vec<_>>().join(", ");
    let addresses = hosts.iter().map(|h| h.address.to_string()).collect::<Vec<_>>().join(", ");
    format!(
        "add table bridge faults\ndelete table bridge faults\ntable bridge faults {{\n chain forward {{\n  type filter \
         hook forward priority 0; policy accept;\n  iifname {{ {ports} }} oifname != {{ {ports} }} drop\n  iifname != \
         {{ {ports} }} oifname {{ {ports} }} drop\n }}\n chain input {{\n  type filter hook input priority 0; policy accept;\n  \
         iifname {{ {ports} }} arp saddr ip != {{ {addresses} }} drop\n }}\n}}\n"
    )
}

fn rules(layout: &Layout, text: &str) -> Result<()> {
    let switch = format!("--net=/run/netns/{}", layout.namespace(SWITCH));
    exec::run_with_input("nsenter", &[switch.as_str(), "nft", "-f", "-"], text)?;
    Ok(())
}

/// Whether the network is partitioned.
pub(crate) fn is_partitioned(layout: &Layout) -> bool {
    let switch = format!("--net=/run/netns/{}", layout.namespace(SWITCH));
    exec::output("nsenter", &[switch.as_str(), "nft", "list", "table", "bridge", "faults"])
        .is_ok_and(|o| o.status.success())
}

/// Creates a namespace unless it exists. Returns whether it was created.
fn ensure_namespace(name: &str) -> Result<bool> {
    if namespace::inode(name).is_some() {
        return Ok(false);
    }
    // A crash can leave a file that is not a namespace.
    let _ = std::fs::remove_file(namespace::file(name));
    exec::run("ip", &["netns", "add", name])?;
    Ok(true)
}

/// Removes the sandbox's namespaces, and with them the veth pairs and the bridge.
pub(crate) fn remove(layout: &Layout) -> Result<()> {
    let prefix = layout.namespace("");
    let Ok(folder) = std::fs::read_dir("/run/netns") else { return Ok(()) };
    for entry in folder.flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        // Removing the sandbox `default` must spare the sandbox `default-x`. Host names contain no dash.
        if name.strip_prefix(&prefix).is_some_and(|host| !host.contains('-')) {
            exec::run("ip", &["netns", "del", &name])?;
        }
    }
    Ok(())
}

/// Runs commands of `ip` in a namespace.
pub fn batch(namespace: &str, commands: &str) -> Result<()> {
    exec::run_with_input("ip", &["-n", namespace, "-batch", "-"], commands)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Role;

    #[test]
    fn a_partition_drops_both_ways_between_the_named_and_the_others() {
        let host = |name: &str| Host {
            name: name.into(),
            role: Role::Master,
            node: false,
            address: [10, 90, 0, 1].into(),
            folder: "/x".into(),
            namespace: "n".into(),
            cgroup: "/c".into(),
            one_process: false,
            has_disk: false,
            is_open: false,
            replaced: Vec::new(),
        };
        let text = partition_rules(&[host("m1"), host("lb")]);
        assert!(text.contains(r#"iifname { "p-m1", "p-lb" } oifname != { "p-m1", "p-lb" } drop"#), "{text}");
        assert!(text.contains(r#"iifname != { "p-m1", "p-lb" } oifname { "p-m1", "p-lb" } drop"#), "{text}");
    }
}
