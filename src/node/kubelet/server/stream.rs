//! exec, attach and port-forward: proxies the upgraded connection to the streaming URL that the runtime returns. A
//! protocol that the runtime does not support is rejected before the upgrade.

use std::sync::Arc;

use axum::{
    body::Body,
    extract::{Path, Query, Request, State},
    http::{StatusCode, header},
    response::Response,
};
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::Pod;
use serde::Deserialize;
use tokio::net::TcpStream;

use super::app::{Pairs, Shared, flag, text};
use crate::{
    manager::Manager,
    os::cgroup::freezer::delay_pause,
    podspec::{find_any, spec, uid},
    runtime::{Runtime, cri, label},
};

/// Subprotocols that containerd's streaming server does not support.
const UNSUPPORTED_PROTOCOLS: [&str; 2] = ["v5.channel.k8s.io", "SPDY/3.1+portforward.k8s.io"];

fn is_refused(request: &Request) -> bool {
    let offered = request.headers().get_all(header::SEC_WEBSOCKET_PROTOCOL).into_iter();
    let offered: Vec<&str> = offered
        .filter_map(|value| value.to_str().ok())
        .flat_map(|text| text.split(','))
        .map(str::trim)
        .collect();
    !offered.is_empty() && offered.iter().all(|name| UNSUPPORTED_PROTOCOLS.contains(name))
}

/// The pod or the container that a path names.
#[derive(Deserialize)]
pub(super) struct Target {
    namespace: String,
    pod: String,
    #[serde(default)]
    container: String,
}

/// The status and the text of an error response.
type Refusal = (StatusCode, String);

fn failure(message: impl ToString) -> Refusal {
    (StatusCode::INTERNAL_SERVER_ERROR, message.to_string())
}

impl Target {
    fn pod(&self, manager: &Manager) -> Result<Arc<Pod>, Refusal> {
        let found = manager.find(&self.namespace, &self.pod).map(|found| found.pod);
        found.ok_or((StatusCode::NOT_FOUND, "pod does not exist".into()))
    }

    /// The ID of the container, if it runs. The runtime is asked, because the pod's worker may lag behind it.
    async fn running(&self, runtime: &dyn Runtime, pod: &Pod) -> Result<Option<String>, Refusal> {
        let containers = runtime.list_containers(Some(uid(pod))).await.map_err(failure)?;
        let is_named = |one: &cri::Container| one.labels.get(label::CONTAINER_NAME) == Some(&self.container);
        let running = containers
            .into_iter()
            .find(|one| is_named(one) && one.state() == cri::ContainerState::ContainerRunning);
        Ok(running.map(|one| one.id))
    }

    async fn exec(
        &self,
        runtime: &dyn Runtime,
        pod: &Pod,
        pairs: &[(String, String)],
    ) -> Result<String, Refusal> {
        let tty = flag(pairs, "tty");
        let [stdin, stdout, stderr] = streams(pairs, tty)?;
        let missing = || failure(format!("container not found (\"{}\")", self.container));
        let container_id = self.running(runtime, pod).await?.ok_or_else(missing)?;
        let cmd = pairs.iter().filter(|(key, _)| key == "command").map(|(_, value)| value.clone()).collect();
        delay_pause(uid(pod)).await;
        runtime
            .exec(cri::ExecRequest { container_id, cmd, tty, stdin, stdout, stderr })
            .await
            .map_err(failure)
    }

    async fn attach(
        &self,
        runtime: &dyn Runtime,
        pod: &Pod,
        pairs: &[(String, String)],
    ) -> Result<String, Refusal> {
        let tty = find_any(&spec(pod), &self.container).is_some_and(|container| container.tty == Some(true));
        let [stdin, stdout, stderr] = streams(pairs, tty)?;
        let missing = || {
            failure(format!("container {} not found in pod {}_{}", self.container, self.pod, self.namespace))
        };
        let container_id = self.running(runtime, pod).await?.ok_or_else(missing)?;
        runtime.attach(cri::AttachRequest { container_id, tty, stdin, stdout, stderr }).await.map_err(failure)
    }

