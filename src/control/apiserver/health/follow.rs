//! `/readyz?follow=true`: a ready server continues its answer with a line at every beat, so that a relay need not poll.
//!
//! A line is `{"status": 200, "silent": ["10.0.0.2"]}`: the status that `/readyz` has now, and the masters of its header
//! `Trireme-Silent-Master`. The first status other than 200 ends the answer.

use std::{convert::Infallible, sync::Arc, time::Duration};

use axum::{body::Body, response::Response};
use futures::stream;
use http::{StatusCode, Version};
use serde_json::json;
use tokio::time::{Instant, sleep_until};

use crate::{protocol::request::RequestInfo, server::Server};

/// The relay's limits depend on it.
const BEAT: Duration = Duration::from_millis(250);

/// The time from which all answers count their beats, so that one wake-up serves them all.
struct FirstBeat(Instant);

impl Default for FirstBeat {
    fn default() -> Self {
        Self(Instant::now())
    }
}

/// Anyone may ask. With HTTP/1 each answer takes a connection, and those without credentials are limited.
pub(crate) fn is_requested(info: &RequestInfo, version: Version) -> bool {
    info.verb == "get" && version == Version::HTTP_11 && info.query.get("follow") == Some("true")
}

pub(crate) fn answer(server: &Arc<Server>, info: &Arc<RequestInfo>) -> Response {
    let response = super::answer(server, info);
    if response.status() != StatusCode::OK {
        return response;
    }
    let lines = stream::unfold(Some((server.clone(), info.clone())), async |open| {
        let (server, info) = open?;
        server.stopping().run_until_cancelled(sleep_until(next_beat(&server))).await;
        let status = super::report(&server, &info).status();
        let line = json!({"status": status.as_u16(), "silent": server.kv().silent_members()});
        Some((Ok::<_, Infallible>(format!("{line}\n")), (status == StatusCode::OK).then_some((server, info))))
    });
    response.map(|_| Body::from_stream(lines))
}

fn next_beat(server: &Server) -> Instant {
    let FirstBeat(first) = server.extension();
    *first + BEAT.mul_f64(first.elapsed().div_duration_f64(BEAT).floor() + 1.0)
}
