//! Enforces the list of revoked credentials, for new requests and for the watches and streams that are open.
//!
//! Invariant: a running server forgets no entry, also if the store is set back.

use std::{collections::BTreeMap, sync::Arc};

use api::meta::revocation::{CONFIG_MAP, Credential, LocalCopy, Revocations};
use parking_lot::Mutex;
use serde::Deserialize;
use serve::Connection;
use tokio_util::sync::CancellationToken;

use crate::{server::Server, user::UserInfo, watchcache::Event};

#[derive(Default)]
struct Known {
    list: Arc<Revocations>,
    /// The revision of the ConfigMap that was merged last.
    revision: u64,
    /// The file's content, until the cache shows whether it is of this cluster.
    local: Option<LocalCopy>,
}

/// The connections that have carried a watch or a stream, by their ID and the request's credential.
#[derive(Default)]
struct Sessions {
    open: BTreeMap<(u64, Credential), Connection>,
    /// The size at which closed connections are next removed.
    sweep_at: usize,
}

/// Reads `--revocations-file`.
pub(super) fn load(server: &Server) {
    let text = server.config().flags.revocations_file.as_ref().and_then(|path| std::fs::read(path).ok());
    server.extension::<Mutex<Known>>().lock().local =
        text.and_then(|text| serde_json::from_slice(&text).ok());
}

fn current(server: &Server) -> Arc<Revocations> {
    let entry = server.cache().get(&server.resource("", "configmaps"), "kube-system", CONFIG_MAP);
    let mut known = server.extension::<Mutex<Known>>().lock();
    if let Some(entry) = entry.filter(|entry| entry.revision != known.revision) {
        let data = entry.object().get("data").and_then(|data| BTreeMap::deserialize(data).ok());
        Arc::make_mut(&mut known.list).merge(&Revocations::from_data(&data.unwrap_or_default()));
        known.revision = entry.revision;
    }
    if known.local.is_some()
        && let Some(namespace) = server.cached_get(&server.resource("", "namespaces"), "", "kube-system")
        && let Some(local) = known.local.take().filter(|local| local.cluster == namespace.uid())
    {
        Arc::make_mut(&mut known.list).merge(&Revocations::from_data(&local.data));
    }
    known.list.clone()
}

/// Whether the credential with which the user has authenticated is revoked.
pub(crate) fn is_revoked(server: &Server, user: &UserInfo) -> bool {
    user.credential.as_ref().is_some_and(|credential| current(server).contains(credential))
}

/// Whether the bootstrap token whose Secret has this UID is revoked.
pub(super) fn is_token_revoked(server: &Server, uid: &str) -> bool {
    current(server).tokens.contains_key(uid)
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
    let list = current(server);
    let mut sessions = server.extension::<Mutex<Sessions>>().lock();
    for ((_, credential), connection) in
        sessions.open.extract_if(.., |(_, credential), _| list.contains(credential))
    {
        tracing::info!(user = credential.holder, "closing a connection, because its credential is revoked");
        connection.close();
    }
}
