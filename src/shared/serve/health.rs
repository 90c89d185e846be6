//! `/healthz`, `/livez` and `/readyz` with named checks, in Kubernetes' format.
//!
//! The response is `ok`, or one line per check with `?verbose`. `/readyz/NAME` runs a single check, and
//! `?exclude=NAME` skips one. An elected component also streams its heartbeats at `/heartbeats`.

use axum::{
    Router,
    body::Body,
    extract::{Path, RawQuery, State},
    http::StatusCode,
    response::{IntoResponse, Response},
    routing::get,
};
use std::{convert::Infallible, sync::Arc};
use tokio::sync::watch;

use crate::slis::{self, Slis};

/// The path of a response that gets an empty line for each heartbeat.
pub const HEARTBEATS_PATH: &str = "/heartbeats";

/// A named condition: `Err` says in a few words what is wrong.
pub type Check = (&'static str, Box<dyn Fn() -> Result<(), String> + Send + Sync>);

/// The checks behind each endpoint. `/healthz` runs the same checks as `/livez`.
pub struct Checks {
    live: Vec<Check>,
    ready: Vec<Check>,
    slis: Slis,
    heartbeats: Option<watch::Receiver<()>>,
}

impl Default for Checks {
    fn default() -> Self {
        Self { live: Vec::new(), ready: Vec::new(), slis: Slis::default(), heartbeats: None }
            .live("ping", || Ok(()))
    }
}

impl Checks {
    /// Only the `ping` check, which always passes.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a check to `/livez` and `/healthz`: the process should be restarted when it fails.
    #[must_use]
    pub fn live(
        mut self,
        name: &'static str,
        check: impl Fn() -> Result<(), String> + Send + Sync + 'static,
    ) -> Self {
        self.live.push((name, Box::new(check)));
        self
    }

    /// Adds a check to `/readyz`: the process should receive no traffic while it fails.
    #[must_use]
    pub fn ready(
        mut self,
        name: &'static str,
        check: impl Fn() -> Result<(), String> + Send + Sync + 'static,
    ) -> Self {
        self.ready.push((name, Box::new(check)));
        self
    }

    /// Serves each change of `heartbeats` at [`HEARTBEATS_PATH`], until their sender is dropped.
    #[must_use]
    pub fn with_heartbeats(self, heartbeats: watch::Receiver<()>) -> Self {
        Self { heartbeats: Some(heartbeats), ..self }
    }
}

/// The health endpoints over these checks.
pub fn router(checks: impl Into<Arc<Checks>>) -> Router {
    let mut router = Router::new();
    for endpoint in slis::ENDPOINTS {
        let all = move |State(checks): State<Arc<Checks>>, RawQuery(query): RawQuery| async move {
            answer(&checks, endpoint, &query.unwrap_or_default())
        };
        let one = move |State(checks): State<Arc<Checks>>, Path(name): Path<String>| async move {
            single(&checks, endpoint, &name)
        };
        router = router.route(&format!("/{endpoint}"), get(all));
        router = router.route(&format!("/{endpoint}/{{name}}"), get(one));
    }
    router.route(HEARTBEATS_PATH, get(heartbeats)).with_state(checks.into())
}

async fn heartbeats(State(checks): State<Arc<Checks>>) -> Response {
    let Some(mut heartbeats) = checks.heartbeats.clone() else {
        return StatusCode::NOT_FOUND.into_response();
    };
    heartbeats.mark_unchanged();
    let lines = futures::stream::unfold(heartbeats, async |mut heartbeats| {
        heartbeats.changed().await.ok().map(|()| (Ok::<_, Infallible>("\n"), heartbeats))
    });
    Body::from_stream(lines).into_response()
}

/// `/metrics/slis` over these checks.
pub fn slis_router(checks: Arc<Checks>) -> Router {
    Router::new().route(slis::PATH, get(move || std::future::ready(scrape(&checks))))
}

fn select<'a>(checks: &'a Checks, endpoint: &str) -> impl Iterator<Item = &'a Check> + use<'a> {
    let ready = (endpoint == "readyz").then_some(&checks.ready).into_iter().flatten();
    checks.live.iter().chain(ready)
}

