//! HTTP calls to scheduler extenders.
//!
//! Invariants:
//! - Every call has a timeout, and every response a size limit.
//! - A failure of an ignorable extender does not block a pod.
//! - A binding by an extender counts only once the API server shows it.

use std::sync::Arc;
use std::time::Instant;

use client::Client;
use futures::future::join_all;
use http::{Request, header};
use http_body_util::{BodyExt, Limited};
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::client::Body;
use kube::config::{KubeConfigOptions, Kubeconfig};
use serde_json::{Value, json};

use super::Driver;
use crate::Error;
use crate::extender::{Extender, ExtenderResults, check_error};
use crate::file::TlsFile;
use crate::pod::PendingPod;
use crate::preempt::Candidate;
use crate::state::Action;

/// Size limit of a response, in bytes. Large requests get a higher limit.
const MAX_RESPONSE_BYTES: usize = 3 << 20;

/// The clients of all extenders.
pub(crate) struct Extenders(Vec<ExtenderClient>);

struct ExtenderClient {
    extender: Extender,
    client: Client,
}

/// An extender's connection settings as a kubeconfig, which has the same fields.
fn kubeconfig(extender: &Extender) -> Value {
    let file = &extender.file;
    let tls = file.tls_config.clone().unwrap_or_default();
    let TlsFile { insecure, server_name, cert_file, key_file, ca_file, cert_data, key_data, ca_data } = tls;
    let given = |text: String| (!text.is_empty()).then_some(text);
    // As upstream: `enableHTTPS` without a CA skips certificate verification.
    let unverified = insecure || (file.enable_https && ca_file.is_empty() && ca_data.is_empty());
    json!({
        "clusters": [{"name": "extender", "cluster": {
            "server": file.url_prefix,
            "insecure-skip-tls-verify": unverified,
            "tls-server-name": given(server_name),
            "certificate-authority": given(ca_file),
            "certificate-authority-data": given(ca_data),
        }}],
        "users": [{"name": "scheduler", "user": {
            "client-certificate": given(cert_file),
            "client-certificate-data": given(cert_data),
            "client-key": given(key_file),
            "client-key-data": given(key_data),
        }}],
        "contexts": [{"name": "extender", "context": {"cluster": "extender", "user": "scheduler"}}],
        "current-context": "extender",
    })
}

impl ExtenderClient {
    async fn new(extender: &Extender) -> Result<Self, Error> {
        let failed = |why: String| Error::Extender { url: extender.file.url_prefix.clone(), why };
        let config: Kubeconfig =
            serde_json::from_value(kubeconfig(extender)).map_err(|error| failed(error.to_string()))?;
        let config = kube::Config::from_custom_kubeconfig(config, &KubeConfigOptions::default()).await;
        let mut config = config.map_err(|error| failed(serve::error::root_cause(&error)))?;
        config.default_retry = false;
        if config.accept_invalid_certs {
            tracing::warn!(
                url = extender.file.url_prefix,
                "the extender's certificate is not verified: set tlsConfig.caFile"
            );
        }
        let client = Client::new(config, "kube-scheduler")
            .map_err(|error| failed(serve::error::root_cause(&error)))?;
        Ok(Self { extender: extender.clone(), client })
    }

