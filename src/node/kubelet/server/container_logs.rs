//! `/containerLogs`: streams a container's log with the options of `kubectl logs`.

use std::{io, sync::Arc};

use axum::{
    body::{Body, Bytes},
    extract::{Path, Query, State},
    http::{StatusCode, header},
    response::{IntoResponse, Response},
};
use futures::StreamExt;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{ContainerState, Pod};
use tokio::{sync::mpsc::Receiver, task::JoinHandle};
use tokio_stream::wrappers::ReceiverStream;

use super::app::{App, Named, Pairs, Shared, flag, text, value};
use crate::{
    cluster::mirrors::has_ended,
    logs,
    manager::log_path,
    pod::view::{Instance, View},
    podspec::{find_any, name, spec},
    runtime::docker,
};

const UNDECODABLE: (StatusCode, &str) =
    (StatusCode::BAD_REQUEST, r#"{"message": "Unable to decode query."}"#);
const INVALID: (StatusCode, &str) = (StatusCode::UNPROCESSABLE_ENTITY, r#"{"message": "Invalid request."}"#);

fn options(pairs: &[(String, String)], now: Timestamp) -> Result<logs::Options, (StatusCode, &'static str)> {
    let number = |text: Option<&str>, least: i64| match text.map(str::parse::<i64>) {
        None => Ok(None),
        Some(Ok(number)) if number >= least => Ok(Some(number)),
        Some(Ok(_)) => Err(INVALID),
        Some(Err(_)) => Err(UNDECODABLE),
    };
    let size = |number: i64| usize::try_from(number).unwrap_or(usize::MAX);
    // `tail` is the older name.
    let tail = value(pairs, "tailLines").or(value(pairs, "tail").filter(|tail| *tail != "all"));
    let time = value(pairs, "sinceTime").map(str::parse::<Timestamp>).transpose().map_err(|_| UNDECODABLE)?;
    let since = match (number(value(pairs, "sinceSeconds"), 1)?, time) {
        (Some(_), Some(_)) => return Err(INVALID),
        (Some(seconds), None) => now.checked_sub(SignedDuration::from_secs(seconds)).ok(),
        (None, time) => time,
    };
    Ok(logs::Options {
        tail: number(tail, 0)?.map(size),
        since,
        timestamps: flag(pairs, "timestamps"),
        follow: flag(pairs, "follow"),
        limit: number(value(pairs, "limitBytes"), 1)?.map(size),
        stream: match value(pairs, "stream") {
            Some("Stdout") => Some("stdout".into()),
            Some("Stderr") => Some("stderr".into()),
            None | Some("All") => None,
            Some(_) => return Err(INVALID),
        },
    })
}

/// The instance whose log is wanted, by the container's status; or else the response.
fn choose<'a>(
    pod: &Pod,
    view: &'a View,
    container: &str,
    previous: bool,
) -> Result<&'a Instance, (StatusCode, String)> {
    if find_any(&spec(pod), container).is_none() {
        return Err((
            StatusCode::NOT_FOUND,
            format!("container \"{container}\" not found in pod \"{}\"", name(pod)),
        ));
    }
    let subject = format!("container \"{container}\" in pod \"{}\"", name(pod));
    let refusal = |what: &str| (StatusCode::BAD_REQUEST, format!("{subject} is {what}"));
    let lists = pod.status.iter().flat_map(|status| {
        [&status.container_statuses, &status.init_container_statuses, &status.ephemeral_container_statuses]
    });
    let status = lists
        .flatten()
        .flatten()
        .find(|one| one.name == container)
        .ok_or_else(|| refusal("not available"))?;
    let ended = |state: &Option<ContainerState>| state.as_ref()?.terminated.as_ref()?.container_id.clone();
    let (last, state) = (ended(&status.last_state), status.state.clone().unwrap_or_default());
    let id = match state {
        _ if previous => {
            last.ok_or((StatusCode::BAD_REQUEST, format!("previous terminated {subject} not found")))?
        }
        ContainerState { running: Some(_), .. } => status.container_id.clone().unwrap_or_default(),
        ContainerState { terminated: Some(_), .. } => ended(&status.state).or(last).unwrap_or_default(),
        ContainerState { waiting, .. } => last.ok_or_else(|| {
            let why = match waiting.as_ref().and_then(|waiting| waiting.reason.as_deref()) {
                Some("ErrImagePull") => "image can't be pulled",
                Some("ImagePullBackOff") => "trying and failing to pull image",
                reason => reason.unwrap_or("ContainerCreating"),
            };
            refusal(&format!("waiting to start: {why}"))
        })?,
    };
    let is_chosen = |one: &&Instance| id.split_once("://").is_some_and(|(_, id)| id == one.id);
    view.containers.iter().find(is_chosen).ok_or_else(|| {
        let lost = (StatusCode::OK, format!("unable to retrieve container logs for {id}"));
        if previous || !has_ended(pod) && !id.is_empty() { lost } else { refusal("terminated") }
    })
}

