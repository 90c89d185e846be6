//! wrk as the load generator: one connection per concurrent request, with a service account's bearer token.

use std::io::Write;
use std::path::PathBuf;

use chaos::{Error, Result, Sandbox};
use http::{Method, Request, header::CONTENT_TYPE};
use kube::Client;
use serde_json::{Value, json};

use crate::{Arguments, Row, file, send, write};

const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";
/// A placeholder in the request body, which the script replaces with each request's sequence number.
const TURN: u64 = u64::MAX;

/// Runs wrk against one cluster.
pub(crate) struct Wrk {
    url: String,
    token: String,
    script: PathBuf,
}

impl Wrk {
    /// Creates a service account with the role `cluster-admin`, and requests a token for it.
    pub(crate) async fn new(sandbox: &Sandbox, client: &Client) -> Result<Self> {
        let post = |path: &str, body| send(client, write(Method::POST, path, "application/json", &body));
        post(ACCOUNTS, json!({ "metadata": { "name": "wrk" } })).await?;
        let binding = json!({
            "metadata": { "name": "wrk" },
            "roleRef": { "apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin" },
            "subjects": [{ "kind": "ServiceAccount", "namespace": "default", "name": "wrk" }],
        });
        post(BINDINGS, binding).await?;
        let request = json!({ "spec": { "expirationSeconds": 86_400 } });
        let answer = post(&format!("{ACCOUNTS}/wrk/token"), request).await?;
        let answer: Value = serde_json::from_str(&answer).unwrap_or_default();
        Ok(Self {
            url: format!("https://127.0.0.1:{}", sandbox.spec().port),
            token: answer["status"]["token"].as_str().unwrap_or_default().to_owned(),
            script: sandbox.kubeconfig().with_file_name("wrk.lua"),
        })
    }

    /// Sends the request of the benchmark case `row` repeatedly, and returns the number of responses. Each
    /// request's sequence number is `first`, a hyphen and a counter, such as `7-1`, `7-2` …
    pub(crate) fn load(&self, row: &Row, arguments: &Arguments, first: u64) -> Result<u64> {
        let text = script(&(row.request)(TURN), &self.token, first);
        host::create_private(&self.script)?.write_all(text.as_bytes()).map_err(file(&self.script))?;
        let words = [
            "--threads=1",
            &format!("--connections={}", arguments.clients),
            &format!("--duration={}s", arguments.seconds),
            &format!("--script={}", self.script.display()),
            &self.url,
        ];
        let report = host::exec::run("wrk", &words)?;
        answered(&report).ok_or_else(|| Error::Failed {
            command: format!("wrk for the row {}", row.name),
            status: "not every request succeeded".into(),
            message: report,
        })
    }
}

/// The Lua script that sends a request.
fn script(request: &Request<Vec<u8>>, token: &str, first: u64) -> String {
    let (method, path, body) = (request.method(), request.uri(), String::from_utf8_lossy(request.body()));
    let head =
        format!("wrk.method, wrk.path, wrk.headers.Authorization = '{method}', '{path}', 'Bearer {token}'\n");
    let Some(kind) = request.headers().get(CONTENT_TYPE) else { return head };
    format!(
        "{head}wrk.headers['Content-Type'] = {kind:?}
         local turn = 0
         function request()
             turn = turn + 1
             return wrk.format(nil, nil, nil, (([==[{body}]==]):gsub('{TURN}', '{first}-' .. turn)))
         end"
    )
}

/// The number of requests in wrk's report, if there were some and all succeeded.
fn answered(report: &str) -> Option<u64> {
    let (before, _) = report.split_once(" requests in ")?;
    let count = before.split_whitespace().next_back()?.parse().ok()?;
    let has_failures = ["Non-2xx", "Socket errors"].iter().any(|line| report.contains(line));
    (count > 0 && !has_failures).then_some(count)
}
