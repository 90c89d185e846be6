//! `/healthz`, `/livez` and `/readyz`, with upstream's check names.
//!
//! Readiness fails as soon as the server starts to shut down, when the store has been silent for seconds, and when the
//! watch cache stays behind the store. A leader election removes no server from the load balancer.

pub(crate) mod component_status;
pub(crate) mod follow;

use crate::{
    protocol::{request::RequestInfo, respond},
    server::Server,
};
use api::meta::rules::hosts::SILENT_MASTER_HEADER;
use axum::response::Response;
use http::StatusCode;
use serve::slis::ENDPOINTS;

type Check = (&'static str, fn(&Server) -> Result<(), String>);

const LIVENESS_CHECKS: &[Check] = &[("ping", |_| Ok(())), ("log", |_| Ok(()))];
const READINESS_CHECKS: &[Check] = &[
    ("etcd", store),
    ("etcd-readiness", store),
    ("informer-sync", synced),
    ("poststarthook/crd-informer-synced", crds_synced),
    ("poststarthook/bootstrap-controller", bootstrapped),
    ("poststarthook/rbac/bootstrap-roles", bootstrapped),
    (SHUTDOWN, stopping),
];
/// The name of a `/readyz` check and of a query parameter. With `?shutdown=404`, the status is 404 while only
/// this check fails.
const SHUTDOWN: &str = "shutdown";
/// Added to all health endpoints when encryption at rest is configured.
const ENCRYPTION_CHECKS: Check = ("kms-providers", providers);

/// Checks that the store responds. The error says for how long it has not.
pub(crate) fn store(server: &Server) -> Result<(), String> {
    match server.cache().excessive_silence() {
        None => Ok(()),
        Some(silence) => Err(format!("the store has not answered for {} s", silence.as_secs())),
    }
}

fn synced(server: &Server) -> Result<(), String> {
    if server.cache().applied() == 0 {
        return Err("the watch cache is not filled yet".into());
    }
    match server.cache().excessive_lag() {
        None => Ok(()),
        Some(lag) => Err(format!("the watch cache was last known to be current {} s ago", lag.as_secs())),
    }
}

fn crds_synced(server: &Server) -> Result<(), String> {
    if server.has_synced() { Ok(()) } else { Err("custom resources are not served yet".into()) }
}

fn bootstrapped(server: &Server) -> Result<(), String> {
    if server.started().is_cancelled() { Ok(()) } else { Err("not finished".into()) }
}

fn providers(server: &Server) -> Result<(), String> {
    server.encryption().map_or(Ok(()), |encryption| encryption.health())
}

fn stopping(server: &Server) -> Result<(), String> {
    if server.stopping().is_cancelled() { Err("process is shutting down".into()) } else { Ok(()) }
}

fn checks(server: &Server, endpoint: &str) -> impl Iterator<Item = &'static Check> + use<> {
    let ready: &[Check] = if endpoint == "readyz" { READINESS_CHECKS } else { &[] };
    LIVENESS_CHECKS.iter().chain(server.encryption().map(|_| &ENCRYPTION_CHECKS)).chain(ready)
}

/// Runs a check and records its result for `/metrics/slis`.
fn run(server: &Server, endpoint: &'static str, (name, check): &Check) -> Result<(), String> {
    let result = check(server);
    server.metrics().slis.record(endpoint, name, result.is_ok());
    result
}

/// Runs the checks of all endpoints.
pub(crate) fn run_all(server: &Server) {
    for endpoint in ENDPOINTS {
        checks(server, endpoint).for_each(|check| _ = run(server, endpoint, check));
    }
}

/// Answers a health request.
pub(crate) fn answer(server: &Server, info: &RequestInfo) -> Response {
    let mut response = report(server, info);
    if let Some(silent) = server.kv().silent_members() {
        let words = silent.iter().map(ToString::to_string).chain(silent.is_empty().then(|| "none".into()));
        for value in words.filter_map(|word| word.parse().ok()) {
            response.headers_mut().append(SILENT_MASTER_HEADER, value);
        }
    }
    response
}

fn report(server: &Server, info: &RequestInfo) -> Response {
    let (endpoint, wanted) =
        info.path.trim_matches('/').split_once('/').unwrap_or((info.path.trim_matches('/'), ""));
    let endpoint = ENDPOINTS.into_iter().find(|known| *known == endpoint).unwrap_or("healthz");
    let excluded = info.query.all("exclude");
    let mut text = String::new();
    let (mut failed, mut found) = (Vec::new(), false);
    for check @ (name, _) in checks(server, endpoint).filter(|(name, _)| wanted.is_empty() || *name == wanted)
    {
        found = true;
        text += &match (!excluded.iter().any(|e| e == name)).then(|| run(server, endpoint, check)) {
            None => format!("[+]{name} excluded: ok\n"),
            Some(Ok(())) => format!("[+]{name} ok\n"),
            Some(Err(why)) => {
                failed.push(*name);
                format!("[-]{name} failed: {why}\n")
            }
        };
    }
    let plain = |code, text: String| respond::raw(code, "text/plain; charset=utf-8", text.into());
    // At a 404, a load balancer lets open connections finish and sends new ones to other servers.
    let drains = failed == [SHUTDOWN] && info.query.get(SHUTDOWN) == Some("404");
    match (found, failed.is_empty()) {
        (false, _) => plain(StatusCode::NOT_FOUND, "404 page not found\n".into()),
        (_, false) => {
            let code = if drains { StatusCode::NOT_FOUND } else { StatusCode::INTERNAL_SERVER_ERROR };
            plain(code, format!("{text}{endpoint} check failed\n"))
        }
        _ if !info.query.all("verbose").is_empty() => {
            plain(StatusCode::OK, format!("{text}{endpoint} check passed\n"))
        }
        _ => plain(StatusCode::OK, "ok".into()),
    }
}
