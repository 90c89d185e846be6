//! Lets other nodes reach this node's published ports with WireGuard and strict reverse path filtering.
//!
//! Such a packet arrives beside the tunnel, but the route back from the pod leads into it, so the kernel would drop the
//! packet. `guard` marks it, and a marked packet's source is checked against the main table. Replies have no mark.
//!
//! Invariants: the filter stays strict, and a host without it gets neither the routing rule nor the sysctl.

use std::collections::BTreeSet;
use std::fs;

use ipnet::IpNet;
use meta::network::Family;

use super::ip::{KernelRoute, MAIN, add_rule, remove_rules};
use crate::Error;

/// The bit in the mark of these packets. The next two are those for masquerading hostPorts and Services.
pub(crate) const FROM_NODE_MARK: &str = "0x1000";
/// The rule comes before that of WireGuard's table.
const PRIORITY: &str = "212";
const SETTINGS: &str = "/proc/sys/net/ipv4/conf";

/// Makes the filter of each strict uplink heed the mark. IPv6 has no such filter.
pub(super) async fn sync(pods: &[IpNet], present: &[KernelRoute]) -> Result<(), Error> {
    let Some(pods) = pods.iter().find(|network| Family::of(**network) == Family::V4) else { return Ok(()) };
    let mut uplinks: BTreeSet<&str> = present.iter().filter_map(KernelRoute::uplink).collect();
    uplinks.retain(|device| setting(device, "rp_filter") == Some(1));
    if uplinks.is_empty() {
        return Ok(());
    }
    add_rule(*pods, &["fwmark", &format!("{FROM_NODE_MARK}/{FROM_NODE_MARK}")], PRIORITY, MAIN).await?;
    for device in uplinks.into_iter().filter(|device| setting(device, "src_valid_mark") == Some(0)) {
        let file = format!("{SETTINGS}/{device}/src_valid_mark");
        fs::write(&file, "1").map_err(|error| Error::Refused {
            message: format!(
                "cannot write {file}: {error}. Set it to 1, so that other nodes reach the node ports"
            ),
        })?;
    }
    Ok(())
}

/// Removes the rule. The sysctl stays, because other programs set it too.
pub(super) async fn cleanup() {
    remove_rules(PRIORITY, MAIN).await;
}

/// The value that applies to an interface: the larger of its own and that of all.
fn setting(device: &str, name: &str) -> Option<u8> {
    let read = |scope: &str| {
        fs::read_to_string(format!("{SETTINGS}/{scope}/{name}")).ok()?.trim().parse::<u8>().ok()
    };
    read("all").max(read(device))
}
