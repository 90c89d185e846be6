//! The key workload: creates, conditional updates and deletes, reads, lists and watches of ConfigMaps.

use std::time::Duration;

use futures::future::try_join_all;
use http::Method;
use http_body_util::BodyExt;
use rand::RngExt;
use rand::seq::IteratorRandom;
use serde_json::{Value, json};

use super::api::{ApiResult, Query, REQUEST_TIMEOUT, items, name, revision};
use super::client::Client;
use crate::history::{ANCHOR, BALANCER, Call, Change, Event, Failure, Outcome, Request, Version, Watch};

const KEYS: &str = "/api/v1/namespaces/chaos-keys/configmaps";
const SELECTOR: &str = "labelSelector=workload%3Dkeys";
/// Few keys, so that clients conflict.
const LIVE_KEYS: usize = 8;
/// The server ends each watch after this time, so that resuming is tested also without faults.
const WATCH_TIMEOUT: Duration = Duration::from_secs(5);

/// Creates the key that every list must contain, and waits until the cache of each API server has it.
pub(super) async fn anchor(client: &Client) -> ApiResult<()> {
    match call(client, Request::Create { key: ANCHOR, value: client.unique() }).await {
        Outcome::Object(Version { revision, .. }) => {
            let (path, servers) = (format!("{KEYS}?resourceVersion={revision}"), client.rivals());
            try_join_all(servers.iter().map(|api| api.object(&path))).await.map(drop)
        }
        Outcome::Failed(failure) => Err(failure),
        other => Err(Failure::Refused(format!("{other:?}"))),
    }
}

/// If a record of the store is that of the key that never changes: the record with another value. Every list shows it.
pub(crate) fn falsified(record: &[u8]) -> Option<Vec<u8>> {
    let after =
        |text: &str| Some(record.windows(text.len()).position(|at| at == text.as_bytes())? + text.len());
    let digit = after(&format!("/configmaps/chaos-keys/k{ANCHOR}")).and(after(r#""value":""#))?;
    let mut wrong = record.to_vec();
    wrong[digit] = if record[digit] == b'9' { b'8' } else { b'9' };
    Some(wrong)
}

/// Makes one random request.
pub(super) async fn request(client: &Client) -> Option<()> {
    let outcome = call(client, choose(client)).await;
    (!matches!(outcome, Outcome::Failed(_))).then_some(())
}

fn choose(client: &Client) -> Request {
    // The first request to a restarted API server is that of an informer that starts.
    if client.server != BALANCER && !client.api.is_connected() {
        return Request::CachedList;
    }
    let (keys, value, mut random) = (client.shared.keys.lock(), client.unique(), rand::rng());
    let create = Request::Create { key: value, value };
    let Some((&key, &expects)) = keys.iter().choose(&mut random) else { return create };
    match random.random_range(0..100) {
        0..10 if keys.len() < LIVE_KEYS => create,
        0..10 => Request::Delete { key, expects },
        10..60 => Request::Update { key, value, expects },
        60..88 => Request::Get { key },
        88..95 => Request::List,
        _ => Request::CachedList,
    }
}

/// Makes a request and records it.
pub(super) async fn call(client: &Client, request: Request) -> Outcome {
    let start = client.now();
    let outcome = client
        .api
        .json(&query(request, &client.shared.padding))
        .await
        .and_then(|(code, body)| outcome(request, code, &body));
    let (end, outcome) = (client.now(), outcome.unwrap_or_else(Outcome::Failed));
    let mut keys = client.shared.keys.lock();
    match (&outcome, request) {
        (Outcome::Object(version), _) => keys.extend([(version.key, version.revision)]),
        (Outcome::List { items, .. }, Request::List) => {
            *keys = items.iter().map(|it| (it.key, it.revision)).collect()
        }
        (Outcome::Deleted | Outcome::NotFound, _) => keys.retain(|key, _| Some(*key) != request.key()),
        _ => {}
    }
    keys.remove(&ANCHOR);
    let server = client.server.clone();
    client.record(Call { client: client.id, server, start, end, request, outcome: outcome.clone() });
    outcome
}

fn query(request: Request, padding: &str) -> Query {
    let object = |key: u64, value: u64, expects: Option<u64>| {
        let version = expects.map(|revision| revision.to_string());
        let metadata =
            json!({"name": format!("k{key}"), "labels": {"workload": "keys"}, "resourceVersion": version});
        let data = json!({"value": value.to_string(), "padding": padding});
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data})
    };
    match request {
        Request::Create { key, value } => Query::new(Method::POST, KEYS, &object(key, value, None)),
        Request::Update { key, value, expects } => {
            Query::new(Method::PUT, format!("{KEYS}/k{key}"), &object(key, value, Some(expects)))
        }
        Request::Delete { key, expects } => {
            let options = json!({"preconditions": {"resourceVersion": expects.to_string()}});
            Query::new(Method::DELETE, format!("{KEYS}/k{key}"), &options)
        }
        Request::Get { key } => Query::get(format!("{KEYS}/k{key}")),
        Request::List => Query::get(format!("{KEYS}?{SELECTOR}")),
        Request::CachedList => Query::get(format!("{KEYS}?{SELECTOR}&resourceVersion=0")),
    }
}