/// The response for an instance without a log file.
fn missing_file(runtime: &str, container: &str, path: &std::path::Path) -> Response {
    if runtime == docker::NAME {
        let message =
            format!("Docker has no log file for container \"{container}\": its log driver must be json-file");
        return text(StatusCode::INTERNAL_SERVER_ERROR, message);
    }
    let path = path.display();
    text(
        StatusCode::OK,
        format!(
            "failed to try resolving symlinks in path \"{path}\": lstat {path}: no such file or directory"
        ),
    )
}

pub(super) async fn serve(State(app): Shared, Path(named): Named, Query(pairs): Pairs) -> Response {
    let (namespace, pod, container) = named;
    let options = match options(&pairs, Timestamp::now()) {
        Ok(options) => options,
        Err((status, message)) => return text(status, message),
    };
    let Some(found) = app.manager.find(&namespace, &pod) else {
        return text(StatusCode::NOT_FOUND, format!("pod \"{pod}\" does not exist"));
    };
    let instance = match choose(&found.pod, &found.view, &container, flag(&pairs, "previous")) {
        Ok(instance) => instance,
        Err((status, message)) => return text(status, message),
    };
    let path = log_path(&app.context, &found.pod, &container, instance.restarts);
    if !path.exists() {
        return missing_file(&app.context.host.runtime, &container, &path);
    }
    let (send, receive) = tokio::sync::mpsc::channel::<Bytes>(64);
    let id = instance.id.clone();
    // The reader exits when the client disconnects or the container exits.
    let reading = tokio::spawn(async move {
        let app: Arc<App> = app;
        let alive = || {
            let view = app.manager.find(&namespace, &pod).map(|found| found.view);
            let alive = view.is_some_and(|view| view.alive().any(|one| one.id == id));
            std::future::ready(alive)
        };
        let outcome = logs::read(path, options, send, alive).await;
        outcome.inspect_err(|error| tracing::debug!(%error, pod, container, "cannot read the log"))
    });
    ([(header::CONTENT_TYPE, "text/plain; charset=utf-8")], body(receive, reading)).into_response()
}