    async fn port_forward(
        &self,
        runtime: &dyn Runtime,
        pod: &Pod,
        pairs: &[(String, String)],
    ) -> Result<String, Refusal> {
        let sandboxes = runtime.list_sandboxes(Some(uid(pod))).await.map_err(failure)?;
        let ready = sandboxes.iter().find(|one| one.state() == cri::PodSandboxState::SandboxReady);
        let sandbox =
            ready.ok_or_else(|| failure(format!("pod not found (\"{}_{}\")", self.pod, self.namespace)))?;
        let named = pairs.iter().filter(|(key, _)| is_port(key));
        let ports =
            named.flat_map(|(_, ports)| ports.split(',')).filter_map(|port| port.parse().ok()).collect();
        runtime.port_forward(&sandbox.id, ports).await.map_err(failure)
    }
}

fn is_port(key: &str) -> bool {
    matches!(key, "port" | "ports")
}

/// Whether stdin, stdout and stderr are wanted. A terminal has no stderr.
fn streams(pairs: &[(String, String)], tty: bool) -> Result<[bool; 3], Refusal> {
    let names = [["input", "stdin"], ["output", "stdout"], ["error", "stderr"]];
    let [stdin, stdout, stderr] = names.map(|names| names.iter().any(|name| flag(pairs, name)));
    let wanted = [stdin, stdout, stderr && !tty];
    let none = || (StatusCode::BAD_REQUEST, "you must specify at least 1 of stdin, stdout, stderr".into());
    wanted.contains(&true).then_some(wanted).ok_or_else(none)
}

pub(super) async fn exec(
    State(app): Shared,
    Path(target): Path<Target>,
    Query(pairs): Pairs,
    request: Request,
) -> Response {
    let url = async { target.exec(&*app.context.runtime, &*target.pod(&app.manager)?, &pairs).await };
    tunnel(request, url.await).await
}

pub(super) async fn attach(
    State(app): Shared,
    Path(target): Path<Target>,
    Query(pairs): Pairs,
    request: Request,
) -> Response {
    let url = async { target.attach(&*app.context.runtime, &*target.pod(&app.manager)?, &pairs).await };
    tunnel(request, url.await).await
}

pub(super) async fn port_forward(
    State(app): Shared,
    Path(target): Path<Target>,
    Query(pairs): Pairs,
    request: Request,
) -> Response {
    let is_websocket = request
        .headers()
        .get(header::UPGRADE)
        .is_some_and(|to| to.as_bytes().eq_ignore_ascii_case(b"websocket"));
    if is_websocket && !is_refused(&request) && !pairs.iter().any(|(key, _)| is_port(key)) {
        return text(StatusCode::BAD_REQUEST, "query parameter \"port\" is required");
    }
    let url = async { target.port_forward(&*app.context.runtime, &*target.pod(&app.manager)?, &pairs).await };
    tunnel(request, url.await).await
}

async fn tunnel(request: Request, url: Result<String, Refusal>) -> Response {
    let url = match url {
        Ok(url) => url,
        Err((status, message)) => return text(status, message),
    };
    if is_refused(&request) {
        return text(
            StatusCode::BAD_REQUEST,
            "the container runtime does not support this WebSocket protocol",
        );
    }
    match connect(request, &url).await {
        Ok(answer) => answer,
        Err(error) => {
            text(StatusCode::BAD_GATEWAY, format!("cannot reach the container runtime's stream: {error}"))
        }
    }
}

/// The address and the path of a streaming URL. cri-dockerd omits the scheme, and by default names the unspecified address.
fn target(url: &str) -> Option<(String, &str)> {
    let rest = url.strip_prefix("http:").unwrap_or(url).strip_prefix("//")?;
    let (address, path) = rest.split_at(rest.find('/')?);
    match address.parse::<std::net::SocketAddr>() {
        Ok(address) if address.ip().is_unspecified() => Some((format!("127.0.0.1:{}", address.port()), path)),
        _ => Some((address.to_owned(), path)),
    }
}

