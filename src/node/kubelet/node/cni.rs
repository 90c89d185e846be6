//! Writes the node's CNI configuration once it has a pod CIDR, and enables the sysctls that it needs.
//!
//! `hairpinMode` lets a pod reach itself through its Service, and `forceAddress` moves an existing bridge to a new
//! CIDR. The node is not ready until the kernel forwards packets and applies netfilter to bridged traffic.

use std::{fs, io::ErrorKind, net::IpAddr, path::Path, time::Duration};

use process::{Limit, Program};
use serde_json::{Value, json};

use crate::{Config, Error, error::Result};

/// The runtime uses the first file in lexical order.
const FILE: &str = "10-trireme.conflist";
/// The name of the built-in network.
pub(super) const NETWORK: &str = "trireme";
/// The bridge of the node's pods.
pub(super) const BRIDGE: &str = "cni0";
/// Ethernet's MTU, and the maximum for pods, because other nodes may not have jumbo frames.
const MTU: u64 = 1500;
/// The network sysctls.
const SYSCTLS: &str = "/proc/sys/net";
/// Without this sysctl, replies from an endpoint on the same node bypass the proxy's NAT and arrive from the wrong
/// address. It exists once `br_netfilter` is loaded.
const BRIDGE_NF_CALL: &str = "bridge/bridge-nf-call-iptables";
/// Timeout of modprobe.
const MODPROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// The conflist for these CIDRs.
fn conflist(cidrs: &[String], data: &Path, mtu: u64) -> Value {
    let ranges: Vec<Value> = cidrs.iter().map(|cidr| json!([{"subnet": cidr}])).collect();
    let routes: Vec<Value> = cidrs
        .iter()
        .map(|cidr| json!({"dst": if cidr.contains(':') { "::/0" } else { "0.0.0.0/0" }}))
        .collect();
    json!({
        "cniVersion": "0.4.0",
        "name": NETWORK,
        "plugins": [
            {
                "type": "bridge",
                "bridge": BRIDGE,
                "mtu": mtu,
                "isGateway": true,
                "forceAddress": true,
                "ipMasq": false,
                "hairpinMode": true,
                "promiscMode": false,
                "ipam": {"type": "host-local", "dataDir": data, "ranges": ranges, "routes": routes},
            },
            {"type": "portmap", "capabilities": {"portMappings": true}, "snat": true},
        ],
    })
}

/// The MTU for new pods. As with kubenet, it is the MTU of the interface that has the node's address. But
/// while pods with a different MTU are running, new pods get the MTU of those pods, because a bridge silently
/// drops frames above a port's MTU.
fn mtu(interfaces: &[Value], node: &[IpAddr]) -> u64 {
    let least = |wanted: &dyn Fn(&Value) -> bool| {
        interfaces.iter().filter(|one| wanted(one)).filter_map(|one| one["mtu"].as_u64()).min()
    };
    let is_nodes = |info: &Value| node.iter().any(|address| info["local"] == address.to_string());
    least(&|one| one["master"] == BRIDGE)
        .or_else(|| least(&|one| one["addr_info"].as_array().is_some_and(|all| all.iter().any(is_nodes))))
        .map_or(MTU, |found| found.min(MTU))
}

/// The interfaces of this network namespace; /sys may show those of another.
pub(super) fn interfaces() -> Option<Vec<Value>> {
    let shown = process::run("ip", &["-j", "address", "show"], Limit::BRIEF);
    serde_json::from_str(&shown.ok()?).ok()
}

/// Whether no pod is connected to the bridge, as after a boot.
pub(super) fn is_bridge_unused() -> bool {
    interfaces().is_some_and(|all| all.iter().all(|one| one["master"] != BRIDGE))
}

/// Writes the configuration unless it is up to date. Returns whether it had other CIDRs.
///
/// # Errors
/// When the directory is not writable.
pub(crate) fn configure(config: &Config, cidrs: &[String]) -> Result<bool> {
    let Some(directory) = &config.cni_conf else { return Ok(false) };
    fs::create_dir_all(directory).map_err(Error::file("create directory", directory))?;
    fs::create_dir_all(&config.cni_data).map_err(Error::file("create directory", &config.cni_data))?;
    let file = directory.join(FILE);
    let known: Value =
        fs::read(&file).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok()).unwrap_or_default();
    // A failure of `ip` must not change the MTU.
    let mtu =
        interfaces().map(|found| mtu(&found, &config.ips)).or(bridge(&known)["mtu"].as_u64()).unwrap_or(MTU);
    let list = with_chained(conflist(cidrs, &config.cni_data, mtu), &known);
    if known == list {
        return Ok(false);
    }
    let text = format!("{list:#}\n");
    crate::os::atomic_file::write_private(&file, text.as_bytes()).map_err(Error::file("write", &file))?;
    tracing::info!(file = %file.display(), ?cidrs, "CNI configured");
    Ok(!known.is_null() && bridge(&list)["ipam"]["ranges"] != bridge(&known)["ipam"]["ranges"])
}

fn plugins(list: &Value) -> impl Iterator<Item = &Value> {
    list["plugins"].as_array().into_iter().flatten()
}

fn bridge(list: &Value) -> &Value {
    plugins(list).find(|plugin| plugin["type"] == "bridge").unwrap_or(&Value::Null)
}

