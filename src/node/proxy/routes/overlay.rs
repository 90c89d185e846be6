//! A VXLAN overlay for reaching pods on nodes in other subnets, because the routers in between have no routes
//! to pods. It runs between the nodes' primary addresses, and carries both IP families.
//!
//! The overlay uses neither MAC learning nor ARP. A node's MAC address is derived from its IP address, so
//! every node can compute it for every other node.

use std::net::{IpAddr, Ipv6Addr};

use k8s_openapi::api::core::v1::Node;
use meta::network::{Family, VXLAN_PORT, internal_ip};
use serde_json::Value;
use sha2::{Digest, Sha256};

use super::ip::{bring_up, exists, ip, remove, run};
use crate::{Error, interfaces::local_addresses};

/// Name of the VXLAN interface.
pub(crate) const DEVICE: &str = "trireme-vxlan";
/// The VXLAN network identifier (VNI), which separates this overlay from others on the same port.
pub(crate) const VNI: &str = "213";

/// Connects a node to the overlay, and returns the words with which `ip route` leads to it.
pub(super) async fn next_hop(family: Family, node: IpAddr, own: Option<&Node>) -> Result<Vec<String>, Error> {
    if !exists(DEVICE) {
        create(node, own).await?;
    }
    let (link, gateway) = (mac_text(node), gateway(family, node));
    let (kind, gateway) = (if gateway.is_ipv4() { "inet" } else { "inet6" }, gateway.to_string());
    run("bridge", &["fdb", "replace", &link, "dev", DEVICE, "dst", &node.to_string()]).await?;
    ip(&["neighbour", "replace", &gateway, "lladdr", &link, "dev", DEVICE, "nud", "permanent"]).await?;
    Ok(["via", kind, &gateway, "dev", DEVICE, "onlink"].map(str::to_owned).into())
}

/// Sets the interface up, if it exists. If this node has a new address, as from DHCP, the interface is removed instead,
/// because its source and its MAC address derive from the former one. The next route creates it again.
pub(super) async fn repair(own: Option<&Node>) -> Result<(), Error> {
    if !exists(DEVICE) {
        return Ok(());
    }
    let shown: Value =
        serde_json::from_str(&ip(&["-j", "-d", "link", "show", DEVICE]).await?).unwrap_or_default();
    let vxlan = &shown[0]["linkinfo"]["info_data"];
    let source: Option<IpAddr> = ["local", "local6"].iter().find_map(|key| vxlan[key].as_str()?.parse().ok());
    let wanted = source.and_then(|source| own_address(own, Family::of(source)));
    if wanted.is_some() && wanted != source { remove(DEVICE).await } else { bring_up(DEVICE).await }
}

/// The address from which other nodes derive this node's MAC address, if this host has it.
fn own_address(own: Option<&Node>, family: Family) -> Option<IpAddr> {
    internal_ip(own?, family).filter(|address| local_addresses().contains(address))
}

/// The gateway that stands for a node in a route of this family. A link-local one serves for both families.
pub(super) fn gateway(family: Family, node: IpAddr) -> IpAddr {
    if family == Family::V4 && node.is_ipv4() {
        return node;
    }
    let suffix = mac_address(node).iter().fold(0, |bits, byte| bits << 8 | u128::from(*byte));
    Ipv6Addr::from_bits(0xfe80 << 112 | suffix).into()
}

/// Creates the VXLAN interface on top of the interface that leads to `node`.
async fn create(node: IpAddr, own: Option<&Node>) -> Result<(), Error> {
    let answer = ip(&["-j", "route", "get", &node.to_string()]).await?;
    let way: Value = serde_json::from_str(&answer).unwrap_or_default();
    let text = |key: &str| way.pointer(&format!("/0/{key}")).and_then(Value::as_str);
    let address = own_address(own, Family::of(node)).or_else(|| text("prefsrc")?.parse().ok());
    let (Some(below), Some(address)) = (text("dev").filter(|dev| *dev != "lo"), address) else {
        return Err(Error::Refused { message: format!("no route to {node}") });
    };
    let link = ["link", "add", DEVICE, "address", &mac_text(address), "type", "vxlan"];
    let vxlan = [
        "id",
        VNI,
        "dstport",
        &VXLAN_PORT.to_string(),
        "local",
        &address.to_string(),
        "dev",
        below,
        "nolearning",
    ];
    ip(&[&link[..], &vxlan].concat()).await?;
    bring_up(DEVICE).await
}

/// A node's MAC address in the overlay, from the locally administered range.
fn mac_address(node: IpAddr) -> Vec<u8> {
    match node {
        IpAddr::V4(address) => [&[2, 0][..], &address.octets()].concat(),
        IpAddr::V6(address) => [&[6][..], &Sha256::digest(address.octets())[..5]].concat(),
    }
}

fn mac_text(node: IpAddr) -> String {
    mac_address(node).iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().join(":")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_node_has_a_link_address_of_its_own() {
        let node = [10, 1, 200, 3].into();
        assert_eq!(mac_text(node), "02:00:0a:01:c8:03");
        assert_eq!(
            Family::ALL.map(|family| gateway(family, node).to_string()),
            ["10.1.200.3", "fe80::200:a01:c803"]
        );
        assert_ne!(mac_text("fd00:1::1".parse().unwrap()), mac_text("fd00:2::1".parse().unwrap()));
    }
}