/// Forwards the request with its upgrade headers, then copies bytes in both directions.
async fn connect(
    mut request: Request,
    url: &str,
) -> Result<Response, Box<dyn std::error::Error + Send + Sync>> {
    let (address, path) = target(url).ok_or("its URL is not of the form http://HOST:PORT/PATH")?;
    let stream = TcpStream::connect(&address).await?;
    stream.set_nodelay(true)?;
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake::<_, Body>(TokioIo::new(stream)).await?;
    // This task ends when the connection is closed or upgraded.
    tokio::spawn(connection.with_upgrades());
    let mut onward = http::Request::builder().method(request.method().clone()).uri(path);
    for (name, value) in
        request.headers().iter().filter(|(name, _)| **name != header::HOST && **name != header::AUTHORIZATION)
    {
        onward = onward.header(name, value);
    }
    let onward = onward.header(header::HOST, address).body(Body::empty())?;
    let mut answer = sender.send_request(onward).await?;
    if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Ok(answer.map(Body::new));
    }
    let (ours, theirs) = (hyper::upgrade::on(&mut request), hyper::upgrade::on(&mut answer));
    tokio::spawn(async move {
        if let (Ok(ours), Ok(theirs)) = tokio::join!(ours, theirs) {
            let (mut ours, mut theirs) = (TokioIo::new(ours), TokioIo::new(theirs));
            let _ = tokio::io::copy_bidirectional(&mut ours, &mut theirs).await;
        }
    });
    let (parts, _) = answer.into_parts();
    Ok(Response::from_parts(parts, Body::empty()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_runtime::Fake;

    #[tokio::test]
    async fn streams_need_a_running_container() {
        let (runtime, pod) = (Fake::default(), serde_json::json!({"metadata": {"uid": "u"}}));
        let pod: Pod = serde_json::from_value(pod).unwrap();
        let target = Target { namespace: "shop".into(), pod: "web".into(), container: "c".into() };
        let output = [("output".to_owned(), "1".to_owned())];
        let refusals = async || {
            let (exec, attach) =
                (target.exec(&runtime, &pod, &output), target.attach(&runtime, &pod, &output));
            [exec.await, attach.await, target.port_forward(&runtime, &pod, &[]).await].map(Result::err)
        };
        let [exec, attach, forward] = [
            "container not found (\"c\")",
            "container c not found in pod web_shop",
            "pod not found (\"web_shop\")",
        ]
        .map(|message| Some(failure(message)));
        let (all, without_container) = ([exec.clone(), attach.clone(), forward], [exec, attach, None]);
        assert_eq!(refusals().await, all);
        let labels = [(label::POD_UID, "u"), (label::CONTAINER_NAME, "c")]
            .map(|(key, value)| (key.to_owned(), value.to_owned()));
        let sandbox_config = cri::PodSandboxConfig { labels: labels.clone().into(), ..Default::default() };
        let sandbox = runtime.run_sandbox(sandbox_config.clone(), "").await.unwrap();
        let config = cri::ContainerConfig { labels: labels.into(), ..Default::default() };
        let id = runtime.create_container(&sandbox, config, sandbox_config).await.unwrap();
        assert_eq!(refusals().await, without_container);
        runtime.start_container(&id).await.unwrap();
        assert_eq!(refusals().await, [None, None, None]);
        assert_eq!(target.exec(&runtime, &pod, &[]).await.unwrap_err().0, StatusCode::BAD_REQUEST);
        runtime.stop_container(&id, 0).await.unwrap();
        assert_eq!(refusals().await, without_container);
        runtime.stop_sandbox(&sandbox).await.unwrap();
        assert_eq!(refusals().await, all);
    }

    #[test]
    fn streaming_urls() {
        for (url, expect) in [
            ("http://127.0.0.1:41000/exec/t", Some(("127.0.0.1:41000", "/exec/t"))),
            ("http://[::1]:41000/exec/t", Some(("[::1]:41000", "/exec/t"))),
            ("//[::]:41000/cri/exec/t", Some(("127.0.0.1:41000", "/cri/exec/t"))),
            ("//localhost:41000/cri/attach/t", Some(("localhost:41000", "/cri/attach/t"))),
            ("/cri/exec/t", None),
            ("https://127.0.0.1:41000/exec/t", None),
        ] {
            assert_eq!(target(url), expect.map(|(address, path)| (address.to_owned(), path)), "{url}");
        }
    }
}
