//! Closes the pod network between a reboot and the first answer of the API. Static pods may run meanwhile.

use crate::nft::{KernelTable, handle};
use crate::{Config, Error, HostSources, Hosts, NodeView, guard};

/// Applies the rules of a cluster without Services and other hosts. The table of an earlier run stays.
pub async fn guard_after_boot(config: &Config) -> Result<(), Error> {
    let node = NodeView { hosts: Hosts::new(config, HostSources::default()), ..NodeView::default() };
    let has_pods = |options: &&crate::Options| config.manage_routes && options.cluster_cidr.is_some();
    for options in config.options.iter().filter(has_pods) {
        let table = guard::guarded_rules(config, &[], &[], &node, options).table;
        if handle(table.family, table.name, table.main).is_none() {
            KernelTable::default().apply(table).await?;
        }
    }
    Ok(())
}
