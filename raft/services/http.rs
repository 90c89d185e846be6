//! HTTP endpoints beside gRPC, as etcd's: `/metrics`, `/health`, `/livez`, `/readyz` and `/version`.

use super::member::{Member, VERSION};
use axum::{
    Router,
    extract::RawQuery,
    http::StatusCode,
    response::{IntoResponse, Response},
    routing::get,
};
use openraft::async_runtime::watch::WatchReceiver;
use prometheus_client::{metrics::gauge::Gauge, registry::Registry};
use std::{sync::Arc, time::Duration};

pub(crate) fn router(member: Arc<Member>) -> Router {
    let (metrics, health, ready) = (member.clone(), member.clone(), member);
    let health = move |RawQuery(query)| async move { answer(&health, &query.unwrap_or_default()).await };
    Router::new()
        .route("/metrics", get(move || std::future::ready(scrape(&metrics))))
        .route("/health", get(health))
        .route("/readyz", get(move || readiness(ready.clone())))
        .route("/livez", get(|| std::future::ready("ok")))
        .route("/version", get(|| std::future::ready(axum::Json(version()))))
}

fn version() -> serde_json::Value {
    serde_json::json!({ "etcdserver": VERSION, "etcdcluster": VERSION })
}

/// etcd's `/health?exclude=ALARM&serializable=true`. Unless `serializable` is set, the member is healthy only
/// if it can confirm a linearizable read.
async fn answer(member: &Member, query: &str) -> Response {
    let asks = |what: &str| query.split('&').any(|part| part == what);
    let reason = if member.is_full() && !asks("exclude=NOSPACE") {
        "ALARM NOSPACE"
    } else if member.is_corrupt() && !asks("exclude=CORRUPT") {
        "ALARM CORRUPT"
    } else if asks("serializable=true") || serves_reads(member).await {
        ""
    } else {
        "QGET ERROR:etcdserver: request timed out"
    };
    let body = serde_json::json!({ "health": reason.is_empty().to_string(), "reason": reason });
    let code = if reason.is_empty() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (code, axum::Json(body)).into_response()
}

/// `/readyz`. A full store counts as ready, because it still serves reads and deletions.
async fn readiness(member: Arc<Member>) -> (StatusCode, &'static str) {
    match () {
        () if member.is_corrupt() => (StatusCode::SERVICE_UNAVAILABLE, "[-]data_corruption failed\n"),
        () if !serves_reads(&member).await => {
            (StatusCode::SERVICE_UNAVAILABLE, "[-]linearizable_read failed\n")
        }
        () => (StatusCode::OK, "ok\n"),
    }
}

async fn serves_reads(member: &Member) -> bool {
    member.node.within(Duration::from_secs(2), member.healthy()).await.is_ok_and(|read| read.is_ok())
}

/// The response for `/metrics`.
fn scrape(member: &Member) -> Response {
    serve::metrics::render(&registry(member))
}

pub(super) fn registry(member: &Member) -> Registry {
    let mut registry = serve::metrics::process_registry();
    let raft = member.node.local.raft.metrics().borrow_watched().clone();
    let (size, used) = member.sizes();
    let leader = member.node.leader();
    let mut gauge = |name: &str, help: &str, value: i64| {
        let gauge: Gauge = Gauge::default();
        gauge.set(value);
        registry.register(name, help, gauge);
    };
    let number = |value: u64| i64::try_from(value).unwrap_or(i64::MAX);
    gauge("etcd_server_quota_backend_bytes", "The quota for keys and values", number(member.config.quota));
    gauge("etcd_server_has_leader", "Whether a leader is known", i64::from(leader.is_some()));
    gauge("etcd_server_is_leader", "Whether this member leads", i64::from(leader == Some(member.config.id)));
    gauge(
        "etcd_server_proposals_applied_total",
        "Index of the last applied log entry",
        number(member.node.local.machine.applied()),
    );
    gauge(
        "etcd_server_proposals_committed_total",
        "Index of the last committed log entry",
        number(raft.local_committed.map_or(0, |id| id.index)),
    );
    let levels = &member.node.local.machine.levels;
    gauge("trireme_store_cluster_level", "The cluster level", levels.cluster().into());
    gauge(
        "trireme_store_max_cluster_level",
        "The highest cluster level that this member supports",
        levels.supported.into(),
    );
    gauge("etcd_server_term", "The current Raft term", number(raft.current_term));
    gauge("etcd_mvcc_db_total_size_in_bytes", "Bytes of keys and values", number(size));
    gauge("etcd_mvcc_db_total_size_in_use_in_bytes", "Bytes that count against the quota", number(used));
    gauge(
        "etcd_debugging_mvcc_current_revision",
        "The current revision",
        member.node.local.machine.revision(),
    );
    gauge(
        "etcd_debugging_mvcc_compact_revision",
        "The compacted revision",
        member.node.local.machine.compacted(),
    );
    let members: Vec<u64> = raft.membership_config.nodes().map(|(id, _)| *id).collect();
    member.node.peers.transport.traffic.register(&mut registry, &members);
    register_activity(&mut registry, member);
    member.register_lags(&mut registry);
    registry
}

/// Registers the metrics that the member updates as it works.
fn register_activity(registry: &mut Registry, member: &Member) {
    let (metrics, node) = (&member.metrics, &member.node);
    metrics.calls.register(registry);
    for (name, help, counter) in [
        ("etcd_server_leader_changes_seen", "Leader changes seen", &node.leader_changes),
        ("etcd_network_client_grpc_received_bytes", "Bytes from gRPC clients", &metrics.client_received),
        ("etcd_network_client_grpc_sent_bytes", "Bytes sent to gRPC clients", &metrics.client_sent),
    ] {
        registry.register(name, help, counter.clone());
    }
    let help = "Duration of writing applied entries to the database";
    registry.register("etcd_disk_backend_commit_duration_seconds", help, node.local.machine.commits.clone());
    registry.register("etcd_server_proposals_pending", "Proposals in progress", metrics.pending.clone());
    registry.register("etcd_server_proposals_failed", "Proposals failed", metrics.failed.clone());
    registry.register(
        "trireme_store_archive_revision",
        "The archive is complete up to this revision",
        metrics.archived_revision.clone(),
    );
    registry.register(
        "trireme_store_archive_time_seconds",
        "The archive is complete up to this time",
        metrics.archived_time.clone(),
    );
    registry.register(
        "trireme_store_archive_failures",
        "Failed attempts to write the archive",
        metrics.archive_failures.clone(),
    );
    registry.register(
        "etcd_disk_wal_fsync_duration_seconds",
        "Duration of the Raft log's fsyncs",
        metrics.fsyncs.clone(),
    );
}
