//! Enforces the list of revoked credentials, for new requests and for the watches and streams that are open.

use std::{collections::BTreeMap, sync::Arc};

use api::meta::revocation::{CONFIG_MAP, Credential, Revocations};
use parking_lot::Mutex;
use serve::Connection;
use tokio_util::sync::CancellationToken;

use crate::{server::Server, user::UserInfo, watchcache::Event};

/// The parsed list, and the revision of its ConfigMap.
#[derive(Default)]
struct Parsed(Mutex<(u64, Arc<Revocations>)>);

/// The connections that have carried a watch or a stream, by their ID and the request's credential.
#[derive(Default)]
struct Sessions {
    open: BTreeMap<(u64, Credential), Connection>,
    /// The size at which closed connections are next removed.
    sweep_at: usize,
}

fn current(server: &Server) -> Option<Arc<Revocations>> {
    let entry = server.cache().get(&server.resource("", "configmaps"), "kube-system", CONFIG_MAP)?;
    let mut parsed = server.extension::<Parsed>().0.lock();
    if parsed.0 != entry.revision {
        let object = entry.object();
        let list = Revocations::from_data(|key| object.map_at("data")?.get(key)?.as_str());
        *parsed = (entry.revision, Arc::new(list));
    }
    Some(parsed.1.clone())
}

/// Whether the credential with which the user has authenticated is revoked.
pub(crate) fn is_revoked(server: &Server, user: &UserInfo) -> bool {
    user.credential
        .as_ref()
        .is_some_and(|credential| current(server).is_some_and(|list| list.contains(credential)))
}

/// Arranges for the connection to be closed when the user's credential is revoked.
pub(crate) fn track(server: &Server, user: &UserInfo, connection: &Connection) {
    let Some(credential) = user.credential.clone() else { return };
    let mut sessions = server.extension::<Mutex<Sessions>>().lock();
    if sessions.open.len() >= sessions.sweep_at {
        sessions.open.retain(|_, connection| !connection.is_closed());
        sessions.sweep_at = 2 * sessions.open.len();
    }
    sessions.open.insert((connection.id(), credential), connection.clone());
    drop(sessions);
    // The list may have changed since the request was authenticated.
    if is_revoked(server, user) {
        connection.close();
    }
}

/// Closes the connections of revoked credentials whenever the list changes, until `stop`.
pub(crate) async fn run(server: Arc<Server>, stop: CancellationToken) {
    let Some(shard) = server.cache().shard(&server.resource("", "configmaps")) else { return };
    let work = async {
        server.wait_for_sync().await;
        loop {
            // The cursor is taken before the list is read, so that no change is missed.
            let mut cursor = shard.follow();
            close_revoked(&server);
            while cursor.read(usize::MAX).is_ok_and(|events| !events.iter().any(|event| is_of_list(event))) {
                cursor.wait().await;
            }
        }
    };
    stop.run_until_cancelled(work).await;
}

fn is_of_list(event: &Event) -> bool {
    event.new.as_ref().is_some_and(|entry| entry.field("metadata.name") == CONFIG_MAP)
}

fn close_revoked(server: &Server) {
    let Some(list) = current(server) else { return };
    let mut sessions = server.extension::<Mutex<Sessions>>().lock();
    for ((_, credential), connection) in
        sessions.open.extract_if(.., |(_, credential), _| list.contains(credential))
    {
        tracing::info!(user = credential.holder, "closing a connection, because its credential is revoked");
        connection.close();
    }
}