/// Adds the plugins that others have chained to the `known` list, as service meshes do, each at its place.
fn with_chained(mut list: Value, known: &Value) -> Value {
    let mut all: Vec<Value> = plugins(&list).cloned().collect();
    for (place, plugin) in plugins(known).enumerate() {
        if plugins(&list).all(|own| own["type"] != plugin["type"]) {
            all.insert(place.min(all.len()), plugin.clone());
        }
    }
    list["plugins"] = all.into();
    list
}

/// Loads `br_netfilter` if the bridge needs it. A failure is reported by [`enable_forwarding`].
pub(crate) async fn load_module(config: &Config) {
    if config.cni_conf.is_some() && !Path::new(SYSCTLS).join(BRIDGE_NF_CALL).exists() {
        let _ = Program::new("modprobe", Limit::Total(MODPROBE_TIMEOUT))
            .args(["br_netfilter"])
            .output_async()
            .await;
    }
}

/// Enables IP forwarding and netfilter for bridged traffic, unless another network plugin is used. On failure,
/// returns the reason why the node is not ready.
pub(crate) fn enable_forwarding(config: &Config) -> Option<String> {
    config.cni_conf.as_ref().and_then(|_| enable_all(Path::new(SYSCTLS)).err())
}

fn enable_all(settings: &Path) -> std::result::Result<(), String> {
    let needs = [
        ("ipv4/ip_forward", "pods cannot reach other nodes"),
        (BRIDGE_NF_CALL, "pods cannot reach Services whose endpoint is on this node"),
    ];
    for (setting, effect) in needs {
        let (file, name) = (settings.join(setting), setting.replace('/', "."));
        let enabled = fs::read_to_string(&file)
            .and_then(|value| if value.trim() == "1" { Ok(()) } else { fs::write(&file, "1") });
        enabled.map_err(|error| match error.kind() {
            ErrorKind::NotFound if setting == BRIDGE_NF_CALL => format!(
                "{effect}: the kernel module br_netfilter is not loaded; run 'modprobe br_netfilter', and write \
                 br_netfilter into /etc/modules-load.d/kubernetes.conf"
            ),
            _ => format!(
                "{effect}: cannot set net.{name} ({error}); run 'sysctl net.{name}=1', and write that setting into \
                 /etc/sysctl.d/kubernetes.conf"
            ),
        })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_cidr_has_a_range() {
        let list = conflist(&["10.244.1.0/24".into()], Path::new("/d"), 1460);
        assert_eq!(list["plugins"][0]["mtu"], 1460);
        assert_eq!(list["plugins"][0]["ipam"]["ranges"][0][0]["subnet"], "10.244.1.0/24");
        assert_eq!(list["plugins"][0]["ipam"]["dataDir"], "/d");
        assert_eq!(list["plugins"][0]["forceAddress"], true);
    }

    #[test]
    fn pods_get_the_mtu_of_their_node() {
        let link = |address: &str, mtu: u64| json!({"mtu": mtu, "addr_info": [{"local": address}]});
        let pod = json!({"mtu": 1500, "master": "cni0", "addr_info": []});
        let of = |interfaces: &[Value]| mtu(interfaces, &[[10, 0, 0, 1].into()]);
        assert_eq!(of(&[link("10.8.0.1", 1280), link("10.0.0.1", 1460)]), 1460);
        assert_eq!(of(&[link("10.0.0.1", 9000)]), 1500);
        assert_eq!(of(&[link("10.0.0.1", 1460), pod]), 1500, "pods with the larger MTU still run");
        assert_eq!(of(&[]), 1500);
    }

    #[test]
    fn sysctls_are_enabled_or_the_failure_is_explained() {
        let settings = tempfile::tempdir().unwrap();
        let (forwarding, bridges) =
            (settings.path().join("ipv4/ip_forward"), settings.path().join(BRIDGE_NF_CALL));
        fs::create_dir(settings.path().join("ipv4")).unwrap();
        fs::write(&forwarding, "0\n").unwrap();
        assert!(enable_all(settings.path()).unwrap_err().contains("run 'modprobe br_netfilter'"));
        // Put a directory in place of the file, so that the write fails even for root.
        fs::create_dir_all(&bridges).unwrap();
        let advice = "run 'sysctl net.bridge.bridge-nf-call-iptables=1'";
        assert!(enable_all(settings.path()).unwrap_err().contains(advice));
        fs::remove_dir(&bridges).unwrap();
        fs::write(&bridges, "0\n").unwrap();
        assert_eq!(enable_all(settings.path()), Ok(()));
        assert_eq!([&forwarding, &bridges].map(|file| fs::read_to_string(file).unwrap()), ["1", "1"]);
        // A sysctl that is already set is not written: /proc/sys may be read-only in a container.
        fs::write(&bridges, "1\n").unwrap();
        assert_eq!(enable_all(settings.path()), Ok(()));
        assert_eq!(fs::read_to_string(&bridges).unwrap(), "1\n");
    }

    #[test]
    fn chained_plugins_keep_their_places() {
        let known = json!({"plugins": [{"type": "bridge", "mtu": 9}, {"type": "tuning"}, {"type": "portmap"}, {"type": "mesh"}]});
        let list = with_chained(conflist(&[], Path::new("/d"), 1460), &known);
        assert!(plugins(&list).map(|one| &one["type"]).eq(plugins(&known).map(|one| &one["type"])));
        assert_eq!(bridge(&list)["mtu"], 1460);
    }
}
