//! Closes the pod network and the cluster IPs between a reboot and the first answer of the API.
//!
//! Invariant: of the Service range, only addresses that Services had are closed. A name server or the API may lie in it.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

use meta::network::Family;
use serve::file::{Durability, folder, write};

use crate::nft::{KernelTable, handle};
use crate::ruleset::Map;
use crate::{Config, Error, HostSources, Hosts, NodeView, guard};

/// Applies the rules of a cluster without other hosts, whose Services have no ports. The table of an earlier run stays.
pub async fn guard_after_boot(config: &Config) -> Result<(), Error> {
    let node = NodeView { hosts: Hosts::new(config, HostSources::default()), ..NodeView::default() };
    let cluster_ips = config.cluster_ips_file.as_deref().map(recall).unwrap_or_default();
    let has_pods = |options: &&crate::Options| config.manage_routes && options.cluster_cidr.is_some();
    for options in config.options.iter().filter(has_pods) {
        let mut rules = guard::guarded_rules(config, &[], &[], &node, options);
        for address in cluster_ips.iter().filter(|address| Family::of(**address) == options.family) {
            rules.put(Map::ClusterIps, address.to_string(), "");
        }
        let table = rules.table;
        if handle(table.family, table.name, table.main).is_none() {
            KernelTable::default().apply(table).await?;
        }
    }
    Ok(())
}

/// Keeps the cluster IPs for the next boot, one per line.
pub(crate) fn remember(file: &Path, addresses: &BTreeSet<IpAddr>) {
    if recall(file) == *addresses {
        return;
    }
    let text: String = addresses.iter().map(|address| format!("{address}\n")).collect();
    let written = std::fs::create_dir_all(folder(file))
        .and_then(|()| write(file, text.as_bytes(), 0o600, Durability::Unsynced));
    if let Err(error) = written {
        tracing::warn!(file = %file.display(), %error, "cannot keep the cluster IPs for the next boot");
    }
}

fn recall(file: &Path) -> BTreeSet<IpAddr> {
    let text = std::fs::read_to_string(file).unwrap_or_default();
    text.lines().filter_map(|line| line.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_addresses_are_recalled_without_damaged_lines() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("state/cluster-ips");
        let addresses = BTreeSet::from(["10.96.0.1", "fd00:96::1"].map(|text| text.parse().unwrap()));
        remember(&file, &[[10, 96, 0, 9].into()].into());
        remember(&file, &addresses);
        assert_eq!(std::fs::read_to_string(&file).unwrap(), "10.96.0.1\nfd00:96::1\n");
        std::fs::write(&file, "10.96.0.1\n} ; flush ruleset\nfd00:96::1\n\0\0").unwrap();
        assert_eq!(recall(&file), addresses);
    }
}