fn outcome(request: Request, code: u16, body: &Value) -> ApiResult<Outcome> {
    let parsed = match (request, code) {
        (Request::Delete { .. }, 200) => Some(Outcome::Deleted),
        (Request::List | Request::CachedList, 200) => {
            let items: Option<_> = items(body).iter().map(version).collect();
            revision(body).zip(items).map(|(revision, items)| Outcome::List { revision, items })
        }
        (_, 200..300) => version(body).map(Outcome::Object),
        (Request::Create { .. } | Request::List | Request::CachedList, 404) | (_, 422) => {
            return Err(Failure::Refused(format!("{code} {}", body["message"])));
        }
        (_, 404) => Some(Outcome::NotFound),
        _ => Some(Outcome::Conflict),
    };
    parsed.ok_or_else(|| Failure::ServerError(format!("{code} with an unexpected body: {body}")))
}

fn version(object: &Value) -> Option<Version> {
    let key = name(object).strip_prefix('k')?.parse().ok()?;
    Some(Version { key, value: object["data"]["value"].as_str()?.parse().ok()?, revision: revision(object)? })
}

/// Makes one watch request and records its events. Like an informer, it resumes from the last revision that it has
/// seen, and lists only at first and when that revision has expired.
pub(super) async fn watch(client: &Client) -> Option<()> {
    let watches = &client.shared.watches;
    let position = watches.lock().get(&client.server).copied();
    let Some(from) = position else {
        let Outcome::List { revision, .. } = call(client, Request::List).await else { return None };
        watches.lock().insert(client.server.clone(), revision);
        return Some(());
    };
    let mut watch = Watch { server: client.server.clone(), start: client.now(), from, events: Vec::new() };
    let stream = tokio::time::timeout(WATCH_TIMEOUT + REQUEST_TIMEOUT, stream(client, &mut watch));
    match client.shared.closing.run_until_cancelled(stream).await {
        Some(Ok(Some(410))) => drop(watches.lock().remove(&client.server)),
        Some(Err(_)) => drop(client.api.disconnect(Failure::TimedOut)),
        _ => {}
    }
    (!watch.events.is_empty()).then(|| client.record(watch))
}

/// Adds events to `watch` until the stream ends. Returns the status code, if the server ended it with an error.
async fn stream(client: &Client, watch: &mut Watch) -> Option<u64> {
    let options = format!("watch=1&allowWatchBookmarks=true&timeoutSeconds={}", WATCH_TIMEOUT.as_secs());
    let query = Query::get(format!("{KEYS}?{SELECTOR}&{options}&resourceVersion={}", watch.from));
    let response = client.api.open(&query).await.ok()?;
    if response.status() != 200 {
        return Some(response.status().as_u16().into());
    }
    let (mut body, mut buffer) = (response.into_body(), Vec::new());
    loop {
        buffer.extend(body.frame().await?.ok()?.into_data().ok()?);
        while let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
            let line: Value = serde_json::from_slice(&buffer[..end]).ok()?;
            buffer.drain(..=end);
            let Some((revision, change)) = change(&line) else { return line["object"]["code"].as_u64() };
            watch.events.push(Event { at: client.now(), revision, change });
            client.shared.watches.lock().insert(client.server.clone(), revision);
        }
    }
}

fn change(event: &Value) -> Option<(u64, Change)> {
    let change = match (event["type"].as_str()?, version(&event["object"])) {
        ("ADDED" | "MODIFIED", Some(Version { key, value, .. })) => Change::Put { key, value },
        ("DELETED", Some(Version { key, .. })) => Change::Delete { key },
        ("BOOKMARK", _) => Change::Bookmark,
        _ => return None,
    };
    Some((revision(&event["object"])?, change))
}