    /// Turns the error of an ignorable extender into `None`.
    fn ignore_if_ignorable<T>(&self, result: Result<T, String>) -> Result<Option<T>, String> {
        match result {
            Err(why) if self.extender.file.ignorable => {
                tracing::warn!(why, "skipping a failed extender that is marked ignorable");
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    /// Sends a request to a verb of the extender.
    async fn post(&self, verb: &str, body: Value) -> Result<Value, String> {
        let url = format!("{}/{verb}", self.extender.file.url_prefix.trim_end_matches('/'));
        let answer = tokio::time::timeout(self.extender.timeout, self.exchange(verb, &body)).await;
        answer
            .unwrap_or_else(|_| Err("context deadline exceeded".to_owned()))
            .map_err(|why| format!("Post {url:?}: {why}"))
    }

    async fn exchange(&self, verb: &str, body: &Value) -> Result<Value, String> {
        let body = body.to_string().into_bytes();
        let limit = MAX_RESPONSE_BYTES.max(2 * body.len());
        let request = Request::post(format!("/{verb}")).header(header::CONTENT_TYPE, "application/json");
        let request = request.body(Body::from(body)).map_err(|error| serve::error::root_cause(&error))?;
        let answer =
            self.client.kube().send(request).await.map_err(|error| serve::error::root_cause(&error))?;
        if !answer.status().is_success() {
            return Err(format!("the extender answered with code {}", answer.status().as_u16()));
        }
        let body = Limited::new(answer.into_body(), limit)
            .collect()
            .await
            .map_err(|error| serve::error::root_cause(&*error))?;
        serde_json::from_slice(&body.to_bytes())
            .map_err(|error| format!("the extender's response is not valid JSON: {error}"))
    }
}

impl Extenders {
    pub(crate) async fn connect(extenders: &[Extender]) -> Result<Self, Error> {
        let each = join_all(extenders.iter().map(ExtenderClient::new)).await;
        each.into_iter().collect::<Result<_, _>>().map(Self)
    }

    /// The extenders that implement this verb and are interested in the pod.
    fn with<'a>(
        &'a self,
        pod: &PendingPod,
        verb: fn(&Extender) -> &str,
    ) -> impl Iterator<Item = (&'a ExtenderClient, &'a str)> {
        let all = self.0.iter().filter(|one| one.extender.is_interested(pod));
        all.map(move |one| (one, verb(&one.extender))).filter(|(_, verb)| !verb.is_empty())
    }

    /// Calls the filter verb of each extender in turn, then all prioritize verbs concurrently.
    pub(super) async fn filter_and_prioritize(
        &self,
        pod: &PendingPod,
        nodes: Vec<Arc<Node>>,
    ) -> Result<ExtenderResults, String> {
        let mut results = ExtenderResults::new(nodes);
        for (one, verb) in self.with(pod, |extender| &extender.file.filter_verb) {
            if results.nodes.is_empty() {
                return Ok(results);
            }
            let answer = one.post(verb, results.args(&one.extender, pod)).await;
            one.ignore_if_ignorable(answer.and_then(|answer| results.filter(&one.extender, &answer)))?;
        }
        if results.nodes.len() > 1 {
            let asked: Vec<_> = self.with(pod, |extender| &extender.file.prioritize_verb).collect();
            let calls = asked.iter().map(|(one, verb)| one.post(verb, results.args(&one.extender, pod)));
            let answers = join_all(calls).await;
            for ((one, _), answer) in asked.iter().zip(answers) {
                if let Err(why) = answer.and_then(|answer| results.prioritize(&one.extender, &answer)) {
                    tracing::warn!(why, "ignoring the scores of a failed extender");
                }
            }
        }
        Ok(results)
    }

    /// Passes the preemption candidates through the preempt verb of each extender in turn.
    pub(super) async fn process_preemption(
        &self,
        pod: &PendingPod,
        mut candidates: Vec<Candidate>,
    ) -> Result<Vec<Candidate>, String> {
        for (one, verb) in self.with(pod, |extender| &extender.file.preempt_verb) {
            let answer = one.post(verb, one.extender.preemption_args(pod, &candidates)).await;
            let left = answer.and_then(|answer| one.extender.preemption_result(&candidates, &answer));
            candidates = one
                .ignore_if_ignorable(left)
                .map_err(|why| format!("preemption: {why}"))?
                .unwrap_or(candidates);
            if candidates.is_empty() {
                break;
            }
        }
        Ok(candidates)
    }

    /// Binds the pod through an extender; `None` if no extender binds this pod.
    pub(super) async fn bind(
        &self,
        client: &Client,
        pod: &PendingPod,
        node: &str,
    ) -> Option<Result<(), String>> {
        let (one, verb) = self.with(pod, |extender| &extender.file.bind_verb).next()?;
        let args = json!({"PodName": pod.name(), "PodNamespace": pod.namespace(), "PodUID": pod.uid(), "Node": node});
        let answer = one.post(verb, args).await.and_then(|answer| check_error(&answer));
        Some(match answer {
            Ok(()) => is_bound(client, pod, node).await,
            Err(why) => Err(why),
        })
    }
}

impl Driver {
    /// Calls the extenders for a pod and returns the next action.
    pub(super) async fn call_extenders(
        &self,
        client: &Client,
        pod: Arc<PendingPod>,
        nodes: Vec<Arc<Node>>,
        started: Instant,
    ) -> Option<Action> {
        let results = self.inner.extenders.filter_and_prioritize(&pod, nodes).await;
        let (failure, mut act) = (results.as_ref().err().cloned(), None);
        self.change(|state, now| act = state.on_extender_results(pod.clone(), results, rand::random(), now));
        if let Some(why) = failure {
            tracing::warn!(pod = pod.name(), namespace = pod.namespace(), why, "an extender failed");
            self.inner.metrics.attempt("error", pod.scheduler_name(), started.elapsed().as_secs_f64());
            self.report_error(client, &pod, &why).await;
        }
        act
    }
}

async fn is_bound(client: &Client, pod: &PendingPod, node: &str) -> Result<(), String> {
    let api = super::pods_api(client, pod);
    let found = api.get(pod.name()).await.map_err(|error| client::RequestError::from(error).to_string())?;
    let found = match found.decode::<Pod>() {
        client::Decoded::Object(found) => found,
        client::Decoded::Undecodable(found) => {
            return Err(format!("cannot decode the pod at {}", found.field));
        }
    };
    match found.spec.and_then(|spec| spec.node_name) {
        Some(found) if found == node => Ok(()),
        _ => Err(format!("the extender answered without an error, but has not bound the pod to {node}")),
    }
}
