//! Maintains status fields that are computed from API objects alone. Every API server computes the same
//! result, so no leader is needed.

use crate::{server::Server, verbs::own::OwnWrites};
use api::{Object, Resource};
use futures::future::select_all;
use std::{sync::Arc, time::Duration};
use tokio_util::sync::CancellationToken;

/// Pause before a failed write is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Keeps the status of every object of `resources[0]` equal to the result of `derive`, until `stop`.
/// Reconciles whenever an object of any of the resources changes, and writes only objects that differ.
pub(crate) async fn run<const N: usize>(
    server: &Server,
    resources: [Arc<Resource>; N],
    stop: &CancellationToken,
    derive: impl Fn(Object) -> Object + Send + Sync,
) {
    let Some(resource) = resources.first() else { return };
    if stop.run_until_cancelled(server.wait_for_sync()).await.is_none() {
        return;
    }
    let shards: Vec<_> = resources.iter().filter_map(|resource| server.cache().shard(resource)).collect();
    loop {
        // Take the cursors before reading the objects, so that no change is missed.
        let mut cursors: Vec<_> = shards.iter().map(|shard| shard.follow()).collect();
        let mut failed = false;
        for object in server.cached_list(resource, None) {
            if derive((*object).clone()) == *object {
                continue;
            }
            let write = server.update_with(resource, "", object.name(), |current| Ok(derive(current)));
            if let Err(status) = write.await
                && status.code() != 404
            {
                let (kind, name) = (&resource.kind, object.name());
                tracing::debug!(kind, name, %status, "status not written, trying again");
                failed = true;
            }
        }
        let next = async {
            tokio::select! {
                _ = select_all(cursors.iter_mut().map(|cursor| Box::pin(cursor.wait()))) => {}
                () = tokio::time::sleep(RETRY_DELAY), if failed => {}
            }
        };
        if stop.run_until_cancelled(next).await.is_none() {
            return;
        }
    }
}
