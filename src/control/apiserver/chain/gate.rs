//! Delays requests until the watch cache is filled.
//!
//! Authentication, authorization, admission, discovery and the verbs read the watch cache and the catalog
//! without waiting. They would mistake an empty cache for an empty cluster, so requests wait here, before
//! those steps.

use crate::{protocol::request::RequestInfo, server::Server};
use api::meta::status::Status;
use std::time::Duration;
use tokio::time::timeout;

/// How long a request waits before it gets 429.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(2);
/// How long discovery waits for the latest CRDs and APIServices. Short, because discovery must also work
/// while the store is unavailable.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(1);

/// 429 with `Retry-After`, as upstream's watch cache answers while it initializes.
pub(super) fn not_synced() -> Status {
    Status::too_many_requests("storage is (re)initializing: the API server has not read the store yet", 1)
}

/// Whether a request is about this process rather than the cluster. Load balancers and probes need an answer at once.
pub(super) fn is_probe(info: &RequestInfo) -> bool {
    let first = info.path.trim_start_matches('/').split('/').next();
    matches!(first, Some("healthz" | "livez" | "readyz" | "metrics" | "version"))
}

/// Waits until the server has read the store.
pub(super) async fn wait_for_cache(server: &Server) -> api::Result<()> {
    timeout(STARTUP_TIMEOUT, server.wait_for_sync()).await.map_err(|_| not_synced())
}

/// Waits until the server serves every CustomResourceDefinition and APIService that was written before the call. An
/// unknown kind may be answered with 404 only after this.
pub(super) async fn wait_for_kinds(server: &Server) -> api::Result<()> {
    catch_up(server, STARTUP_TIMEOUT).await
}

/// Like [`wait_for_kinds`], with the shorter time limit for discovery and OpenAPI requests.
pub(super) async fn wait_for_discovery(server: &Server) -> api::Result<()> {
    catch_up(server, DISCOVERY_TIMEOUT).await
}

async fn catch_up(server: &Server, limit: Duration) -> api::Result<()> {
    let definitions = server.resource("apiextensions.k8s.io", "customresourcedefinitions");
    let caught_up = async {
        server.cache().wait_until_fresh().await.ok()?;
        let version = server.cached_version(&definitions);
        server.served().subscribe().wait_for(|served| *served >= version).await.ok().map(drop)
    };
    let behind =
        || Status::too_many_requests("the API server has not read the latest resource definitions yet", 1);
    timeout(limit, caught_up).await.ok().flatten().ok_or_else(behind)
}
