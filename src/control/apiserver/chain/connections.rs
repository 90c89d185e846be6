//! Quotas of connections, so that one tenant cannot fill the load balancer. A connection beyond its quota is served, but
//! newer connections can displace it, as if it had not authenticated.

use serve::Connection;

use crate::{
    server::Server,
    user::{ANONYMOUS, MASTERS, UserInfo, split_account},
};

const QUOTA: usize = 256;
/// The addition for each node, because the pods of a DaemonSet share a quota.
const QUOTA_PER_NODE: usize = 16;

/// Charges the connection to its user. A namespace's service accounts count as one, because a tenant can create more.
pub(super) fn protect(server: &Server, user: &UserInfo, connection: &Connection) {
    if connection.is_authenticated() || user.name == ANONYMOUS {
        return;
    }
    if user.in_group(MASTERS) {
        return connection.mark_authenticated();
    }
    let owner = split_account(&user.name).and_then(|(_, account)| user.name.strip_suffix(account));
    let nodes =
        server.cache().shard(&server.resource("", "nodes")).map(|nodes| nodes.len()).unwrap_or_default();
    connection.mark_authenticated_within(owner.unwrap_or(&user.name), QUOTA + QUOTA_PER_NODE * nodes);
}
