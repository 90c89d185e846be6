//! The benchmark's connections to the members, which are shared as in a real client process.

use std::time::Duration;

use chaos::store::members::Members;
use etcd_client::{Client, ConnectOptions};

use crate::Result;

/// The maximum number of clients per connection.
const MAX_CLIENTS_PER_CONNECTION: usize = 100;

/// The request timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Creates `clients` clients. Connections are assigned to the members round-robin, starting with the leader, so that a
/// single client talks to the leader.
pub(crate) async fn clients(members: &Members, clients: usize) -> Result<Vec<Client>> {
    let urls = members.client_urls();
    let leader = members.leader().await.ok_or("the members have no leader")?;
    let connections = clients.div_ceil(MAX_CLIENTS_PER_CONNECTION).max(urls.len().min(clients));
    let mut connected = Vec::new();
    for number in 0..connections {
        let options = ConnectOptions::new().with_timeout(REQUEST_TIMEOUT);
        connected.push(Client::connect([&urls[(leader + number) % urls.len()]], Some(options)).await?);
    }
    Ok((0..clients).map(|number| connected[number % connections].clone()).collect())
}

/// A client of one member, with `timeout` as its request timeout.
pub(crate) async fn client_with_timeout(
    members: &Members,
    number: usize,
    timeout: Duration,
) -> Result<Client> {
    let options = ConnectOptions::new().with_timeout(timeout);
    Ok(Client::connect([&members.client_urls()[number]], Some(options)).await?)
}
