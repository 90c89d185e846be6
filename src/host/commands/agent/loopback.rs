//! Offers the API at one loopback address on every host, for network plug-ins that need it before Services work.
//!
//! Connections are passed on unread, so clients verify the API server itself. Its certificate names this address.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use cluster::api::shared_endpoint;
use host_base::{Error, Result};
use host_config::{
    balancer::{LOCAL_URL, LOOPBACK_PORT},
    components::{API_PORT, host_of, url},
    setup::Setup,
};
use machine::records::setup;
use platform::net::{KeepAlive, Socket, connect};
use tokio::{io::copy_bidirectional, task::JoinSet, time::timeout};

const ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), LOOPBACK_PORT);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The client's own keepalive reaches only this host.
const KEEP_ALIVE: KeepAlive = KeepAlive {
    idle: Duration::from_secs(5),
    interval: Duration::from_secs(1),
    probes: 3,
    user_timeout: None,
};
/// Any local user can connect, and must not use up the files of this process.
const MAX_CONNECTIONS: usize = 1024;

/// Returns only with an error.
pub(super) async fn serve() -> Result<()> {
    let failed = || Error::api(format!("offer the API at {ADDRESS}"));
    let listener = platform::listen(ADDRESS).await.map_err(failed())?;
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => {
                connections.spawn(pass_on(accepted.map_err(failed())?.0));
            }
            Some(_) = connections.join_next() => {}
        }
    }
}

/// After a failure, the client sees its connection close.
async fn pass_on(mut client: Socket) -> Option<()> {
    let setup = setup::read().ok()?;
    for server in servers(&setup, shared_endpoint(&setup).ok().flatten()) {
        let port = server.parse::<http::Uri>().ok()?.port_u16().unwrap_or(API_PORT);
        if let Ok(Ok(mut api)) =
            timeout(CONNECT_TIMEOUT, connect(&host_of(&server)?, port, Some(KEEP_ALIVE))).await
        {
            return copy_bidirectional(&mut client, &mut api).await.ok().map(drop);
        }
    }
    None
}

/// The URLs to try in turn.
fn servers(setup: &Setup, endpoint: Option<String>) -> Vec<String> {
    if setup.host.is_worker() {
        return vec![endpoint.unwrap_or_else(|| LOCAL_URL.into())];
    }
    let masters = setup.cluster.servers().into_iter().map(|master| url(master.address, API_PORT));
    endpoint.into_iter().chain([setup.nearest_server()]).chain(masters).collect()
}
