//! Gives the virtual IP to another master without a failed request. TCP connections cannot move with an address, so they
//! end first, and new ones wait: their clients repeat the SYN, which then reaches the next master.

use std::{net::IpAddr, time::Duration};

use futures::future::join_all;
use host_base::{
    Error, Result,
    error::warn,
    os::{address, exec},
};
use host_config::{
    balancer::{self, KEEPALIVED_UNIT, RELAY_UNIT},
    components::{API_PORT, url},
    setup::Setup,
};
use meta::network::Family;
use process::{Limit, Program};
use tokio::{
    task::block_in_place,
    time::{sleep, timeout},
};

use crate::api::connect_to;

/// The time that each API server has for its answer, and then the open requests for theirs.
const GRACE_PERIOD: Duration = Duration::from_secs(1);

/// Does nothing unless this host has the virtual IP. Its load balancer stays stopped until the next boot.
pub(super) async fn hand_over(setup: &Setup) -> Result<()> {
    let servers = setup.cluster.servers();
    let own = setup.cluster.virtual_address.filter(|one| address::is_local(*one));
    let can_move = servers.len() > 1 && balancer::unit_names(setup).contains(&KEEPALIVED_UNIT);
    let Some(own) = own.filter(|_| can_move) else { return Ok(()) };
    block_in_place(|| {
        Program::new("nft", Limit::BRIEF).args(["--file", "-"]).input(holding_rules(own)).run()
    })?;
    let asked = join_all(servers.iter().map(|server| ask_clients_to_reconnect(setup, server.address))).await;
    asked.into_iter().for_each(warn);
    sleep(GRACE_PERIOD).await;
    // This ends the watches, and then keepalived gives the address up.
    block_in_place(|| exec::systemctl(&["stop", RELAY_UNIT])).map(drop)
}

/// Starts the load balancer of a host that does not reboot after all.
pub(super) fn cancel(setup: &Setup) -> Result<()> {
    if balancer::unit_names(setup).contains(&KEEPALIVED_UNIT) {
        exec::systemctl(&["start", RELAY_UNIT, KEEPALIVED_UNIT])?;
    }
    Ok(())
}

/// The rules that hold new connections back. They expire, in case this process is killed.
fn holding_rules(address: IpAddr) -> String {
    let family = Family::of(address).keyword();
    format!(
        "table {family} trireme-handover {{
            set held {{ type inet_service; flags timeout; elements = {{ {API_PORT} timeout 10s }}; }}
            chain input {{
                type filter hook input priority filter;
                {family} daddr {address} tcp dport @held tcp flags syn drop
            }}
        }}\n"
    )
}

async fn ask_clients_to_reconnect(setup: &Setup, server: IpAddr) -> Result<()> {
    let action = format!("ask the clients of {server} to reconnect");
    let client = connect_to(&setup.host.paths.admin_conf(), &url(server, API_PORT)).await?;
    let request =
        http::Request::post("/trireme/reconnect").body(Vec::new()).map_err(Error::api(action.clone()))?;
    let answer =
        timeout(GRACE_PERIOD, client.request_text(request)).await.map_err(Error::api(action.clone()))?;
    answer.map(drop).map_err(Error::api(action))
}