/// A response that lacks lines is aborted, so that the client does not take it for the whole log.
fn body(lines: Receiver<Bytes>, reading: JoinHandle<io::Result<()>>) -> Body {
    let loss = futures::stream::once(reading).filter_map(async |outcome| {
        outcome.ok()?.err().filter(|error| error.kind() == io::ErrorKind::UnexpectedEof).map(Err)
    });
    Body::from_stream(ReceiverStream::new(lines).map(Ok).chain(loss))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::{pod::view::InstanceState, server::usage::tests::instance};

    /// The answers for the log and for the previous log of a container with this status.
    fn answers(phase: &str, state: &Value, last: &Value) -> [String; 2] {
        let status = json!({"name": "c", "containerID": "r://new", "state": state, "lastState": last});
        let statuses = if state.is_null() { json!([]) } else { json!([status]) };
        let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "c"}]},
            "status": {"phase": phase, "containerStatuses": statuses}});
        let pod: Pod = serde_json::from_value(pod).unwrap();
        let containers = ["new", "old"].map(|id| instance(id, "c", InstanceState::Exited)).into();
        let view = View { containers, ..View::default() };
        assert_eq!(choose(&pod, &view, "x", false).unwrap_err().1, "container \"x\" not found in pod \"p\"");
        [false, true].map(|previous| match choose(&pod, &view, "c", previous) {
            Ok(instance) => instance.id.clone(),
            Err((status, text)) => {
                format!("{} {}", status.as_u16(), text.replace("container \"c\" in pod \"p\"", "C"))
            }
        })
    }

    #[test]
    fn the_status_decides_which_log_is_shown() {
        let waiting = |reason: &str| json!({"waiting": {"reason": reason}});
        let ended = |id: &str| json!({"terminated": {"exitCode": 1, "containerID": format!("r://{id}")}});
        let (running, lost, none) =
            (json!({"running": {}}), json!({"terminated": {"exitCode": 137}}), json!({}));
        let no_previous = "400 previous terminated C not found";
        for (phase, state, last, expect) in [
            ("Running", &running, &none, ["new", no_previous]),
            ("Running", &running, &ended("old"), ["new", "old"]),
            ("Running", &running, &ended("x"), ["new", "200 unable to retrieve container logs for r://x"]),
            ("Running", &waiting("CrashLoopBackOff"), &ended("new"), ["new", "new"]),
            ("Failed", &ended("new"), &none, ["new", no_previous]),
            ("Failed", &lost, &lost, ["400 C is terminated", no_previous]),
            ("Failed", &ended("x"), &none, ["400 C is terminated", no_previous]),
            ("Failed", &Value::Null, &none, ["400 C is not available"; 2]),
            (
                "Pending",
                &waiting("PodInitializing"),
                &none,
                ["400 C is waiting to start: PodInitializing", no_previous],
            ),
            (
                "Pending",
                &waiting("ErrImagePull"),
                &none,
                ["400 C is waiting to start: image can't be pulled", no_previous],
            ),
            (
                "Pending",
                &waiting("ImagePullBackOff"),
                &none,
                ["400 C is waiting to start: trying and failing to pull image", no_previous],
            ),
        ] {
            assert_eq!(answers(phase, state, last), expect, "{state} {last}");
        }
    }

    #[tokio::test]
    async fn a_response_that_lacks_lines_is_aborted() {
        for (kind, is_whole) in [(io::ErrorKind::UnexpectedEof, false), (io::ErrorKind::NotFound, true)] {
            let (_, lines) = tokio::sync::mpsc::channel(1);
            let body = body(lines, tokio::spawn(async move { Err(kind.into()) }));
            assert_eq!(axum::body::to_bytes(body, 9).await.is_ok(), is_whole, "{kind}");
        }
    }

    #[test]
    fn queries() {
        let plain = logs::Options::default;
        for (query, expect) in [
            ("tail=all&timestamps=0&follow=False", Ok(plain())),
            ("tail=1&timestamps=yes", Ok(logs::Options { tail: Some(1), timestamps: true, ..plain() })),
            ("tailLines=0&limitBytes=5", Ok(logs::Options { tail: Some(0), limit: Some(5), ..plain() })),
            ("sinceSeconds=1", Ok(logs::Options { since: Timestamp::from_second(-1).ok(), ..plain() })),
            ("sinceSeconds=9223372036854775807", Ok(plain())),
            ("tailLines=-1", Err(INVALID)),
            ("limitBytes=0", Err(INVALID)),
            ("sinceSeconds=0", Err(INVALID)),
            ("sinceSeconds=1&sinceTime=2020-01-01T00:00:00Z", Err(INVALID)),
            ("stream=x", Err(INVALID)),
            ("tailLines=x", Err(UNDECODABLE)),
            ("sinceTime=x", Err(UNDECODABLE)),
        ] {
            let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
            let pairs: Vec<_> = pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
            assert_eq!(options(&pairs, Timestamp::UNIX_EPOCH), expect, "{query}");
        }
    }
}