/// Runs a check and records its result.
fn run(checks: &Checks, endpoint: &'static str, (name, check): &Check) -> Result<(), String> {
    let result = check();
    checks.slis.record(endpoint, name, result.is_ok());
    result
}

fn scrape(checks: &Checks) -> Response {
    for endpoint in slis::ENDPOINTS {
        select(checks, endpoint).for_each(|check| _ = run(checks, endpoint, check));
    }
    checks.slis.render()
}

fn answer(checks: &Checks, endpoint: &'static str, query: &str) -> Response {
    let excluded: Vec<&str> = query.split('&').filter_map(|p| p.strip_prefix("exclude=")).collect();
    let verbose = query.split('&').any(|p| p == "verbose" || p.starts_with("verbose="));
    let (mut text, mut failed) = (String::new(), false);
    for check @ (name, _) in select(checks, endpoint) {
        match (!excluded.contains(name)).then(|| run(checks, endpoint, check)) {
            None => text += &format!("[+]{name} excluded: ok\n"),
            Some(Ok(())) => text += &format!("[+]{name} ok\n"),
            Some(Err(why)) => {
                failed = true;
                text += &format!("[-]{name} failed: {why}\n");
            }
        }
    }
    if failed {
        return (StatusCode::INTERNAL_SERVER_ERROR, format!("{text}{endpoint} check failed\n"))
            .into_response();
    }
    if verbose { format!("{text}{endpoint} check passed\n").into_response() } else { "ok".into_response() }
}

fn single(checks: &Checks, endpoint: &'static str, wanted: &str) -> Response {
    let found = select(checks, endpoint).find(|(name, _)| *name == wanted);
    match found.map(|check| run(checks, endpoint, check)) {
        None => (StatusCode::NOT_FOUND, "404 page not found\n").into_response(),
        Some(Ok(())) => "ok".into_response(),
        Some(Err(why)) => {
            (StatusCode::INTERNAL_SERVER_ERROR, format!("internal server error: {why}\n")).into_response()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_failed_check_is_named() {
        let checks = Checks::new()
            .live("log", || Ok(()))
            .ready("store", || Err("no leader for 6 s".into()))
            .ready("caches", || Ok(()));
        let check = async |endpoint, query, code: u16, text: &str| {
            let response = answer(&checks, endpoint, query);
            assert_eq!(response.status().as_u16(), code);
            let body = axum::body::to_bytes(response.into_body(), 1 << 16).await.unwrap();
            assert_eq!(std::str::from_utf8(&body).unwrap(), text);
        };
        check("livez", "", 200, "ok").await;
        check("livez", "verbose", 200, "[+]ping ok\n[+]log ok\nlivez check passed\n").await;
        let failed =
            "[+]ping ok\n[+]log ok\n[-]store failed: no leader for 6 s\n[+]caches ok\nreadyz check failed\n";
        check("readyz", "", 500, failed).await;
        check("readyz", "exclude=store", 200, "ok").await;
        let page = axum::body::to_bytes(scrape(&checks).into_body(), 1 << 16).await.unwrap();
        let page = std::str::from_utf8(&page).unwrap();
        for line in [
            r#"kubernetes_healthcheck{name="ping",type="healthz"} 1"#,
            r#"kubernetes_healthcheck{name="store",type="readyz"} 0"#,
            r#"kubernetes_healthchecks_total{name="store",status="error",type="readyz"} 2"#,
            r#"kubernetes_healthchecks_total{name="log",status="success",type="livez"} 3"#,
            "process_start_time_seconds ",
        ] {
            assert!(page.contains(line), "no {line} in {page}");
        }
    }
}
