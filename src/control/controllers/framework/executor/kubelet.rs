//! Requests to a node's kubelet, sent through the API server.

use super::{ActionResult, Api, Failure, JSON};
use crate::framework::controller::{Event, Severity};
use http::{Method, Request};
use k8s_openapi::api::core::v1::ObjectReference;

impl Api {
    /// Sends a request to a path of a node's kubelet. A failure is recorded as a warning event.
    pub(super) async fn at_node(
        &self,
        method: Method,
        node: &str,
        path: &str,
        about: ObjectReference,
        reason: &'static str,
    ) -> ActionResult {
        let full = format!("/api/v1/nodes/{node}/proxy/{path}");
        let verb = if method == Method::DELETE { "delete" } else { "patch" };
        let request = Request::builder().method(method).uri(&full).header(http::header::ACCEPT, JSON);
        let outcome = match request.body(Vec::new()) {
            Ok(request) => self.client.request_text(request).await,
            Err(error) => Err(kube::Error::HttpError(error)),
        };
        let Err(error) = outcome else { return Ok(Vec::new()) };
        let failure = Failure::new(verb, &full, error);
        let message =
            format!("node {node} did not {verb} {path}: {} ({})", failure.message(), failure.code());
        self.record_event(&Event { about, severity: Severity::Warning, reason, message });
        Err(failure)
    }
}
